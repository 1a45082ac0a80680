//! Failed or hung writes that no operation waits for directly: within a compare-and-write, or in a
//! checkpoint.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use crate::support::*;
use futures_util::future::{Either, join, select};
use lunfs_core::{Kind, SetAttr};
use lunfs_format::{Heartbeat, HeartbeatState, SECTOR, kind, kind_of};

fn changes_a_lock(request: &Request) -> bool {
    request.op == Op::CompareAndWrite && kind_of(&request.data) == Some(kind::LOCK)
}

/// The failed write was retried. The first attempt could land much later over a newer lock, leaving
/// two holders.
#[test]
fn a_failed_write_of_a_held_lock_self_fences() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let asks = async {
            let b = mount(env, "b").await;
            let scenario = async {
                b.dirs.create(b.root(), b"f", file()).await.expect("create");
                a.dirs.create(a.root(), b"g", file()).await.expect("has the lock of the root now");
                lun.set_rule(|request| changes_a_lock(request).then_some(Fault::Stray));
                // Makes `a` release the lock.
                b.dirs.create(b.root(), b"h", file()).await
            };
            select(Box::pin(b.serve()), Box::pin(scenario)).await;
        };
        let (stopped, _) =
            join(a.serve(), select(Box::pin(asks), Box::pin(sleep(env, 60_000)))).await;
        assert!(fence_reason(stopped).contains("may still land"));
    });
}

/// One unwritable block made every host that needed it self-fence in turn.
#[test]
fn a_failed_write_of_an_unheld_lock_is_only_an_error() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let home = then_unmount(&a, async {
            a.dirs.create(a.root(), b"home", directory()).await.expect("create").id
        })
        .await;
        env.fence.release_liveness_lock(a.slot());
        let a = mount(env, "a").await;
        while_serving(a.serve(), async {
            a.dirs.create(a.root(), b"x", file()).await.expect("create");
            lun.set_rule(|request| changes_a_lock(request).then_some(Fault::Stray));
            let refused = a.dirs.create(home, b"f", file()).await.expect_err("it has no lock");
            assert_eq!(refused.kind, Kind::Io, "{refused}");
            lun.clear_rules();
            a.dirs.create(home, b"f", file()).await.expect("the host still works");
        })
        .await;
    });
}

/// The write could land after another host had joined in the slot, which would then consider itself
/// fenced.
#[test]
fn a_failed_heartbeat_write_self_fences() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        lun.set_rule(|request| (request.op == Op::CompareAndWrite).then_some(Fault::Stray));
        assert!(fence_reason(a.serve().await).contains("may still land"));
    });
}

/// If the storage writes a whole slot at once, a ring rewrites the heartbeat too. A late landing
/// could restore an old heartbeat of a live host.
#[test]
fn a_failed_ring_self_fences_only_if_its_unit_holds_a_heartbeat() {
    for (fault, stops) in [(Fault::Stray, false), (Fault::StrayUnit, true)] {
        on_volume(DEFAULT_SIZE, async |env, lun| {
            let a = mount(env, "a").await;
            let b = mount(env, "b").await;
            while_serving(a.serve(), async {
                a.dirs.create(a.root(), b"f", file()).await.expect("has the lock of the root");
                lun.set_rule(move |request| {
                    let rings = request.op == Op::CompareAndWrite
                        && kind_of(&request.data) == Some(kind::DOORBELL);
                    rings.then_some(fault)
                });
                let rings = b.dirs.create(b.root(), b"g", file());
                let waits = join(b.serve(), rings);
                select(Box::pin(waits), Box::pin(sleep(env, 3_000))).await;
            })
            .await;
            assert_eq!(b.stopped().is_some(), stops, "{:?}", b.stopped());
        });
    }
}

/// The failure went unnoticed, and the write landed over the heartbeat of the slot's next host,
/// which considered itself fenced.
#[test]
fn a_heartbeat_that_fails_during_unmount_fails_the_unmount() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let slot = a.superblock().geometry().slot_offset(a.slot());
        let scenario = async {
            let begun = Rc::new(Cell::new(false));
            let seen = begun.clone();
            lun.set_rule(move |request| {
                let is_first =
                    request.op == Op::CompareAndWrite && request.at == slot && !seen.replace(true);
                is_first.then_some(Fault::StrayAfter(Duration::from_millis(500)))
            });
            while !begun.get() {
                sleep(env, 1).await;
            }
            let refused = a.unmount().await.expect_err("the slot is not free");
            assert!(refused.what.contains("may still land"), "{refused}");
        };
        join(a.serve(), scenario).await;
    });
}

/// A second signal cancels the unmount, whose last write may already have freed the slot.
#[test]
fn a_cancelled_unmount_self_fences() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let (slot, of) = (a.slot(), a.superblock().volume);
        let scenario = async {
            lun.set_rule(move |request| {
                let is_free = request.op == Op::CompareAndWrite
                    && Heartbeat::decode(&request.data[..SECTOR.min(request.len)], of, slot)
                        .is_ok_and(|heartbeat| heartbeat.state == HeartbeatState::Free);
                is_free.then_some(Fault::Hang)
            });
            let left = select(Box::pin(a.unmount()), Box::pin(sleep(env, 1_000))).await;
            assert!(matches!(left, Either::Right(_)), "it hangs");
        };
        let (stopped, ()) = join(a.serve(), scenario).await;
        assert!(fence_reason(stopped).contains("given up halfway"));
    });
}

/// The host kept sending heartbeats but could never release a lock.
#[test]
fn a_hung_checkpoint_self_fences() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let changed = async {
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            a.data.fsync(id).await.expect("fsync");
            sleep(env, 10_000).await;
            let inode = id.addr.plus(1).offset();
            lun.set_rule(move |request| {
                (request.op == Op::Write && request.at == inode).then_some(Fault::Hang)
            });
            let mode = SetAttr { mode: Some(0o600), ..SetAttr::default() };
            a.files.setattr(id, mode).await.expect("setattr");
            a.data.fsync(id).await.expect("its record is there");
            env.clock.now()
        };
        let (stopped, began) = join(a.serve(), changed).await;
        assert!(fence_reason(stopped).contains("hanging"));
        let took = env.clock.now().since(began).as_secs();
        assert!((30..60).contains(&took), "{took} s");
    });
}

/// The kernel flushes as part of a FUA write and reports a failure only to that write. The host
/// self-fenced without noting the loss, so the guest's flush succeeded on the next daemon.
#[test]
fn a_failed_record_flush_is_reported_as_lost_writes() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let scenario = async {
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            lun.set_rule(|request| {
                request.writes(kind::JOURNAL_RECORD).then_some(Fault::Unflushed)
            });
            a.data.fsync(id).await.expect_err("its record is not durable");
        };
        let (stopped, ()) = join(a.serve(), scenario).await;
        assert!(fence_reason(stopped).contains("a flush failed"));
        assert!(a.has_lost_writes());
    });
}
