//! Writes that the array has accepted before their key was removed (R16). The bound is 40 s.

use std::rc::Rc;

use futures_util::future::join;
use lunfs_core::env::Assurances;
use lunfs_core::{Tuning, read_superblock};

use super::fixture::*;
use super::intents::{first_byte, lock_in_doubt, with_intents, write};

pub const LIO: Assurances = Assurances { awaits_aborts: false, ..Assurances::ALL };
const NVME: Assurances = Assurances { awaits_old_sessions: false, ..Assurances::ALL };

async fn survivor_and_victim(san: &Rc<San>, assurances: Assurances) -> (Rc<Host>, Rc<Host>) {
    san.assurances.set(assurances);
    let (survivor, victim) = (san.host(1).await, san.host(2).await);
    victim.create().await;
    (survivor, victim)
}

/// LIO answered the preemption at once, and a write that its disk had delayed landed over data that
/// the survivor had synced.
#[test]
fn a_preemption_that_awaits_nothing_delays_only_those_who_need_the_dead_hosts_locks() {
    with_san(async |san| {
        let (survivor, victim) = survivor_and_victim(san, LIO).await;
        let own = survivor.dirs.create(survivor.root(), b"own", file()).await.expect("create").id;
        write(&survivor, own, 1).await;
        let theirs = survivor.dirs.lookup(survivor.root(), b"f").await.expect("lookup").id;
        write(&victim, theirs, 2).await;
        victim.kill();
        let meanwhile = async {
            san.until(5000..8000, &|| san.listed(victim.key()) == 0).await;
            san.sleep(39_000).await;
            assert_eq!(san.get(1).state, Live);
            san.takes(0..100, write(&survivor, own, 3)).await;
        };
        san.takes(45_000..48_000, join(write(&survivor, theirs, 4), meanwhile)).await;
        survivor.leave().await;
        check_clean(&san.env).await;
    });
}

#[test]
fn the_waits_for_several_dead_hosts_overlap() {
    with_san(async |san| {
        let (survivor, victim) = survivor_and_victim(san, LIO).await;
        let third = san.host(3).await;
        victim.kill();
        third.kill();
        survivor.recovers(2, 45_000..62_000).await;
    });
}

#[test]
fn a_host_that_returns_before_its_claim_continues_and_is_awaited_anew_when_it_dies() {
    with_intents(async |san| {
        let (survivor, victim) = survivor_and_victim(san, LIO).await;
        victim.is_paused.set(true);
        san.sleep(30_000).await;
        assert_eq!(san.listed(victim.key()), 0);
        victim.is_paused.set(false);
        san.sleep(3000).await;
        assert_eq!((victim.stopped(), san.listed(victim.key())), (None, 2));
        // Nothing but its record shows the survivor that the key was back.
        victim.kill();
        san.remove(victim.key());
        survivor.recovers(1, 45_000..50_000).await;
    });
}

#[test]
fn a_fence_by_order_waits_under_its_claim() {
    with_san(async |san| {
        let (survivor, _victim) = survivor_and_victim(san, LIO).await;
        san.takes(40_000..42_000, survivor.fence_host("host2")).await.expect("fence");
    });
}

/// SPDK removes the key, and gives up its abort after 10 s. The next read showed the key gone, and
/// the replay began one lease later.
#[test]
fn an_unanswered_preemption_proves_nothing_until_the_bound_and_the_arrays_aborts_have_passed() {
    with_san(async |san| {
        let (survivor, victim) = survivor_and_victim(san, NVME).await;
        victim.kill();
        survivor.machine.set_rule(|name| match name {
            "preempt" => Some(Mishap::LoseAnswer),
            "await" => Some(Mishap::Wait(30_000)),
            _ => None,
        });
        survivor.recovers(1, 75_000..79_000).await;
    });
}

/// One host preempted a dead one, and the array waited for its write. A second host found the key
/// gone and took the lock one lease later. The write then made the lock look stale.
#[test]
fn a_lock_is_not_taken_while_the_write_of_a_vanished_key_may_land() {
    with_intents(async |san| {
        let (id, a, b) = lock_in_doubt(san).await;
        a.kill();
        san.remove(a.key());
        let held = san.late.take();
        let lands = async {
            san.sleep(25_000).await;
            assert_eq!(b.machine.sent("sector"), 0);
            san.late.replace(held);
            san.land_late_writes().await;
        };
        b.machine.log.take();
        san.takes(40_000..50_000, join(write(&b, id, 3), lands)).await;
        assert_eq!((first_byte(&b, id).await, b.counters().takeovers), (3, 1));
        b.leave().await;
        check_clean(&san.env).await;
    });
}

#[test]
fn a_host_without_proof_leaves_the_claim_to_one_that_has_it() {
    with_intents(async |san| {
        let (id, a, b) = lock_in_doubt(san).await;
        let other = san.host(4).await;
        // Both would race for the key of the file's creator, which one of them then waits for.
        let hosts = [a.key(), b.key(), other.key()];
        san.status()
            .keys
            .into_iter()
            .filter(|key| !hosts.contains(key))
            .for_each(|key| san.remove(key));
        a.kill();
        write(&b, id, 3).await;
        b.recovers(1, 0..20_000).await;
        assert_eq!(other.counters().takeovers, 0);
    });
}

#[test]
fn a_host_waits_for_its_own_write_if_the_array_has_not_aborted_it() {
    with_intents(async |san| {
        san.assurances.set(LIO);
        let (id, _a, b) = lock_in_doubt(san).await;
        san.takes(60_000..80_000, write(&b, id, 3)).await;
    });
}

#[test]
fn a_restarted_daemon_never_waits_and_a_rebooted_machine_only_on_nvme() {
    for (assurances, reboots, ms) in [
        (LIO, false, 0..3000),
        (NVME, false, 0..3000),
        (LIO, true, 6000..9000),
        (NVME, true, 46_000..50_000),
    ] {
        with_intents(async move |san| {
            san.assurances.set(assurances);
            let host = san.host(1).await;
            let id = host.create().await;
            host.kill();
            host.machine.boot.set(host.machine.boot.get() + u8::from(reboots) * 50);
            let again = async { write(&host.machine.mount().await.expect("mount"), id, 2).await };
            san.takes(ms, again).await;
        });
    }
}

#[test]
fn an_offline_tool_waits_for_the_late_writes_of_a_dead_host_as_long_as_the_volume_says() {
    for (assurances, ms) in [(Assurances::ALL, 10_000..11_000), (LIO, 26_000..27_000)] {
        with_san(async move |san| {
            let (tool, tuning) =
                (san.machine(8), Tuning { late_writes: Some(20), ..Tuning::default() });
            tool.tune(tuning, false).await.expect("tune");
            let superblock = read_superblock(&san.env).await.expect("superblock");
            assert_eq!(superblock.late_writes().as_secs(), 20);
            san.assurances.set(assurances);
            san.host(1).await.kill();
            san.takes(ms, tool.tune(Tuning::default(), false)).await.expect("tune");
        });
    }
}

/// Its key could come back, carry a write and go again without a trace in its slot or its record.
#[test]
fn a_host_that_has_registered_again_writes_only_after_a_heartbeat() {
    with_san(async |san| {
        let host = san.host(1).await;
        let (_other, file) = (san.host(2).await, host.create().await);
        write(&host, file, 1).await;
        host.machine.always("compare", Mishap::Fail);
        san.remove(host.key());
        let heartbeats = async {
            san.sleep(1500).await;
            assert_eq!(san.listed(host.key()), 2);
            host.machine.set_rule(|_| None);
        };
        join(san.takes(1500..3000, write(&host, file, 2)), heartbeats).await;
    });
}

#[test]
fn an_abort_is_proof_only_if_it_was_tested_or_is_trusted() {
    use lunfs_format::Abort::{Distrusted, Tested, Trusted, Untested};
    for (abort, wait) in [(Untested, 40_000), (Tested, 0), (Trusted, 0), (Distrusted, 40_000)] {
        with_san(async move |san| {
            let trust = Some(lunfs_format::Trust { abort, ..TESTED });
            san.machine(1).tune(Tuning { trust, ..Tuning::default() }, false).await.expect("tune");
            let (survivor, victim) = (san.host(1).await, san.host(2).await);
            victim.kill();
            survivor.recovers(1, wait + 5000..wait + 10_000).await;
        });
    }
}

/// The loser had not seen the winner alive beside the victim, and preempted it in its replay.
#[test]
fn a_host_that_loses_a_claim_leaves_the_key_of_the_winner_alone() {
    with_san(async |san| {
        let (_loser, winner, victim) = (san.host(1).await, san.host(2).await, san.host(3).await);
        winner.is_paused.set(true);
        san.edit(1, |slot| slot.timing.claim_ms = 60_000);
        victim.kill();
        san.remove(victim.key());
        san.edit(2, |slot| slot.state = Dead);
        san.sleep(2500).await;
        san.edit(2, |slot| (slot.state, slot.claimer) = (Claimed, Some(winner.me())));
        san.sleep(10_000).await;
        assert_eq!(san.listed(winner.key()), 2);
    });
}

/// The survivor went on with the other keys, and preempted a paused host although it fenced none.
#[test]
fn a_host_that_returns_before_its_claim_ends_the_removal_of_other_keys() {
    with_san(async |san| {
        san.assurances.set(LIO);
        let _survivor = san.host(1).await;
        let bystander = san.host(2).await;
        let victim = san.host(3).await;
        bystander.is_paused.set(true);
        san.edit(1, |slot| slot.timing.claim_ms = 60_000);
        victim.is_paused.set(true);
        san.until(5000..9000, &|| san.listed(victim.key()) == 0).await;
        victim.is_paused.set(false);
        san.until(0..2000, &|| san.listed(victim.key()) == 2).await;
        san.sleep(10_000).await;
        assert_eq!(san.listed(bystander.key()), 2);
    });
}
