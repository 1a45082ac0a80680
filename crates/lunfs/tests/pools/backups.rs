//! Backups and pins of disks that have several spellings, and move.

use lunfs_needs::test_needs;

use super::site::{Machine, images};

/// Each spelling had its own series, so a restore by one silently gave an older backup.
#[test_needs(fuse, restic)]
fn all_spellings_of_a_disk_have_one_series_also_on_a_machine_without_the_pool() {
    let fixture = images("series");
    let one = Machine::first(&fixture);
    one.ok("new a/d 12; init; lunfs backup create a/d; lunfs pool create p a b");
    for name in ["/@p/d", "a/d", "/@p"] {
        let made = one.ok(&format!("echo {name} 1<>a/d; lunfs backup create {name} --json"));
        let made: serde_json::Value = serde_json::from_str(&made).unwrap();
        assert!(made["backups"][0]["read"].as_u64() < Some(8 << 20), "{made}");
    }
    assert_eq!(one.json("disk info a/d")["snapshots"].as_array().unwrap().len(), 1);
    one.ok("cp a/d expected; lunfs pool drain a; lunfs pool remove a; lunfs unmount a");
    one.refused("lunfs backup restore a/d", "exists");
    one.ok("lunfs rm b/d; lunfs backup restore a/d; cmp expected b/d
        lunfs unmount b; rm -r /var/lib/lunfs/pools
        lunfs backup restore $PWD/a/d --to c/d; cmp expected c/d
        LUNFS_KEEP='--keep-last 1' lunfs backup prune");
    assert_eq!(one.json("backup list")["backups"].as_array().unwrap().len(), 1);
}

#[test_needs(fuse, restic)]
fn series_without_the_tags_of_a_pool_join_only_if_they_are_of_one_disk() {
    let fixture = images("rivals");
    let one = Machine::first(&fixture);
    one.ok("new b/e 1; new a/e 1; new a/d 1; init; lunfs backup create --each b/e a/e a/d
        lunfs disk move a/d b; echo new 1<>b/d; lunfs backup create b/d
        lunfs rm b/e; lunfs pool create p a b
        for name in a/d /@p/d; do lunfs backup restore $name --to c/d; cmp b/d c/d; rm c/d; done");
    one.refused("lunfs backup restore b/e --to c/e", "may be of another disk");
    one.refused("lunfs backup create b/e", "its own backups are of another disk");
    one.ok("lunfs backup create /@p/e; LUNFS_KEEP='--keep-last 1' lunfs backup prune");
    assert_eq!(one.json("backup list /@p/e")["backups"].as_array().unwrap().len(), 2);
    one.ok(
        "echo >b/plain.raw; lunfs backup create /@p 2>&1 | grep '/@p/plain.raw is a plain file'",
    );
    one.refused("lunfs unmount a; lunfs backup create /@p", "not all of its disks");
}

/// The pin of the only copy of a moved disk counted as unused while its new volume was away.
#[test_needs(fuse, restic)]
fn no_pin_is_unused_while_its_disk_may_be_on_a_volume_that_is_away() {
    let fixture = images("pins");
    let one = Machine::first(&fixture);
    let has_unused = |line: &str| {
        one.ok(&format!("{line}; lunfs backup watch || :; cat /var/lib/lunfs/*.json"))
            .contains("pin_unused")
    };
    one.ok("init; lunfs pool create p a b; new a/d 3; new a/e 3; touch -d 2001-01-01 a/d a/e
        lunfs archive /@p --idle 1d; lunfs disk move a/d b; lunfs disk move a/e c");
    assert!(!has_unused(":") && !has_unused("lunfs unmount c"));
    assert!(!has_unused("up c; lunfs unmount b"));
    one.refused("lunfs backup watch", "it is not mounted");
    assert!(!has_unused("lunfs pool remove --force b"));
}
