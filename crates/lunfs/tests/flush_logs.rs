//! The flush logs of disks, with real daemons and each kind of export.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::fs;
use std::os::unix::fs::FileExt as _;

use lunfs_format::{BlockNo, FlushRecord, peek_header};
use lunfs_harness::guest::{FLUSH, Guest, WRITE, export, kill_daemon};
use lunfs_harness::nbd::{self, Client};
use lunfs_harness::{Fixture, json, run_ok, wait_until};
use lunfs_needs::test_needs;

use crate::file_exports::Qemu;
use crate::lines::{ok, refused, run};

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
fn stored_volume(name: &str) -> Fixture {
    let fixture = Fixture::empty(name);
    let packed = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/volumes/flush-log.img.zst");
    ok(&fixture, &format!("zstd -d --quiet --sparse {packed} -o volume.img"));
    fixture
}

#[test_needs(fuse, packers)]
fn the_stored_volume_with_an_open_flush_log_has_the_writes_in_it() {
    let fixture = stored_volume("flush-log-stored");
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

/// The host that had failed to replay it kept its lock, so all three said that all was well.
#[test_needs(fuse, packers)]
fn status_check_and_scrub_name_a_disk_with_a_damaged_log_until_the_repair() {
    let fixture = stored_volume("flush-log-damaged");
    let path = fixture.0.join("volume.img");
    let image = fs::read(&path).unwrap();
    let position = |(at, block): (usize, &[u8])| {
        let volume = peek_header(block).ok()?.volume;
        Some((FlushRecord::decode(block, volume, BlockNo(at as u64)).ok()?.position, at))
    };
    let mut heads = Vec::from_iter(image.chunks(4096).enumerate().filter_map(position));
    heads.sort_unstable();
    let [.., (_, damaged), _last] = heads[..] else { panic!("{heads:?}") };
    let file = fs::File::options().write(true).open(&path).unwrap();
    file.write_all_at(&[0; 4096], damaged as u64 * 4096).unwrap();

    let a = fixture.mount("a");
    fs::read(a.path("disk")).unwrap_err();
    for command in ["check", "scrub", "status"] {
        let output = run(&fixture, &format!("lunfs {command} a 2>&1"));
        let said = String::from_utf8_lossy(&output.stdout);
        let names_it = said.contains("/disk") && said.contains("flush log");
        assert!(!output.status.success() && names_it, "{command}: {said}");
    }
    fixture.unmount(a);
    run(&fixture, "lunfs check --repair --undo-file undo volume.img");
    let a = fixture.mount("a");
    assert!(fs::read(a.path("disk")).unwrap()[6 << 20..][..65536] == [3; 65536]);
    assert_eq!(json(&fixture, &["disk", "info", "a/disk"])["flush_log"], 0);
    ok(&fixture, "lunfs check a");
}
