//! Fencing of real processes: only the verified victim is killed.

use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::Path;
use std::process::Child;

use futures_util::FutureExt as _;
use lunfs_format::Incarnation;
use lunfs_needs::test_needs;
use rustix::process::Pid;

use super::*;
use crate::lun::Access;
use crate::scratch::{
    self, LoopDevice, Scratch, block_on, child_argument, signal_parent, spawn_child, wait_for_child,
};
use crate::sys::identity::identity;

const SLOT: SlotNo = SlotNo(5);

fn fence_on(path: &Path) -> ImageFence {
    let source = Arc::new(Source::open(path, Access::ReadWrite).unwrap());
    ImageFence::new(source, identity(false).unwrap(), Vec::new())
}

fn fence_with_short_timeout(path: &Path) -> ImageFence {
    let source = Arc::new(Source::open(path, Access::ReadWrite).unwrap());
    let drain_timeout = Duration::from_millis(50);
    let inner = FenceState { drain_timeout, ..FenceState::new(source, identity(false).unwrap()) };
    ImageFence { inner: Rc::new(inner) }
}

/// The heartbeat of a process on this machine.
fn heartbeat_of(pid: u32) -> Heartbeat {
    scratch::heartbeat_of(SLOT, pid)
}

/// A host in another process that holds the liveness lock of `SLOT` and does nothing.
fn silent_host(scratch: &Scratch) -> Child {
    let name = "machine::fence::tests::a_silent_host_holds_its_liveness_lock_until_killed";
    let mut child = spawn_child(name, scratch.path().to_str().unwrap());
    wait_for_child(&mut child, "locked");
    child
}

#[test]
fn a_silent_host_holds_its_liveness_lock_until_killed() {
    if let Some(path) = child_argument() {
        let fence = fence_on(Path::new(&path));
        assert!(fence.acquire_liveness_lock(SLOT).unwrap());
        assert!(ofd::try_lock_range(&*fence.inner.source, ofd::CAW_BASE + 4096, 512).unwrap());
        signal_parent("locked");
        loop {
            std::thread::park();
        }
    }
    let scratch = Scratch::image("kill", 1 << 20);
    let mut host = silent_host(&scratch);
    let fence = fence_on(scratch.path());
    assert_eq!(fence.process_state(SLOT), ProcessState::Present);
    assert!(!fence.acquire_liveness_lock(SLOT).unwrap(), "the slot is in use");

    // A process stopped by SIGSTOP or a debugger must be killed too.
    let pid = Pid::from_child(&host);
    rustix::process::kill_process(pid, Signal::STOP).unwrap();
    block_on(fence.fence(&heartbeat_of(host.id()))).unwrap();
    assert_eq!(fence.process_state(SLOT), ProcessState::Gone);
    let status = host.wait().unwrap();
    assert_eq!(std::os::unix::process::ExitStatusExt::signal(&status), Some(libc::SIGKILL));
    assert!(fence.acquire_liveness_lock(SLOT).unwrap());
}

#[test]
fn a_mount_waits_for_the_lock_that_an_io_uring_still_holds() {
    if let Some(path) = child_argument() {
        let (fence, ring) = (fence_on(Path::new(&path)), io_uring::IoUring::new(1).unwrap());
        assert!(fence.acquire_liveness_lock(SLOT).unwrap());
        ring.submitter().register_files(&[fence.inner.source.as_fd().as_raw_fd()]).unwrap();
        signal_parent("locked");
        loop {
            std::thread::park();
        }
    }
    let scratch = Scratch::image("teardown", 1 << 20);
    let name = "machine::fence::tests::a_mount_waits_for_the_lock_that_an_io_uring_still_holds";
    let mut host = spawn_child(name, scratch.path().to_str().unwrap());
    wait_for_child(&mut host, "locked");
    let (fence, hosts) = (fence_on(scratch.path()), vec![heartbeat_of(host.id())]);
    assert!(fence.inner.wait_for_exited(hosts.clone()).now_or_never().is_some(), "it is alive");
    host.kill().unwrap();
    host.wait().unwrap();
    block_on(fence.inner.wait_for_exited(hosts));
    assert_eq!(fence.process_state(SLOT), ProcessState::Gone);
}

/// A host was stopped while ringing another host's doorbell, and held the write lock of that slot.
/// The healthy host could not send heartbeats and was killed.
#[test]
fn a_host_is_blocked_only_by_a_lock_of_another_process() {
    let scratch = Scratch::image("blocked", 1 << 20);
    // The victim itself holds the lock of the sector at 4096.
    let mut host = silent_host(&scratch);
    let (fence, other) = (fence_on(scratch.path()), scratch.open());
    let victim = heartbeat_of(host.id());
    let is_blocked = |at, first| fence.is_blocked(&victim, at, first..1 << 20);
    assert!(!is_blocked(8192, 8192), "the unit is not locked");
    assert!(ofd::try_lock_range(&other, ofd::CAW_BASE + 8192, 4096).unwrap());
    assert!(is_blocked(8192, 8192));
    assert!(!is_blocked(8192, 4096), "it is stuck holding a lock");
    assert!(!is_blocked(4096, 4096), "it holds the lock itself");
    host.kill().unwrap();
    host.wait().unwrap();
}

#[test]
fn only_a_verified_process_is_killed() {
    let scratch = Scratch::image("verify", 1 << 20);
    let mut host = silent_host(&scratch);
    let fence = fence_with_short_timeout(scratch.path());
    let right = heartbeat_of(host.id());
    let wrong = [
        ("start", Heartbeat { pid_start: right.pid_start + 1, ..right.clone() }, "not landed"),
        ("no start", Heartbeat { pid_start: 0, ..right.clone() }, "names no process"),
        ("no pid", Heartbeat { pid: 0, ..right.clone() }, "names no process"),
        ("boot", Heartbeat { boot: [1; 16], ..right.clone() }, "boot id"),
        ("namespace", Heartbeat { pid_namespace: 1, ..right.clone() }, "pid namespace"),
        ("ourselves", heartbeat_of(std::process::id()), "is this process"),
    ];
    for (case, victim, reason) in wrong {
        let refused = block_on(fence.fence(&victim)).unwrap_err().to_string();
        assert!(refused.contains(reason), "{case}: {refused}");
        assert!(host.try_wait().unwrap().is_none(), "{case}: the process must live");
    }
    host.kill().unwrap();
    host.wait().unwrap();
}

/// A restarted container gives out the same IDs again. The volume did not mount for as long as a
/// thread had the ID of its dead daemon.
#[test]
fn a_dead_host_is_fenced_whichever_thread_or_process_has_its_id() {
    let scratch = Scratch::image("reused", 1 << 20);
    let from_thread = || {
        let thread = rustix::thread::gettid().as_raw_pid().unsigned_abs();
        let fence = fence_with_short_timeout(scratch.path());
        for pid in [thread, std::process::id(), lunfs_sys::process::parent_of(thread).unwrap()] {
            let later = heartbeat_of(pid);
            let dead = Heartbeat { pid_start: later.pid_start + 1, ..later };
            assert!(!may_be_running(&dead));
            block_on(fence.fence(&dead)).unwrap();

            let draining = scratch.open();
            assert!(ofd::try_lock(&draining, liveness_byte(SLOT)).unwrap());
            let refused = block_on(fence.fence(&dead)).unwrap_err().to_string();
            assert!(refused.contains("not landed"), "{refused}");
            ofd::unlock(&draining, liveness_byte(SLOT)).unwrap();
        }
    };
    std::thread::scope(|scope| drop(scope.spawn(from_thread)));
}

#[test]
fn a_free_liveness_lock_fences_without_a_pid() {
    let scratch = Scratch::image("free", 1 << 20);
    let fence = fence_on(scratch.path());
    assert_eq!(fence.process_state(SLOT), ProcessState::Gone);
    let rebooted = Heartbeat { boot: [9; 16], pid: 0, ..heartbeat_of(1) };
    block_on(fence.fence(&rebooted)).unwrap();

    assert!(fence.acquire_liveness_lock(SLOT).unwrap());
    assert_eq!(fence.process_state(SLOT), ProcessState::Present, "our own lock counts");
    assert!(block_on(fence.fence(&rebooted)).is_err(), "a host cannot fence its own slot");
    fence.release_liveness_lock(SLOT);
    assert_eq!(fence.process_state(SLOT), ProcessState::Gone);
}

#[test]
fn io_that_does_not_land_is_not_fenced() {
    let scratch = Scratch::image("stuck", 1 << 20);
    let held = scratch.open();
    assert!(ofd::try_lock(&held, liveness_byte(SLOT)).unwrap());
    let mut gone = std::process::Command::new("true").spawn().unwrap();
    gone.wait().unwrap();
    let fence = fence_with_short_timeout(scratch.path());
    let refused = block_on(fence.fence(&heartbeat_of(gone.id()))).unwrap_err().to_string();
    assert!(refused.contains("not landed"), "{refused}");
}

#[test_needs(loop_device)]
fn a_free_liveness_lock_proves_nothing_about_another_machine() {
    let scratch = Scratch::image("device", 1 << 20);
    let device = LoopDevice::attach(scratch.path(), 512);
    let fence = fence_on(device.path());
    let mut gone = std::process::Command::new("true").spawn().unwrap();
    let dead = heartbeat_of(gone.id());
    gone.wait().unwrap();
    block_on(fence.fence(&dead)).unwrap();
    let elsewhere = Heartbeat { machine: [7; 16], boot: [7; 16], ..heartbeat_of(1) };
    let refused = block_on(fence.fence(&elsewhere)).unwrap_err().to_string();
    assert!(refused.contains("another machine"), "{refused}");

    // The machine may be destroyed. The refusal names the override, which covers one incarnation.
    assert!(refused.contains("`--gone 5/1`"), "{refused}");
    // The device may also be an array snapshot, for which `--gone` is the wrong advice.
    assert!(refused.contains("`--copy`") && refused.contains("`lunfs resignature"), "{refused}");
    // An exit record shows that all requests completed, but possibly with an error.
    let recorded = Heartbeat { state: HeartbeatState::Dead, io_clean: true, ..elsewhere.clone() };
    let refused = block_on(fence.fence(&recorded)).unwrap_err().to_string();
    assert!(refused.contains("died") && refused.contains("`--gone 5/1`"), "{refused}");
    let source = Arc::new(Source::open(device.path(), Access::ReadWrite).unwrap());
    let off = Holder { slot: SLOT, incarnation: Incarnation(1) };
    let fence = ImageFence::new(source, identity(false).unwrap(), vec![off]);
    block_on(fence.fence(&elsewhere)).unwrap();
    let next = Heartbeat { incarnation: Incarnation(2), ..elsewhere };
    assert!(block_on(fence.fence(&next)).is_err());
}

/// Locks on a loop device and on its image are independent, so a host on one sees hosts on the
/// other as dead.
#[test]
fn a_free_liveness_lock_does_not_fence_a_running_process() {
    let scratch = Scratch::image("two-names", 1 << 20);
    let mut host = std::process::Command::new("sleep").arg("60").spawn().unwrap();
    let victim = heartbeat_of(host.id());
    let fence = fence_with_short_timeout(scratch.path());
    let refused = block_on(fence.fence(&victim)).unwrap_err().to_string();
    assert!(refused.contains("another name"), "{refused}");
    host.kill().unwrap();
    // Exited, but not yet reaped.
    block_on(fence.fence(&victim)).unwrap();
    host.wait().unwrap();
}
