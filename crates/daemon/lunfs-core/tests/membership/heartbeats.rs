//! A host's own slot: heartbeats, the lease, and leaving.

use std::time::Duration;

use futures_util::future::{join, select};
use lunfs_core::env::IoError;
use lunfs_format::HeartbeatState::{Dead, Free, Joining, Live};
use lunfs_format::SECTOR;
use lunfs_testkit::Stage;

use super::fixture::*;
use crate::support::*;

#[test]
fn a_healthy_host_sends_one_fresh_heartbeat_per_interval_and_reads_none_back() {
    with_rig(async |rig| {
        let a = rig.takes(0..100, rig.join()).await.expect("mount");
        rig.lun.start_log();
        served(&[&a], sleep(&rig.env, 4500)).await;
        let requests = rig.submitted();
        assert!(!requests.iter().any(|r| r.op == Op::Read && r.len == SECTOR));
        let sent: Vec<_> = requests.iter().filter_map(|r| rig.image(r, 0)).collect();
        assert!((5..=6).contains(&sent.len()), "{sent:?}");
        let [.., old, new] = &sent[..] else { unreachable!() };
        assert_eq!((new.pid, new.pid_start, new.counter), (42, 43, old.counter + 1));
        assert!(new.nonce != old.nonce && new.progress > old.progress);
        assert_eq!(logged("suspended") + logged("resumed"), 0);
    });
}

/// Returns a host in slot 0 whose next heartbeat, due in 500 ms, suffers `fault`.
async fn before_faulty_heartbeat(rig: &Rig, fault: Fault) -> Host {
    let (mut a, at) = (rig.host().await, rig.offset(0));
    rig.serve(&mut a, 500).await.expect("healthy");
    rig.lun.once(fault, move |r| r.op == Op::CompareAndWrite && r.at == at);
    a
}

#[test]
fn the_lease_counts_from_the_submission_of_the_last_heartbeat_that_landed() {
    let after = Duration::from_millis(2500);
    let rows = [
        (Fault::Slow(after), 4500),
        (Fault::Retried, 4500),
        (Fault::InDoubt { lands: true, after }, 4500),
        (Fault::Late { error: Duration::ZERO, landing: after / 2 }, 4500),
        (Fault::InDoubt { lands: false, after }, 3500),
    ];
    for (fault, expiry) in rows {
        with_rig(async |rig| {
            let mut a = before_faulty_heartbeat(rig, fault).await;
            rig.on_write(0, Live, |_| Some(Fault::Fail));
            let v = a.volume.clone();
            rig.serve_until(&mut a, expiry - 60..expiry + 60, || v.is_lease_expired()).await;
            rig.serve(&mut a, 2500).await.expect("only expired");
            rig.lun.clear_rules();
            rig.serve(&mut a, 2500).await.expect("resumes");
            assert_eq!((logged("suspended"), v.counters().resumes), (1, 1));
        });
    }
}

#[test]
fn heartbeats_in_flight_are_bounded_and_a_late_one_does_not_reopen_the_lease() {
    with_rig(async |rig| {
        let mut a = before_faulty_heartbeat(rig, Fault::Hold).await;
        rig.on_write(0, Live, |_| Some(Fault::Hold));
        rig.serve(&mut a, 8000).await.expect("only expired");
        assert_eq!(rig.lun.held().len(), 4);
        rig.lun.release(&rig.lun.held()[0]);
        rig.serve(&mut a, 100).await.expect("only expired");
        assert!(a.volume.is_lease_expired() && a.volume.counters().resumes == 0);
    });
}

#[test]
fn any_foreign_change_of_the_slot_self_fences_with_its_reason() {
    let rows: [(Edit, &str); 5] = [
        (|h| claim_by(h, 1), "was claimed by"),
        (|h| h.state = Dead, "slot is Dead"),
        (|h| h.run = [1; 16], "slot is Live"),
        (|h| h.incarnation.0 += 1, "slot is Live"),
        (|h| h.counter -= 1, "back in time"),
    ];
    for (edit, why) in rows {
        with_rig(async |rig| {
            let mut a = rig.host().await;
            rig.edit(0, edit);
            assert_outcome(rig.serve(&mut a, 100).await, Err(why));
            assert_eq!(logged("suspended"), 0);
        });
    }
}

#[test]
fn a_heartbeat_that_was_reported_as_not_written_never_renews_the_lease() {
    with_rig(async |rig| {
        let mut a = before_faulty_heartbeat(rig, Fault::HoldCompletion).await;
        let [heartbeat] = while_serving(&mut a.serve, rig.lun.wait_held()).await;
        rig.lun.fail(&heartbeat, IoError::Failed("rejected".into()));
        assert_outcome(rig.serve(&mut a, 100).await, Err("check the array"));
    });
}

#[test]
fn a_stale_or_briefly_damaged_read_back_is_ignored() {
    for (is_damaged, delay) in [(false, 8), (true, 8), (true, 0)] {
        with_rig(async |rig| {
            let mut a = before_faulty_heartbeat(rig, Fault::Fail).await;
            let intact = rig.lun.get(rig.offset(0), SECTOR);
            let slow = Fault::Slow(Duration::from_secs(delay));
            rig.lun.once(slow, |r| r.op == Op::Read && r.len == SECTOR);
            if is_damaged {
                rig.corrupt(0);
            }
            rig.serve(&mut a, 1000).await.expect("the lease is open");
            rig.lun.put(rig.offset(0), &intact);
            rig.serve(&mut a, 1000).await.expect("a newer heartbeat lands");
            rig.on_write(0, Live, |_| Some(Fault::Fail));
            rig.serve(&mut a, 8000).await.expect("only expired");
        });
    }
}

/// Fails all held requests as if another process had locked their write unit.
async fn block_held(rig: &Rig) {
    loop {
        let [request] = rig.lun.wait_held().await;
        rig.lun.fail(&request, IoError::Held("the unit is locked".into()));
    }
}

#[test]
fn a_blocked_host_fences_silent_hosts_only_while_its_own_io_is_timely() {
    let slow = Fault::Slow(Duration::from_millis(2500));
    let rows = [
        (None, &[127][..], Ok(())),
        (Some((Op::CompareAndWrite, Fault::Fail)), &[], Ok(())),
        (Some((Op::CompareAndWrite, slow)), &[], Ok(())),
        (Some((Op::Read, Fault::Fail)), &[], Ok(())),
        (Some((Op::CompareAndWrite, Fault::Unflushed)), &[], Err("a flush failed")),
    ];
    for (probe_fault, fenced, outcome) in rows {
        with_slots(128, async |rig| {
            let mut a = rig.host().await;
            [1, 127].into_iter().for_each(|slot| rig.hung(slot, |_| ()));
            rig.on_write(0, Live, |_| Some(Fault::Hold));
            if let Some((op, fault)) = probe_fault {
                rig.inject(op, rig.get(0).journal.expect("a journal").plus(1).offset(), fault);
            }
            let others = join(block_held(rig), rig.keep_alive(1));
            assert_outcome(while_serving(others, rig.serve(&mut a, 16_000)).await, outcome);
            assert_eq!(*rig.fence.attempts.borrow(), fenced);
            assert_eq!(rig.get(127).state, Live, "claimed without a lease");
            assert!((1..=6).contains(&logged("pulse_blocked")), "logged until the lease expires");
        });
    }
}

/// The host may have sent a heartbeat while the read was in flight.
#[test]
fn a_blocked_host_counts_silence_only_up_to_the_submission_of_a_read() {
    with_rig(async |rig| {
        let mut a = rig.host().await;
        rig.on_write(0, Live, |_| Some(Fault::Hold));
        while_serving(block_held(rig), async {
            rig.serve(&mut a, 6500).await.expect("only expired");
            rig.hung(1, |_| ());
            rig.inject(Op::Read, rig.offset(1), Fault::Slow(Duration::from_millis(900)));
            rig.lun.start_log();
            rig.serve_until(&mut a, 12_000..16_000, || logged("fence") == 1).await;
        })
        .await;
        let mut reads = rig.lun.take_log();
        reads.retain(|event| event.request.covers(rig.offset(1)));
        let first = reads.iter().find(|event| event.stage == Stage::Completed).expect("a read");
        let last = reads.iter().rfind(|event| event.stage == Stage::Completed).expect("a read");
        let last = reads.iter().find(|event| event.request.id == last.request.id).expect("logged");
        assert!(last.time.since(first.time) >= Duration::from_secs(12));
    });
}

/// Until the joiner has begun its journal, the group that its slot names may be another host's.
#[test]
fn a_blocked_joiner_writes_no_probe_and_fences_no_host() {
    with_rig(async |rig| {
        create_and_unmount(&rig.env).await;
        let probe = rig.get(0).journal.expect("a journal").plus(1).offset();
        rig.hung(1, |_| ());
        rig.on_write(0, Joining, |rig| (rig.get(0).state == Joining).then_some(Fault::Hold));
        rig.lun.start_log();
        let hosts = select(Box::pin(rig.join()), Box::pin(sleep(&rig.env, 20_000)));
        while_serving(block_held(rig), hosts).await;
        assert!(logged("pulse_blocked") > 0);
        assert!(!rig.submitted().iter().any(|r| r.op != Op::Read && r.covers(probe)));
        assert_eq!(*rig.fence.attempts.borrow(), []);
    });
}

#[test]
fn a_blocked_host_pauses_after_a_failed_fence_and_sends_a_heartbeat_after_a_successful_one() {
    with_rig(async |rig| {
        let mut a = rig.host().await;
        rig.hung(1, |_| ());
        rig.fence.immortal.set(Some(1));
        rig.on_write(0, Live, |rig| (rig.liveness_locks() == 2).then_some(Fault::Hold));
        while_serving(block_held(rig), async {
            rig.serve_until(&mut a, 12_000..14_000, || logged("fence") == 1).await;
            rig.fence.immortal.set(None);
            rig.serve_until(&mut a, 1900..3100, || logged("fence") == 2).await;
            rig.serve_until(&mut a, 0..100, || logged("resumed") == 1).await;
        })
        .await;
    });
}

#[test]
fn unmount_succeeds_only_if_its_incarnation_has_provably_ended() {
    let rows: [(Edit, _, _); 5] = [
        (|_| (), None, Ok(())),
        (|h| h.incarnation.0 += 1, None, Ok(())),
        (|h| claim_by(h, 1), None, Err("changed while leaving")),
        (|h| h.counter -= 1, None, Err("changed while leaving")),
        (|_| (), Some(Fault::Stray), Err("may still land")),
    ];
    for (edit, fault, outcome) in rows {
        with_rig(async |rig| {
            let a = rig.host().await;
            rig.on_write(0, Free, move |rig| {
                rig.edit(0, edit);
                fault
            });
            assert_outcome(rig.takes(0..100, join(a.serve, a.volume.unmount())).await.1, outcome);
            assert_eq!(logged("stop"), usize::from(outcome.is_err()));
        });
    }
}

#[test]
fn unmount_settles_the_last_heartbeat_before_it_frees_the_slot() {
    let late = Fault::Late { error: Duration::ZERO, landing: Duration::from_millis(50) };
    let slow = Fault::Delayed(Duration::from_secs(2));
    let rows = [(late, Ok(())), (slow, Ok(())), (Fault::Hang, Err("the lease ended"))];
    for (fault, outcome) in rows {
        with_rig(async |rig| {
            let mut a = before_faulty_heartbeat(rig, fault).await;
            rig.serve(&mut a, 600).await.expect("healthy");
            rig.on_write(0, Live, |_| panic!("a heartbeat while leaving"));
            assert_outcome(join(a.serve, a.volume.unmount()).await.1, outcome);
            assert_eq!(rig.get(0).state == Free, outcome.is_ok());
        });
    }
}
