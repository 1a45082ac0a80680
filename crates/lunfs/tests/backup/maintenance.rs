//! restic's commands between backups, restores and recalls; lost pins; retention.

use lunfs_harness::{Mount, run_ok, sample_or, wait_until};
use lunfs_needs::test_needs;

use super::site::Site;

const SETUP: &str = "configure; init; for disk in d 'i<&\u{e9}'; do
lunfs disk create a/$disk --size 4M; put a/$disk 0 700; done; cp a/i* idle";
const PRUNE: &str = "restic prune --max-unused 0";
const COMMANDS: [&str; 8] = [
    "restic check --read-data",
    "restic forget --keep-last 1",
    "restic rebuild-index --read-all-packs",
    "restic tag --set other",
    "restic unlock --remove-all",
    "restic recover",
    "echo hunter2 >same; restic key passwd --new-password-file same",
    "mv repo old; restic init; RESTIC_FROM_PASSWORD=hunter2 restic copy --from-repo old; rm -r old",
];
const LATER_COMMANDS: [&str; 3] = [
    "restic repair snapshots --forget",
    "restic repair packs $(find repo/data -type f -printf '%f ')",
    "restic rewrite --forget --exclude 'chunks-*'",
];

/// In the exhaustive form, each command has a round of its own.
fn maintain(site: &Site, commands: &[&str]) {
    site.ok(SETUP);
    for commands in commands.chunks(sample_or(commands.len(), 1)) {
        site.ok("put a/d 1 9; lunfs backup create a/d; lunfs archive a/i* --idle 0s | grep freed");
        site.ok(&format!("{}; {PRUNE}", commands.join("; ")));
        site.ok("lunfs backup verify --all; lunfs backup watch");
        assert_eq!(site.codes(), "", "{commands:?}");
        site.ok("lunfs backup restore a/d --to a/e; cmp a/d a/e; rm a/e");
        site.ok("timeout 100 lunfs disk fill a/i*; cmp idle a/i*");
    }
    site.ok("lunfs backup create a/d; restic check --read-data");
}

#[test_needs(fuse, restic)]
fn the_commands_of_debians_restic_do_no_harm() {
    maintain(&Site::new("debian"), &COMMANDS);
}

#[test_needs(fuse, current_restic)]
fn the_commands_of_a_current_restic_do_no_harm() {
    maintain(&Site::current("current"), &[&LATER_COMMANDS[..], &COMMANDS].concat());
}

#[test_needs(fuse, current_restic)]
fn a_lost_pin_is_renewed_and_a_lost_backup_is_critical() {
    let site = Site::current("pins");
    site.ok(&format!("{SETUP}; lunfs archive a/i* --idle 0s; lunfs backup create a/d"));
    site.ok("restic rewrite --forget --new-host other; lunfs backup watch");
    assert_eq!(site.codes(), "");
    let forget = "restic forget --group-by '' --keep-last 1";
    site.ok(&format!("{forget}; lunfs backup watch; {PRUNE}; cp -a repo sound"));
    assert_eq!(site.codes(), "pin_renewed");
    site.refused(&format!("{forget} --prune; lunfs backup watch"), "cannot be read");
    assert_eq!(site.codes(), "archive_unreadable pin_renewed");
    site.refused("sed -i s/hunter2/old/ /etc/lunfs/backup.env; lunfs backup watch", "password");
    site.ok("configure; rm -r repo; ! timeout 2 lunfs disk fill a/i*; mv sound repo");
    site.ok("cp -a repo/snapshots .; timeout -s KILL 100 lunfs disk fill a/i*; cmp idle a/i*");
    wait_until("the release", || site.ok("ls repo/snapshots | wc -l") == "1");
    site.ok("cp -a snapshots repo; lunfs backup watch; grep pin_unused /var/lib/lunfs/*.json");
    assert_eq!(site.codes(), "pin_renewed");
}

#[test_needs(fuse, restic)]
fn retention_keeps_pins_and_the_last_backup_of_each_volume() {
    let site = Site::new("retention");
    site.ok(&format!("{SETUP}; lunfs archive a/i* --idle 0s"));
    for image in ["one", "two"] {
        run_ok(&site.fixture, &["format", "--size", "256M", image]);
        let _mount = Mount::new(&site.fixture, image, "m");
        site.ok("lunfs disk create m/d --size 1M; put m/d 0 9; lunfs backup create m/d");
    }
    site.refused("lunfs backup restore m/d --to a/e", "several volumes");
    site.refused("LUNFS_KEEP=latest lunfs backup create --prune a/d", "needs a policy");
    assert_eq!(site.codes(), "retention_failed");
    site.ok("echo \"LUNFS_KEEP='--keep-last 1'\" >>/etc/lunfs/backup.env");
    site.ok("lunfs backup mount --no-lock a/d a/old; cp a/d old; put a/d 0 1024");
    site.ok("lunfs backup create --prune a/d | grep 'is removed'; timeout 100 cmp old a/old");
    site.ok("lunfs backup prune; restic forget --host lunfs --keep-last 1");
    assert_eq!([site.ok("ls repo/snapshots | wc -l"), site.codes()], ["6", "pin_renewed"]);
    let _mount = Mount::new(&site.fixture, "one", "m");
    site.ok("lunfs backup restore m/d --to a/e; cmp m/d a/e; cmp idle a/i*");
}
