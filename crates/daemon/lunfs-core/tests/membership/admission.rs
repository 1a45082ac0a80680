//! Acquiring a slot, recovery without one, and excluding all hosts.

use std::time::Duration;

use lunfs_core::env::Instant;
use lunfs_core::{Identity, exclude_hosts};
use lunfs_format::HeartbeatState::{Dead, Free, Joining, Live};
use lunfs_format::{BLOCK, ClaimFailure, Holder, Incarnation, SUPERBLOCK_COPIES, SlotNo, kind};

use super::fixture::*;
use crate::support::*;

#[test]
fn the_first_heartbeat_names_no_process_and_keeps_the_journal() {
    with_rig(async |rig| {
        create_and_unmount(&rig.env).await;
        let journal = rig.get(0).journal;
        rig.lun.start_log();
        let a = rig.join().await.expect("mount");
        let writes = rig.submitted().into_iter().filter(|r| !r.data.is_empty());
        let images = writes.take(2).filter_map(|r| rig.image(&r, 0));
        let first: Vec<_> = images.map(|h| (h.state, h.pid, h.journal)).collect();
        assert_eq!(first, [(Joining, 0, journal), (Joining, 42, journal)]);
        assert!(rig.get(0).state == Live && rig.get(0).program_only);
        assert_eq!(a.hosts().await.expect("hosts")[0].silence_ms, None, "it monitors itself");
    });
}

#[test]
fn only_incarnations_that_have_joined_count_as_earlier_mounts() {
    with_rig(async |rig| {
        rig.hung(1, |h| h.incarnation.0 = 2);
        let a = rig.join().await.expect("mount");
        let rows = [(0, 1, false), (1, 1, true), (1, 2, true), (1, 3, false), (2, 1, false)];
        for (slot, number, expected) in rows {
            let host = Holder { slot: SlotNo(slot), incarnation: Incarnation(number) };
            assert_eq!(a.has_had_incarnation(host), expected, "{host}");
        }
    });
}

#[test]
fn a_joiner_skips_lost_races_but_gives_up_after_four_unwritable_slots() {
    let stray = Some(Fault::Stray);
    let rows = [(6, None, Ok(())), (3, stray, Ok(())), (4, stray, Err("slot 0 (byte"))];
    for (count, fault, outcome) in rows {
        with_rig(async |rig| {
            for slot in 0..count {
                rig.on_write(slot, Joining, move |rig| {
                    rig.edit(slot, |h| h.nonce ^= 1);
                    fault
                });
            }
            assert_outcome(rig.join().await, outcome);
            assert_eq!(rig.get(count).state == Live, outcome.is_ok());
            assert_eq!(rig.liveness_locks(), usize::from(outcome.is_ok()));
        });
    }
}

#[test]
fn a_joiner_gives_up_after_four_unusable_journals() {
    for (count, outcome) in [(3, Ok(())), (4, Err("injected fault"))] {
        with_rig(async |rig| {
            let group = rig.sb.geometry().group_start(2);
            rig.inject(Op::Read, group.offset(), Fault::Fail);
            (1..=count).for_each(|slot| rig.edit(slot, |h| h.journal = Some(group)));
            assert_outcome(rig.join().await, outcome);
            assert_eq!(logged("journal_unfit"), count as usize);
            assert_eq!(rig.liveness_locks(), usize::from(outcome.is_ok()));
        });
    }
}

#[test]
fn a_concurrent_joiner_of_the_same_name_yields_to_a_lower_slot_or_a_live_host() {
    let rows = [
        (0, Joining, None, Err("a host named"), Free),
        (2, Live, None, Err("a host named"), Free),
        (2, Joining, None, Ok(()), Live),
        (0, Dead, None, Ok(()), Live),
        (2, Live, Some(Fault::Stray), Err("may still land"), Joining),
    ];
    for (rival, state, leave_fault, outcome, own) in rows {
        with_rig(async |rig| {
            [0, 2].into_iter().for_each(|slot| rig.hung(slot, |h| h.state = Free));
            rig.on_write(1, Joining, move |rig| {
                rig.hung(rival, |h| (h.state, h.name) = (state, "a".into()));
                None
            });
            rig.on_write(1, Free, move |_| leave_fault);
            assert_outcome(rig.join().await, outcome);
            assert_eq!(rig.get(1).state, own);
            assert_eq!(rig.liveness_locks(), 2 + usize::from(own != Free));
        });
    }
}

#[test]
fn a_host_of_another_boot_without_proof_of_exit_blocks_mounts_unless_its_claimer_lives() {
    let claimed: Edit = |h| claim_by(h, 2);
    let rows: [(Edit, fn(&Rig), _); 9] = [
        (|_| (), |_| (), false),
        (|h| h.state = Dead, |_| (), false),
        (|h| h.state = Free, |_| (), true),
        (|h| (h.state, h.boot) = (Dead, [0; 16]), |_| (), true),
        (claimed, |rig| rig.hung(2, |_| ()), true),
        (claimed, |rig| rig.crashed(2, |_| ()), false),
        (claimed, |rig| rig.hung(2, |h| h.state = Dead), false),
        (claimed, |rig| rig.hung(2, |h| h.boot = OTHER_BOOT), false),
        (claimed, |rig| rig.hung(2, |h| h.incarnation.0 += 1), false),
    ];
    for (edit, claimer, joins) in rows {
        with_rig(async |rig| {
            rig.crashed(1, |h| h.boot = OTHER_BOOT);
            rig.edit(1, edit);
            rig.fence.immortal.set(Some(1));
            claimer(rig);
            let outcome = if joins { Ok(()) } else { Err("it still runs") };
            assert_outcome(rig.takes(0..100, rig.join()).await, outcome);
        });
    }
}

#[test]
fn hosts_of_another_boot_are_recovered_by_mount_only_after_their_silence() {
    with_rig(async |rig| {
        [1, 2].into_iter().for_each(|slot| rig.crashed(slot, |h| h.boot = OTHER_BOOT));
        let refused = while_serving(rig.keep_alive(2), rig.takes(900..1100, rig.join())).await;
        assert_outcome(refused, Err("another machine"));
        // Slow reads add no silence, and the wait is bounded.
        rig.inject(Op::Read, rig.offset(1), Fault::Slow(Duration::from_secs(3)));
        assert_outcome(rig.takes(60_000..65_000, rig.join()).await, Err("another machine"));
        assert_eq!(rig.get(0).incarnation.0, 1, "a refused mount took a slot");
        rig.lun.clear_rules();
        // The silence timeout, then a new tail under our own heartbeats.
        let a = rig.takes(14_900..17_000, rig.join()).await.expect("mount");
        assert_eq!((a.counters().takeovers, logged("stranger")), (2, 6));
    });
}

#[test]
fn mount_waits_a_bounded_time_for_the_recovery_of_a_dead_host_of_another_boot() {
    let rows: [(fn(&Rig), _, _); 3] = [
        (|_| (), 0..600, Free),
        (|rig| rig.inject(Op::CompareAndWrite, rig.offset(1), Fault::Stray), 0..600, Dead),
        (|rig| rig.fence.blocked.set(Some(1)), 24_000..25_000, Dead),
    ];
    for (obstruct, time, state) in rows {
        with_rig(async |rig| {
            rig.crashed(1, |h| (h.state, h.boot) = (Dead, OTHER_BOOT));
            obstruct(rig);
            rig.takes(time, rig.join()).await.expect("mount");
            assert_eq!(rig.get(1).state, state);
        });
    }
}

fn crash_all(rig: &Rig) {
    (0..64).for_each(|slot| rig.crashed(slot, |_| ()));
}

#[test]
fn recovery_without_a_slot_writes_nothing_while_any_host_may_be_alive() {
    let rows: [(fn(&Rig), _, _); 5] = [
        (|rig| rig.hung(63, |_| ()), 1, "no slot of 64"),
        (|rig| rig.fence.broken.set(Some(63)), 1, "no locks available"),
        (|rig| rig.corrupt(63), 2, "no slot of 64"),
        (|rig| rig.fence.immortal.set(Some(63)), 2, "no slot of 64"),
        (|_| (), 3, "no slot of 64"),
    ];
    for (prepare, scans, why) in rows {
        with_rig(async |rig| {
            crash_all(rig);
            prepare(rig);
            rig.lun.start_log();
            assert_outcome(while_serving(rig.keep_alive(5), rig.join()).await, Err(why));
            let requests = rig.submitted();
            assert!(requests.iter().all(|r| r.op == Op::Read));
            let reads = requests.iter().filter(|r| r.covers(rig.offset(5)));
            assert_eq!(reads.count(), scans, "a refusal is final");
        });
    }
}

#[test]
fn a_slot_that_is_freed_during_the_scan_is_used_at_once() {
    with_rig(async |rig| {
        crash_all(rig);
        let at = rig.offset(5);
        rig.lun.once(Fault::HoldCompletion, move |r| r.covers(at));
        let mut joining = Box::pin(rig.takes(0..100, async { rig.join().await.map(|a| a.slot()) }));
        let [scan] = while_serving(&mut joining, rig.lun.wait_held()).await;
        rig.edit(5, |h| h.state = Free);
        rig.lun.release(&scan);
        assert_eq!(joining.await.expect("mount"), SlotNo(5));
    });
}

#[test]
fn recovery_without_a_slot_tolerates_only_an_exit_record_and_else_keeps_all_locks() {
    let changed = Err("changed although");
    let rows: [(_, Edit, _, _); 5] = [
        (Live, |h| h.state = Dead, None, Ok(())),
        (Live, |h| h.counter = 9, None, changed),
        (Dead, |h| h.counter = 9, None, changed),
        (Live, |h| (h.state, h.incarnation.0) = (Dead, 2), None, changed),
        (Live, |_| (), Some(Fault::Stray), Err("frees slot 0 failed")),
    ];
    for (state, edit, fault, outcome) in rows {
        with_rig(async |rig| {
            crash_all(rig);
            rig.edit(0, |h| h.state = state);
            rig.on_write(0, Free, move |rig| {
                rig.edit(0, edit);
                fault
            });
            assert_outcome(rig.join().await, outcome);
            assert_eq!(rig.liveness_locks(), if outcome.is_ok() { 1 } else { 64 });
        });
    }
}

#[test]
fn recovery_without_a_slot_continues_after_a_failed_read_but_not_after_a_failed_write() {
    let rows = [
        (Op::Read, Fault::Hang, Ok(())),
        (Op::Write, Fault::Hang, Err("deadline")),
        (Op::Write, Fault::Fail, Err("injected fault")),
    ];
    for (op, fault, outcome) in rows {
        with_rig(async |rig| {
            let inode = rig.crash_with_file().await;
            crash_all(rig);
            let journal = rig.get(0).journal.expect("a journal").offset();
            let at = if op == Op::Read { journal } else { inode };
            rig.lun.once(fault, move |r| r.op == op && r.covers(at));
            assert_outcome(rig.join().await, outcome);
            assert_eq!(rig.get(0).incarnation.0, 1, "freed without a replay");
            let expected = if outcome.is_ok() { (1, 0) } else { (64, 1) };
            assert_eq!((rig.liveness_locks(), logged("stop")), expected);
        });
    }
    with_rig(async |rig| {
        let group = rig.sb.geometry().group_start(2);
        rig.inject(Op::Read, group.offset(), Fault::Fail);
        (0..64).for_each(|slot| rig.crashed(slot, |h| h.journal = Some(group)));
        assert_outcome(rig.takes(12_000..24_000, rig.join()).await, Err("no slot of 64"));
        assert_eq!(rig.liveness_locks(), 0);
    });
}

#[test]
fn exclusion_requires_the_exit_of_every_process_that_may_still_write() {
    let rows: [(Edit, _); 6] = [
        (|_| (), true),
        (|h| claim_by(h, 2), true),
        (|h| h.state = Dead, true),
        (|h| (h.state, h.io_clean) = (Dead, true), false),
        (|h| (h.state, h.claim_failure) = (Dead, ClaimFailure::Io), false),
        (|h| h.state = Free, false),
    ];
    for (edit, may_write) in rows {
        with_rig(async |rig| {
            let identity = Identity::default();
            rig.lun.put(SUPERBLOCK_COPIES[0].offset(), &[0; BLOCK]);
            rig.crashed(1, |h| h.claim_failure = ClaimFailure::Fence);
            rig.edit(1, edit);
            rig.fence.immortal.set(Some(1));
            let outcome = if may_write { Err("it still runs") } else { Ok(()) };
            assert_outcome(exclude_hosts(&rig.env, &identity, true).await, outcome);
            rig.edit(1, |h| h.boot = OTHER_BOOT);
            let time = if may_write { 12_000..12_100 } else { 0..100 };
            assert_outcome(rig.takes(time, exclude_hosts(&rig.env, &identity, true)).await, Ok(()));
            assert_eq!(rig.liveness_locks(), 0);
        });
    }
}

#[test]
fn exclusion_reads_exactly_the_superblocks_that_fit_on_the_lun() {
    let (second, block) = (SUPERBLOCK_COPIES[1].offset(), BLOCK as u64);
    for (size, reads) in [(block, 1), (second, 1), (second + block, 2)] {
        let (env, time, lun) = env_with_lun(size);
        assert_outcome(block_on(&time, exclude_hosts(&env, &Identity::default(), false)), Ok(()));
        assert_eq!(lun.stats().reads, reads);
    }
}

#[test]
fn exclusion_continues_its_checks_past_a_host_of_another_machine() {
    with_rig(async |rig| {
        let identity = Identity::default();
        rig.crashed(2, |_| ());
        rig.crashed(1, |h| (h.boot, h.pid) = (OTHER_BOOT, UNKILLABLE));
        let refused = while_serving(rig.keep_alive(1), exclude_hosts(&rig.env, &identity, true));
        assert_outcome(refused.await, Err("slot 1 has a host"));
        rig.fence.immortal.set(Some(2));
        assert_outcome(exclude_hosts(&rig.env, &identity, true).await, Err("it still runs"));
    });
}

#[test]
fn a_joiner_writes_only_under_a_lease_and_once_its_slot_names_its_process_and_journal() {
    with_rig(async |rig| {
        // The second mount reuses the journal of the first.
        for _ in 0..2 {
            rig.on_write(0, Joining, |_| Some(Fault::Delayed(Duration::from_millis(300))));
            let observer = rig.clone();
            rig.lun.add_rule(move |r| {
                let slot = observer.get(0);
                let is_recoverable = slot.journal.is_some() || r.writes(kind::BOARD_ENTRY);
                let may_write = slot.pid == 42 && is_recoverable && r.until < Instant::FAR;
                assert!(may_write || r.data.is_empty() || r.at == observer.offset(0), "{slot:?}");
                None
            });
            then_unmount(&rig.join().await.expect("mount"), async {}).await;
            rig.env.fence.release_liveness_lock(SlotNo(0));
        }
    });
}
