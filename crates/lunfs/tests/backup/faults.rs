//! Wrong passwords, damaged and full repositories, missed changes, and restic at the same time.

use std::process::Stdio;

use lunfs_harness::wait_until;
use lunfs_needs::test_needs;

use super::site::Site;

const DISK: &str = "lunfs disk create a/d --size 8M; put a/d 0 1280";
/// The pack with the disk's data.
const PACK: &str = "pack=$(ls -S $(find repo/data -type f) | head -n 1)";

#[test_needs(fuse, restic)]
fn damage_is_an_error_and_never_wrong_bytes_and_the_next_backup_replaces_a_lost_pack() {
    let site = Site::new("damage");
    site.refused("lunfs backup list", "is no repository");
    site.ok(&format!("restic init; {DISK}"));
    site.refused("lunfs backup init", "has a repository");
    let (id, _) = site.back_up("a/d");
    site.refused("RESTIC_PASSWORD=other lunfs backup list", "the password is wrong");
    site.refused(&format!("lunfs backup restore {id}"), "nothing is overwritten");
    let flip = "printf sixteen-bytes-16 | dd of=$pack bs=1 seek=3000000 conv=notrunc status=none";
    for (damage, why) in [(flip, "is damaged"), ("rm $pack", "is missing")] {
        site.ok(&format!("{PACK}; {damage}"));
        site.refused("lunfs backup verify", why);
        site.refused(&format!("lunfs backup restore {id} --to a/e"), why);
        site.ok("[ ! -e a/e ] && ! cat a/e.partial");
    }
    let (next, read) = site.back_up("a/d");
    assert_eq!(read, 5);
    site.ok(&format!("restic rebuild-index; same {next} a/d; lunfs backup verify {next}"));
}

#[test_needs(fuse, restic)]
fn a_full_repository_fails_the_backup_and_status_says_so() {
    let site = Site::new("full");
    site.ok(&format!(
        "mkdir repo; mount -t tmpfs -o size=7M tmpfs repo; lunfs backup init; {DISK}"
    ));
    let (id, _) = site.back_up("a/d --monitor 1");
    assert_eq!(site.codes(), "");
    site.ok("cp a/d first; put a/d 0 1280");
    site.refused("lunfs backup create a/d --monitor 1", "No space left on device");
    assert_eq!(site.codes(), "backup_failed");
    site.ok("lunfs metrics | grep -x 'lunfs_backup_failed{.*} 1'");
    site.ok(&format!("same {id} first; restic check --read-data; mount -o remount,size=20M repo"));
    site.back_up("a/d --monitor 0");
    assert_eq!(site.codes(), "backup_overdue");
    site.ok("umount repo");
}

#[test_needs(fuse, restic)]
fn a_change_that_no_write_has_made_is_found_within_thirty_backups() {
    let site = Site::new("missed");
    site.ok("init; lunfs disk create a/d --size 30M; put a/d 2 1; put a/d 20 1");
    site.back_up("a/d");
    let map = lunfs_harness::json(&site.fixture, &["disk", "map", "a/d"])["map"].take();
    let offset = map.as_array().unwrap().iter().find_map(|run| run["offset"].as_u64()).unwrap();
    site.ok(&format!(
        "printf behind-its-back | dd of=volume.img bs=1 seek={offset} conv=notrunc,fsync"
    ));
    // As after a backup by 0.5.0. With checksums, the change would be damage.
    site.ok("rm a/.lunfs/scrub/*");
    assert_eq!(site.read_by_backup("a/d"), 0);
    let output = site.ok("lunfs backup create a/d --json");
    assert!(output.contains(r#""mismatch":true"#), "{output}");
    site.ok("restic dump latest $PWD/a/d | grep -ac behind-its-back");
}

#[test_needs(fuse, restic)]
fn a_backup_and_a_prune_exclude_each_other() {
    let site = Site::new("prune");
    site.ok(&format!("init; {DISK}; lunfs backup create a/d; put a/d 0 1280"));
    let start = || {
        let mut slow = site.shell("exec lunfs backup create a/d --rate 1K");
        let slow = slow.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        wait_until("its lock", || site.run("ls repo/locks | grep -x '[0-9a-f]*'").status.success());
        slow
    };
    let mut slow = start();
    site.refused("restic unlock; restic forget --keep-last 1 --prune", "already locked");
    drop((slow.kill(), slow.wait()));
    site.ok("lunfs backup create a/d");
    let prunes = "for n in 1 2 3; do restic forget --keep-last 1 --prune --max-unused 0 || :; done";
    let backups = "for n in 1 2 3 4; do put a/d $n 300; lunfs backup create a/d; done";
    site.ok(&format!(
        "({prunes}) & {backups}; wait; restic check --read-data; lunfs backup verify --all"
    ));
    site.ok("restic dump latest $PWD/a/d | cmp - a/d");
}

#[test_needs(fuse, restic)]
fn a_backup_makes_way_for_a_restart_and_completes_with_the_next_daemon() {
    let site = Site::new("restart");
    site.ok("init; lunfs disk create a/d --size 64M; put a/d 0 8192");
    let mut command = site.shell("lunfs backup create a/d --rate 4M 2>said");
    let mut backup = command.spawn().unwrap();
    wait_until("the job", || site.ok("lunfs job list a --json").contains("running"));
    site.refused("exec 3<a/d; lunfs restart a", "it would interrupt");
    site.ok("lunfs restart a");
    assert!(backup.wait().unwrap().success(), "{}", site.ok("cat said"));
    site.ok("restic dump latest $PWD/a/d | cmp - a/d; restic check");
    assert_eq!(site.ok("lunfs snapshot list a/d | grep -c lunfs-backup; ls a"), "1\nd");
}

#[test_needs(fuse, restic)]
fn a_lock_outlasts_a_namesake_and_ends_with_a_signal() {
    let site = Site::new("stopped");
    site.ok(&format!("init; {DISK}"));
    let mut slow =
        site.shell("exec lunfs backup create a/d --rate 1K --monitor 9").spawn().unwrap();
    wait_until("the job", || site.ok("lunfs job list a --json").contains("running"));
    site.refused("unshare --pid --fork lunfs backup verify none", "no backup");
    assert_eq!(site.ok(&format!("ls repo/locks | wc -l; kill {}", slow.id())), "1");
    assert_eq!(slow.wait().unwrap().code(), None);
    assert_eq!([site.ok("ls repo/locks"), site.codes()], ["", "backup_failed"]);
}
