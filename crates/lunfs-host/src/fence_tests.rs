//! The fence against real processes: the right one dies, and only that one.

use std::path::Path;
use std::process::Child;

use lunfs_format::Incarnation;

use super::*;
use crate::disk::Access;
use crate::identity::identity;
use crate::scratch::{self, LoopDevice, Scratch, block_on, child_argument, hear, say, spawn_child};

const SLOT: SlotNo = SlotNo(5);

fn fence_on(path: &Path) -> ImageFence {
    let source = Arc::new(Source::open(path, Access::ReadWrite).unwrap());
    ImageFence::new(source, identity(false).unwrap(), Vec::new())
}

fn impatient(path: &Path) -> ImageFence {
    let source = Arc::new(Source::open(path, Access::ReadWrite).unwrap());
    let drain_max = Duration::from_millis(50);
    let inner = Inner { drain_max, ..Inner::new(source, identity(false).unwrap()) };
    ImageFence { inner: Rc::new(inner) }
}

/// What the slot of a program of this machine says.
fn heartbeat_of(pid: u32) -> Heartbeat {
    scratch::heartbeat_of(SLOT, pid)
}

/// A host in another process that holds the liveness lock of `SLOT` and does nothing.
fn silent_host(scratch: &Scratch) -> Child {
    let name = "fence::tests::a_silent_program_holds_its_mark_until_killed";
    let mut child = spawn_child(name, scratch.path().to_str().unwrap());
    hear(&mut child, "marked");
    child
}

#[test]
fn a_silent_program_holds_its_mark_until_killed() {
    if let Some(path) = child_argument() {
        let fence = fence_on(Path::new(&path));
        assert!(fence.enter(SLOT).unwrap());
        assert!(ofd::try_lock_range(&*fence.inner.source, ofd::CAW_BASE + 4096, 512).unwrap());
        say("marked");
        loop {
            std::thread::park();
        }
    }
    let scratch = Scratch::image("kill", 1 << 20);
    let mut host = silent_host(&scratch);
    let fence = fence_on(scratch.path());
    assert_eq!(fence.process_state(SLOT), ProcessState::Present);
    assert!(!fence.enter(SLOT).unwrap(), "the slot has a program");

    // Stopped, as after SIGSTOP or in a debugger: it cannot react, and must die nevertheless.
    let pid = Pid::from_child(&host);
    rustix::process::kill_process(pid, Signal::STOP).unwrap();
    block_on(fence.fence(&heartbeat_of(host.id()))).unwrap();
    assert_eq!(fence.process_state(SLOT), ProcessState::Gone);
    let status = host.wait().unwrap();
    assert_eq!(std::os::unix::process::ExitStatusExt::signal(&status), Some(libc::SIGKILL));
    assert!(fence.enter(SLOT).unwrap());
}

/// A host was stopped while it rang another one, and held the lock of that one's slot. The healthy
/// one could not heartbeat, and was killed.
#[test]
fn a_program_is_blocked_by_the_lock_of_another_one_only() {
    let scratch = Scratch::image("blocked", 1 << 20);
    // It holds the lock of the record at 4096 itself.
    let mut host = silent_host(&scratch);
    let (fence, other) = (fence_on(scratch.path()), scratch.open());
    let victim = heartbeat_of(host.id());
    let is_blocked = |at, first| fence.is_blocked(&victim, at, first..1 << 20);
    assert!(!is_blocked(8192, 8192), "nobody has its lock");
    assert!(ofd::try_lock_range(&other, ofd::CAW_BASE + 8192, 4096).unwrap());
    assert!(is_blocked(8192, 8192));
    assert!(!is_blocked(8192, 4096), "it holds a lock, and does not go on");
    assert!(!is_blocked(4096, 4096), "it holds its own one");
    host.kill().unwrap();
    host.wait().unwrap();
}

#[test]
fn only_a_verified_process_is_killed() {
    let scratch = Scratch::image("verify", 1 << 20);
    let mut host = silent_host(&scratch);
    let fence = fence_on(scratch.path());
    let right = heartbeat_of(host.id());
    let wrong = [
        ("start", Heartbeat { pid_start: right.pid_start + 1, ..right.clone() }, "another process"),
        ("no start", Heartbeat { pid_start: 0, ..right.clone() }, "does not say"),
        ("no pid", Heartbeat { pid: 0, ..right.clone() }, "does not say"),
        ("boot", Heartbeat { boot: [1; 16], ..right.clone() }, "boot id"),
        ("namespace", Heartbeat { pid_namespace: 1, ..right.clone() }, "pid namespace"),
        ("ourselves", heartbeat_of(std::process::id()), "this program"),
    ];
    for (case, victim, reason) in wrong {
        let refused = block_on(fence.fence(&victim)).unwrap_err().to_string();
        assert!(refused.contains(reason), "{case}: {refused}");
        assert!(host.try_wait().unwrap().is_none(), "{case}: the process must live");
    }
    host.kill().unwrap();
    host.wait().unwrap();
}

#[test]
fn a_free_mark_needs_no_process() {
    let scratch = Scratch::image("free", 1 << 20);
    let fence = fence_on(scratch.path());
    assert_eq!(fence.process_state(SLOT), ProcessState::Gone);
    let rebooted = Heartbeat { boot: [9; 16], pid: 0, ..heartbeat_of(1) };
    block_on(fence.fence(&rebooted)).unwrap();

    assert!(fence.enter(SLOT).unwrap());
    assert_eq!(fence.process_state(SLOT), ProcessState::Present, "one's own mark counts");
    assert!(block_on(fence.fence(&rebooted)).is_err(), "nobody fences himself");
    fence.leave(SLOT);
    assert_eq!(fence.process_state(SLOT), ProcessState::Gone);
}

#[test]
fn io_that_does_not_land_is_not_fenced() {
    let scratch = Scratch::image("stuck", 1 << 20);
    let held = scratch.open();
    assert!(ofd::try_lock(&held, liveness_byte(SLOT)).unwrap());
    let mut gone = std::process::Command::new("true").spawn().unwrap();
    gone.wait().unwrap();
    let fence = impatient(scratch.path());
    let refused = block_on(fence.fence(&heartbeat_of(gone.id()))).unwrap_err().to_string();
    assert!(refused.contains("not landed"), "{refused}");
}

#[test]
fn a_free_mark_on_a_device_proves_nothing_of_another_machine() {
    let scratch = Scratch::image("device", 1 << 20);
    let Some(device) = LoopDevice::attach(scratch.path(), 512) else { return };
    let fence = fence_on(&device.node);
    let mut gone = std::process::Command::new("true").spawn().unwrap();
    let dead = heartbeat_of(gone.id());
    gone.wait().unwrap();
    block_on(fence.fence(&dead)).unwrap();
    let elsewhere = Heartbeat { machine: [7; 16], boot: [7; 16], ..heartbeat_of(1) };
    let refused = block_on(fence.fence(&elsewhere)).unwrap_err().to_string();
    assert!(refused.contains("another machine"), "{refused}");

    // It burned down. The refusal says how to say so; of its next life that says nothing.
    assert!(refused.contains("`--gone 5/1`"), "{refused}");
    // Or it is the snapshot of a LUN, shown to another server: `--gone` was all that it was told.
    assert!(refused.contains("`--copy`") && refused.contains("`lunfs resignature"), "{refused}");
    // Its parent saw that all requests were answered, one of them perhaps with an error.
    let recorded = Heartbeat { state: HeartbeatState::Dead, io_clean: true, ..elsewhere.clone() };
    let refused = block_on(fence.fence(&recorded)).unwrap_err().to_string();
    assert!(refused.contains("died") && refused.contains("`--gone 5/1`"), "{refused}");
    let source = Arc::new(Source::open(&device.node, Access::ReadWrite).unwrap());
    let off = Holder { slot: SLOT, incarnation: Incarnation(1) };
    let fence = ImageFence::new(source, identity(false).unwrap(), vec![off]);
    block_on(fence.fence(&elsewhere)).unwrap();
    let next = Heartbeat { incarnation: Incarnation(2), ..elsewhere };
    assert!(block_on(fence.fence(&next)).is_err());
}

/// Marks on a loop device and on its image do not meet: a host on one takes those on the other for
/// dead.
#[test]
fn a_free_mark_of_a_living_process_is_no_fence() {
    let scratch = Scratch::image("two-names", 1 << 20);
    let mut host = std::process::Command::new("sleep").arg("60").spawn().unwrap();
    let victim = heartbeat_of(host.id());
    let fence = impatient(scratch.path());
    let refused = block_on(fence.fence(&victim)).unwrap_err().to_string();
    assert!(refused.contains("another name"), "{refused}");
    host.kill().unwrap();
    // Ended, though nobody has waited for it yet.
    block_on(fence.fence(&victim)).unwrap();
    host.wait().unwrap();
}
