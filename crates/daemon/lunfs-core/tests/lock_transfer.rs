//! Lock transfers, and when a lock read from the LUN can be trusted.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use crate::support::*;
use futures_util::future::join;
use lunfs_core::env::Env;
use lunfs_core::{FileId, Kind, RenameMode, StopReason, Volume};
use lunfs_format::{BlockNo, HEARTBEAT_START, Lock, RENAME_LOCK, RecordHead, SECTOR};

/// Transfers of the root lock reach only the cache and never complete. Returns their count.
fn leave_root_transfers_in_cache(lun: &MemoryLun, v: &Volume) -> Rc<Cell<u32>> {
    let (volume, root) = (v.superblock().volume, v.root().addr);
    let transfers = Rc::new(Cell::new(0));
    let count = transfers.clone();
    lun.set_rule(move |request| {
        let is_transfer = request.op == Op::CompareAndWrite
            && request.at == root.offset()
            && Lock::decode(&request.data, volume, root).is_ok_and(|lock| lock.giver.is_some());
        count.set(count.get() + u32::from(is_transfer));
        is_transfer.then_some(Fault::LandAndHang)
    });
    transfers
}

/// The recipient of a lock saw it before it was durable and committed a hard link. A power loss
/// returned the directory's lock to the previous holder. Replay refused the directory and applied
/// the rest, leaving two links and one name.
#[test]
fn a_transferred_lock_is_durable_before_commits_under_it() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let b = mount(env, "b").await;
        let root = b.root();
        served(&[&a, &b], async {
            let id = b.dirs.create(root, b"old", file()).await.expect("create").id;
            b.data.write(id, 0, pattern(5000, 2)).await.expect("write");
            b.sync().await.expect("sync");
            a.dirs.create(root, b"of a", file()).await.expect("create");
            a.sync().await.expect("sync");
            let transfers = leave_root_transfers_in_cache(lun, &a);
            b.dirs.link(id, root, b"new").await.expect("link");
            b.data.fsync(root).await.expect("fsync");
            assert_eq!(transfers.get(), 1);
        })
        .await;
        lun.lose_power();
        lun.clear_rules();
        env.fence.release_liveness_lock(a.slot());
        env.fence.release_liveness_lock(b.slot());
        drop((a, b));

        let c = mount(env, "c").await;
        then_unmount(&c, async {
            let kept = c.dirs.lookup(root, b"new").await.expect("synced data survives").id;
            assert_eq!(c.data.read(kept, 0, 1 << 20).await.expect("read"), pattern(5000, 2));
            // Both dead hosts are recovered.
            sleep(env, 10_000).await;
        })
        .await;
        check_clean(env).await;
    });
}

/// A lockless read completed after the holder had died and been recovered. The stale lock suggested
/// that the inode was checkpointed, but the data predated the replay.
#[test]
fn a_read_that_spans_a_recovery_is_not_trusted() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let b = mount(env, "b").await;
        let root = a.root();
        let (mut serve_a, mut serve_b) = (Box::pin(a.serve()), Box::pin(b.serve()));
        let id = while_serving(join(&mut serve_a, &mut serve_b), async {
            let id = a.dirs.create(root, b"f", file()).await.expect("create").id;
            a.data.write(id, 0, pattern(1000, 1)).await.expect("write");
            a.sync().await.expect("sync");
            // Wait for a checkpoint.
            sleep(env, 7000).await;
            a.data.write(id, 0, pattern(5000, 2)).await.expect("write");
            a.data.fsync(id).await.expect("fsync");
            id
        })
        .await;
        let is_first = Cell::new(true);
        lun.set_rule(move |request| {
            let matches = request.op == Op::Read && request.at == id.addr.offset();
            (matches && is_first.replace(false)).then_some(Fault::Slow(Duration::from_secs(3)))
        });
        env.fence.release_liveness_lock(a.slot());
        let reads = async { b.files.getattr(id).await.expect("synced data survives").size };
        let recovers = async {
            b.dirs.create(root, b"other", file()).await.expect("the root was of the dead host");
            assert_eq!(b.counters().takeovers, 1);
        };
        let both = join(reads, within(env, 2500, recovers));
        let (size, ()) = while_serving(serve_b, both).await;
        assert_eq!(size, 5000);
    });
}

/// Host `a` dies with a file that is in its journal only.
async fn dies_with_a_file(
    env: &Env,
    a: &Rc<Volume>,
    other: impl Future<Output = StopReason>,
) -> FileId {
    let id = while_serving(join(a.serve(), other), async {
        let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
        a.data.write(id, 0, pattern(5000, 2)).await.expect("write");
        a.data.fsync(id).await.expect("fsync");
        id
    })
    .await;
    env.fence.release_liveness_lock(a.slot());
    id
}

/// After a replay, the next holder failed to read the inode and released the lock as free. That
/// made its outdated lock value block binding again, so lockless readers and the checker reported
/// an unexplained write.
#[test]
fn a_lock_whose_inode_is_unreadable_is_restored_unchanged() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let b = mount(env, "b").await;
        let mut serve_b = Box::pin(b.serve());
        let id = dies_with_a_file(env, &a, &mut serve_b).await;
        let recovers = b.clone();
        lun.set_rule(move |request| {
            let is_inode = request.op == Op::Read && request.at == id.addr.plus(1).offset();
            (is_inode && recovers.counters().takeovers > 0).then_some(Fault::Fail)
        });
        let unmounted = async {
            let write = b.data.write(id, 0, pattern(10, 3));
            let failed = within(env, 10_000, write).await.expect_err("unreadable inode");
            assert_eq!(failed.kind, Kind::Io, "{failed}");
            lun.clear_rules();
            check_mounted(env).await;
            let read = b.data.read(id, 0, 1 << 20).await.expect("it can be read again");
            assert_eq!(read, pattern(5000, 2));
            b.unmount().await.expect("unmount");
        };
        join(serve_b, unmounted).await;
        check_clean(env).await;
    });
}

/// A host dies with a file that is only in its journal. During replay, the block that `misread`
/// selects is read wrongly once.
fn recover_despite_misread(
    fault: fn(u64) -> Fault,
    misread: impl Fn(&MemoryLun, &Volume, FileId) -> BlockNo,
) {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let b = mount(env, "b").await;
        let (root, mut serve_b) = (a.root(), Box::pin(b.serve()));
        let id = dies_with_a_file(env, &a, &mut serve_b).await;
        let offset = misread(lun, &a, id).offset();
        let is_first = Rc::new(Cell::new(true));
        let is_pending = is_first.clone();
        lun.set_rule(move |request| {
            let sees = request.op == Op::Read && request.at <= offset;
            let matches = sees && offset < request.at + request.len as u64;
            (matches && is_first.replace(false)).then(|| fault(offset))
        });
        let unmounted = async {
            let found = b.dirs.lookup(root, b"f").await.expect("synced data survives").id;
            assert!(!is_pending.get(), "nothing was misread");
            assert_eq!(b.data.read(found, 0, 1 << 20).await.expect("read"), pattern(5000, 2));
            b.unmount().await.expect("unmount");
        };
        join(serve_b, unmounted).await;
        check_clean(env).await;
    });
}

/// The lock appeared invalid, so replay refused the file's image but applied that of its directory.
#[test]
fn a_lock_misread_during_replay_loses_nothing() {
    recover_despite_misread(Fault::FlipBit, |_, _, id| id.addr);
    recover_despite_misread(Fault::ZeroSector, |_, _, id| id.addr);
}

/// The last record appeared torn and was dropped.
#[test]
fn a_record_misread_during_replay_loses_nothing() {
    recover_despite_misread(Fault::FlipBit, |lun, a, _| {
        let (header, _) = journal_headers(lun, a)[0];
        let volume = a.superblock().volume;
        let heads = (1..1000).map(|index| header.plus(index)).filter_map(|at| {
            let head = RecordHead::decode(&lun.get(at.offset(), 4096), volume, at).ok()?;
            Some((head.sequence, at))
        });
        heads.max().expect("there are records").1
    });
}

/// A misread rename lock was treated like a deleted file's lock, so the moved directory appeared
/// deleted.
#[test]
fn a_misread_system_lock_is_corruption_not_a_stale_handle() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let work = async {
            let root = a.root();
            for name in [b"d", b"e"] {
                a.dirs.create(root, name, directory()).await.expect("create");
            }
            let into = a.dirs.lookup(root, b"e").await.expect("lookup").id;
            let offset = RENAME_LOCK.offset();
            lun.set_rule(move |request| {
                (request.op == Op::Read && request.at == offset).then_some(Fault::FlipBit(offset))
            });
            let moved = || a.dirs.rename(root, b"d", into, b"d", RenameMode::Replace);
            let misread = moved().await.expect_err("its lock is misread");
            assert_eq!(misread.kind, Kind::Corrupt, "{misread}");
            lun.clear_rules();
            moved().await.expect("moved");
        };
        then_unmount(&a, work).await;
        check_clean(env).await;
    });
}

/// One read may return a new lock with the previous inode. For a free lock, the lock value block
/// detects that.
#[test]
fn an_inode_older_than_its_free_lock_is_rejected() {
    on_volume(512 << 20, async |env, lun| {
        let a = mount(env, "a").await;
        let b = mount(env, "b").await;
        served(&[&a, &b], async {
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            let inode = id.addr.plus(1).offset();
            let mut before = Vec::new();
            for size in [1000, 2000] {
                before = lun.get(inode, 4096);
                a.data.write(id, 0, pattern(size, 1)).await.expect("write");
                // A reader's request leaves the lock free.
                assert_eq!(b.files.getattr(id).await.expect("getattr").size, size as u64);
            }
            let lock =
                Lock::decode(&lun.get(id.addr.offset(), 512), a.superblock().volume, id.addr);
            assert_eq!(lock.expect("a lock").holder, None);
            let now = lun.get(inode, 4096);
            lun.put(inode, &before);
            let old = b.files.getattr(id).await.expect_err("stale inode");
            assert_eq!(old.kind, Kind::Corrupt, "{old}");
            lun.put(inode, &now);
            assert_eq!(b.files.getattr(id).await.expect("getattr").size, 2000);
        })
        .await;
    });
}

#[test]
fn a_stale_handle_does_not_reach_a_new_file_at_its_address() {
    on_volume(512 << 20, async |env, _| {
        let a = mount(env, "a").await;
        let b = mount(env, "b").await;
        served(&[&a, &b], async {
            let old = a.dirs.create(a.root(), b"old", file()).await.expect("create").id;
            a.data.write(old, 0, pattern(100, 1)).await.expect("write");
            b.files.getattr(old).await.expect("getattr");
            a.dirs.unlink(a.root(), b"old").await.expect("unlink");
            a.sync().await.expect("sync");
            sleep(env, 10_000).await;
            let mut next = old;
            for n in 0..2000 {
                let name = format!("new-{n}");
                next = a.dirs.create(a.root(), name.as_bytes(), file()).await.expect("create").id;
                if next.addr == old.addr {
                    break;
                }
            }
            assert_eq!(next.addr, old.addr, "no file came there");
            // Makes `a` release the lock.
            b.files.getattr(next).await.expect("getattr");
            let shown = b.files.getattr(old).await.expect_err("another file");
            assert_eq!(shown.kind, Kind::Stale, "{shown}");
        })
        .await;
    });
}

/// A ring can be lost, for example if the host did not hold the lock at the moment it served the
/// doorbell.
#[test]
fn a_lost_ring_is_repeated() {
    on_volume(512 << 20, async |env, lun| {
        let a = mount(env, "a").await;
        let b = mount(env, "b").await;
        served(&[&a, &b], async {
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            let bells = HEARTBEAT_START.plus(a.slot().0.into()).offset() + SECTOR as u64;
            let quiet = lun.get(bells, 7 * SECTOR);
            let losing = async {
                while lun.get(bells, 7 * SECTOR) == quiet {
                    sleep(env, 1).await;
                }
                lun.put(bells, &quiet);
            };
            let writing = within(env, 3_000, b.data.write(id, 0, pattern(100, 1)));
            let (written, ()) = join(writing, losing).await;
            written.expect("it got the lock");
        })
        .await;
    });
}

/// A release was in doubt, and the next holder changed the lock before it was read back. The first
/// host found neither of its images and self-fenced needlessly.
#[test]
fn a_lock_transferred_in_doubt_may_be_acquired_at_once() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let b = mount(env, "b").await;
        let scenario = async {
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            a.data.write(id, 0, pattern(100, 1)).await.expect("write");
            a.sync().await.expect("sync");
            let (lock, is_first) = (id.addr.offset(), Cell::new(true));
            lun.set_rule(move |request| {
                let is_transfer = request.op == Op::CompareAndWrite && request.at == lock;
                let after = Duration::from_secs(1);
                (is_transfer && is_first.replace(false))
                    .then_some(Fault::InDoubt { lands: true, after })
            });
            b.data.write(id, 0, pattern(100, 3)).await.expect("write");
            assert_eq!(lun.stats().in_doubt, 1);
            sleep(env, 3_000).await;
            assert_eq!(a.data.read(id, 0, 100).await.expect("read"), pattern(100, 3));
        };
        while_serving(join(a.serve(), b.serve()), scenario).await;
    });
}
