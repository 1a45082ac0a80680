//! One LUN under two names, a copy and its original, and unrelated volumes.

use std::mem::MaybeUninit;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::process::{Child, Command};
use std::sync::Barrier;

use lunfs_core::env::{Fence as _, ProcessState};
use lunfs_format::{Geometry, Sizes, VolumeId};
use lunfs_needs::test_needs;
use lunfs_sys::random_bytes;
use rustix::fs::inotify;

use super::*;
use crate::machine::fence::ImageFence;
use crate::scratch::{self, LoopDevice, Scratch};

const SLOT: SlotNo = SlotNo(5);

fn geometry() -> Geometry {
    Geometry::plan(1 << 30, 512, Sizes::default()).unwrap()
}

fn volume(id: VolumeId, heartbeat: &Heartbeat) -> Scratch {
    scratch::volume(id, geometry(), heartbeat)
}

fn open(path: &Path) -> Arc<Source> {
    Arc::new(Source::open(path, Access::ReadWrite).unwrap())
}

/// Holds the liveness lock of `SLOT` until it is dropped.
fn locked(scratch: &Scratch) -> fs::File {
    let file = scratch.open();
    assert!(ofd::try_lock(&file, liveness_byte(SLOT)).unwrap());
    file
}

fn sleeper() -> Child {
    Command::new("sleep").arg("60").spawn().unwrap()
}

fn end(mut process: Child) {
    process.kill().unwrap();
    process.wait().unwrap();
}

/// A LUN with two paths appears as two devices. Hosts on different paths considered each other
/// dead.
#[test]
fn a_host_on_another_path_to_the_lun_is_reported() {
    let host = sleeper();
    let scratch = volume(VolumeId(random_bytes()), &scratch::heartbeat_of(SLOT, host.id()));
    let scan = || match find_duplicate(&open(scratch.path())).unwrap() {
        Some(Duplicate::SameLun(named)) => Some(named),
        other => {
            assert!(other.is_none(), "{other:?}");
            None
        }
    };
    assert!(scan().unwrap().contains("\"victim\""));
    let lock = locked(&scratch);
    assert_eq!(scan(), None, "the host uses this path");
    drop(lock);
    end(host);
    assert_eq!(scan(), None, "it is dead");
}

/// The slot matches the host's on every read, so only its advance tells an alias from a copy.
#[test_needs(loop_device)]
fn advancing_heartbeats_identify_the_same_lun() {
    let (id, host) = (VolumeId(random_bytes()), sleeper());
    let heartbeat = scratch::heartbeat_of(SLOT, host.id());
    let scratch = volume(id, &heartbeat);
    let device = LoopDevice::attach(scratch.path(), 512);
    let lock = locked(&scratch);
    let writer = scratch.open();
    let (stop, stopped) = channel::<()>();
    let heartbeats = std::thread::spawn(move || {
        for counter in 2.. {
            let heartbeat = Heartbeat { counter, ..heartbeat.clone() };
            writer.write_all_at(&heartbeat.encode(id)[..], geometry().slot_offset(SLOT)).unwrap();
            let pause = stopped.recv_timeout(Duration::from_millis(100));
            if pause != Err(std::sync::mpsc::RecvTimeoutError::Timeout) {
                return;
            }
        }
    });
    let found = find_duplicate(&open(device.path())).unwrap();
    drop(stop);
    heartbeats.join().unwrap();
    drop(lock);
    end(host);
    let Some(Duplicate::SameLun(named)) = found else { panic!("{found:?}") };
    assert!(named.contains(scratch.path().to_str().unwrap()), "{named}");
}

#[test]
fn a_copy_is_known_by_the_host_of_its_original() {
    let (id, host) = (VolumeId(random_bytes()), sleeper());
    let heartbeat = scratch::heartbeat_of(SLOT, host.id());
    let original = volume(id, &Heartbeat { counter: 7, ..heartbeat.clone() });
    let (copy, other) = (volume(id, &heartbeat), volume(VolumeId(random_bytes()), &heartbeat));
    let lock = locked(&original);
    match find_duplicate(&open(copy.path())).unwrap() {
        Some(Duplicate::Copied(hosts)) => assert_eq!(hosts, [heartbeat]),
        found => panic!("{found:?}"),
    }
    drop(lock);
    end(host);
    assert!(find_duplicate(&open(other.path())).unwrap().is_none());
}

/// After a failed read, a LUN passed for a copy of itself, or was mounted without any check.
#[test]
fn a_lun_that_cannot_be_read_is_neither_unique_nor_a_copy() {
    let id = VolumeId(random_bytes());
    let [original, other] = [(); 2].map(|()| volume(id, &scratch::heartbeat_of(SLOT, 1)));
    let source = open(other.path());
    let check = || (find_duplicate(&source).is_err(), duplicate_in_use(&source).is_some());
    assert_eq!(scratch::with_failing(libc::SYS_pread64, libc::EIO, check), (true, true));

    let there = Heartbeats::of(&open(original.path())).unwrap();
    let here = Heartbeats::of(&source).unwrap();
    let _lock = locked(&original);
    other.open().set_len(0).unwrap();
    assert_eq!(are_distinct_luns(&there, &here, SLOT, POLL_INTERVAL * 5), Some(false));
}

/// An unreadable `/proc/PID/fd` counted as a process without mounts, so a copy was mounted beside
/// its original.
#[test]
fn a_failed_scan_of_the_processes_does_not_show_that_a_lun_is_unique() {
    let id = VolumeId(random_bytes());
    let [original, copy] = [(); 2].map(|()| volume(id, &scratch::heartbeat_of(SLOT, 0)));
    let lock = locked(&original);
    let source = open(copy.path());
    // These list the processes and their files, and read `status` and `fdinfo`.
    for call in [libc::SYS_getdents64, libc::SYS_read] {
        let check = || twin_in_use(&source).map(|twin| twin.is_some());
        let found = scratch::with_failing(call, libc::ENOMEM, check);
        assert!(found.is_err(), "system call {call}: {found:?}");
    }
    let own = std::process::id();
    assert!(scratch::with_failing(libc::SYS_getdents64, libc::ENOMEM, || luns_of(own)).is_err());
    let lun = || lun_at(own, lock.as_raw_fd().cast_unsigned());
    assert!(lun().unwrap().is_some());
    assert!(scratch::without_descriptors(lun).is_err());
}

/// The original was remounted after it was copied. Both could then be mounted for writing with one
/// identity.
#[test]
fn only_one_of_two_luns_with_the_same_identity_mounts() {
    let id = VolumeId(random_bytes());
    let [one, two] = [7, 8].map(|counter| {
        let dead = Heartbeat { pid: 0, counter, ..scratch::heartbeat_of(SLOT, 1) };
        volume(id, &Heartbeat { state: HeartbeatState::Dead, ..dead })
    });
    let fence = |scratch: &Scratch| {
        ImageFence::for_mount(open(scratch.path()), identity(false).unwrap(), Vec::new())
    };
    let (first, second) = (fence(&one), fence(&two));
    assert!(first.acquire_liveness_lock(SLOT).unwrap());
    let Some(Duplicate::SameIdentity(twin)) = find_duplicate(&open(two.path())).unwrap() else {
        panic!("it is not noticed");
    };
    assert!(twin.contains(one.path().to_str().unwrap()), "{twin}");

    // Both passed the initial scan before either held its lock.
    let refused = second.acquire_liveness_lock(SLOT).unwrap_err().to_string();
    assert!(refused.contains("same volume identity"), "{refused}");
    assert!(fence(&one).acquire_liveness_lock(SlotNo(6)).unwrap(), "hosts may share one LUN");
    first.release_liveness_lock(SLOT);
    assert!(second.acquire_liveness_lock(SLOT).unwrap());
}

/// An upgrade scanned all processes for each free slot, which took minutes on a busy machine. After
/// that, the mount took its own slot for that of a dead host.
#[test]
fn further_liveness_locks_of_a_mount_need_no_scan_and_leave_its_slot_present() {
    let id = VolumeId(random_bytes());
    let [one, two] = [(); 2].map(|()| volume(id, &scratch::heartbeat_of(SLOT, 1)));
    let fence = ImageFence::for_mount(open(one.path()), identity(false).unwrap(), Vec::new());
    assert!(fence.acquire_liveness_lock(SLOT).unwrap());
    let _found_by_a_scan = locked(&two);
    assert!(fence.acquire_liveness_lock(SlotNo(6)).unwrap());
    fence.release_liveness_lock(SlotNo(6));
    assert_eq!(fence.process_state(SLOT), ProcessState::Present);
}

#[test]
fn liveness_locks_are_parsed_from_fdinfo() {
    let line = |kind: &str, first: u64, last: u64| {
        let (first, last) = (ofd::LIVENESS_BASE + first, ofd::LIVENESS_BASE + last);
        format!("lock:\t1: OFDLCK  ADVISORY  {kind} -1 fe:00:10010978 {first} {last}")
    };
    assert_eq!(slot_locked(&line("WRITE", 3, 3)), Some(SlotNo(3)));
    assert_eq!(slot_locked(&line("READ", 3, 3)), None, "a reader of a copy");
    assert_eq!(slot_locked(&line("WRITE", 0, 1023)), None, "a repair");
    assert_eq!(slot_locked(&line("WRITE", 1024, 1024)), None);
    assert_eq!(slot_locked("lock:\t1: FLOCK  ADVISORY  WRITE 7 fe:00:1 0 EOF"), None);
    assert_eq!(slot_locked("pos:\t0"), None);
}

/// Each hung LUN cost a mount of another volume 7 s, and left threads that kept it from exiting.
#[test]
fn the_lun_of_a_mounted_volume_is_read_only_for_that_volume() {
    let [ours, theirs] = [(); 2].map(|()| VolumeId(random_bytes()));
    let [own, other, older] =
        [ours, theirs, theirs].map(|id| volume(id, &scratch::heartbeat_of(SLOT, 0)));
    let mount = ImageFence::for_mount(open(other.path()), identity(false).unwrap(), Vec::new());
    assert!(mount.acquire_liveness_lock(SLOT).unwrap());
    let _shows_no_identity = locked(&older);
    let events = inotify::init(inotify::CreateFlags::NONBLOCK | inotify::CreateFlags::CLOEXEC);
    let events = events.unwrap();
    let watches = [&other, &older]
        .map(|lun| inotify::add_watch(&events, lun.path(), inotify::WatchFlags::OPEN).unwrap());

    let source = open(own.path());
    assert!(find_duplicate(&source).unwrap().is_none() && duplicate_in_use(&source).is_none());
    let mut buffer = [MaybeUninit::uninit(); 4096];
    let mut reader = inotify::Reader::new(&events, &mut buffer);
    let opened = Vec::from_iter(std::iter::from_fn(|| reader.next().ok().map(|event| event.wd())));
    assert_eq!(watches.map(|watch| opened.contains(&watch)), [false, true]);
}

/// No read ends before all have begun, and one never does.
#[test]
fn all_luns_are_read_at_once_and_a_hung_one_is_skipped() {
    let lun = |pid| {
        let path = PathBuf::from("/dev/sdx");
        LunInUse { pid, link: path.clone(), path, slot: SLOT, identity_byte: None }
    };
    let begun = Arc::new(Barrier::new(4));
    let found = read_all(Vec::from_iter((0..4).map(lun)), IO_TIMEOUT, move |lun| {
        begun.wait();
        if lun.pid == 0 {
            begun.wait();
        }
        if lun.pid == 2 { Err(HostError::new("it fails")) } else { Ok(Some(lun.pid)) }
    });
    assert_eq!(found, [1, 3]);
}

/// A waiting mount named `/proc/4711/fd/14`.
#[test]
fn the_lun_of_another_process_has_its_own_name() {
    let scratch = Scratch::image("named", 1 << 20);
    let _lock = locked(&scratch);
    let own = fs::canonicalize(scratch.path()).unwrap();
    let lun = luns_of(std::process::id()).unwrap().into_iter().find(|lun| lun.path == own).unwrap();
    assert_eq!(Source::open(&lun.link, Access::ReadOnly).unwrap().path(), own);
}
