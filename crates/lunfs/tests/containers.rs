//! File systems on the loop devices of `attach --loop`.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use lunfs_harness::{Fixture, wait_until};
use lunfs_needs::test_needs;

use crate::lines::ok;

/// Each file is rewritten in turn.
const FILES: u32 = 32;

fn contents(round: u32) -> Vec<u8> {
    round.to_le_bytes().repeat(8 << 10)
}

/// Writes until `ends`, and syncs only every other file.
fn write_files(root: &Path, rounds: &AtomicU32, ends: &AtomicBool) {
    while !ends.load(Ordering::SeqCst) {
        let round = rounds.load(Ordering::SeqCst);
        let mut file = File::create(root.join((round % FILES).to_string())).unwrap();
        file.write_all(&contents(round)).unwrap();
        if round.is_multiple_of(2) {
            file.sync_all().unwrap();
        }
        rounds.store(round + 1, Ordering::SeqCst);
    }
}

/// The process that had opened the export was `losetup`, which exits at once. So a restart was
/// refused, and a crash of the daemon gave the container I/O errors.
#[test_needs(fuse, loop_device, linux_6_9)]
fn a_mounted_file_system_outlives_a_restart_and_a_killed_daemon() {
    let fixture = Fixture::new("container");
    let (mut a, root) = (fixture.mount("a"), fixture.0.join("root"));
    ok(&fixture, "mkdir root; lunfs disk create a/d --size 32M; mkfs.ext4 -q a/d");
    let device = ok(&fixture, "lunfs attach a/d --loop --vm start");
    ok(&fixture, &format!("mount -o errors=remount-ro {device} root"));
    let (rounds, ends) = (AtomicU32::new(0), AtomicBool::new(false));
    let _a = std::thread::scope(|scope| {
        let writer = scope.spawn(|| write_files(&root, &rounds, &ends));
        let wait_for_writes = || {
            let wanted = rounds.load(Ordering::SeqCst) + FILES;
            wait_until("writes", || rounds.load(Ordering::SeqCst) > wanted || writer.is_finished());
        };
        wait_for_writes();
        ok(&fixture, "lunfs restart a");
        wait_for_writes();
        rustix::process::kill_process(a.daemon().unwrap(), rustix::process::Signal::KILL).unwrap();
        a.wait_for_exit();
        ok(&fixture, "lunfs unmount a");
        let next = fixture.mount("a");
        wait_for_writes();
        ends.store(true, Ordering::SeqCst);
        next
    });
    ok(&fixture, "umount root");
    wait_until("its holder ends", || ok(&fixture, "pgrep -fc \"loop-holde[r].*$PWD\" || :") == "0");
    ok(&fixture, "lunfs detach a/d; e2fsck -fn a/d; mount -o loop,ro a/d root");
    let last = rounds.into_inner();
    let is_right =
        |round: u32| fs::read(root.join((round % FILES).to_string())).unwrap() == contents(round);
    let wrong = Vec::from_iter((last - FILES..last).filter(|round| !is_right(*round)));
    ok(&fixture, "umount root");
    assert_eq!(wrong, [0; 0]);
}
