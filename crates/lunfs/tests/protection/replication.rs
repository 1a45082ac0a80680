//! `lunfs replicate`.

use lunfs_needs::test_needs;

use super::{codes, kill, snapshots, start, with_far_site};
use crate::backup::scrubs::flip;
use crate::backup::site::Site;

const VIRSH: &str = r#"#!/bin/sh
case $4 in list) echo vm ;; dumpxml) cat domain.xml ;; domstate) echo running ;; esac"#;
const DOMAIN: &str = "<domain><os><nvram>$PWD/vars</nvram></os><devices>
<disk device='disk'><source file='/run/lunfs-disks$PWD/a/vm/d'/></disk>
<disk device='disk'><source file='$PWD/a/vm/e; \u{e9}'/></disk></devices></domain>";

#[test_needs(fuse)]
fn a_vm_arrives_as_of_one_instant_resumes_and_returns_after_a_failover() {
    let site = Site::new("vm");
    let _far = with_far_site(&site);
    site.ok(&format!(
        "echo '{VIRSH}' >bin/virsh; chmod +x bin/virsh; cat >domain.xml <<END\n{DOMAIN}\nEND
        echo 1 >vars; mkdir a/vm; lunfs disk create a/vm/d --size 8M; put a/vm/d 0 1
        lunfs disk create 'a/vm/e; \u{e9}' --size 8M"
    ));
    let run = "lunfs replicate --running-domains --to dead,far:$PWD/far --keep 2 --monitor 1h";
    site.ok(&format!("{run}; {run}; echo 2 >vars; {run}"));
    assert_eq!(site.ok("ls far/vm | wc -l"), "2");
    assert_eq!(["a/vm/d", "far/vm/d"].map(|disk| snapshots(&site, disk).len()), [1, 2]);
    assert_eq!(site.ok("lunfs status | grep -c 'replica .*the last good one is'"), "3");
    site.ok(&format!("{run} --older-than 1h | grep skipped; cp a/vm/d whole"));

    site.ok("put a/vm/d 1 1; head -c 4M /dev/urandom 1<>'a/vm/e; \u{e9}'; touch cut");
    for _ in 0..2 {
        site.refused(run, "far: cannot receive");
        assert_eq!(["a/vm/d", "far/vm/d"].map(|disk| snapshots(&site, disk).len()), [1, 3]);
    }
    assert_eq!([codes(&site, "a"), codes(&site, "far")], ["replication_failed", "replica_failed"]);

    site.refused("lunfs disk promote far/vm/d", "name all of them");
    site.ok("lunfs disk promote far/vm/d far/vm/e*; cmp whole far/vm/d; rm cut; put far/vm/d 2 1");
    site.refused(run, "Do not demote it");
    site.ok("for d in a/vm/*; do lunfs disk demote \"$d\"; done; cp far/vm/d whole
        lunfs replicate far/vm/d far/vm/e* --to $PWD/a | grep ' 4.* KiB sent'
        for d in far/vm/[de]*; do lunfs disk demote \"$d\"; done
        lunfs disk promote a/vm/*; cmp whole a/vm/d");
    site.ok(&format!("{run} | grep ' 0 B sent'"));
    assert_eq!(snapshots(&site, "a/vm/d").len(), 2, "its base, and that of the demotion");
}

/// The script that this command has replaced took a snapshot on each failed run, until the disk
/// could take no more.
#[test_needs(fuse)]
fn a_failed_run_leaves_nothing_and_a_killed_one_is_resumed_by_another_host() {
    let site = Site::new("outage");
    let (_b, _far) = (site.fixture.mount("b"), with_far_site(&site));
    site.ok("lunfs disk create a/d --size 8M; put a/d 0 2048; mkdir plain; rm up-far");
    site.refused("lunfs replicate a/d --to far:$PWD/far", "No route to host");
    assert_eq!(codes(&site, "b"), "replication_failed");
    site.refused("touch up-far; lunfs replicate a/d --to far:$PWD/plain", "lunfs volume");
    site.ok("lunfs expect remove replication a/d --to far:$PWD/plain; rmdir plain");
    assert_eq!(snapshots(&site, "a/d"), [""; 0]);

    let run = "lunfs replicate a/d --to far:$PWD/far";
    let slow = start(&site, &format!("{run} --rate 1K"), "a");
    site.refused(run, "is replicating it");
    kill(slow);
    lunfs_harness::wait_until("the receiver ends", || {
        !site.ok("lunfs job list --json").contains("running")
    });
    site.ok(&format!("put a/d 1 1; {run}; lunfs disk promote far/d; cmp a/d far/d"));
    assert_eq!(snapshots(&site, "a/d").len(), 1);
    lunfs_harness::wait_until("all is well", || site.run("lunfs status").status.success());
}

/// A failback made a second replica beside the demoted disk, whose promotion then lost all writes
/// of the other site. And two disks were promoted to an old snapshot, because they shared its name.
#[test_needs(fuse)]
fn a_failback_finds_its_original_and_no_promotion_goes_back_in_time() {
    let site = Site::new("back");
    let _far = with_far_site(&site);
    site.ok("mkdir far/one; for d in d e; do
        lunfs disk create a/$d --size 1M; lunfs snapshot create a/$d@seed
        lunfs send a/$d@seed | lunfs receive far/one/$d; put a/$d 0 1
        done; lunfs replicate a --to far:$PWD/far/one");
    site.refused("lunfs disk promote far/one/d far/one/e", "one by one");
    site.ok("lunfs disk promote far/one/d; put far/one/d 0 2; lunfs disk demote a/d
        lunfs replicate far/one/d --to $PWD/a; lunfs disk promote a/d; cmp a/d far/one/d");
    site.ok("lunfs disk create far/e --size 1M");
    site.refused("lunfs replicate --each a/e far/e --to $PWD/far/one", "the same replica");
}

/// Streams of small writes bring no checksums. Retention then deleted the only snapshot that had
/// any, and a damaged replica was promoted.
#[test_needs(fuse)]
fn a_replica_keeps_its_checksums_whoever_deletes_its_first_snapshot() {
    for (keep, delete) in [(2, ""), (9, "--force"), (9, "--")] {
        let site = Site::new("sums");
        let _far = with_far_site(&site);
        let run = format!("lunfs replicate a/d --to far:$PWD/far --keep {keep}");
        site.ok(&format!(
            "lunfs disk create a/d --size 2M; head -c 2M /dev/urandom 1<>a/d
            {run}; put a/d 0 1; {run}; put a/d 0 1; {run}"
        ));
        if !delete.is_empty() {
            let first = &snapshots(&site, "far/d")[0];
            site.ok(&format!("lunfs snapshot delete {delete} far/d@{first}"));
        }
        let kept = snapshots(&site, "far/d");
        assert_eq!(kept.len(), 2);
        assert_eq!(site.ok("ls far/.lunfs/scrub | grep -c -- -"), "1");
        site.ok("lunfs disk merge far/d");
        flip(&site, &format!("far/d@{}", kept[1]), 1 << 20);
        assert!(!site.run("lunfs scrub far").status.success(), "{delete}");
        site.refused("lunfs disk promote far/d", "damage");
    }
}

/// The finding passed only to the newest snapshot, which had overwritten the damage.
#[test_needs(fuse)]
fn a_finding_stays_with_the_next_snapshot_and_damaged_checksums_stop_the_retention() {
    let site = Site::new("findings");
    let _far = with_far_site(&site);
    let run = "lunfs replicate a/d --to far:$PWD/far --keep 2";
    site.ok(&format!(
        "lunfs disk create a/d --size 2M; head -c 2M /dev/urandom 1<>a/d; {run}; put a/d 0 1; {run}"
    ));
    let first = snapshots(&site, "far/d").remove(0);
    site.ok("for f in far/.lunfs/scrub/*-*; do echo x >$f; done");
    site.ok(&format!("{run} 2>&1 | grep 'stays.*scrub --accept'; lunfs scrub --accept far"));
    assert_eq!(snapshots(&site, "far/d")[0], first);

    site.ok("lunfs disk create a/e --size 1M; put a/e 0 256; lunfs snapshot create a/e@one
        lunfs scrub a");
    flip(&site, "a/e@one", 5000);
    site.ok("! lunfs scrub a; lunfs snapshot create a/e@two; put a/e 0 64
        lunfs snapshot create a/e@three; lunfs snapshot delete --force a/e@one");
    site.refused("lunfs clone a/e@two a/copy", "damage");
}
