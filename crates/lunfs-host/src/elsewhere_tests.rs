//! One disk under two names, a copy and its original, and what has nothing to do with each other.

use std::os::unix::fs::FileExt as _;
use std::process::{Child, Command};

use lunfs_core::env::Fence as _;
use lunfs_format::{Geometry, Sizes, VolumeId};

use super::*;
use crate::fence::ImageFence;
use crate::rng::random_bytes;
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

/// A LUN that is seen over two paths is two devices: who mounted the second one was taken for dead
/// by the host on the first, or the other way round.
#[test]
fn a_host_that_has_the_disk_under_another_name_is_named() {
    let host = sleeper();
    let scratch = volume(VolumeId(random_bytes()), &scratch::heartbeat_of(SLOT, host.id()));
    let look = || match hosts_elsewhere(&open(scratch.path())).unwrap() {
        Some(Elsewhere::SameDisk(named)) => Some(named),
        other => {
            assert!(other.is_none(), "{other:?}");
            None
        }
    };
    assert!(look().unwrap().contains("\"victim\""));
    let lock = locked(&scratch);
    assert_eq!(look(), None, "it has it under this one");
    drop(lock);
    end(host);
    assert_eq!(look(), None, "it is dead");
}

/// The slot here is that of the host whenever it is read, so nothing but its advance proves which
/// of both it is.
#[test]
fn a_disk_whose_heartbeats_show_here_as_well_is_the_same() {
    let (id, host) = (VolumeId(random_bytes()), sleeper());
    let heartbeat = scratch::heartbeat_of(SLOT, host.id());
    let scratch = volume(id, &heartbeat);
    let Some(device) = LoopDevice::attach(scratch.path(), 512) else { return end(host) };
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
    let found = hosts_elsewhere(&open(&device.node)).unwrap();
    drop(stop);
    heartbeats.join().unwrap();
    drop(lock);
    end(host);
    let Some(Elsewhere::SameDisk(named)) = found else { panic!("{found:?}") };
    assert!(named.contains(scratch.path().to_str().unwrap()), "{named}");
}

#[test]
fn a_copy_is_known_by_the_host_of_its_original() {
    let (id, host) = (VolumeId(random_bytes()), sleeper());
    let heartbeat = scratch::heartbeat_of(SLOT, host.id());
    let original = volume(id, &Heartbeat { counter: 7, ..heartbeat.clone() });
    let (copy, other) = (volume(id, &heartbeat), volume(VolumeId(random_bytes()), &heartbeat));
    let lock = locked(&original);
    match hosts_elsewhere(&open(copy.path())).unwrap() {
        Some(Elsewhere::Copied(hosts)) => assert_eq!(hosts, [heartbeat]),
        found => panic!("{found:?}"),
    }
    drop(lock);
    end(host);
    assert!(hosts_elsewhere(&open(other.path())).unwrap().is_none());
}

/// The original was mounted anew after it was copied. Both were then mounted for writing, with one
/// identity.
#[test]
fn of_two_disks_with_one_identity_one_is_mounted() {
    let id = VolumeId(random_bytes());
    let [one, two] = [7, 8].map(|counter| {
        let dead = Heartbeat { pid: 0, counter, ..scratch::heartbeat_of(SLOT, 1) };
        volume(id, &Heartbeat { state: HeartbeatState::Dead, ..dead })
    });
    let fence = |scratch: &Scratch| {
        ImageFence::of_mount(open(scratch.path()), identity(false).unwrap(), Vec::new())
    };
    let (first, second) = (fence(&one), fence(&two));
    assert!(first.enter(SLOT).unwrap());
    let Some(Elsewhere::Twin(twin)) = hosts_elsewhere(&open(two.path())).unwrap() else {
        panic!("it is not noticed");
    };
    assert!(twin.contains(one.path().to_str().unwrap()), "{twin}");

    // Both were looked at before either had its lock.
    let refused = second.enter(SLOT).unwrap_err().to_string();
    assert!(refused.contains("same volume identity"), "{refused}");
    assert!(fence(&one).enter(SlotNo(6)).unwrap(), "hosts of one disk are welcome");
    first.leave(SLOT);
    assert!(second.enter(SLOT).unwrap());
}

#[test]
fn liveness_locks_are_found_in_what_the_kernel_shows() {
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
