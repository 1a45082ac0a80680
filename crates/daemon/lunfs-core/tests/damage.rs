//! Single damaged blocks on a mounted volume. Operations must fail with the location and a remedy,
//! never hang.

use std::rc::Rc;

use crate::support::*;
use futures_util::future::join;
use lunfs_core::{FileId, Kind, LockWaiter, RangeRequest, Volume};
use lunfs_format::{
    Holder, Incarnation, LOCK_LAST, Lock, LockCall, LockMode, LockOwner, Node, RangeLock,
    RangeMode, RangeState, SECTOR, SlotNo, Tree,
};

fn damage_heartbeat(lun: &MemoryLun, of: &Volume) {
    let at = of.superblock().geometry().slot_offset(of.slot());
    lun.put(at, &[0xA5; 512]);
}

/// Mounts a host, creates a file and stops polling the host.
async fn create_and_hang(env: &lunfs_core::env::Env) -> (Rc<Volume>, FileId) {
    let a = mount(env, "a").await;
    let work = async {
        let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
        a.data.write(id, 0, pattern(5000, 1)).await.expect("write");
        a.sync().await.expect("sync");
        id
    };
    let id = while_serving(a.serve(), work).await;
    (a, id)
}

/// Operations that needed such a lock hung without a log message and blocked unmount.
#[test]
fn locks_of_a_damaged_slot_fail_instead_of_hanging() {
    on_volume(256 << 20, async |env, lun| {
        let (a, id) = create_and_hang(env).await;
        damage_heartbeat(lun, &a);
        env.fence.release_liveness_lock(a.slot());
        let b = mount(env, "b").await;
        let scenario = async {
            let read =
                within(env, 30_000, b.files.getattr(id)).await.expect_err("the holder is unknown");
            assert_eq!(read.kind, Kind::Corrupt);
            assert!(read.what.contains(&format!("slot {}", a.slot())), "{read}");
            assert!(read.what.contains("--repair"), "{read}");
            let made = within(env, 30_000, b.dirs.create(b.root(), b"g", file())).await;
            assert_eq!(made.expect_err("the directory is locked").kind, Kind::Corrupt);
            within(env, 60_000, b.unmount()).await.expect("leaves");
        };
        join(b.serve(), scenario).await;
    });
}

/// The lease stayed expired for ever: every heartbeat miscompared, and the slot could not be
/// decoded.
#[test]
fn a_damaged_own_heartbeat_self_fences_when_the_lease_expires() {
    on_volume(256 << 20, async |env, lun| {
        let a = mount(env, "a").await;
        let scenario = async {
            sleep(env, 2_000).await;
            damage_heartbeat(lun, &a);
        };
        let stopped = within(env, 20_000, join(a.serve(), scenario)).await.0;
        assert!(fence_reason(stopped).contains("is damaged on the disk"));
    });
}

/// The next heartbeat overwrites the damage, so one bad read must not fail the waiters.
#[test]
fn a_briefly_damaged_slot_is_recovered_normally() {
    on_volume(256 << 20, async |env, lun| {
        let (a, id) = create_and_hang(env).await;
        let at = a.superblock().geometry().slot_offset(a.slot());
        let heartbeat = lun.get(at, 512);
        damage_heartbeat(lun, &a);
        let b = mount(env, "b").await;
        let scenario = async {
            let restore = async {
                sleep(env, 6_000).await;
                lun.put(at, &heartbeat);
                env.fence.release_liveness_lock(a.slot());
            };
            let read = within(env, 30_000, join(b.files.getattr(id), restore)).await.0;
            assert_eq!(read.expect("was recovered").size, 5000);
        };
        while_serving(b.serve(), scenario).await;
    });
}

/// The error was ESTALE, which applications retry.
#[test]
fn a_damaged_lock_is_corruption_not_a_stale_handle() {
    on_volume(256 << 20, async |env, lun| {
        let (_, id) = create_and_unmount(env).await;
        lun.put(id.addr.offset(), &[0xFF; 512]);
        let b = mount(env, "b").await;
        let scenario = async {
            let found = b.dirs.lookup(b.root(), b"f").await.expect_err("damaged");
            assert_eq!(found.kind, Kind::Corrupt);
            assert!(found.what.contains(&id.addr.to_string()), "{found}");
            let removed = b.dirs.delete_disk(b.root(), b"f", true).await.expect_err("damaged");
            assert_eq!(removed.kind, Kind::Corrupt);
        };
        while_serving(b.serve(), scenario).await;
    });
}

/// A holder beyond the slot table.
const INVALID_HOST: Holder = Holder { slot: SlotNo(900), incarnation: Incarnation(1) };

/// Creates a file, damages it while unmounted, and mounts again.
async fn damaged_file(
    env: &lunfs_core::env::Env,
    corrupt: impl FnOnce(&Volume, FileId),
) -> (Rc<Volume>, FileId) {
    let (a, id) = create_and_unmount(env).await;
    corrupt(&a, id);
    (mount(env, "a").await, id)
}

/// Every host that needed the file crashed when it rang that slot's doorbell.
#[test]
fn a_lock_held_by_a_nonexistent_slot_is_an_error() {
    on_volume(256 << 20, async |env, lun| {
        let corrupt = |a: &Volume, id: FileId| {
            let (at, volume) = (id.addr.offset(), a.superblock().volume);
            let lock = Lock::decode(&lun.get(at, SECTOR), volume, id.addr).expect("a lock");
            let lock = Lock { mode: LockMode::Exclusive, holder: Some(INVALID_HOST), ..lock };
            lun.put(at, &lock.encode(volume, id.addr)[..]);
        };
        let (a, id) = damaged_file(env, corrupt).await;
        served(&[&a], async {
            for error in
                [a.files.getattr(id).await.err(), a.data.write(id, 0, vec![1; 10]).await.err()]
            {
                let error = error.expect("invalid holder");
                assert_eq!(error.kind, Kind::Corrupt, "{error}");
                assert!(error.what.contains(&format!("block {}", id.addr)), "{error}");
            }
        })
        .await;
    });
}

/// The host that granted the byte-range lock crashed when it rang that slot's doorbell.
#[test]
fn a_waiter_in_a_nonexistent_slot_is_granted_without_a_ring() {
    on_volume(256 << 20, async |env, lun| {
        let waits = RangeLock {
            first: 0,
            last: 9,
            lock_owner: LockOwner { host: INVALID_HOST, id: 1 },
            handle: 1,
            pid: 1,
            call: LockCall::Fcntl,
            mode: RangeMode::Write,
            state: RangeState::Waiting,
        };
        let corrupt = |a: &Volume, id| {
            damage(lun, a, id, |inode| {
                let entry = (RangeLock::key(1)[..].into(), waits.encode()[..].into());
                inode.xattrs = Tree::Inline(Node { level: 0, entries: vec![entry] });
            });
        };
        let (a, id) = damaged_file(env, corrupt).await;
        served(&[&a], async {
            let (call, mode) = (LockCall::Fcntl, RangeMode::Write);
            let range =
                RangeRequest { first: 10, last: LOCK_LAST, id: 2, handle: 2, pid: 2, call, mode };
            a.file_locks.lock_range(id, &range, &LockWaiter::new(false)).await.expect("is free");
            sleep(env, 1_000).await;
            let all = a.file_locks.range_locks(id).await.expect("are readable");
            assert!(all.contains(&RangeLock { state: RangeState::Granted, ..waits }), "{all:?}");
        })
        .await;
    });
}
