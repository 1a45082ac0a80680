//! Takeovers by preemption (R16), and what hosts of different machines know of each other.

use std::rc::Rc;

use futures_util::future::join;
use lunfs_format::{ClaimFailure, Timing};

use lunfs_core::export::Refusal;

use super::fixture::*;
use crate::support::disks;
use crate::support::exports::{self, Export};

/// A running host in slot 0, and one in slot 1 that has just died.
async fn survivor_and_victim(san: &Rc<San>) -> (Rc<Host>, Rc<Host>) {
    let (survivor, victim) = (san.host(1).await, san.host(2).await);
    victim.create().await;
    victim.kill();
    (survivor, victim)
}

/// Writes the exit record of slot 1, and waits for its claim.
async fn report_exit(san: &San) {
    san.edit(1, |slot| (slot.state, slot.io_clean) = (Dead, true));
    san.until(0..2000, &|| san.get(1).state != Dead).await;
}

#[test]
fn a_journal_is_not_replayed_while_one_controller_still_lists_the_key() {
    with_san(async |san| {
        let (survivor, _victim) = survivor_and_victim(san).await;
        san.lagging.replace(Some((Nexus(11), san.array.borrow().status())));
        san.sleep(30_000).await;
        assert!(survivor.machine.sent("preempt") > 0);
        assert_eq!(survivor.counters().takeovers, 0);
        san.lagging.take();
        survivor.recovers(1, 0..60_000).await;
    });
}

#[test]
fn a_controller_that_does_not_answer_is_asked_twice_and_delays_a_takeover_by_a_second() {
    with_san(async |san| {
        let (survivor, _victim) = survivor_and_victim(san).await;
        survivor.machine.log.take();
        survivor.machine.always("status on", Mishap::Fail);
        survivor.recovers(1, 6000..9000).await;
        assert_eq!(survivor.machine.sent("status on"), 4);
    });
}

#[test]
fn a_silent_host_is_claimed_then_preempted_then_replayed() {
    with_san(async |san| {
        let (survivor, victim) = survivor_and_victim(san).await;
        let inside = san.clone();
        survivor.machine.once("preempt", move || {
            assert_eq!(inside.get(1).state, Claimed, "or the victim would register again");
            None
        });
        let found = san.takes(5000..7000, survivor.dirs.lookup(survivor.root(), b"f")).await;
        assert_eq!((found.expect("lookup").size, san.listed(victim.key())), (8192, 0));
        survivor.leave().await;
        check_clean(&san.env).await;
    });
}

#[test]
fn a_key_that_vanished_costs_the_bound_on_late_writes_even_if_its_process_exited() {
    for has_exited in [false, true] {
        with_san(async move |san| {
            let (survivor, victim) = survivor_and_victim(san).await;
            san.remove(victim.key());
            san.edit(1, |slot| (slot.state, slot.io_clean) = (Dead, has_exited));
            survivor.recovers(1, 40_000..44_000).await;
        });
    }
}

/// Without a reservation the victim can write although its key is gone.
#[test]
fn the_absence_of_a_key_counts_only_under_an_intact_reservation() {
    with_san(async |san| {
        let (survivor, _) = survivor_and_victim(san).await;
        let inside = san.clone();
        survivor.machine.set_rule(move |name| match name {
            "preempt" => {
                inside.array.take();
                Some(Mishap::Ignore)
            }
            "reserve" => Some(Mishap::Wait(1000)),
            _ => None,
        });
        report_exit(san).await;
        san.until(40_000..50_000, &|| san.get(1).state == Free).await;
        assert_eq!(san.kind(), Some(AllRegistrants));
    });
}

#[test]
fn a_claim_is_handed_back_if_the_key_cannot_be_removed() {
    for (name, mishap) in
        [("preempt", Mishap::TimeOut), ("preempt", Mishap::Ignore), ("status", Mishap::Fail)]
    {
        with_san(async move |san| {
            let (survivor, _) = survivor_and_victim(san).await;
            survivor.machine.always(name, mishap);
            san.edit(1, |slot| slot.state = Dead);
            let least = if matches!(mishap, Mishap::Ignore) { 0 } else { 3000 };
            san.until(least..8500, &|| survivor.counters().claims_handed_back == 1).await;
            assert_eq!(san.get(1).claim_failure, ClaimFailure::Fence);
            survivor.machine.once(name, move || Some(mishap));
            survivor.recovers(1, 0..4000).await;
        });
    }
}

/// Each of them may be on a path of the victim.
#[test]
fn a_fence_removes_all_keys_but_those_of_hosts_that_were_alive_beside_the_victim() {
    with_san(async |san| {
        let (survivor, victim) = (san.host(1).await, san.host(2).await);
        let peer = san.host(3).await;
        victim.kill();
        san.register(Nexus(23), key(5));
        san.register(Nexus(22), key(6));
        san.crashed(9, |slot| (slot.fence_key, slot.timing) = (Some(key(6)), Timing::CALM));
        let recovered = || survivor.counters().takeovers + peer.counters().takeovers == 1;
        report_exit(san).await;
        san.until(3900..4500, &recovered).await;
        assert_eq!(san.status().keys, [survivor.key(), survivor.key(), peer.key(), peer.key()]);
        assert_eq!(logged("registered"), 0);
        assert!(san.lun.stats().reads < 1000, "the slots are polled, not read in a loop");
    });
}

/// An exit record counts like a heartbeat, so the heartbeats of an ended host prove nothing.
#[test]
fn known_hosts_do_not_delay_a_fence_and_only_running_ones_keep_their_keys() {
    fence_beside_claims_of(1, 0..100);
}

#[test]
fn a_third_host_that_has_died_with_its_claims_delays_a_fence_by_two_leases() {
    fence_beside_claims_of(2, 8000..8500);
}

fn fence_beside_claims_of(claimer: u32, ms: std::ops::Range<u64>) {
    with_san(async move |san| {
        // Slots behind a long run of unused ones are read only if that is known from the mount.
        san.mark_used(32);
        let (survivor, victim) = (san.host(1).await, san.host(2).await);
        let (peer, ended) = (san.host(3).await, san.host(4).await);
        san.sleep(25_000).await;
        [&victim, &peer, &ended].iter().for_each(|host| host.kill());
        // Its own takeover must not follow at once.
        san.edit(2, |slot| slot.timing = Timing::CALM);
        san.register(Nexus(22), key(6));
        [3, 40, 48].into_iter().for_each(|slot| san.crashed(slot, |slot| claim_by(slot, claimer)));
        san.edit(48, |slot| slot.fence_key = Some(key(6)));
        report_exit(san).await;
        survivor.recovers(1, ms).await;
        assert_eq!(san.status().keys, [survivor.key(), survivor.key(), peer.key(), peer.key()]);
    });
}

/// It may have run on the machine of the victim, and left its key on a path that was down.
#[test]
fn a_host_that_fell_silent_before_the_victim_joined_loses_its_key() {
    for was_in_use in [false, true] {
        with_san(async move |san| {
            let survivor = san.host(1).await;
            san.register(Nexus(22), key(6));
            san.crashed(2, |slot| (slot.fence_key, slot.timing) = (Some(key(6)), Timing::CALM));
            if was_in_use {
                san.crashed(1, |slot| slot.timing = Timing::CALM);
            }
            for _ in 0..4 {
                san.edit(2, |slot| slot.counter += 1);
                san.sleep(1600).await;
            }
            san.crashed(1, |slot| slot.incarnation.0 += u64::from(was_in_use));
            report_exit(san).await;
            survivor.recovers(1, 3900..4500).await;
            assert_eq!(san.listed(key(6)), 0);
        });
    }
}

#[test]
fn a_fence_fails_while_a_stray_key_cannot_be_removed() {
    with_san(async |san| {
        let (survivor, victim) = survivor_and_victim(san).await;
        san.remove(victim.key());
        san.register(Nexus(21), key(5));
        survivor.machine.always("preempt", Mishap::Fail);
        san.edit(1, |slot| slot.state = Dead);
        san.until(43_000..52_000, &|| survivor.counters().claims_handed_back == 1).await;
    });
}

#[test]
fn a_claimer_that_has_lost_its_key_registers_before_it_preempts() {
    with_san(async |san| {
        let (survivor, _) = survivor_and_victim(san).await;
        let (inside, key) = (san.clone(), survivor.key());
        survivor.machine.set_rule(move |name| {
            if name == "status" && inside.get(1).state == Claimed && logged("reservation_lost") == 1
            {
                inside.remove(key);
            }
            (name == "register").then_some(Mishap::Wait(500))
        });
        report_exit(san).await;
        survivor.recovers(1, 900..1500).await;
        assert_eq!((survivor.machine.sent("preempt"), logged("claim_handed_back")), (1, 0));
    });
}

/// The first image of a slot that a host gave up may land late.
#[test]
fn a_host_does_not_preempt_its_own_key() {
    with_san(async |san| {
        let host = san.host(1).await;
        san.crashed(1, |slot| (slot.state, slot.fence_key) = (Dead, Some(host.key())));
        san.sleep(5000).await;
        assert_eq!((host.machine.sent("preempt"), host.stopped()), (0, None));
        assert_eq!(san.get(1).claim_failure, lunfs_format::ClaimFailure::Fence);
    });
}

#[test]
fn the_key_of_a_host_in_a_rarely_read_slot_is_not_taken_for_a_stray_one() {
    with_san_of(128, async |san| {
        san.mark_used(68);
        let _host = san.host(1).await;
        san.corrupt(3);
        san.register(FOREIGN, key(99));
        san.crashed(70, |slot| slot.fence_key = Some(key(99)));
        crate::support::while_serving(san.keep_alive(70), san.sleep(25_000)).await;
        assert_eq!(san.listed(key(99)), 1);
    });
}

#[test]
fn a_fence_by_order_recovers_a_dead_host_at_once_and_spares_the_next_one_in_a_slot() {
    with_san(async |san| {
        let host = san.host(1).await;
        san.crashed(9, |slot| (slot.state, slot.name) = (Dead, "dead".into()));
        assert_outcome(san.takes(0..500, host.fence_host("dead")).await, Ok(()));
        san.crashed(9, |slot| slot.name = "quick".into());
        let inside = san.clone();
        san.lun.set_rule(move |read| {
            (read.at == inside.offset(9)).then(|| inside.edit(9, |slot| slot.incarnation.0 = 3));
            None
        });
        assert_outcome(host.fence_host("quick").await, Ok(()));
        assert_eq!(san.get(9).state, Live);
    });
}

#[test]
fn a_stray_key_is_removed_after_the_silence_timeout_but_not_that_of_a_new_host() {
    with_san(async |san| {
        let host = san.host(1).await;
        san.register(FOREIGN, key(99));
        san.until(6000..20_000, &|| san.listed(key(99)) == 0).await;
        san.sleep(7000).await;
        san.register(FOREIGN, key(99));
        // The keys are read again only after a change, such as this one.
        host.machine.add_path();
        san.until(6000..20_000, &|| san.listed(key(99)) == 0).await;
        let hosts = join(san.host(2), san.host(3)).await;
        san.sleep(30_000).await;
        assert_eq!((host.counters().keys_preempted, san.listed(hosts.1.key())), (2, 2));
    });
}

/// The array refuses only writes, so the victim serves reads from its cache until its lease ends.
#[test]
fn a_host_that_is_fenced_by_order_is_recovered_after_its_lease() {
    with_san(async |san| {
        let (a, b) = (san.host(1).await, san.host(2).await);
        assert_outcome(a.fence_host("host1").await, Err("is this host"));
        assert_outcome(a.fence_host("host3").await, Err("no host is named"));
        assert_outcome(a.fence_host("").await, Err("no host is named"));
        assert_eq!(san.takes(4040..4600, a.fence_host("host2")).await.expect("fence"), [b.me()]);
        b.stops(0..10, "claimed by").await;
        assert_eq!((san.get(1).state, san.listed(b.key())), (Free, 0));
    });
}

/// A paused machine, whose clock had stood still, took every claim for an order, and stayed out.
#[test]
fn an_early_claim_forbids_no_rejoin() {
    with_san(async move |san| {
        let victim = san.host(1).await;
        san.edit(0, |slot| claim_by(slot, 1));
        victim.stops(0..3000, "claimed by").await;
        assert_eq!(victim.rejoin_refusal(), None);
    });
}

/// A host claimed a live one by order and died. The next claimer took the victim for dead and freed
/// its slot at once, while the victim still had a lease and served old data.
#[test]
fn an_inherited_claim_waits_for_the_lease_of_a_victim_that_has_not_exited() {
    for (has_exited, ms) in [(false, 4000..6000), (true, 0..2000)] {
        with_san(async move |san| {
            let (heir, victim) = (san.host(1).await, san.host(2).await);
            victim.is_paused.set(true);
            san.edit(1, |slot| claim_by(slot, 2));
            san.edit(1, |slot| slot.io_clean = has_exited);
            san.mark_used(2);
            heir.recovers(1, ms).await;
        });
    }
}

#[test]
fn a_fence_by_order_reports_why_it_does_not_end() {
    with_san(async |san| {
        let (a, b) = (san.host(1).await, san.host(2).await);
        a.machine.always("preempt", Mishap::Fail);
        assert_outcome(
            san.takes(6000..20_000, a.fence_host("host2")).await,
            Err("cannot be preempted: busy"),
        );
        a.machine.always("status", Mishap::Fail);
        assert_outcome(a.fence_host("host2").await, Err("busy"));
        a.machine.always("preempt", Mishap::Fail);
        b.kill();
        let c = san.host(3).await;
        a.kill();
        san.crashed(9, |slot| {
            slot.name = "stuck".into();
            claim_by(slot, 10);
        });
        san.crashed(10, |_| {});
        let order = san.takes(100_000..102_000, c.fence_host("stuck"));
        let ordered = crate::support::while_serving(san.keep_alive(10), order).await;
        assert_outcome(ordered, Err("has not ended"));
    });
}

#[test]
fn hosts_that_have_claimed_each_other_are_both_recovered() {
    with_san(async |san| {
        let (survivor, a, b) = (san.host(1).await, san.host(2).await, san.host(3).await);
        a.create().await;
        [&a, &b].iter().for_each(|host| host.is_paused.set(true));
        san.edit(1, |slot| claim_by(slot, 2));
        san.edit(2, |slot| claim_by(slot, 1));
        survivor.machine.always("preempt", Mishap::Fail);
        san.sleep(10_000).await;
        assert_eq!(logged("claim"), 0, "a claim ends only once its claimer is fenced");
        survivor.machine.set_rule(|_| None);
        survivor.recovers(2, 0..20_000).await;
        assert_eq!(san.status().keys, [survivor.key(); 2]);
        survivor.dirs.lookup(survivor.root(), b"f").await.expect("replayed");
    });
}

/// Two hosts broke one cycle. Once the faster had recovered it, no host counted as alive beside the
/// victim any more, and the slower one preempted the keys of all healthy hosts.
#[test]
fn a_fence_ends_when_another_host_has_recovered_its_victim() {
    with_san(async |san| {
        let slower = san.host(1).await;
        san.register(Nexus(21), key(5));
        san.crashed(3, |slot| (slot.fence_key, slot.timing) = (Some(key(5)), Timing::CALM));
        san.crashed(1, |slot| claim_by(slot, 2));
        san.crashed(2, |slot| claim_by(slot, 1));
        san.sleep(2500).await;
        for slot in [1, 2] {
            san.edit(slot, |it| *it = lunfs_core::claim::freed(it, 1));
        }
        crate::support::while_serving(san.keep_alive(3), san.sleep(10_000)).await;
        assert_eq!((slower.counters().keys_preempted, san.listed(key(5))), (0, 1));
    });
}

/// Liveness locks show nothing of other machines, so the deleting host must read the slots.
#[test]
fn a_deleted_file_stays_while_it_is_open_on_another_machine() {
    with_san(async |san| {
        let a = san.host(1).await;
        let id = a.create().await;
        let b = san.host(2).await;
        b.files.open(id, Access::Read).await.expect("open");
        a.dirs.unlink(a.root(), b"f").await.expect("unlink");
        san.sleep(10_000).await;
        assert_eq!(b.data.read(id, 0, 8192).await.expect("still open"), [1; 8192]);
        b.files.close(id, Access::Read);
        san.sleep(10_000).await;
        assert!(is_freed(&san.lun, &a, id), "freed after the last close");
    });
}

#[test]
fn deleting_a_file_reads_only_the_first_slots_and_waits_for_one_that_is_newly_damaged() {
    for (is_damaged, ms) in [(false, 0..1000), (true, 6000..60_000)] {
        with_san(async move |san| {
            let host = san.host(1).await;
            let id = host.create().await;
            match is_damaged {
                true => san.corrupt(3),
                false => san.inject(Op::Read, san.offset(20), Fault::Hang),
            }
            host.dirs.unlink(host.root(), b"f").await.expect("unlink");
            let freed = async {
                while !is_freed(&san.lun, &host, id) {
                    san.sleep(100).await;
                }
            };
            san.takes(ms, freed).await;
            assert_eq!(host.counters().rings, 0);
        });
    }
}

/// A fenced machine's redo log was replayed over what another machine had written to the file. And
/// a restart was permitted under a shared disk, whose guest was then refused.
#[test]
fn without_a_user_a_guest_resumes_only_if_other_writers_would_show_or_are_expected() {
    for (is_disk, is_shared) in [(false, false), (false, true), (true, false), (true, true)] {
        with_san(async move |san| {
            let (host, on) = (san.host(1).await, exports::machine(1));
            let _other = san.host(2).await;
            let is_safe = is_shared || !is_disk;
            let id =
                if is_disk { disks::disk(&host, "d", 1 << 20).await } else { host.create().await };
            assert_eq!(host.disks.set_shared(id, true).await.is_ok(), is_disk);
            let export = Export::new(&host.volume, &on, id, is_shared).await;
            assert!(export.admits(1).await);
            let foretold = export.file.refusal_after_restart().await;
            assert_eq!(foretold, Ok((!is_safe).then_some(Refusal::Unprotected)));
            host.leave().await;
            drop(export);
            let next = host.machine.mount().await.expect("mount");
            let export = Export::new(&next.volume, &on, id, is_shared).await;
            assert_eq!(export.admits(1).await, is_safe);
        });
    }
}
