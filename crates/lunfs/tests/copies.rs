//! Each reader of a disk whose last writes are only in a dead host's flush log, on mounts that are
//! read-only. A copy replays that log into memory, so the LUN itself never has those writes.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::fs;

use lunfs_harness::guest::{FLUSH, Guest, READ, export, kill_daemon};
use lunfs_harness::nbd::{self, Client};
use lunfs_harness::{Fixture, daemon_of, json, wait_until};
use lunfs_needs::test_needs;
use rustix::process::{Signal, kill_process};

use crate::lines::{ok, refused, run};

const SIZE: usize = 2 << 20;
const MOUNTS: [&str; 2] = ["--copy", "--read-only"];

/// Leaves `a/disk` with the open flush log of a dead host, in which a record in the middle has a
/// block of `marker` bytes. The file `expected` has the disk's contents.
pub fn crash_with_flush_log(fixture: &Fixture, marker: u8) {
    let mut attempt = 0;
    // A commit in the background may have emptied the log just before the kill.
    wait_until("a log with the marked write and the three after it", || {
        // The next daemon would refuse this process at the socket of a volume that is gone.
        attempt += 1;
        write_and_crash(fixture, &format!("{attempt}.sock"), marker);
        let _mount = Reading::mount(fixture, "--copy");
        ok(fixture, "cat r/disk | cmp - expected");
        replayed_writes(fixture) > 3
    });
}

fn replayed_writes(fixture: &Fixture) -> u64 {
    json(fixture, &["info", "r"])["counters"]["flush_log_writes_replayed"].as_u64().unwrap()
}

fn write_and_crash(fixture: &Fixture, socket: &str, marker: u8) {
    // A small volume has no room to keep a log open.
    ok(fixture, "rm -f volume.img; lunfs format --size 2G volume.img");
    let mut a = fixture.mount("a");
    let daemon = daemon_of(fixture, &a);
    let mut expected = vec![1; SIZE];
    ok(fixture, "lunfs disk create a/disk --size 2M");
    fs::write(a.path("disk"), &expected).unwrap();
    ok(fixture, "lunfs snapshot create a/disk@s");
    ok(fixture, &format!("lunfs export nbd a/disk --socket {socket}"));
    let mut client = Client::connect(&fixture.0.join(socket));
    let mut block = 0;
    for byte in (2..42).chain([marker]).chain(42..45) {
        block = (block + 37) % (SIZE / 4096);
        client.write(nbd::FUA, block as u64 * 4096, &[byte; 4096]).unwrap();
        expected[block * 4096..][..4096].fill(byte);
    }
    kill_process(daemon, Signal::KILL).unwrap();
    a.wait_for_exit();
    ok(fixture, "lunfs unmount a");
    fs::write(fixture.0.join("expected"), expected).unwrap();
}

/// A mount at `r` of the image `r.img`.
struct Reading<'f>(&'f Fixture);

impl Reading<'_> {
    fn mount<'f>(fixture: &'f Fixture, option: &str) -> Reading<'f> {
        ok(fixture, "mkdir -p r; rm -f r.img; cp --sparse=always volume.img r.img");
        ok(fixture, &format!("lunfs mount {option} r.img r --host r"));
        Reading(fixture)
    }
}

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        run(self.0, "lunfs detach r/disk; lunfs unexport --force r/disk");
        run(self.0, "lunfs unmount --force r");
    }
}

/// Each reader is the first user of `r/disk` on each kind of mount, and must leave it in `out`.
fn assert_readers(name: &str, readers: &[&dyn Fn(&Fixture)]) {
    let fixture = Fixture::empty(name);
    crash_with_flush_log(&fixture, 50);
    for option in MOUNTS {
        for (index, read) in readers.iter().enumerate() {
            let _mount = Reading::mount(&fixture, option);
            read(&fixture);
            let is_right = run(&fixture, "cmp out expected; rm out").status.success();
            assert!(is_right, "reader {index} with {option}");
            assert!(replayed_writes(&fixture) > 0, "the log was open");
        }
    }
}

fn line(line: &'static str) -> impl Fn(&Fixture) {
    move |fixture| drop(ok(fixture, line))
}

/// Guest threads read the LUN of a copy directly, and returned its free space.
#[test_needs(fuse)]
fn socket_exports_have_the_replayed_writes() {
    let by_nbd = |fixture: &Fixture| {
        ok(fixture, "lunfs export nbd --read-only r/disk --socket n.sock");
        let mut client = Client::connect(&fixture.0.join("n.sock"));
        // The later reads find the map in the cache.
        let blocks = (0..SIZE as u64).step_by(4096).map(|at| client.read(at, 4096).unwrap());
        fs::write(fixture.0.join("out"), Vec::from_iter(blocks).concat()).unwrap();
    };
    let by_vhost_user = |fixture: &Fixture| {
        let mut guest = Guest::connect(&export(fixture, "r/disk", &["--read-only"]));
        guest.execute(FLUSH, 0, &[], 0).unwrap();
        let sectors = (0..SIZE as u64 / 512).step_by(8);
        let blocks = sectors.map(|sector| guest.execute(READ, sector, &[], 4096).unwrap());
        fs::write(fixture.0.join("out"), Vec::from_iter(blocks).concat()).unwrap();
    };
    assert_readers("copy-sockets", &[&by_nbd, &by_vhost_user]);
}

/// `detach` also removed the device, and then failed with "nothing was done".
#[test_needs(fuse, loop_device)]
fn file_exports_and_loop_devices_have_the_replayed_writes() {
    let direct =
        line("lunfs export file --read-only r/disk --at f; dd if=f of=out iflag=direct bs=4k");
    let buffered = line("lunfs export file --read-only r/disk --at f; cat f >out");
    let by_device = line(
        "cat $(lunfs attach --loop --read-only r/disk) >out; lunfs detach r/disk
         test ! -e /run/lunfs-disks$PWD/r/disk",
    );
    assert_readers("copy-files", &[&direct, &buffered, &by_device]);
}

#[test_needs(fuse, qemu)]
fn the_mount_and_its_maps_have_the_replayed_writes() {
    let by_changes = line(
        "head -c 2M /dev/zero | tr '\\0' '\\1' >out
         lunfs diff r/disk@s r/disk | awk '$3 == \"data\"' | while read at len _; do
             dd if=r/disk of=out skip=${at}B seek=${at}B count=${len}B conv=notrunc
         done",
    );
    assert_readers(
        "copy-mount",
        &[
            &line("dd if=r/disk of=out"),
            &line("dd if=r/disk of=out iflag=direct bs=4k"),
            &line("qemu-img convert -f raw r/disk out"),
            &by_changes,
        ],
    );
}

#[test_needs(fuse)]
fn a_transfer_to_another_volume_has_the_replayed_writes() {
    let with_target = |command: &'static str| {
        move |fixture: &Fixture| {
            ok(fixture, "mkdir -p t; lunfs format --size 200M t.img; lunfs mount t.img t");
            let done = run(fixture, &format!("{command}; cat t/d >out"));
            ok(fixture, "lunfs unmount t; rm t.img");
            assert!(done.status.success(), "{command}: {done:?}");
        }
    };
    let import = with_target("lunfs disk create t/d --from r/disk");
    assert_readers("copy-transfers", &[&import]);
}

/// These need a snapshot of their own, or store their results on the volume.
#[test_needs(fuse)]
fn readers_that_change_the_volume_are_refused() {
    let fixture = Fixture::empty("copy-refusals");
    crash_with_flush_log(&fixture, 50);
    let repository = "-r repo -p password";
    ok(&fixture, &format!("echo secret >password; lunfs backup init {repository}"));
    let backup = format!("backup create r/disk {repository}");
    for option in MOUNTS {
        let _mount = Reading::mount(&fixture, option);
        for command in ["clone r/disk r/new", "disk copy r/disk r/new", "send r/disk -o s", &backup]
        {
            refused(&fixture, &format!("lunfs {command}"), "read-only");
        }
        refused(&fixture, "lunfs scrub r", "Read-only");
    }
}

#[test_needs(fuse)]
fn an_anchored_disk_of_a_copy_is_read_without_direct_io() {
    let fixture = Fixture::new("copy-anchored");
    let mut a = fixture.mount("a");
    ok(&fixture, "lunfs disk create a/disk --size 1M; lunfs disk share --anchor a/disk");
    ok(&fixture, "lunfs export nbd --shared a/disk --socket w.sock");
    Client::connect(&fixture.0.join("w.sock")).write(nbd::FUA, 4096, &[7; 4096]).unwrap();
    kill_daemon(&fixture, &mut a);
    let _mount = Reading::mount(&fixture, "--copy");
    ok(&fixture, "lunfs export nbd --read-only r/disk --socket n.sock");
    let read = Client::connect(&fixture.0.join("n.sock")).read(0, 8192).unwrap();
    assert!(read == [[0; 4096], [7; 4096]].concat());
}
