//! I/O errors, hangs, requests in doubt and power losses.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use crate::support::*;
use futures_util::future::{Either, join, select};
use lunfs_core::env::Env;
use lunfs_core::{SetAttr, StopReason};
use lunfs_format::{Heartbeat, HeartbeatState, SECTOR, SlotNo, VolumeId, kind};

/// The cache contents are unknown after a failed flush, so nothing more may be acknowledged.
#[test]
fn a_failed_flush_self_fences() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let scenario = async {
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            a.data.write(id, 0, pattern(10_000, 1)).await.expect("write");
            lun.set_rule(|request| (request.op == Op::Flush).then_some(Fault::Fail));
            a.data.fsync(id).await.expect_err("the flush failed");
        };
        let (stopped, ()) = join(a.serve(), scenario).await;
        assert!(fence_reason(stopped).contains("a flush failed"));
    });
}

/// An emulated compare-and-write includes a flush, whose failure is reported only once. The host
/// read its heartbeat back, accepted it, flushed successfully and acknowledged data that a power
/// loss then discarded.
#[test]
fn a_failed_heartbeat_flush_self_fences() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let scenario = async {
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            a.data.write(id, 0, pattern(10_000, 1)).await.expect("write");
            let slot = a.superblock().geometry().slot_offset(a.slot());
            lun.set_rule(move |request| {
                (request.op == Op::CompareAndWrite && request.at == slot)
                    .then_some(Fault::Unflushed)
            });
            sleep(env, 1_500).await;
            lun.clear_rules();
            a.data.fsync(id).await.expect_err("earlier writes may be lost");
        };
        let (stopped, ()) = join(a.serve(), scenario).await;
        assert!(fence_reason(stopped).contains("a flush failed"));
    });
}

/// The same failure during a lock transfer.
#[test]
fn a_failed_lock_flush_self_fences() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let b = mount(env, "b").await;
        let scenario = async {
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            let other = a.dirs.create(a.root(), b"g", file()).await.expect("create").id;
            a.data.write(id, 0, pattern(10_000, 1)).await.expect("write");
            a.sync().await.expect("sync");
            let lock = id.addr.offset();
            lun.set_rule(move |request| {
                (request.op == Op::CompareAndWrite && request.at == lock)
                    .then_some(Fault::Unflushed)
            });
            // The fault hits the first change of the lock: `a` releases it or `b` acquires it.
            let read = select(Box::pin(b.data.read(id, 0, 100)), Box::pin(sleep(env, 1_000))).await;
            drop(read);
            lun.clear_rules();
            a.data.write(other, 0, pattern(10_000, 2)).await.expect_err("the host has self-fenced");
            a.data.fsync(other).await.expect_err("earlier writes may be lost");
        };
        let (stopped, _) = join(a.serve(), select(Box::pin(b.serve()), Box::pin(scenario))).await;
        assert!(fence_reason(stopped).contains("a flush failed"));
    });
}

/// A failed write may still land.
#[test]
fn a_failed_write_self_fences() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let scenario = async {
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            lun.set_rule(|request| (request.op == Op::Write).then_some(Fault::Fail));
            a.data.write(id, 0, pattern(10_000, 1)).await.expect_err("the write failed");
            lun.clear_rules();
            a.data.write(id, 0, pattern(10_000, 2)).await.expect_err("the host has self-fenced");
            a.data.fsync(id).await.expect_err("earlier writes may be lost");
        };
        let (stopped, ()) = join(a.serve(), scenario).await;
        assert!(fence_reason(stopped).contains("a write of block"));
    });
}

/// Heartbeats continue, so other hosts would wait for this host's locks for ever.
#[test]
fn a_hung_doorbell_scan_self_fences() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let geometry = a.superblock().geometry();
        let (slot, len) = (geometry.slot_offset(a.slot()), geometry.slot_len());
        let began = env.clock.now();
        lun.set_rule(move |request| {
            let is_doorbell = request.op == Op::Read && (request.at, request.len) == (slot, len);
            is_doorbell.then_some(Fault::Hang)
        });
        let stopped = a.serve().await;
        assert!(fence_reason(stopped).contains("hanging"));
        let took = env.clock.now().since(began);
        assert!(took > Duration::from_secs(30) && took < Duration::from_secs(33), "{took:?}");
    });
}

/// Heartbeats and doorbell scans continue, but no lock can be released without a commit.
#[test]
fn a_hung_commit_self_fences() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let scenario = async {
            hang_records(lun);
            let began = env.clock.now();
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("is only in memory").id;
            a.data.fsync(id).await.expect_err("the record hangs");
            let took = env.clock.now().since(began);
            assert!(took > Duration::from_secs(30) && took < Duration::from_secs(33), "{took:?}");
        };
        let (stopped, ()) = join(a.serve(), scenario).await;
        assert!(fence_reason(stopped).contains("hanging"));
    });
}

/// All requests fail for ten seconds; the host then resumes.
#[test]
fn a_temporary_path_failure_only_expires_the_lease() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        then_unmount(&a, async {
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            a.sync().await.expect("sync");
            sleep(env, 10_000).await;
            lun.set_rule(|_| Some(Fault::Fail));
            sleep(env, 10_000).await;
            assert!(a.is_lease_expired());
            lun.clear_rules();
            a.files.getattr(id).await.expect("works again");
            assert_eq!(a.counters().resumes, 1);
        })
        .await;
    });
}

/// A lock release was in doubt and the lock could not be read back. The host assumed that it still
/// held the lock while the next holder wrote.
#[test]
fn a_lock_release_that_stays_in_doubt_self_fences() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let b = mount(env, "b").await;
        let scenario = async {
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            a.data.write(id, 0, pattern(100, 1)).await.expect("write");
            a.sync().await.expect("sync");
            b.dirs.lookup(b.root(), b"f").await.expect("lookup");
            let lock = id.addr.offset();
            a.data.write(id, 0, pattern(100, 2)).await.expect("write");
            let (is_doubtful, after) = (Cell::new(false), Duration::from_millis(5));
            lun.set_rule(move |request| match request.op {
                Op::CompareAndWrite if request.at == lock && !is_doubtful.replace(true) => {
                    Some(Fault::InDoubt { lands: true, after })
                }
                Op::Read if request.at == lock && request.len == 512 && is_doubtful.get() => {
                    Some(Fault::Fail)
                }
                _ => None,
            });
            b.data.write(id, 0, pattern(100, 3)).await.expect("write");
            sleep(env, 3_000).await;
        };
        let both = join(a.serve(), select(Box::pin(b.serve()), Box::pin(scenario)));
        let (stopped, _) = both.await;
        assert!(fence_reason(stopped).contains("stays in doubt"));
    });
}

/// The device retried a successful lock release and reported the second attempt's miscompare, and
/// the lock could not be read back. The host assumed that it still held the lock while the next
/// holder wrote. Found by `lunfs-model`.
#[test]
fn an_unverifiable_miscompare_self_fences() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let b = mount(env, "b").await;
        let scenario = async {
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            a.data.write(id, 0, pattern(100, 1)).await.expect("write");
            a.sync().await.expect("sync");
            b.dirs.lookup(b.root(), b"f").await.expect("lookup");
            let lock = id.addr.offset();
            a.data.write(id, 0, pattern(100, 2)).await.expect("write");
            let is_done = Cell::new(false);
            lun.set_rule(move |request| match request.op {
                Op::CompareAndWrite if request.at == lock && !is_done.replace(true) => {
                    Some(Fault::Retried)
                }
                Op::Read if request.at == lock && request.len == 512 && is_done.get() => {
                    Some(Fault::Fail)
                }
                _ => None,
            });
            b.data.write(id, 0, pattern(100, 3)).await.expect("write");
            sleep(env, 3_000).await;
        };
        let both = join(a.serve(), select(Box::pin(b.serve()), Box::pin(scenario)));
        let (stopped, _) = both.await;
        assert!(fence_reason(stopped).contains("stays in doubt"));
    });
}

/// Whether this is the compare-and-write that frees `slot`.
fn frees_slot(request: &Request, of: VolumeId, slot: SlotNo) -> bool {
    request.op == Op::CompareAndWrite
        && Heartbeat::decode(&request.data[..SECTOR.min(request.len)], of, slot)
            .is_ok_and(|heartbeat| heartbeat.state == HeartbeatState::Free)
}

/// Another host joined in the slot before the unmounting host read it back, and the unmount
/// reported an illegal change.
#[test]
fn a_slot_freed_in_doubt_may_be_reused_at_once() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let (slot, of) = (a.slot(), a.superblock().volume);
        let follow = async {
            while lun.stats().in_doubt == 0 {
                sleep(env, 10).await;
            }
            env.fence.release_liveness_lock(slot);
            let c = mount(env, "c").await;
            assert_eq!(c.slot(), slot);
            c
        };
        let leave = async {
            a.dirs.create(a.root(), b"f", file()).await.expect("create");
            let after = Duration::from_secs(1);
            lun.set_rule(move |request| {
                frees_slot(request, of, slot).then_some(Fault::InDoubt { lands: true, after })
            });
            a.unmount().await.expect("a clean end");
        };
        let (end, ((), c)) = join(a.serve(), join(leave, follow)).await;
        assert_eq!(end, StopReason::Unmounted);
        while_serving(c.serve(), async {
            c.dirs.lookup(c.root(), b"f").await.expect("made durable")
        })
        .await;
    });
}

/// A heartbeat in flight during unmount ended in doubt. It read the slot back as free before the
/// unmount knew of its own success, and reported an illegal change.
#[test]
fn a_heartbeat_overtaken_by_unmount_is_harmless() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let (slot, of) = (a.slot(), a.superblock().volume);
        let at = a.superblock().geometry().slot_offset(slot);
        let leave = async {
            let [heartbeat, free] = [100, 300].map(Duration::from_millis);
            lun.set_rule(move |request| {
                let is_free = frees_slot(request, of, slot);
                let after = if is_free { free } else { heartbeat };
                let matches = request.op == Op::CompareAndWrite && request.at == at;
                matches.then_some(Fault::InDoubt { lands: is_free, after })
            });
            while lun.stats().in_doubt == 0 {
                sleep(env, 1).await;
            }
            a.unmount().await.expect("a clean end");
        };
        assert_eq!(join(a.serve(), leave).await.0, StopReason::Unmounted);
    });
}

/// The last write of an unmount stalled beyond the lease. Heartbeats had already ended, so the
/// lease was never renewed and the unmount hung.
#[test]
fn unmount_ends_although_its_last_write_stalls() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let (slot, of) = (a.slot(), a.superblock().volume);
        let scenario = async {
            let after = Duration::from_secs(6);
            let stalled = Cell::new(false);
            lun.set_rule(move |request| {
                let first = frees_slot(request, of, slot) && !stalled.replace(true);
                first.then_some(Fault::InDoubt { lands: false, after })
            });
            let timeout = env.clock.sleep(Duration::from_secs(120));
            match select(Box::pin(a.unmount()), timeout).await {
                Either::Left(_) => {}
                Either::Right(_) => panic!("unmount waits for ever"),
            }
        };
        select(Box::pin(a.serve()), Box::pin(scenario)).await;
    });
}

/// With a record in flight the journal looked empty, and the slot was freed before the record was
/// durable. The journal of a free slot is never replayed.
#[test]
fn a_record_in_flight_survives_unmount() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let leave = async {
            a.dirs.create(a.root(), b"first", file()).await.expect("create");
            a.sync().await.expect("sync");
            let checkpoints = a.counters().checkpoints;
            sleep(env, 10_000).await;
            assert!(a.counters().checkpoints > checkpoints, "the ring has no other record");
            lun.once(Fault::Hold, |request| request.writes(kind::JOURNAL_RECORD));
            a.dirs.create(a.root(), b"f", file()).await.expect("create");
            let [record] = within(env, 2000, lun.wait_held()).await;
            let mut unmount = a.unmount();
            let early = select(&mut unmount, Box::pin(sleep(env, 1000))).await;
            assert!(matches!(early, Either::Right(_)), "the unmount has not awaited the record");
            lun.release(&record);
            unmount.await.expect("unmount");
        };
        assert_eq!(join(a.serve(), leave).await.0, StopReason::Unmounted);
        env.fence.release_liveness_lock(a.slot());
        check_clean(env).await;
        let b = mount(env, "b").await;
        while_serving(b.serve(), b.dirs.lookup(b.root(), b"f")).await.expect("it survives");
    });
}

/// A file was truncated and extended. The record with the new size was durable, but the zeroes
/// beyond the old end had not been flushed.
#[test]
fn truncated_data_does_not_return_after_a_power_loss() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let root = a.root();
        while_serving(a.serve(), async {
            let id = a.dirs.create(root, b"f", file()).await.expect("create").id;
            a.data.write(id, 0, vec![7; 100_000]).await.expect("write");
            a.data.fsync(id).await.expect("fsync");
            a.files
                .setattr(id, SetAttr { size: Some(10), ..SetAttr::default() })
                .await
                .expect("setattr");
            a.data.fsync(id).await.expect("fsync");
            sleep(env, 10_000).await;
            a.data.write(id, 2000, vec![8; 10]).await.expect("write");
            sleep(env, 1_000).await;
        })
        .await;
        lun.lose_power();
        env.fence.release_liveness_lock(SlotNo(0));
        let b = mount(env, "b").await;
        while_serving(b.serve(), async {
            let id = b.dirs.lookup(root, b"f").await.expect("synced data survives").id;
            let found = b.data.read(id, 0, 4096).await.expect("read");
            assert!(found[10.min(found.len())..].iter().all(|b| *b == 0 || *b == 8), "{found:?}");
        })
        .await;
    });
}

/// The newest header is corrupt and the other one is from an earlier incarnation. Treating the
/// journal as empty would lose synced changes.
#[test]
fn a_journal_without_its_newest_header_is_not_treated_as_empty() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        // An earlier incarnation makes the other header valid.
        let first = mount(env, "a").await;
        then_unmount(&first, async {}).await;
        env.fence.release_liveness_lock(first.slot());
        let a = mount(env, "a").await;
        assert_eq!(a.slot(), first.slot());
        let root = a.root();
        let b = while_serving(a.serve(), async {
            let b = mount(env, "b").await;
            let id = a.dirs.create(root, b"f", file()).await.expect("create").id;
            a.data.fsync(id).await.expect("fsync");
            b
        })
        .await;
        let headers = journal_headers(lun, &a);
        assert!(headers.len() == 2, "{headers:?}");
        let newest = headers.into_iter().max_by_key(|(_, header)| header.version.count);
        lun.put(newest.expect("two").0.offset(), &[0x55; 512]);
        env.fence.release_liveness_lock(a.slot());
        while_serving(b.serve(), async {
            sleep(env, 20_000).await;
            // The records identify the incarnation.
            assert_eq!(b.counters().takeovers, 1);
            b.dirs.lookup(root, b"f").await.expect("synced data survives");
        })
        .await;
    });
}

#[test]
fn a_damaged_slot_is_neither_claimed_nor_joined() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let slot = a.superblock().geometry().slot_offset(a.slot());
        let b = while_serving(a.serve(), async { mount(env, "b").await }).await;
        let mut bytes = lun.get(slot, 512);
        bytes[100] ^= 1;
        lun.put(slot, &bytes);
        env.fence.release_liveness_lock(a.slot());
        while_serving(b.serve(), async {
            sleep(env, 60_000).await;
            assert_eq!(b.counters().takeovers + b.counters().claims_handed_back, 0);
            let c = mount(env, "c").await;
            assert!(c.slot() != a.slot() && c.slot() != b.slot());
            assert_eq!(lun.get(slot, 512), bytes);
        })
        .await;
    });
}

/// A host died between marking an inode deleted and marking its lock deleted. The next holder of
/// that lock could never release it.
#[test]
fn an_interrupted_deletion_is_finished_by_another_host() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let root = a.root();
        let b = while_serving(a.serve(), async {
            let b = mount(env, "b").await;
            let id = a.dirs.create(root, b"f", file()).await.expect("create").id;
            a.data.write(id, 0, pattern(10_000, 1)).await.expect("write");
            a.sync().await.expect("sync");
            let lock = id.addr.offset();
            lun.set_rule(move |request| {
                (request.op == Op::CompareAndWrite && request.at == lock).then_some(Fault::Hang)
            });
            a.dirs.unlink(root, b"f").await.expect("unlink");
            sleep(env, 1_000).await;
            b
        })
        .await;
        lun.clear_rules();
        env.fence.release_liveness_lock(a.slot());
        then_unmount(&b, async {
            wait_for_takeovers(env, &b, 1).await;
            sleep(env, 10_000).await;
        })
        .await;
        check_clean(env).await;
    });
}

/// No process holds a liveness lock on the copy, so its hosts are dead there.
#[test]
fn a_copy_of_a_mounted_image_is_recovered() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let root = a.root();
        while_serving(a.serve(), async {
            let id = a.dirs.create(root, b"f", file()).await.expect("create").id;
            a.data.write(id, 0, pattern(10_000, 1)).await.expect("write");
            a.data.fsync(id).await.expect("fsync");
            let copy = Rc::new(lun.copy());
            let fence = env_with_lun(0).0.fence;
            let copied = Env { lun: copy, fence, ..env.clone() };
            let c = mount(&copied, "c").await;
            while_serving(c.serve(), async {
                let id = c.dirs.lookup(root, b"f").await.expect("synced data survives").id;
                assert_eq!(c.data.read(id, 0, 1 << 20).await.expect("read"), pattern(10_000, 1));
                assert_eq!(c.counters().takeovers, 1);
            })
            .await;
        })
        .await;
    });
}

/// An unreadable first superblock failed the mount although the second copy was good.
#[test]
fn one_copy_of_the_superblock_is_enough() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        lun.set_rule(|request| (request.op == Op::Read && request.at == 0).then_some(Fault::Fail));
        let a = mount(env, "a").await;
        then_unmount(&a, async {}).await;
        lun.set_rule(|request| (request.op == Op::Read).then_some(Fault::Fail));
        let none = lunfs_core::read_superblock(env).await.expect_err("nothing can be read");
        assert_eq!(none.kind, lunfs_core::Kind::Io);
    });
}

/// A joining host died between creating its orphan list and its first journal header. The
/// recovering host held the list's lock, and the slot's next host recreated the list over that
/// lock. When it died too, the first host used its cached empty list, and the orphans leaked.
#[test]
fn an_orphan_list_held_by_a_recovering_host_is_not_recreated() {
    on_mounted_volume(DEFAULT_SIZE, async |env, lun, a| {
        lun.set_rule(|request| request.writes(kind::JOURNAL_HEADER).then_some(Fault::Hang));
        let joined = select(Box::pin(mount(env, "b")), Box::pin(sleep(env, 2_000))).await;
        assert!(matches!(joined, Either::Right(_)), "it has no header");
        drop(joined);
        lun.clear_rules();
        let hosts = a.hosts().await.expect("hosts");
        let dead = hosts.iter().find(|host| !host.is_self).expect("it began to join").slot;
        env.fence.release_liveness_lock(dead);
        sleep(env, 10_000).await;
        assert_eq!(a.counters().takeovers, 1);
        let c = mount(env, "c").await;
        assert_eq!(c.slot(), dead, "it has a journal");
        let before = a.store.space().await.expect("space").free;
        let work = async {
            let id = c.dirs.create(c.root(), b"f", file()).await.expect("create").id;
            c.data.write(id, 0, pattern(8 << 20, 1)).await.expect("write");
            c.files.open(id, Access::Write).await.expect("open");
            c.dirs.unlink(c.root(), b"f").await.expect("unlink");
            c.sync().await.expect("sync");
        };
        while_serving(c.serve(), work).await;
        env.fence.release_liveness_lock(dead);
        sleep(env, 30_000).await;
        assert_eq!(a.counters().takeovers, 2);
        a.store.space().await.expect("space");
        let after = a.store.space().await.expect("space").free;
        assert!(after + 100 > before, "orphans leaked: {before}, {after}");
    });
}
