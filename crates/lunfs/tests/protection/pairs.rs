//! A replica follows its own disk, and no other.

use lunfs_harness::Mount;
use lunfs_needs::test_needs;

use super::sites::Sites;
use crate::backup::site::Site;

/// The timer of a test machine overwrote the replica of the production disk.
#[test_needs(fuse)]
fn a_copy_of_the_volume_feeds_no_replica_of_the_original_unless_it_replaces_that() {
    let site = Site::new("copied");
    let sites = Sites::new(&site);
    let original = sites.volume("v");
    sites.ok("disk v/d; sync v/d");
    original.unmount();
    sites.ok("cp --sparse=always v.img copy.img; lunfs resignature copy.img");
    let _mounts = [("v.img", "v"), ("copy.img", "copy")]
        .map(|(image, name)| Mount::new(&site.fixture, image, name));
    sites.refused("put copy/d 0 1; sync copy/d", "a copy of that volume");
    sites.refused("lunfs send copy/d | lunfs receive far/d", "a copy of that volume");
    sites.refused("lunfs disk move copy/d a; sync a/d", "a copy of that volume");
    sites.ok("put v/d 1 1; sync v/d; mkdir far/own; lunfs replicate a/d --to far:$PWD/far/own");

    sites.ok("lunfs rm far/own/d; sync a/d --new-source | grep ' 4 KiB sent'; sync a/d");
    sites.refused("sync v/d", "follows another disk");
    sites.ok("lunfs disk promote far/d; cmp a/d far/d");
}

/// After a failover, the first site came back and overwrote the replica at a third one.
#[test_needs(fuse)]
fn a_third_site_refuses_the_outdated_one_and_a_rival() {
    let site = Site::new("third");
    let sites = Sites::new(&site);
    let _third = sites.volume("third");
    let to_third = "lunfs replicate --to third:$PWD/third";
    sites.ok(&format!("disk a/d; sync a/d; {to_third} a/d"));
    // A promotion that has sent nothing can be undone.
    sites.ok("lunfs disk promote far/d; lunfs disk demote far/d; sync a/d");

    sites.ok(&format!("lunfs disk promote far/d; put far/d 0 1; {to_third} far/d"));
    sites.refused(&format!("{to_third} a/d"), "promoted after the sender's");
    sites.refused("mv far/d far/renamed; sync a/d", "Do not demote it");
    sites.ok("[ ! -e far/d ]; lunfs clone third/d@$(lunfs disk info --json third/d |
        grep -o 'lunfs-replica-[^\"]*' | sort -t- -k4 | tail -n 1) third/last
        cmp far/renamed third/last");

    sites.ok("disk a/e; sync a/e; lunfs replicate a/e --to third:$PWD/third
        lunfs disk promote far/e; lunfs disk promote third/e; lunfs disk demote a/e
        lunfs replicate far/e --to near:$PWD/a");
    sites.refused("lunfs replicate third/e --to near:$PWD/a", "promoted besides");
    sites.ok("lunfs disk demote third/e; lunfs replicate far/e --to third:$PWD/third --new-source");
}

/// A moved disk was sent in full, and its outdated replica kept the definition.
#[test_needs(fuse)]
fn a_pair_survives_renames_and_moves_at_both_sites() {
    let site = Site::new("renamed");
    let sites = Sites::new(&site);
    let _others = [sites.volume("b"), sites.volume("far2")];
    sites.ok("disk a/vm/d a/vm/e; domain vm a/vm/d a/vm/e; sync --domain vm");
    for (change, disks) in [
        ("mv a/vm/d a/x", "a/x a/vm/e"),
        ("mv a/vm/e a/vm/d; mv a/x a/vm/e", "a/vm/e a/vm/d"),
        ("lunfs disk move a/vm/e b", "b/e a/vm/d"),
        (
            "mv far/vm far/other; lunfs disk move far/other/d far2; lunfs disk move far2/d far",
            "b/e a/vm/d",
        ),
    ] {
        let said = sites.ok(&format!(
            "{change}; domain vm {disks}; for d in {disks}; do put $d 1 1; done; sync --domain vm"
        ));
        assert!(said.contains(" 8 KiB sent"), "{change}: {said}");
    }
    assert_eq!(sites.ok("far lunfs vm failover --list --from far | wc -l"), "5");
    sites.ok("far lunfs vm failover vm; cmp b/e far/d; cmp a/vm/d far/other/e");
}

/// Without `demoted-*`, the last stream made a second replica, and the VM returned without it.
#[test_needs(fuse)]
fn a_failback_finds_its_original_without_the_snapshot_of_the_demotion() {
    let site = Site::new("failback");
    let sites = Sites::new(&site);
    let back = "lunfs replicate far/ds1/d --to near:$PWD/a --keep 1";
    sites.ok(&format!(
        "disk a/d; mkdir far/ds1; lunfs replicate a/d --to far:$PWD/far/ds1
        lunfs disk promote far/ds1/d; name=$(lunfs disk demote a/d | grep -o 'demoted-[0-9a-f]*')
        {back}; lunfs snapshot delete a/d@$name; put far/ds1/d 0 1; {back}
        mv a/d a/e; put far/ds1/d 1 1; {back}
        [ ! -e a/ds1 ]; lunfs disk promote a/e; cmp a/e far/ds1/d"
    ));
}

#[test_needs(fuse)]
fn a_new_disk_under_an_old_name_gets_a_replica_of_its_own_if_it_is_of_a_vm() {
    let site = Site::new("namesake");
    let sites = Sites::new(&site);
    let _b = sites.volume("b");
    sites.ok("disk a/d.raw; domain vm a/d.raw; sync --domain vm; sync --domain vm; cp a/d.raw old");
    sites.refused("rm a/d.raw; disk a/d.raw; sync a/d.raw", "of another disk");
    let said = sites.ok("disk b/d.raw; domain vm a/d.raw b/d.raw; sync --domain vm");
    assert!(
        said.contains("/d-2.raw, ") && said.ends_with("/d-3.raw as recovery point 3"),
        "{said}"
    );
    sites.ok("sync --domain vm | grep ' 0 B sent'; far lunfs vm failover vm
        cmp a/d.raw far/d-2.raw; cmp b/d.raw far/d-3.raw; lunfs disk promote far/d.raw
        cmp old far/d.raw");
}

/// The old disk usually stays beside the restored one, under another name.
#[test_needs(fuse)]
fn a_restored_disk_takes_the_replica_over_from_its_original() {
    let site = Site::new("restored");
    let sites = Sites::new(&site);
    sites.ok("init; disk a/d; lunfs backup create a/d; put a/d 0 1; sync a/d
        mv a/d a/old; lunfs backup restore $PWD/a/d; sync a/d; sync a/old; sync a/d
        for d in d old; do lunfs disk promote far/$d; cmp a/$d far/$d; done");
}

/// Version 0.6.0 stores no pairing, no records, and no head for a disk by itself.
#[test_needs(fuse, python)]
fn replicas_of_older_versions_become_pairs_without_a_whole_copy() {
    let site = Site::new("unpaired");
    let sites = Sites::new(&site);
    let forget = |disk: &str, name: &str| {
        format!("python3 -c 'import os; os.removexattr(\"{disk}\", \"trusted.lunfs-{name}\")'")
    };
    sites.ok("disk a/d; sync a/d");
    for lost in
        [&[("a/d", "pair")][..], &[("a/d", "pair"), ("far/d", "pair"), ("far/d", "together")]]
    {
        lost.iter().for_each(|(disk, name)| drop(sites.ok(&forget(disk, name))));
        sites.ok("put a/d 0 1; sync a/d | grep ' 4 KiB sent'");
    }
    sites.ok("lunfs disk promote far/d; cmp a/d far/d");
}
