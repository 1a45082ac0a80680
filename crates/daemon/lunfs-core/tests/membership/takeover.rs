//! Detecting a dead host and taking it over.

use std::cell::Cell;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, join, select};
use lunfs_core::env::Instant;
use lunfs_core::liveness::{Observation, heartbeats_timely};
use lunfs_format::HeartbeatState::{Claimed, Dead, Free, Live};
use lunfs_format::{BlockNo, ClaimFailure, Heartbeat, Incarnation, SECTOR, SlotNo, Timing};

use super::fixture::*;
use crate::support::*;

#[test]
fn a_silent_host_is_not_claimed_until_it_is_fenced() {
    with_rig(async |rig| {
        let mut a = rig.host().await;
        rig.hung(1, |_| ());
        rig.fence.immortal.set(Some(1));
        rig.serve_until(&mut a, 12_000..15_000, || logged("fence") == 1).await;
        assert!(a.volume.hosts().await.expect("hosts")[1].silence_ms >= Some(12_000));
        rig.fence.immortal.set(None);
        rig.serve_until(&mut a, 1900..3600, || rig.get(1).state != Live).await;
        assert_eq!(*rig.fence.attempts.borrow(), [1; 3], "fenced again after the claim");
    });
}

#[test]
fn a_host_gets_three_intervals_for_a_heartbeat_after_any_obstruction() {
    let rows: [fn(&Rig); 3] = [
        |rig| rig.fence.blocked.set(Some(1)),
        |rig| rig.inject(Op::Read, rig.offset(1), Fault::Slow(Duration::from_millis(2100))),
        |rig| rig.on_write(0, Live, |_| Some(Fault::Fail)),
    ];
    for obstruct in rows {
        with_rig(async |rig| {
            rig.hung(1, |_| ());
            let mut a = rig.host().await;
            rig.serve(&mut a, 9500).await.expect("healthy");
            obstruct(rig);
            rig.serve(&mut a, 6000).await.expect("healthy");
            rig.fence.blocked.set(None);
            rig.lun.clear_rules();
            rig.serve_until(&mut a, 1500..8000, || logged("fence") > 0).await;
        });
    }
}

#[test]
fn a_host_that_resumes_or_becomes_blocked_just_before_its_fence_is_spared() {
    let rows: [fn(&Rig); 2] =
        [|rig| rig.edit(1, |h| h.counter += 1), |rig| rig.fence.blocked.set(Some(1))];
    for change in rows {
        with_rig(async |rig| {
            rig.hung(1, |_| ());
            let (mut a, at) = (rig.host().await, rig.offset(1));
            rig.lun.once(Fault::Hold, move |r| r.at == at && r.len == SECTOR);
            rig.serve_until(&mut a, 12_000..14_000, || !rig.lun.held().is_empty()).await;
            change(rig);
            rig.lun.release(&rig.lun.held()[0]);
            rig.serve(&mut a, 2000).await.expect("healthy");
            assert_eq!((rig.get(1).state, rig.liveness_locks()), (Live, 2));
        });
    }
}

#[test]
fn a_slot_that_changes_under_its_claimer_self_fences_unless_it_has_advanced() {
    let lost = Err("changed under its claimer");
    let rows: [(_, Edit, _, _); 5] = [
        (Claimed, |h| h.counter += 1, Ok(()), (0, 0)),
        (Free, |h| (h.state, h.claimer, h.incarnation.0) = (Free, None, 3), Ok(()), (1, 0)),
        (Free, |h| h.counter += 1, lost, (0, 0)),
        (Dead, |h| h.claim_attempts += 1, Ok(()), (0, 1)),
        (Dead, |h| h.counter += 1, lost, (0, 0)),
    ];
    for (step, edit, outcome, counts) in rows {
        with_rig(async |rig| {
            let mut a = rig.host().await;
            rig.crashed(1, |_| ());
            rig.fence.immortal.set((step == Dead).then_some(1));
            rig.on_write(1, step, |_| Some(Fault::Hold));
            let [write] = while_serving(&mut a.serve, rig.lun.wait_held()).await;
            assert_ne!(rig.image(&write, 1).expect("a heartbeat").nonce, rig.get(1).nonce);
            rig.edit(1, edit);
            rig.lun.release(&write);
            assert_outcome(rig.serve(&mut a, 100).await, outcome);
            let counters = a.volume.counters();
            assert_eq!((counters.takeovers, counters.claims_handed_back), counts);
            assert_eq!(rig.fence.attempts.borrow().is_empty(), step == Claimed);
        });
    }
}

#[test]
fn a_failed_slot_write_defers_the_takeover_for_a_minute_or_briefly_if_blocked() {
    for (step, is_blocked) in [(Claimed, false), (Free, false), (Dead, false), (Claimed, true)] {
        with_rig(async |rig| {
            let mut a = rig.host().await;
            rig.crashed(1, |_| ());
            rig.fence.immortal.set((step == Dead).then_some(1));
            rig.on_write(1, step, move |rig| {
                rig.fence.blocked.set(is_blocked.then_some(1));
                Some(Fault::Stray)
            });
            rig.serve_until(&mut a, 0..2000, || logged("write_failed") == 1).await;
            rig.lun.clear_rules();
            rig.fence.immortal.set(None);
            rig.fence.blocked.set(None);
            let pause = if is_blocked { 1900..3600 } else { 59_900..61_600 };
            rig.serve_until(&mut a, pause, || logged("recovered") == 1).await;
            assert_eq!(a.volume.counters().claims_after_claimer, 0, "the claim was its own");
        });
    }
}

#[test]
fn a_claim_is_handed_back_with_its_cause_and_retried_with_bounded_backoff() {
    let rows = [
        (ClaimFailure::Fence, 2, 4000),
        (ClaimFailure::Io, 3, 8000),
        (ClaimFailure::Corrupt, 9, 32_000),
    ];
    for (cause, attempts, pause) in rows {
        with_rig(async |rig| {
            let (mut a, group) = (rig.host().await, rig.sb.geometry().group_start(2));
            rig.crashed(1, |h| (h.journal, h.claim_attempts) = (Some(group), attempts));
            match cause {
                ClaimFailure::Fence => rig.fence.immortal.set(Some(1)),
                ClaimFailure::Io => rig.inject(Op::Read, group.offset(), Fault::Fail),
                _ => rig.lun.put(group.offset(), &[0xEE; SECTOR]),
            }
            rig.serve_until(&mut a, 0..2000, || rig.get(1).state == Dead).await;
            assert_eq!(rig.get(1).claim_failure, cause);
            // Neither the heartbeats nor the incarnation of another slot end the pause.
            rig.hung(2, |h| h.incarnation.0 = 5);
            let retried =
                rig.serve_until(&mut a, pause - 100..pause + 1600, || logged("claim") > 1);
            while_serving(rig.keep_alive(2), retried).await;
        });
    }
}

/// After any progress the host had a journal, so its lock was lost, and its records are needed.
#[test]
fn a_group_that_never_became_the_journal_of_the_dead_host_is_not_replayed() {
    let rows: [fn(&Rig) -> Option<BlockNo>; 3] = [
        |_| Some(BlockNo(1)),
        |rig| Some(rig.sb.geometry().group_start(2)),
        |rig| rig.get(1).journal,
    ];
    for (group, progress) in rows.into_iter().flat_map(|group| [(group, 0), (group, 1)]) {
        with_rig(async |rig| {
            // Slot 0 matches the zero payload of an ordinary group's lock.
            rig.crashed(0, |h| (h.progress, h.incarnation.0) = (progress, 5));
            let mut a = rig.host().await;
            rig.edit(0, |h| h.journal = group(rig));
            let ring = group(rig).expect("a group").plus(lunfs_format::JOURNAL_RING);
            rig.inject(Op::Read, ring.offset(), Fault::Fail);
            let has_ended = || match progress {
                0 => rig.get(0).state == Free,
                _ => rig.get(0).claim_failure == ClaimFailure::Corrupt,
            };
            rig.serve_until(&mut a, 0..2000, has_ended).await;
        });
    }
}

#[test]
fn a_failed_replay_write_keeps_the_claim_and_self_fences_unless_the_block_is_bad() {
    for (is_unreadable, outcome) in [(true, Ok(())), (false, Err("replay of slot 1 failed"))] {
        with_rig(async |rig| {
            let (mut a, inode) = (rig.host().await, rig.crash_with_file().await);
            rig.inject(Op::Write, inode, Fault::Fail);
            if is_unreadable {
                rig.inject(Op::Read, inode, Fault::Fail);
            }
            assert_outcome(rig.serve(&mut a, 6000).await, outcome);
            assert_eq!((rig.get(1).state, logged("claim")), (Claimed, 1));
            assert_eq!(a.volume.counters().claims_kept, u64::from(is_unreadable));
        });
    }
}

#[test]
fn unmount_waits_for_a_replay_write_in_flight() {
    with_rig(async |rig| {
        let (mut a, inode) = (rig.host().await, rig.crash_with_file().await);
        rig.inject(Op::Write, inode, Fault::Hold);
        let [write] = while_serving(&mut a.serve, rig.lun.wait_held()).await;
        let mut leaving = Box::pin(join(a.serve, a.volume.unmount()));
        while_serving(&mut leaving, sleep(&rig.env, 3000)).await;
        assert_eq!(rig.get(0).state, Live);
        rig.lun.release(&write);
        leaving.await.1.expect("unmount");
        assert_eq!(rig.get(1).state, Free);
    });
}

#[test]
fn the_deadline_ignores_time_without_a_lease_and_the_writes_of_earlier_replays() {
    with_rig(async |rig| {
        let (mut a, group) = (rig.host().await, rig.sb.geometry().group_start(2));
        rig.crash_with_file().await;
        rig.serve_until(&mut a, 0..2000, || rig.get(1).state == Free).await;
        rig.crashed(2, |h| h.journal = Some(group));
        rig.inject(Op::Read, group.offset(), Fault::Hang);
        rig.on_write(0, Live, |_| Some(Fault::Fail));
        rig.serve(&mut a, 20_000).await.expect("only expired");
        rig.lun.clear_rules();
        rig.serve_until(&mut a, 55_000..61_000, || rig.get(2).state == Dead).await;
    });
}

#[test]
fn a_joiner_that_dies_at_any_write_is_recovered() {
    for nth in 1.. {
        let mut has_joined = false;
        with_rig(async |rig| {
            let (mut a, writes) = (rig.host().await, Cell::new(0));
            rig.lun.once(Fault::HoldCompletion, move |r| {
                writes.set(writes.get() + u32::from(!r.data.is_empty()));
                writes.get() == nth
            });
            let (joiner, death) = (mount(&rig.env, "b"), rig.lun.wait_held::<1>());
            has_joined = matches!(select(pin!(joiner), pin!(death)).await, Either::Left(_));
            rig.lun.clear_rules();
            rig.env.fence.release_liveness_lock(SlotNo(1));
            rig.serve_until(&mut a, 0..2000, || rig.get(1).state == Free).await;
        });
        if has_joined {
            break;
        }
    }
}

#[test]
fn a_claimer_beyond_the_slot_table_blocks_only_its_own_victim() {
    with_rig(async |rig| {
        let mut a = rig.host().await;
        rig.crashed(1, |h| claim_by(h, 64));
        rig.crashed(2, |_| ());
        rig.serve_until(&mut a, 0..2000, || rig.get(2).state == Free).await;
        assert_eq!((rig.get(1).state, logged("slot_damaged")), (Claimed, 0));
    });
}

#[test]
fn partial_scans_read_only_the_neighbours_and_overdue_slots() {
    with_slots(128, async |rig| {
        rig.hung(40, |_| ());
        rig.hung(50, |_| ());
        let mut a = rig.host().await;
        rig.lun.start_log();
        let recovered = rig.serve_until(&mut a, 12_000..22_000, || rig.get(40).state == Free);
        while_serving(rig.keep_alive(50), recovered).await;
        let requests = rig.submitted();
        let reads = |slot| requests.iter().filter(|r| r.covers(rig.offset(slot))).count();
        assert!(reads(30) <= 4 && reads(50) <= 4 && reads(64) == 0);
    });
}

/// The host may have sent a heartbeat while the read was in flight.
#[test]
fn silence_counts_only_up_to_the_submission_of_a_read() {
    with_rig(async |rig| {
        rig.hung(1, |_| ());
        let (began, mut a) = (rig.env.clock.now(), rig.host().await);
        rig.inject(Op::Read, rig.offset(1), Fault::HoldCompletion);
        let [read] = while_serving(&mut a.serve, rig.lun.wait_held()).await;
        let proven = rig.env.clock.now().since(began);
        rig.serve(&mut a, 400).await.expect("healthy");
        rig.lun.clear_rules();
        rig.lun.release(&read);
        rig.serve(&mut a, 10).await.expect("healthy");
        let silence = a.volume.hosts().await.expect("hosts")[1].silence_ms.expect("monitored");
        assert!(silence > 0 && Duration::from_millis(silence) <= proven, "{silence} ms");
    });
}

#[test]
fn half_a_lease_is_the_limit_for_timely_reads_and_heartbeats() {
    let free = Heartbeat::free(SlotNo(1), Incarnation(1), 1);
    let (seen, half) = (Heartbeat { timing: Timing::FAST, ..free }, 2_000_000_000);
    for (gap, latency) in [(half, half), (half + 1, 0), (half, half + 1)] {
        let mut peer = Observation::first(seen.clone(), Instant(0));
        peer.observe(&seen, Instant(gap), Instant(gap + latency), true);
        assert_eq!(peer.is_overdue(), gap > half);
        assert_eq!(peer.tail().is_zero(), gap.max(latency) > half);
        assert_eq!(heartbeats_timely(Instant(gap), Instant(0), seen.timing), gap <= half);
    }
}

#[test]
fn the_monitor_scans_a_large_region_in_several_reads() {
    with_slots(512, async |rig| {
        let mut a = rig.host().await;
        rig.lun.start_log();
        rig.serve(&mut a, 350_000).await.expect("healthy");
        let last = rig.submitted().into_iter().find(|r| r.covers(rig.offset(511)));
        assert!(!last.expect("the last slot is read").covers(rig.offset(0)));
    });
}

#[test]
fn the_wait_for_an_exit_record_begins_anew_with_each_incarnation() {
    with_rig(async |rig| {
        let mut a = rig.host().await;
        rig.crashed(1, |h| h.has_parent = true);
        let (slots, at) = (rig.clone(), rig.offset(1));
        rig.lun.set_rule(move |request| {
            // Only at a scan: the read before a claim finds the slot unchanged.
            if request.covers(at) && request.len > SECTOR {
                slots.edit(1, |h| h.incarnation.0 += 1);
            }
            None
        });
        rig.serve(&mut a, 5000).await.expect("healthy");
        assert_eq!(logged("claim"), 0);
        rig.lun.clear_rules();
        rig.serve_until(&mut a, 0..2000, || logged("recovered") == 1).await;
    });
}
