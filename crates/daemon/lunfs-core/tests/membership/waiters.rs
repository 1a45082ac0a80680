//! Operations that need a lock of the host in slot 0.

use futures_util::future::join;
use lunfs_core::env::IoError;
use lunfs_core::{FileId, Kind, LockWaiter, RangeRequest, Volume};
use lunfs_format::HeartbeatState::{Dead, Free};
use lunfs_format::{
    BellState, DOORBELLS, Doorbell, Incarnation, LOCK_LAST, LockCall, RangeMode, SECTOR, SlotNo,
};

use super::fixture::*;
use crate::support::*;

/// The host in slot 0 hangs with the root's lock and a flock. Returns the host in slot 1 and the
/// flocked file.
async fn with_hung_holder(rig: &Rig) -> (Host, FileId) {
    let (holder, mut a) = (mount(&rig.env, "holder").await, rig.host().await);
    let id = while_serving(join(holder.serve(), &mut a.serve), async {
        let id = holder.dirs.create(holder.root(), b"f", file()).await.expect("create").id;
        flock(&holder, id).await.expect("flock");
        assert_eq!(flock(&a.volume, id).await.expect_err("locked").kind, Kind::Locked);
        holder.dirs.create(holder.root(), b"g", file()).await.expect("locks the root");
        holder.sync().await.expect("sync");
        id
    })
    .await;
    (a, id)
}

async fn flock(v: &Volume, file: FileId) -> lunfs_core::Result<()> {
    let (id, call, mode) = (7, LockCall::Flock, RangeMode::Write);
    let range = RangeRequest { first: 0, last: LOCK_LAST, id, handle: id, pid: 1, call, mode };
    v.file_locks.lock_range(file, &range, &LockWaiter::new(false)).await
}

async fn create(a: &mut Host) -> lunfs_core::Result<()> {
    while_serving(&mut a.serve, a.volume.dirs.create(a.volume.root(), b"x", file())).await.map(drop)
}

#[test]
fn a_conflict_waits_only_while_a_recovery_of_the_holder_is_in_prospect() {
    let rows: [(Edit, _, fn(&Rig), _, _); 6] = [
        (|_| (), false, |_| (), 0..50, false),
        (|_| (), true, |_| (), 0..100, true),
        (|h| h.has_parent = true, true, |_| (), 400..600, true),
        (|h| h.state = Dead, false, |rig| rig.fence.immortal.set(Some(0)), 0..50, false),
        (|h| h.state = Dead, false, |rig| rig.fence.blocked.set(Some(0)), 24_000..24_300, false),
        (|_| (), true, |rig| rig.corrupt(0), 0..50, false),
    ];
    for (edit, is_gone, obstruct, time, is_granted) in rows {
        with_rig(async |rig| {
            let (a, id) = with_hung_holder(rig).await;
            rig.edit(0, edit);
            if is_gone {
                rig.env.fence.release_liveness_lock(SlotNo(0));
            }
            obstruct(rig);
            let locked = while_serving(a.serve, rig.takes(time, flock(&a.volume, id))).await;
            assert_eq!(locked.err().map(|e| e.kind), (!is_granted).then_some(Kind::Locked));
        });
    }
}

#[test]
fn a_waiter_fails_after_the_silence_timeout_and_the_next_one_triggers_a_retry() {
    with_rig(async |rig| {
        let (mut a, _) = with_hung_holder(rig).await;
        rig.edit(0, |h| (h.state, h.claim_attempts) = (Dead, 6));
        rig.fence.immortal.set(Some(0));
        for (time, claims) in [(12_000..12_500, 1), (0..500, 2), (900..1500, 3)] {
            assert_outcome(rig.takes(time, create(&mut a)).await, Err("it still runs"));
            assert_eq!(logged("claim"), claims);
        }
    });
}

#[test]
fn a_waiter_fails_once_a_live_claimer_has_missed_two_deadlines() {
    with_rig(async |rig| {
        let (mut a, _) = with_hung_holder(rig).await;
        rig.edit(0, |h| claim_by(h, 2));
        rig.hung(2, |_| ());
        let waiter = async {
            rig.serve(&mut a, 118_000).await.expect("healthy");
            rig.takes(2000..4000, create(&mut a)).await
        };
        assert_outcome(while_serving(rig.keep_alive(2), waiter).await, Err("is not finishing"));
    });
}

#[test]
fn a_waiter_fails_once_damage_or_a_claim_cycle_has_lasted_for_the_silence_timeout() {
    with_rig(async |rig| {
        let (mut a, _) = with_hung_holder(rig).await;
        let intact = rig.lun.get(rig.offset(0), SECTOR);
        rig.corrupt(0);
        rig.serve_until(&mut a, 0..2000, || logged("slot_damaged") == 1).await;
        let refused = rig.takes(11_900..12_500, create(&mut a)).await;
        assert_eq!(refused.expect_err("damaged").kind, Kind::Corrupt);
        rig.lun.put(rig.offset(0), &intact);
        rig.edit(0, |h| claim_by(h, 2));
        rig.crashed(2, |h| claim_by(h, 0));
        assert_outcome(rig.takes(12_000..14_000, create(&mut a)).await, Err("each other"));
        assert_eq!((logged("slot_damaged"), logged("claimed_in_a_circle")), (1, 2));
    });
}

#[test]
fn a_request_takes_the_next_doorbell_entry_that_is_stale_or_unused_and_writable() {
    with_rig(async |rig| {
        let (mut a, _) = with_hung_holder(rig).await;
        let at = |entry| rig.sb.geometry().doorbell_offset(SlotNo(0), entry);
        for entry in 0..DOORBELLS {
            let bell = Doorbell {
                state: BellState::Rung,
                target_incarnation: Incarnation(if [0, 4].contains(&entry) { 9 } else { 1 }),
                locks: vec![a.volume.root().addr],
                ..Doorbell::empty(1)
            };
            rig.lun.put(at(entry), &bell.encode(rig.sb.volume, SlotNo(0), entry)[..]);
        }
        rig.lun.put(at(2), &[0xEE; SECTOR]);
        // The write unit of a dead host holds no heartbeat that matters.
        rig.env.fence.release_liveness_lock(SlotNo(0));
        rig.inject(Op::CompareAndWrite, at(4), Fault::StrayUnit);
        rig.lun.start_log();
        rig.takes(0..100, create(&mut a)).await.expect("the holder is recovered at once");
        let writes = rig.submitted().into_iter().filter(|r| r.op == Op::CompareAndWrite);
        let rung: Vec<_> = writes.filter_map(|r| (0..DOORBELLS).find(|e| at(*e) == r.at)).collect();
        assert_eq!(rung, [4, 0]);
    });
}

#[test]
fn a_self_fence_during_replay_keeps_the_claim_and_reaches_the_waiter_with_its_first_reason() {
    for write_fails in [true, false] {
        with_rig(async |rig| {
            let (Host { volume: a, serve }, id) = with_hung_holder(rig).await;
            rig.env.fence.release_liveness_lock(SlotNo(0));
            rig.inject(Op::Write, a.root().addr.plus(1).offset(), Fault::Hold);
            let mut waiter = Box::pin(flock(&a, id));
            let [write] = while_serving(&mut waiter, rig.lun.wait_held()).await;
            while_serving(&mut waiter, sleep(&rig.env, 100)).await;
            rig.edit(1, |h| claim_by(h, 2));
            let stopped = serve.await;
            if write_fails {
                rig.lun.fail(&write, IoError::Failed("bad block".into()));
            } else {
                rig.lun.release(&write);
            }
            assert_outcome(waiter.await, Err("was claimed by"));
            assert_eq!((a.stopped(), rig.get(0).claimer), (Some(stopped), Some(a.me())));
        });
    }
}

#[test]
fn a_waiter_polls_the_slot_of_the_holder_at_a_limited_rate_and_reports_read_errors() {
    with_rig(async |rig| {
        let (mut a, _) = with_hung_holder(rig).await;
        let mut waiter = Box::pin(create(&mut a));
        rig.lun.start_log();
        while_serving(&mut waiter, sleep(&rig.env, 3000)).await;
        let at = rig.offset(0);
        let is_poll = move |r: &Request| r.at == at && r.len == SECTOR;
        let polls = rig.submitted().into_iter().filter(is_poll).count();
        assert!((8..=21).contains(&polls), "{polls}");
        rig.lun.set_rule(move |r| is_poll(r).then_some(Fault::Fail));
        assert_outcome(rig.takes(0..1000, waiter).await, Err("injected fault"));
    });
}

#[test]
fn a_read_that_began_before_the_recovery_of_the_holder_is_repeated() {
    with_rig(async |rig| {
        rig.crash_with_file().await;
        let mut a = rig.host().await;
        let (v, root) = (a.volume.clone(), a.volume.root());
        rig.lun.once(Fault::HoldCompletion, move |r| r.covers(root.addr.offset()));
        let mut reader = v.files.getattr(root);
        let [read] = while_serving(&mut reader, rig.lun.wait_held()).await;
        rig.serve_until(&mut a, 0..2000, || logged("recovered") == 1).await;
        rig.lun.release(&read);
        let seen = reader.await.expect("getattr");
        assert_eq!(seen.mtime, v.files.getattr(root).await.expect("getattr").mtime);
    });
}

#[test]
fn a_reader_polls_a_requested_lock_often_at_first_and_then_at_a_limited_rate() {
    with_rig(async |rig| {
        let (a, _) = with_hung_holder(rig).await;
        let root = a.volume.root();
        let mut reader = a.volume.files.getattr(root);
        for (ms, expected) in [(25, 6..=10), (300, 15..=27)] {
            rig.lun.start_log();
            while_serving(&mut reader, sleep(&rig.env, ms)).await;
            let polls = rig.submitted().iter().filter(|r| r.covers(root.addr.offset())).count();
            assert!(expected.contains(&polls), "{polls} polls in {ms} ms");
        }
    });
}

/// The slot may have a new host by then, whose pending request the entry would replace.
#[test]
fn a_reader_sends_no_request_to_a_holder_that_it_has_recovered() {
    with_rig(async |rig| {
        let (a, _) = with_hung_holder(rig).await;
        let at = |entry| rig.sb.geometry().doorbell_offset(SlotNo(0), entry);
        let root = a.volume.root();
        let fill = move |rig: &Rig, target| {
            for entry in 0..DOORBELLS {
                let (state, target_incarnation) = (BellState::Rung, Incarnation(target));
                let locks = vec![root.addr];
                let bell = Doorbell { state, target_incarnation, locks, ..Doorbell::empty(1) };
                let at = rig.sb.geometry().doorbell_offset(SlotNo(0), entry);
                rig.lun.put(at, &bell.encode(rig.sb.volume, SlotNo(0), entry)[..]);
            }
        };
        fill(rig, 1);
        rig.on_write(0, Free, move |rig| {
            fill(rig, 2);
            None
        });
        rig.env.fence.release_liveness_lock(SlotNo(0));
        rig.lun.start_log();
        a.volume.files.getattr(root).await.expect("getattr");
        let is_request = |r: &Request| r.op != Op::Read && (0..DOORBELLS).any(|e| at(e) == r.at);
        assert_eq!(logged("recovered"), 1);
        assert!(!rig.submitted().iter().any(is_request));
    });
}
