//! Single damaged blocks under running hosts: an error that names place and cure, never a wait
//! without an end.

use std::rc::Rc;

use crate::support::moody::why;
use crate::support::{
    Ram, beside, block_on, damage, env_with_lun, file, formatted, made_and_left, mount, pattern,
    served, sleep, within,
};
use futures_util::future::join;
use lunfs_core::{FileId, Kind, RangeRequest, Turn, Volume};
use lunfs_format::{
    Holder, Incarnation, LOCK_LAST, Lock, LockCall, LockMode, LockOwner, Node, RECORD, RangeLock,
    RangeMode, RangeState, SlotNo, Tree,
};

/// Overwrites a host's heartbeat with what is no heartbeat.
fn damage_heartbeat(disk: &Ram, of: &Volume) {
    let at = of.superblock().geometry().slot_offset(of.slot());
    disk.put(at, &[0xA5; 512]);
}

/// A mounts, makes a file and is gone without a trace; returns both.
async fn left_behind(env: &lunfs_core::env::Env) -> (Rc<Volume>, FileId) {
    let a = mount(env, "a").await;
    let work = async {
        let id = a.create(a.root(), b"f", file()).await.expect("works").id;
        a.write(id, 0, pattern(5000, 1)).await.expect("works");
        a.sync().await.expect("works");
        id
    };
    let id = beside(a.serve(), work).await;
    (a, id)
}

/// Everything that needed one of its locks hung in the kernel for ever, without a line in the log,
/// and the host that waited could not even be unmounted.
#[test]
fn what_a_damaged_slot_had_locked_is_an_error_and_no_endless_wait() {
    let (env, time, disk) = env_with_lun(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        let (a, id) = left_behind(&env).await;
        damage_heartbeat(&disk, &a);
        env.fence.leave(a.slot());
        let b = mount(&env, "b").await;
        let story = async {
            let read = within(&env, 30_000, b.getattr(id)).await.expect_err("nobody can know");
            assert_eq!(read.kind, Kind::Corrupt);
            assert!(read.what.contains(&format!("slot {}", a.slot())), "{read}");
            assert!(read.what.contains("--repair"), "{read}");
            let made = within(&env, 30_000, b.create(b.root(), b"g", file())).await;
            assert_eq!(made.expect_err("the directory is locked").kind, Kind::Corrupt);
            within(&env, 60_000, b.unmount()).await.expect("leaves");
        };
        join(b.serve(), story).await;
    });
}

/// It was suspended for ever: its heartbeats did not fit what was on the disk, and what was on the disk
/// was nothing that could be judged.
#[test]
fn a_host_whose_own_heartbeat_is_damaged_stops_when_its_lease_is_over() {
    let (env, time, disk) = env_with_lun(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let story = async {
            sleep(&env, 2_000).await;
            damage_heartbeat(&disk, &a);
        };
        let stopped = within(&env, 20_000, join(a.serve(), story)).await.0;
        assert!(why(stopped).contains("is damaged on the disk"));
    });
}

/// A bad reading of another host's slot is no reason to give up: the next heartbeat lies over it.
#[test]
fn a_slot_that_is_readable_again_is_waited_for_as_ever() {
    let (env, time, disk) = env_with_lun(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        let (a, id) = left_behind(&env).await;
        let at = a.superblock().geometry().slot_offset(a.slot());
        let heartbeat = disk.get(at, 512);
        damage_heartbeat(&disk, &a);
        let b = mount(&env, "b").await;
        let story = async {
            let mended = async {
                sleep(&env, 6_000).await;
                disk.put(at, &heartbeat);
                env.fence.leave(a.slot());
            };
            let read = within(&env, 30_000, join(b.getattr(id), mended)).await.0;
            assert_eq!(read.expect("was recovered").size, 5000);
        };
        beside(b.serve(), story).await;
    });
}

/// Programs were told of a stale handle, which a program tries again; the name is damage.
#[test]
fn a_name_whose_lock_is_damaged_is_damage_and_no_stale_handle() {
    let (env, time, disk) = env_with_lun(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        let (_, id) = made_and_left(&env).await;
        disk.put(id.addr.offset() + 100, &[0xFF; 8].repeat(64));
        let b = mount(&env, "b").await;
        let story = async {
            let found = b.lookup(b.root(), b"f").await.expect_err("damaged");
            assert_eq!(found.kind, Kind::Corrupt);
            assert!(found.what.contains(&id.addr.to_string()), "{found}");
            let removed = b.unlink(b.root(), b"f").await.expect_err("damaged");
            assert_eq!(removed.kind, Kind::Corrupt);
        };
        beside(b.serve(), story).await;
    });
}

/// A host in a slot that the volume does not have.
const NOBODY: Holder = Holder { slot: SlotNo(900), incarnation: Incarnation(1) };

/// Mounts and makes a file, which is damaged while nobody has the volume. Mounts again.
async fn damaged_file(
    env: &lunfs_core::env::Env,
    harm: impl FnOnce(&Volume, FileId),
) -> (Rc<Volume>, FileId) {
    let (a, id) = made_and_left(env).await;
    harm(&a, id);
    (mount(env, "a").await, id)
}

/// A lock named a slot behind the last one. Every host that wanted the file ended when it came to
/// ring there.
#[test]
fn a_lock_that_names_no_slot_is_an_error() {
    let (env, time, disk) = env_with_lun(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        let harm = |a: &Volume, id: FileId| {
            let (at, volume) = (id.addr.offset(), a.superblock().volume);
            let lock = Lock::decode(&disk.get(at, RECORD), volume, id.addr).expect("a lock");
            let lock = Lock { mode: LockMode::Exclusive, holder: Some(NOBODY), ..lock };
            disk.put(at, &lock.encode(volume, id.addr)[..]);
        };
        let (a, id) = damaged_file(&env, harm).await;
        served(&[&a], async {
            for error in [a.getattr(id).await.err(), a.write(id, 0, vec![1; 10]).await.err()] {
                let error = error.expect("nobody can give it up");
                assert_eq!(error.kind, Kind::Corrupt, "{error}");
                assert!(error.what.contains(&format!("block {}", id.addr)), "{error}");
            }
        })
        .await;
    });
}

/// The same of a program that waits for a range of a file: the host that had it granted ended.
#[test]
fn a_program_in_no_slot_is_granted_a_lock_and_not_told() {
    let (env, time, disk) = env_with_lun(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        let waits = RangeLock {
            first: 0,
            last: 9,
            lock_owner: LockOwner { host: NOBODY, id: 1 },
            handle: 1,
            pid: 1,
            call: LockCall::Fcntl,
            mode: RangeMode::Write,
            state: RangeState::Waiting,
        };
        let harm = |a: &Volume, id| {
            damage(&disk, a, id, |body| {
                let entry = (RangeLock::key(1)[..].into(), waits.encode()[..].into());
                body.xattrs = Tree::Inline(Node { level: 0, entries: vec![entry] });
            });
        };
        let (a, id) = damaged_file(&env, harm).await;
        served(&[&a], async {
            let (call, mode) = (LockCall::Fcntl, RangeMode::Write);
            let wish =
                RangeRequest { first: 10, last: LOCK_LAST, id: 2, handle: 2, pid: 2, call, mode };
            a.lock_range(id, &wish, &Turn::new(false)).await.expect("is free");
            sleep(&env, 1_000).await;
            let all = a.range_locks(id).await.expect("are readable");
            assert!(all.contains(&RangeLock { state: RangeState::Granted, ..waits }), "{all:?}");
        })
        .await;
    });
}
