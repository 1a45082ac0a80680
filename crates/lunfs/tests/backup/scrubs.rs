//! `lunfs scrub`, and `lunfs backup mend`.

use std::os::unix::fs::FileExt as _;

use lunfs_format::SUPERBLOCK_COPIES;
use lunfs_harness::{json, open, problems, wait_until};
use lunfs_needs::test_needs;
use serde_json::Value;

use super::site::Site;

pub const DISK: &str =
    "lunfs disk create a/d --size 3M; put a/d 0 512; lunfs snapshot create a/d@s";
pub const MIB: u64 = 1 << 20;

fn flip_on_lun(site: &Site, image: &str, at: u64) {
    let (image, mut byte) = (open(&site.fixture, image), [0]);
    image.read_exact_at(&mut byte, at).unwrap();
    image.write_all_at(&[byte[0] ^ 1], at).unwrap();
    image.sync_all().unwrap();
}

/// Flips a bit of a disk that is not being merged. A mount `other` or `far` has its own image.
pub fn flip(site: &Site, version: &str, at: u64) {
    let map = json(&site.fixture, &["disk", "map", version]);
    let number = |run: &Value, key| run[key].as_u64().unwrap();
    let run =
        map["map"].as_array().unwrap().iter().rfind(|run| number(run, "start") <= at).unwrap();
    let image = match version.split_once('/') {
        Some(("other", _)) => "other.img",
        Some(("far", _)) => "far.img",
        _ => "volume.img",
    };
    flip_on_lun(site, image, number(run, "offset") + at - number(run, "start"));
}

/// The findings of a scrub, with the first letter of each snapshot.
#[track_caller]
pub fn scrub(site: &Site) -> String {
    let output = site.run("lunfs scrub a --json");
    let printed: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let all = printed["findings"].as_array().unwrap_or_else(|| panic!("{output:?}"));
    assert_eq!(output.status.success(), all.is_empty(), "{output:?}");
    let text = |finding: &Value| {
        let [disk, name] = ["disk", "snapshot"].map(|key| finding[key].as_str().unwrap());
        format!("{disk}@{} {}+{}", &name[..1], finding["offset"], finding["length"])
    };
    Vec::from_iter(all.iter().map(text)).join(", ")
}

pub fn wait_for_code(site: &Site, mount: &str, code: &str, is_shown: bool) {
    wait_until(code, || problems(&site.fixture, mount).contains(&code.into()) == is_shown);
}

#[test_needs(fuse)]
fn a_flipped_bit_is_found_named_and_mended_from_a_backup() {
    let site = Site::new("mend");
    let _b = site.fixture.mount("b");
    site.ok(&format!("{DISK}; cp a/d right; init; lunfs backup create a/d"));
    assert_eq!(json(&site.fixture, &["scrub", "b"])["read"], 2 * MIB, "shared data is read once");
    flip(&site, "a/d@s", MIB + 5000);
    site.ok("put a/d 1 1; dd if=a/d of=right bs=4k skip=256 seek=256 count=1 conv=notrunc");
    site.ok("lunfs snapshot create a/d@t");
    assert_eq!(scrub(&site), "d@s 1048576+262144, d@l 1048576+262144, d@t 1048576+262144");
    wait_for_code(&site, "b", "scrub_data", true);
    site.refused("lunfs backup create a/d", "is damaged");
    site.refused("lunfs disk copy a/d@t a/copy", "lunfs backup mend");
    site.refused("cmp a/d right >&2", "differ");
    // A clone has no finding, and was backed up with the damage.
    site.refused("lunfs clone b/d@t b/clone", "is damaged");
    site.refused("lunfs clone b/d b/clone", "--force");

    assert!(site.ok("lunfs backup mend a/d").contains("d@s: the range 1048576+262144 is mended"));
    site.ok("cmp a/d right; cmp b/d right");
    wait_for_code(&site, "b", "scrub_data", false);
    assert_eq!(scrub(&site), "");
}

#[test_needs(fuse)]
fn checksums_outlive_the_snapshots_that_backups_replace() {
    let site = Site::new("inherit");
    site.ok("lunfs disk create a/d --size 1M; put a/d 0 256; lunfs clone a/d a/keeps-the-layer
        init; lunfs backup create a/d; lunfs scrub a; lunfs backup create a/d");
    flip(&site, "a/d", 0);
    assert_eq!(scrub(&site), "d@l 0+262144");
}

#[test_needs(fuse)]
fn damage_from_before_the_checksums_is_mended_from_a_named_backup() {
    let site = Site::new("ranges");
    site.ok(&format!("{DISK}; cp a/d right; init; lunfs backup create a/d"));
    flip(&site, "a/d@s", 5000);
    site.ok("rm a/.lunfs/scrub/*; lunfs send a/d@s | lunfs receive a/replica");
    site.ok("lunfs clone a/d@s a/c; lunfs snapshot create a/c@s; lunfs scrub a; put a/d 1 1");
    site.refused("lunfs backup mend a/d@s --from a/d --range 4096+4K", "add --force");
    site.ok("lunfs backup mend a/d@s --from a/d --range 4096+4K --force; cmp a/c right");
    site.ok("lunfs backup mend a/d --from a/d --range 1M+4K; cmp a/d right");
    assert_eq!(scrub(&site), "");
    site.ok("lunfs snapshot create a/d@u
        lunfs send a/d@u --for $(lunfs receive --state a/replica) | lunfs receive a/replica
        lunfs clone a/replica@u a/received; cmp a/received right");
}

#[test_needs(fuse)]
fn damage_and_the_losses_of_a_repair_show_until_they_are_accepted() {
    let site = Site::new("accept");
    site.ok(&format!("{DISK}; lunfs scrub a"));
    flip(&site, "a/d@s", 0);
    assert_eq!(scrub(&site), "d@s 0+262144");
    let (root, flags) = (site.fixture.0.join("a"), rustix::fs::XattrFlags::empty());
    rustix::fs::setxattr(root, lunfs_format::REPAIRED, &1u64.to_le_bytes(), flags).unwrap();
    wait_for_code(&site, "a", "repaired", true);
    site.ok("lunfs scrub --accept a");
    wait_for_code(&site, "a", "repaired", false);
    assert_eq!(scrub(&site), "");

    flip_on_lun(&site, "volume.img", SUPERBLOCK_COPIES[1].offset() + 100);
    site.refused("lunfs scrub a", "superblock");
    wait_for_code(&site, "a", "scrub_metadata", true);
    flip_on_lun(&site, "volume.img", SUPERBLOCK_COPIES[1].offset() + 100);
}

#[test_needs(fuse)]
fn another_host_is_refused_during_a_scrub_and_resumes_it_afterwards() {
    let site = Site::new("resume");
    let _b = site.fixture.mount("b");
    site.ok("lunfs disk create a/d --size 1M
        for name in s t; do put a/d 0 256; lunfs snapshot create a/d@$name; done");
    // This rate admits the first MiB at once, and the second after twelve days.
    let id = site.ok("lunfs scrub a --rate 1 --no-wait");
    wait_until("a snapshot is read", || site.run("ls a/.lunfs/scrub/[0-9]*").status.success());
    site.refused("lunfs scrub b", "is being scrubbed");
    site.run(&format!("lunfs job cancel {id}; lunfs job wait {id}"));
    site.ok("cp a/.lunfs/scrub/position .");
    assert_eq!(json(&site.fixture, &["scrub", "b"])["read"], MIB);
    assert_eq!(json(&site.fixture, &["scrub", "b"])["read"], 2 * MIB);

    // What it has read before a repair proves nothing.
    let (root, flags) = (site.fixture.0.join("b"), rustix::fs::XattrFlags::empty());
    rustix::fs::setxattr(root, lunfs_format::REPAIRED, &(1u64 << 33).to_le_bytes(), flags).unwrap();
    wait_for_code(&site, "b", "repaired", true);
    site.ok("cp position b/.lunfs/scrub");
    assert_eq!(json(&site.fixture, &["scrub", "b"])["read"], 2 * MIB);
}

#[test_needs(fuse)]
fn what_a_repair_has_lost_is_found_and_mended() {
    let site = Site::new("repaired");
    let _b = crate::scripts::Detached(&site.fixture, "b");
    site.ok("lunfs format --size 64M --slots 64 small.img; mkdir b; lunfs mount small.img b
        lunfs disk create b/d --size 3M; put b/d 0 512; init; lunfs backup create b/d
        lunfs scrub b; put b/d 1 3; cp b/d right; lunfs unmount b");
    crate::repairs::lose_frozen_layers(&site.fixture, "small.img");
    assert!(site.ok("! lunfs check --repair small.img").contains("lost: /d: data is lost"));
    site.ok("lunfs mount small.img b");
    wait_for_code(&site, "b", "repaired", true);
    site.refused("lunfs backup create b/d", "in a repair");
    site.refused("lunfs scrub b >&2", "0+2097152");
    // A guest that has run since may have zeroed a lost range, which leaves no trace.
    site.refused("touch -d tomorrow b/d; lunfs backup mend b/d", "written since the repair");
    site.ok("lunfs backup mend b/d --force; cmp b/d right; lunfs scrub b");
    site.ok("lunfs scrub --accept b; lunfs backup create b/d");
}

#[test_needs(fuse)]
fn the_backup_of_another_disk_mends_nothing() {
    let site = Site::new("stranger");
    site.ok(&format!("{DISK}; init; lunfs backup create a/d"));
    site.ok("lunfs disk create a/e --size 3M");
    site.refused("lunfs backup mend a/e --from a/d --range 0+4K", "lacks this disk");
    site.refused(
        "mv a/d a/old; mv a/e a/d; lunfs snapshot create a/d@s; lunfs send a/d@s >stream
        lunfs backup mend a/d --from a/d --range 0+4K",
        "lacks this disk",
    );
}

#[test_needs(fuse)]
fn a_finding_outlasts_the_mend_of_another_snapshot_and_a_prune() {
    let site = Site::new("outlasts");
    site.ok(&format!("{DISK}; init; lunfs backup create a/d"));
    site.ok("put a/d 0 64; lunfs snapshot create a/d@t; lunfs scrub a");
    flip(&site, "a/d@t", 0);
    assert_eq!(scrub(&site), "d@t 0+262144");
    site.ok("lunfs backup mend a/d@s --from a/d --range 0+256K --force");
    assert_eq!(scrub(&site), "d@t 0+262144");
    site.refused("lunfs snapshot delete a/d@t", "lunfs backup mend");
    site.refused(
        "lunfs snapshot create a/d@u; lunfs snapshot prune a/d --keep-last 1",
        "backup mend",
    );
    site.ok("lunfs snapshot delete --force a/d@t");
}

#[test_needs(fuse)]
fn damaged_checksums_are_a_finding() {
    let site = Site::new("sums");
    site.ok(&format!("{DISK}; lunfs scrub a; truncate -s -1 a/.lunfs/scrub/[0-9]*"));
    assert_eq!([scrub(&site), scrub(&site)], ["d@s 0+3145728"; 2]);
    site.ok("lunfs scrub --accept a; lunfs scrub a");
}

/// As by a backup, whose timer runs in the same night.
#[test_needs(fuse)]
fn a_finding_passes_to_a_snapshot_that_replaces_its_own_during_the_scrub() {
    let site = Site::new("replaced");
    site.ok(&format!("{DISK}; lunfs scrub a"));
    flip(&site, "a/d@s", MIB);
    // Whether the prune comes before, during or after the reading, the finding must stay.
    site.run(
        "lunfs scrub a --rate 400K & sleep 1
        lunfs snapshot create a/d@t; lunfs snapshot prune a/d --keep-last 1 || true; wait",
    );
    wait_for_code(&site, "a", "scrub_data", true);
}

#[test_needs(fuse)]
fn a_write_beside_unnoticed_damage_does_not_hide_it() {
    let site = Site::new("beside");
    site.ok("lunfs disk create a/d --size 1M; put a/d 0 256
        init; lunfs backup create a/d; lunfs scrub a");
    flip(&site, "a/d", 9000);
    site.refused("put a/d 0 1; lunfs backup create a/d", "is damaged at 0");
    assert!(scrub(&site).starts_with("d@l 0+262144"));
    site.ok("lunfs backup mend a/d; lunfs backup create a/d");
}

#[test_needs(fuse, restic)]
fn the_retention_keeps_all_backups_of_a_damaged_disk() {
    let site = Site::new("retained");
    site.ok(&format!("{DISK}; init; lunfs backup create a/d; lunfs backup create a/d"));
    let prune = "LUNFS_KEEP='--keep-last 1' lunfs backup prune --dry-run";
    assert!(site.ok(&format!("lunfs scrub a; {prune}")).contains("would be removed"));
    flip(&site, "a/d@s", 0);
    assert_ne!(scrub(&site), "");
    assert!(!site.ok(prune).contains("would be removed"));
}

/// A disk whose daemon did not answer passed for sound, and lost its older backups.
#[test_needs(fuse, restic)]
fn the_retention_keeps_the_backups_of_a_disk_that_it_cannot_examine_but_not_of_a_deleted_one() {
    let site = Site::new("unexamined");
    let mut b = site.fixture.mount("b");
    site.ok("lunfs disk create b/d --size 1M; init
        lunfs backup create b/d; lunfs backup create b/d");
    let prune = "LUNFS_KEEP='--keep-last 1' lunfs backup prune --dry-run";
    for change in ["mv b/d b/e", "touch b/d"] {
        assert!(site.ok(&format!("{change}; {prune}")).contains("would be removed"), "{change}");
    }
    site.ok("rm b/d; mv b/e b/d");
    b.kill();
    assert_eq!(site.ok(prune), "all backups stay");
}

/// The daemon deletes that snapshot as a part of the archiving.
#[test_needs(fuse)]
fn an_archived_disk_leaves_no_checksums_of_its_snapshot() {
    let site = Site::new("archived-sums");
    site.ok("init; configure; lunfs disk create a/d --size 4M; put a/d 0 9");
    site.ok("lunfs archive a/d --idle 0s");
    assert_eq!(site.ok("ls a/.lunfs/scrub | grep -v lock || :"), "");
}
