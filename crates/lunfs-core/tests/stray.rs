//! Writes that fail or hang where nobody looks at them: beneath a compare-and-write, and in place.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use crate::support::moody::{Ask, Asked, Fault, World, why, world};
use crate::support::{beside, block_on, directory, file, formatted, left_after, mount, sleep};
use futures_util::future::{Either, join, select};
use lunfs_core::{Kind, SetAttr};
use lunfs_format::{Heartbeat, HeartbeatState, RECORD, kind, kind_of};

fn changes_a_lock(asked: Asked<'_>) -> bool {
    asked.ask == Ask::Swap && kind_of(asked.new) == Some(kind::LOCK)
}

/// The write beneath a lock's change failed, and was tried again. The first one could land
/// much later, over what the lock had become: two hosts held it.
#[test]
fn a_lock_whose_write_failed_stops_its_holder() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let asks = async {
            let b = mount(&env, "b").await;
            let story = async {
                b.create(b.root(), b"f", file()).await.expect("works");
                a.create(a.root(), b"g", file()).await.expect("has the lock of the root now");
                disk.when(|asked| changes_a_lock(asked).then_some(Fault::Stray));
                // `a` has to give it.
                b.create(b.root(), b"h", file()).await
            };
            select(Box::pin(b.serve()), Box::pin(story)).await;
        };
        let (stopped, _) =
            join(a.serve(), select(Box::pin(asks), Box::pin(sleep(&env, 60_000)))).await;
        assert!(why(stopped).contains("may still land"));
    });
}

/// One block that cannot be written stopped each host in turn that wanted something there.
#[test]
fn a_lock_of_nobody_that_cannot_be_written_stops_nobody() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let home = left_after(&a, async {
            a.create(a.root(), b"home", directory()).await.expect("works").id
        })
        .await;
        env.fence.leave(a.slot());
        let a = mount(&env, "a").await;
        beside(a.serve(), async {
            a.create(a.root(), b"x", file()).await.expect("works");
            disk.when(|asked| changes_a_lock(asked).then_some(Fault::Stray));
            let refused = a.create(home, b"f", file()).await.expect_err("it has no lock");
            assert_eq!(refused.kind, Kind::Io, "{refused}");
            disk.well();
            a.create(home, b"f", file()).await.expect("works on");
        })
        .await;
    });
}

/// A heartbeat whose write failed could land when another host had the slot, who was told that he was
/// dead.
#[test]
fn a_heartbeat_whose_write_failed_stops_its_host() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        disk.when(|asked| (asked.ask == Ask::Swap).then_some(Fault::Stray));
        assert!(why(a.serve().await).contains("may still land"));
    });
}

/// Where the storage writes a whole slot at once, a request at a doorbell carries the heartbeat beside
/// it. Its write failed, and could put back an earlier heartbeat of a host that lived.
#[test]
fn a_ring_whose_write_failed_stops_its_host_if_it_carried_a_heartbeat() {
    for (fault, stops) in [(Fault::Stray, false), (Fault::StrayUnit, true)] {
        let World { env, time, disk } = world();
        block_on(&time, async {
            formatted(&env).await;
            let (a, b) = (mount(&env, "a").await, mount(&env, "b").await);
            beside(a.serve(), async {
                a.create(a.root(), b"f", file()).await.expect("has the lock of the root");
                disk.when(move |asked| {
                    let rings =
                        asked.ask == Ask::Swap && kind_of(asked.new) == Some(kind::DOORBELL);
                    rings.then_some(fault)
                });
                let rings = b.create(b.root(), b"g", file());
                let waits = join(b.serve(), rings);
                select(Box::pin(waits), Box::pin(sleep(&env, 3_000))).await;
            })
            .await;
            assert_eq!(b.stopped().is_some(), stops, "{:?}", b.stopped());
        });
    }
}

/// A heartbeat was under way when its host left, and nobody heard that it had failed: it landed over
/// the heartbeat of the next host in that slot, who was told that he was dead.
#[test]
fn a_heartbeat_that_fails_while_its_host_leaves_is_heard() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let slot = a.superblock().geometry().slot_offset(a.slot());
        let story = async {
            let begun = Rc::new(Cell::new(false));
            let told = begun.clone();
            disk.when(move |asked| {
                let is_first = asked.ask == Ask::Swap && asked.at == slot && !told.replace(true);
                is_first.then_some(Fault::StrayAfter(Duration::from_millis(500)))
            });
            while !begun.get() {
                sleep(&env, 1).await;
            }
            let refused = a.unmount().await.expect_err("the slot is not free");
            assert!(refused.what.contains("may still land"), "{refused}");
        };
        join(a.serve(), story).await;
    });
}

/// A second signal ends the wait of an unmount, whose last write may have freed the slot by then.
#[test]
fn who_gives_up_leaving_writes_nothing_any_more() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let (slot, of) = (a.slot(), a.superblock().volume);
        let story = async {
            disk.when(move |asked| {
                let is_free = asked.ask == Ask::Swap
                    && Heartbeat::decode(&asked.new[..RECORD.min(asked.len)], of, slot)
                        .is_ok_and(|heartbeat| heartbeat.state == HeartbeatState::Free);
                is_free.then_some(Fault::Hang)
            });
            let left = select(Box::pin(a.unmount()), Box::pin(sleep(&env, 1_000))).await;
            assert!(matches!(left, Either::Right(_)), "it hangs");
        };
        let (stopped, ()) = join(a.serve(), story).await;
        assert!(why(stopped).contains("given up halfway"));
    });
}

/// One write in place hung, and nothing else. Its host went on pulsing, and nobody ever got a
/// lock of it.
#[test]
fn a_host_whose_writes_in_place_hang_gives_itself_up() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let changed = async {
            let id = a.create(a.root(), b"f", file()).await.expect("works").id;
            a.fsync(id).await.expect("works");
            sleep(&env, 10_000).await;
            let body = id.addr.plus(1).offset();
            disk.when(move |asked| {
                (asked.ask == Ask::Write && asked.at == body).then_some(Fault::Hang)
            });
            let mode = SetAttr { mode: Some(0o600), ..SetAttr::default() };
            a.setattr(id, mode).await.expect("works");
            a.fsync(id).await.expect("its record is there");
            env.clock.now()
        };
        let (stopped, began) = join(a.serve(), changed).await;
        assert!(why(stopped).contains("hanging"));
        let took = env.clock.now().since(began).as_secs();
        assert!((30..60).contains(&took), "{took} s");
    });
}

/// A record of the journal is flushed by the kernel as it is written. That flush failed, and only
/// the record was told. The host stopped, and did not know that it had lost anything: its guest
/// asked the next daemon to flush, which had nothing left to do.
#[test]
fn a_record_whose_flush_failed_is_a_loss_of_what_was_written_before() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let story = async {
            let id = a.create(a.root(), b"f", file()).await.expect("works").id;
            disk.when(|asked| {
                let is_record = kind_of(asked.new) == Some(kind::JOURNAL_RECORD);
                (asked.ask == Ask::Write && is_record).then_some(Fault::Unflushed)
            });
            a.fsync(id).await.expect_err("its record is not durable");
        };
        let (stopped, ()) = join(a.serve(), story).await;
        assert!(why(stopped).contains("a flush failed"));
        assert!(a.has_lost_writes());
    });
}
