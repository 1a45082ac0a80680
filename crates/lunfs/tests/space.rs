//! The space figures of disks and snapshots, and thick disks.

use std::os::unix::fs::{FileExt as _, MetadataExt as _};

use lunfs_harness::{Fixture, json, open, run_ok, wait_until};
use lunfs_needs::test_needs;
use rustix::fs::{FallocateFlags, fallocate};
use serde_json::Value;

const MIB: u64 = 1 << 20;

fn write_mebibytes(fixture: &Fixture, path: &str, mebibytes: std::ops::Range<u64>) {
    let file = open(fixture, path);
    for at in mebibytes {
        file.write_all_at(&vec![7; 1 << 20], at * MIB).expect("a write");
    }
    file.sync_all().expect("a sync");
}

/// Whole MiB: the rest is maps and inodes.
fn mebibytes(bytes: &Value) -> u64 {
    bytes.as_u64().expect("a number") / MIB
}

fn trim(fixture: &Fixture, path: &str, len: u64) {
    let file = open(fixture, path);
    let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fallocate(&file, mode, 0, len).expect("a trim");
    file.sync_all().expect("a sync");
}

#[test_needs(fuse)]
fn another_host_shows_what_each_deletion_frees() {
    let fixture = Fixture::new("space-figures");
    let _hosts = [fixture.mount("a"), fixture.mount("b")];
    run_ok(&fixture, &["disk", "create", "a/vm", "--size=32M"]);
    write_mebibytes(&fixture, "a/vm", 0..16);
    let blocks = || fixture.0.join("a/vm").metadata().expect("the disk").blocks() * 512 / MIB;
    run_ok(&fixture, &["snapshot", "create", "a/vm@one"]);
    assert_eq!(blocks(), 16);
    write_mebibytes(&fixture, "a/vm", 12..20);
    run_ok(&fixture, &["snapshot", "create", "a/vm@two"]);
    write_mebibytes(&fixture, "a/vm", 18..20);
    run_ok(&fixture, &["snapshot", "rollback", "a/vm@one"]);
    write_mebibytes(&fixture, "a/vm", 10..15);

    let listed = || json(&fixture, &["disk", "list", "--space", "b"])["disks"][0].clone();
    wait_until("b sees the last write", || mebibytes(&listed()["allocated"]) == 5);
    let disk = listed();
    assert_eq!(["referenced", "kept", "freeing"].map(|key| mebibytes(&disk[key])), [16, 24, 0]);
    let snapshots = json(&fixture, &["snapshot", "list", "b/vm"])["snapshots"].clone();
    let figures = |at: usize| ["referenced", "freed_min"].map(|key| mebibytes(&snapshots[at][key]));
    assert_eq!([figures(0), figures(1)], [[16, 3], [20, 8]]);
    let text = run_ok(&fixture, &["disk", "list", "--space", "b"]);
    assert!(Vec::from_iter(text.split_whitespace()).join(" ").contains("32 MiB provisioned"));

    run_ok(&fixture, &["snapshot", "delete", "b/vm@one"]);
    wait_until("the fork has shrunk", || mebibytes(&listed()["kept"]) == 21);
}

/// Another host learned of a change at 4 GiB for each query, so its alarm was minutes late, and it
/// refused a disk that fitted.
#[test_needs(fuse)]
fn another_host_raises_the_alarm_of_a_large_volume_and_uses_what_is_freed() {
    let fixture = Fixture::empty("space-large");
    run_ok(&fixture, &["format", "--size=40G", "volume.img"]);
    let _hosts = [fixture.mount("a"), fixture.mount("b")];
    run_ok(&fixture, &["disk", "create", "a/old", "--size=36G", "--format=lazy"]);
    fixture.wait_for_log("b", |line| line.contains(r#""event":"space""#));
    run_ok(&fixture, &["disk", "delete", "a/old"]);
    wait_until("it is freed", || json(&fixture, &["info", "a"])["blocks_freeing"] == 0);
    run_ok(&fixture, &["disk", "create", "b/new", "--size=36G", "--format=lazy"]);
}

#[test_needs(fuse)]
fn a_disk_becomes_thick_and_thin_and_keeps_its_contents() {
    let fixture = Fixture::new("space-thick");
    let _host = fixture.mount("a");
    let state = || {
        let disk = json(&fixture, &["disk", "info", "a/vm"]);
        (disk["thick"] == true, mebibytes(&disk["allocated"]))
    };
    run_ok(&fixture, &["disk", "create", "a/vm", "--size=16M"]);
    write_mebibytes(&fixture, "a/vm", 8..9);
    assert_eq!(state(), (false, 1));
    assert_eq!(json(&fixture, &["disk", "provision", "a/vm", "thick"])["kind"], "provision");
    trim(&fixture, "a/vm", 4 * MIB);
    assert_eq!(state(), (true, 16));
    run_ok(&fixture, &["disk", "resize", "a/vm", "+8M"]);
    assert!(fixture.refused(&["disk", "resize", "a/vm", "1T"]).contains("thick"));
    assert_eq!(state(), (true, 24));
    run_ok(&fixture, &["disk", "provision", "a/vm", "thin"]);
    trim(&fixture, "a/vm", 4 * MIB);
    assert_eq!(state(), (false, 20));
    let mut byte = [0];
    open(&fixture, "a/vm").read_exact_at(&mut byte, 8 * MIB).expect("a read");
    assert_eq!(byte, [7]);

    run_ok(&fixture, &["disk", "create", "a/lazy", "--size=8M", "--format=lazy"]);
    assert_eq!(json(&fixture, &["disk", "info", "a/lazy"])["thick"], true);
}
