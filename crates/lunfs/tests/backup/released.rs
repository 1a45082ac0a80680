//! What released versions have stored outside a volume, or refer to from one (volumes/README.md).

use lunfs_harness::{Mount, json};
use lunfs_needs::test_needs;

use super::site::Site;

const VOLUMES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/volumes");

/// Unpacks what `version` has stored, and mounts its volume at `point`.
fn unpack<'s>(site: &'s Site, version: &str, point: &'static str) -> Mount<'s> {
    let archive = format!("{VOLUMES}/stored-{version}.tar.zst");
    assert!(site.shell("tar -xf \"$1\"").arg(archive).status().unwrap().success());
    // The daemon finds the repository of the archived disk through this file.
    site.ok("umask 077; printf '%s\\n' RESTIC_REPOSITORY=$PWD/repo RESTIC_PASSWORD=golden \
         >/etc/lunfs/backup.env");
    Mount::new(&site.fixture, "v.img", point)
}

/// Reads the backup, the streams, the replica, the archived disk and the workload of `old`.
fn read_back(site: &Site) {
    site.ok("lunfs backup verify --all");
    site.ok("lunfs backup restore $(cat backup-id) --file d --to old/restored");
    site.ok("for part in full changes; do lunfs receive old/received <$part.stream; done");
    site.ok("lunfs clone old/received@one old/one; lunfs clone old/received@two old/two");
    site.ok("lunfs receive --promote old/replica <changes.stream");
    site.ok("lunfs disk fill old/idle");
    assert!(site.ok("exec <sums; cd old; sha256sum --check --strict").lines().count() >= 5);
    assert!(site.ok("lunfs ha status --volume old").contains("golden"));
}

/// Mounts the volume of `version` where its pool has recorded it, and verifies its checksums.
fn unpack_pool<'s>(site: &'s Site, version: &str) -> Mount<'s> {
    site.ok("ln -s /mnt/golden old");
    let mount = unpack(site, version, "/mnt/golden");
    site.ok("lunfs scrub /mnt/golden");
    assert!(site.ok("lunfs pool list").contains("golden"));
    mount
}

#[test_needs(fuse, packers)]
fn backups_streams_pools_anchored_disks_and_expectations_of_0_7_0_are_read_back() {
    read_back_with_expectations("0.7.0", 1_799_443_369_153);
}

#[test_needs(fuse, packers)]
fn backups_streams_pools_anchored_disks_and_expectations_of_0_6_0_are_read_back() {
    read_back_with_expectations("0.6.0", 1_799_067_261_194);
}

fn read_back_with_expectations(version: &str, replicated_ms: u64) {
    let mut site = Site::new("released");
    site.variables.push(("RESTIC_PASSWORD", "golden"));
    let _mount = unpack_pool(&site, version);

    let listing = json(&site.fixture, &["expect", "list", "/mnt/golden"]);
    let [backup, replica] = &listing["expected"].as_array().expect("a list")[..] else {
        panic!("{listing}");
    };
    assert_eq!(backup["kind"], "backup");
    assert_eq!(backup["name"], "/mnt/golden/d");
    assert_eq!(backup["age_max_ms"], 36 * 3_600_000);
    assert_eq!(replica["kind"], "replica");
    assert_eq!(replica["last_good_ms"], replicated_ms);

    assert_eq!(json(&site.fixture, &["disk", "info", "old/quorum"])["anchored"], true);
    // The mount cannot read an anchored disk.
    site.ok("lunfs disk share --undo old/quorum; grep quorum sums");
    read_back(&site);
}

#[test_needs(fuse, packers)]
fn backups_streams_replicas_checksums_and_pools_of_0_5_0_are_read_back() {
    let mut site = Site::new("released");
    site.variables.push(("RESTIC_PASSWORD", "golden"));
    let _mount = unpack_pool(&site, "0.5.0");
    read_back(&site);
}

#[test_needs(fuse, packers, current_restic)]
fn backups_streams_replicas_archives_and_workloads_of_0_4_0_are_read_back() {
    let mut site = Site::current("released");
    site.variables.push(("RESTIC_PASSWORD", "golden"));
    let mount = unpack(&site, "0.4.0", "old");
    read_back(&site);

    drop(mount);
    site.ok("rm -r repo v.img");
    let _mount = unpack(&site, "0.4.0", "old");
    site.ok("restic repair snapshots --forget; restic prune --max-unused 0; lunfs backup watch");
    let restore = "lunfs backup restore $(cat backup-id) --file d --to old/restored";
    site.refused(restore, "no size is recorded");
    site.refused(&format!("{restore} --keep-going"), "in doubt");
    site.ok("timeout 100 lunfs disk fill old/idle");
    assert_eq!(
        site.ok("cd old; grep -E 'idle|restored' ../sums | sha256sum -c").lines().count(),
        2
    );
}
