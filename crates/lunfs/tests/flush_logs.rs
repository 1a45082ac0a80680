//! The flush logs of disks, with real daemons and each kind of export.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::fs;

use lunfs_harness::guest::{FLUSH, Guest, WRITE, export, kill_daemon};
use lunfs_harness::nbd::{self, Client};
use lunfs_harness::{Fixture, json, run_ok, wait_until};
use lunfs_needs::test_needs;

use crate::file_exports::Qemu;
use crate::lines::{ok, refused};

const SIZE: usize = 8 << 20;
const OLD: u8 = 9;

/// Creates `a/disk` with a snapshot, and returns its bytes.
fn snapshotted_disk(fixture: &Fixture) -> Vec<u8> {
    ok(fixture, "lunfs disk create a/disk --size 8M");
    fs::write(fixture.0.join("a/disk"), vec![OLD; SIZE]).unwrap();
    ok(fixture, "lunfs snapshot create a/disk@s");
    vec![OLD; SIZE]
}

fn counter(fixture: &Fixture, mount: &str, name: &str) -> u64 {
    json(fixture, &["info", mount])["counters"][name].as_u64().unwrap()
}

/// Calls `write` for 20 further blocks, and notes them in `expected`.
fn write_some(expected: &mut [u8], next: &mut usize, write: &mut dyn FnMut(u64, u8)) {
    for _ in 0..20 {
        *next += 1;
        let at = *next * 37 % (SIZE / 4096) * 4096;
        let byte = 10 + (*next % 200) as u8;
        write(at as u64, byte);
        expected[at..at + 4096].fill(byte);
    }
}

/// `write` writes and flushes one block. Its daemon is killed, and `b` must have all blocks.
fn assert_flushes_by_records(fixture: &Fixture, connect: impl FnOnce() -> Box<dyn FnMut(u64, u8)>) {
    let mut a = fixture.mount("a");
    let b = fixture.mount("b");
    let mut expected = snapshotted_disk(fixture);
    let mut next = 0;
    let mut write = connect();
    wait_until("flushes need no commit", || {
        write_some(&mut expected, &mut next, &mut write);
        counter(fixture, "a", "flushes_by_record") > 0
    });
    assert!(json(fixture, &["disk", "info", "a/disk"])["flush_log"].as_u64() > Some(0));
    assert!(json(fixture, &["info", "a"])["blocks_in_flush_logs"].as_u64() > Some(0));
    assert!(run_ok(fixture, &["metrics"]).contains("lunfs_flush_log_bytes{"));
    write_some(&mut expected, &mut next, &mut write);
    kill_daemon(fixture, &mut a);
    assert!(fs::read(b.path("disk")).unwrap() == expected);
    fixture.wait_for_log("b", |line| line.contains(r#""event":"flush_log""#));
    run_ok(fixture, &["check", "b"]);
}

#[test_needs(fuse)]
fn a_guest_of_vhost_user_blk_flushes_by_records_that_another_host_replays() {
    let fixture = Fixture::new("flush-log-vhost");
    assert_flushes_by_records(&fixture, || {
        let mut guest = Guest::connect(&export(&fixture, "a/disk", &[]));
        Box::new(move |at, byte| {
            guest.execute(WRITE, at / 512, &[byte; 4096], 0).unwrap();
            guest.execute(FLUSH, 0, &[], 0).unwrap();
        })
    });
}

#[test_needs(fuse)]
fn a_client_of_nbd_does_so_with_fua() {
    let fixture = Fixture::new("flush-log-nbd");
    assert_flushes_by_records(&fixture, || {
        ok(&fixture, "lunfs export nbd a/disk --socket n.sock");
        let mut client = Client::connect(&fixture.0.join("n.sock"));
        Box::new(move |at, byte| client.write(nbd::FUA, at, &[byte; 4096]).unwrap())
    });
}

#[test_needs(fuse, qemu, linux_6_9)]
fn a_file_export_keeps_its_records_and_its_later_writes_through_a_crash() {
    let fixture = Fixture::new("flush-log-file");
    let mut a = fixture.mount("a");
    let mut expected = snapshotted_disk(&fixture);
    let mut next = 0;
    ok(&fixture, "lunfs export file a/disk --at d.raw");
    let mut qemu = Qemu::start(&fixture, "d.raw");
    let mut write = |at, byte| qemu.run(&[&format!("write -q -P {byte} {at} 4k"), "flush"]);
    wait_until("flushes need no commit", || {
        write_some(&mut expected, &mut next, &mut write);
        counter(&fixture, "a", "flushes_by_record") > 0
    });
    qemu.run(&["write -q -P 1 0 8k", "flush", "write -q -P 2 4k 128k"]);
    expected[..4096].fill(1);
    expected[4096..132 << 10].fill(2);
    kill_daemon(&fixture, &mut a);
    let dead = std::mem::replace(&mut a, fixture.mount("a"));
    drop(dead.without_clean_up());
    qemu.run(&["read -q -P 1 0 4k", "read -q -P 2 4k 128k"]);
    assert!(fs::read(a.path("disk")).unwrap() == expected);
    qemu.kill();
}

#[test_needs(fuse)]
fn a_mount_option_turns_them_off() {
    let fixture = Fixture::new("flush-log-off");
    ok(&fixture, "mkdir -p a; lunfs mount --host a -o no-flush-logs volume.img a");
    let mut expected = snapshotted_disk(&fixture);
    let mut next = 0;
    ok(&fixture, "lunfs export nbd a/disk --socket n.sock");
    let mut client = Client::connect(&fixture.0.join("n.sock"));
    let mut write = |at, byte| client.write(nbd::FUA, at, &[byte; 4096]).unwrap();
    (0..5).for_each(|_| write_some(&mut expected, &mut next, &mut write));
    let opened = counter(&fixture, "a", "flush_logs_opened");
    drop(client);
    ok(&fixture, "lunfs unexport --force n.sock; lunfs unmount a");
    assert_eq!(opened, 0);
    let _a = fixture.mount("a");
    refused(&fixture, "lunfs mount -o remount,no-flush-logs a", "while it is mounted");
}

/// See volumes/README.md.
#[test_needs(fuse, packers)]
fn the_stored_volume_with_an_open_flush_log_has_the_writes_in_it() {
    let fixture = Fixture::empty("flush-log-stored");
    let packed = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/volumes/flush-log.img.zst");
    ok(&fixture, &format!("zstd -d --quiet --sparse {packed} -o volume.img"));
    let a = fixture.mount("a");
    let mut expected = vec![OLD; SIZE];
    for block in 0..40 {
        expected[block * 65536..][..4096].fill(10);
    }
    for (at, len, byte) in [(4 << 20, 8192, 1), ((4 << 20) + 512, 512, 2), (6 << 20, 65536, 3)] {
        expected[at..at + len].fill(byte);
    }
    assert!(fs::read(a.path("disk")).unwrap() == expected);
    assert!(counter(&fixture, "a", "flush_log_writes_replayed") >= 3);
    fixture.unmount(a);
    run_ok(&fixture, &["check", "--offline", "volume.img"]);
}
