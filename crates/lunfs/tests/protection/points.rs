//! Recovery points, their retention, and the remedies of a run that fails.

use std::io::Write as _;

use lunfs_harness::{Host, wait_until};
use lunfs_needs::test_needs;

use super::sites::Sites;
use super::{codes, kill, snapshots};
use crate::backup::site::Site;

/// Mounts the first volume at `ahead`, on a host whose clock is a year ahead.
pub fn mount_ahead(site: &Site) -> Host {
    let library = site.ok("ls /usr/lib/*/faketime/libfaketimeMT.so.1");
    let variables = [
        ("LD_PRELOAD", &*library),
        ("FAKETIME", "+365d"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ("NO_FAKE_STAT", "1"),
    ];
    site.fixture.mount_with("ahead", &variables)
}

/// The site was lost during the first copy of a new disk, and the others were promoted to an
/// instant at which the guest had used that.
#[test_needs(fuse)]
fn no_promotion_or_backup_takes_an_instant_that_a_new_disk_lacks() {
    let site = Site::new("added");
    let sites = Sites::new(&site);
    sites.ok("init; disk a/d a/e; head -c 4M /dev/urandom 1<>a/e; domain vm a/d a/e; touch cut");
    sites.refused("sync --domain vm", "cannot receive");
    sites.refused("lunfs disk promote far/d", "no recovery point");
    sites.refused("far lunfs vm failover vm", "no recovery point");
    assert_eq!(site.ok("lunfs status far | grep -c 'there is no good one'"), "1");

    sites.ok("rm cut; domain vm a/d; sync --domain vm; cp a/d whole
        disk a/f; head -c 4M /dev/urandom 1<>a/f; put a/d 0 1; domain vm a/d a/f; touch cut");
    sites.refused("sync --domain vm", "cannot receive");
    let point = sites.ok("far lunfs vm failover --list --json | grep -o 'lunfs-replica-[^\"]*'");
    sites.refused(&format!("lunfs snapshot delete far/d@{point}"), "to be promoted");
    sites.ok("lunfs backup create far/d; lunfs backup restore $PWD/far/d --to a/restored
        cmp whole a/restored; lunfs disk promote far/d; cmp whole far/d");
}

/// On a line that breaks in each run, no snapshot would ever have become a point.
#[test_needs(fuse)]
fn a_resumed_snapshot_becomes_a_point_with_the_definition_of_its_instant() {
    let site = Site::new("resumed");
    let sites = Sites::new(&site);
    sites.ok("disk a/d; head -c 4M /dev/urandom 1<>a/d; cp a/d first; domain vm a/d; touch cut
        head -c 100K /dev/urandom | tee first.vars >vm.vars");
    sites.refused("sync --domain vm", "cannot receive");
    sites.ok("rm cut; put a/d 0 1; echo later >vm.vars; sync --domain vm | grep 'point 2$'
        far lunfs vm failover vm --point 1; cmp first far/d
        cmp first.vars far/vm.nvram");
}

/// After one run with such a clock, each later one deleted its own snapshot, and a promotion called
/// the outdated one newer.
#[test_needs(fuse, faketime)]
fn a_clock_that_was_ahead_spoils_neither_retention_nor_promotion() {
    let site = Site::new("clock");
    let sites = Sites::new(&site);
    let _ahead = mount_ahead(&site);
    sites.ok("disk a/d; sync a/d; put a/d 0 1; sync ahead/d --keep 2");
    assert!(site.run("lunfs status far | grep 'from the future'").status.success());
    for block in 1..4 {
        sites.ok(&format!("put a/d {block} 1; sync a/d --keep 2 | grep ' 4 KiB sent'"));
        assert_eq!(snapshots(&site, "a/d").len(), 1);
    }
    assert_eq!(snapshots(&site, "far/d").len(), 2);
    sites.ok("put a/d 0 1; sync ahead/d; put a/d 0 1; sync a/d; lunfs disk promote far/d");
    sites.ok("cmp a/d far/d");
}

#[test_needs(fuse)]
fn a_replica_that_cannot_start_is_not_good_and_a_medium_never_prevents_that() {
    let site = Site::new("lacks");
    let sites = Sites::new(&site);
    let devices = "<disk device='cdrom'><source file='$PWD/seed.iso'/></disk>\
        <disk snapshot='no'><source file='$PWD/scratch'/></disk>";
    let said = sites.ok(&format!(
        "disk a/d; domain vm a/d; sed -i \"s,</devices>,{devices}&,\" near.libvirt/vm.xml
        sync --domain vm 2>&1"
    ));
    assert!(said.contains("without its medium") && said.contains("cannot start here"), "{said}");
    assert_eq!(codes(&site, "far"), "replica_failed");
    sites.refused("lunfs vm switch vm --to far:$PWD/far", "would stay behind");
    sites.refused("lunfs vm switch vm --to far:$PWD/far --without-excluded", "could not start");
    sites.ok("[ -e near.libvirt/vm.on ]; touch scratch; sync --domain vm");
    wait_until("all is well", || codes(&site, "far").is_empty());
    // That file may be another VM's.
    sites.refused("far lunfs vm failover vm --start", "which was not sent");
    sites.ok("[ ! -e far.libvirt/vm.on ]");
}

/// Retention followed only a success, and the message advised an option that does not exist.
#[test_needs(fuse)]
fn a_full_site_recovers_with_a_lower_keep_and_zeroes_need_no_space() {
    let site = Site::new("full");
    let sites = Sites::new(&site);
    let rewrite = "dd if=/dev/urandom of=a/d bs=1M count=24 conv=notrunc";
    sites.ok(&format!(
        "lunfs disk create a/d --size 24M; for n in 1 2 3; do {rewrite}; sync a/d; done
        fallocate -l $(($(stat -f -c '%a * %S' far) - (25 << 20))) far/ballast; {rewrite}"
    ));
    sites.refused("sync a/d", "lower --keep");
    sites.ok("sync a/d --keep 1");
    sites.ok(
        "lunfs disk resize a/d 128M; dd if=/dev/zero of=a/d bs=1M seek=24 count=104 conv=notrunc
        sync a/d; lunfs disk promote far/d; cmp a/d far/d",
    );
}

/// A domain with only local disks failed each run, and no stopped one could be listed.
#[test_needs(fuse)]
fn a_run_over_all_vms_takes_the_stopped_ones_and_leaves_out_what_is_not_its_own() {
    let site = Site::new("which");
    let sites = Sites::new(&site);
    sites.ok("disk a/on a/off a/away a/standby a/except; touch local; lunfs disk demote a/standby
        for name in on off away standby except; do domain $name a/$name; done; domain local local
        rm near.libvirt/off.on near.libvirt/away.on near.libvirt/standby.on");
    let names =
        |what| sites.ok(&format!("sync {what} --except except >said; cut -d: -f1 said | xargs"));
    assert_eq!(names("--running-domains"), "on");
    let _b = site.fixture.mount("b");
    site.ok("lunfs export file b/away");
    let mut guest =
        lunfs_harness::open(&site.fixture, &site.ok("echo /run/lunfs-disks$PWD/b/away"));
    guest.write_all(b"running").unwrap();
    assert_eq!(names("--all-vms"), "on off");
    assert_eq!(codes(&site, "a"), "");
    drop(guest);
    site.ok("lunfs unexport b/away");
    assert!(names("--all-vms").contains("away"));
}

/// A timer starts no run while one lasts, so no VM was replicated until such a copy had ended.
#[test_needs(fuse)]
fn a_long_first_copy_delays_no_other_vm() {
    let site = Site::new("lanes");
    let sites = Sites::new(&site);
    sites.ok("disk a/big a/small; domain small a/small; sync --all-vms
        head -c 4M /dev/urandom 1<>a/big; domain big a/big");
    let run = "exec lunfs replicate --all-vms --to far:$PWD/far --rate 1K --older-than 1s >said";
    let slow = site.shell(run).spawn().unwrap();
    wait_until("the other VM has two more points", || snapshots(&site, "far/small").len() >= 3);
    kill(slow);
    site.ok("[ -e far/big.partial ]; ! grep big said");
}
