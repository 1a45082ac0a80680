//! When a slot, a position or the reservation of a tool passes on (R35). The bound is 40 s.

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;

use futures_util::future::{join, join_all, select};
use lunfs_core::Tuning;
use lunfs_core::env::Assurances;
use lunfs_format::{INTENT_COPIES, INTENTS_START, IntentRecord, Mark, Position};

use super::fixture::*;
use super::intents::{first_byte, lock_in_doubt, with_intents, write};
use super::late_writes::LIO;
use super::offline::interrupt_tool;

fn record_at(san: &San, at: u64, bytes: &[u8]) -> Option<IntentRecord> {
    let index = u32::try_from(at.checked_sub(INTENTS_START.offset())? / 512).ok()?;
    let (position, copy) = (Position(index / INTENT_COPIES), index % INTENT_COPIES);
    IntentRecord::decode(bytes.get(..512)?, san.sb.volume, position, copy).ok()
}

/// Mounts while a record of a process without a key is in the array. Whenever that lands, it must
/// neither replace nor outrank an announcement of the new host.
async fn mount_beside_late_record(san: &Rc<San>) {
    let (_, at, bytes) = san.late.take().pop().expect("a late write");
    let late = record_at(san, at, &bytes).expect("a record");
    san.register(FOREIGN, key(99));
    san.remove(late.key);
    san.lun.start_log();
    san.takes(0..2000, san.host(5)).await.create().await;
    let log = san.lun.take_log();
    let records = log.iter().map(|event| &event.request);
    let records = records.filter_map(|it| Some((it.at, record_at(san, it.at, &it.data)?)));
    let announcements: Vec<_> = records
        .filter(|(_, record)| record.mark != Some(Mark::Opening) && !record.sectors.is_empty())
        .collect();
    assert!(announcements.len() > INTENT_COPIES as usize);
    for (to, record) in announcements {
        let is_beside = Position::of(record.key) == Position::of(late.key);
        assert!(!is_beside || record.sequence > late.sequence, "{late:?} outranks {record:?}");
        assert_ne!(to, at, "{late:?} replaces {record:?}");
    }
}

/// Kills a mount as soon as one of its writes is late.
pub async fn die_while_joining(san: &San, machine: &Rc<Machine>) {
    let is_late = || !san.late.borrow().is_empty();
    select(machine.mount(), san.until(0..10_000, &is_late)).await;
    machine.user.set(None);
}

#[test]
fn a_record_write_that_outlives_a_clean_unmount_hides_nothing() {
    with_intents(async |san| {
        san.assurances.set(LIO);
        let host = san.host(1).await;
        host.machine.once("record", || Some(Mishap::TimeOut));
        san.sleep(2000).await;
        san.takes(0..5000, host.leave()).await;
        mount_beside_late_record(san).await;
    });
}

/// The LUN showed nothing of that host. Each failed attempt had also raised its sequence number.
#[test]
fn the_first_records_of_a_host_that_died_while_joining_hide_nothing() {
    for (written, failed) in [(0, 0), (0, 3), (1, 0), (1, 20)] {
        with_intents(async move |san| {
            san.assurances.set(LIO);
            let (machine, count) = (san.machine(1), Cell::new(0));
            machine.set_rule(move |name| {
                match (name == "record").then(|| count.replace(count.get() + 1))? {
                    earlier if earlier < written => None,
                    earlier if earlier == written + failed => Some(Mishap::TimeOut),
                    _ => Some(Mishap::Fail),
                }
            });
            die_while_joining(san, &machine).await;
            mount_beside_late_record(san).await;
        });
    }
}

/// It gave up waiting after 45 s, and other hosts took the free slot as proof.
#[test]
fn a_slot_is_not_freed_while_a_change_of_a_lock_may_land() {
    with_intents(async |san| {
        san.assurances.set(LIO);
        let (_, a, _b) = lock_in_doubt(san).await;
        san.takes(60_000..75_000, a.leave()).await;
    });
}

#[test]
fn the_position_of_a_host_that_has_left_or_was_recovered_passes_on_at_once() {
    with_intents(async |san| {
        san.assurances.set(LIO);
        let (survivor, victim) = (san.host(1).await, san.host(2).await);
        victim.machine.once("slot", || Some(Mishap::TimeOut));
        san.until(0..1_100, &|| !san.late.borrow().is_empty()).await;
        victim.kill();
        survivor.recovers(1, 45_000..55_000).await;
        for number in 3..6 {
            let next = san.takes(0..2000, san.host(number)).await;
            assert_eq!(Position::of(next.key()), Position::of(victim.key()));
            next.leave().await;
        }
    });
}

/// Their records still named their slots after the recovery. Each joining host then removed the
/// keys of the others, and waited for those anew.
#[test]
fn machines_that_lose_power_in_their_heartbeats_all_mount_again_each_time() {
    with_intents(async |san| {
        san.assurances.set(LIO);
        let mut hosts = join_all((1..4).map(|number| san.host(number))).await;
        let id = hosts[0].create().await;
        for round in 2..7 {
            write(&hosts[1], id, round).await;
            hosts.iter().for_each(|host| host.machine.always("slot", Mishap::Wait(5000)));
            san.sleep(1100).await;
            for host in &hosts {
                host.kill();
                host.machine.set_rule(|_| None);
                host.machine.boot.set(host.machine.boot.get() + 10);
            }
            let mounts = join_all(hosts.iter().map(|host| host.machine.mount()));
            let mounted = san.takes(6000..55_000, mounts).await;
            hosts = mounted.into_iter().map(|host| host.expect("mount")).collect();
            assert_eq!(first_byte(&hosts[2], id).await, round);
        }
    });
}

/// It took the next slot under the same key. At its unmount it found the first one in use, took
/// that for another host, and removed the last key.
#[test]
fn a_first_heartbeat_that_lands_late_does_not_pass_for_another_host() {
    with_intents(async |san| {
        san.assurances.set(LIO);
        let (machine, inside, held) = (san.machine(1), san.clone(), Rc::new(Cell::new(None)));
        let (is_first, kept) = (Cell::new(true), held.clone());
        machine.set_rule(move |name| {
            inside.late.take().pop().into_iter().for_each(|write| kept.set(Some(write)));
            (name == "slot" && is_first.take()).then_some(Mishap::TimeOut)
        });
        let host = machine.mount().await.expect("mount");
        let (_, at, image) = held.take().expect("the first heartbeat");
        san.lun.put(at, &image);
        machine.down.set(None);
        san.sleep(4500).await;
        host.leave().await;
        assert_eq!(san.kind(), Some(AllRegistrants));
        assert_ne!(san.get(0).fence_key, Some(host.key()));
    });
}

/// The claimer woke up with its slot intact, and repeated its replay over newer metadata.
#[test]
fn an_interrupted_tool_erases_no_claim_whose_claimer_may_continue() {
    with_san(async |san| {
        let (victim, claimer) = (san.host(1).await, san.host(2).await);
        victim.create().await;
        victim.kill();
        claimer.machine.always("preempt", Mishap::Wait(1000));
        san.until(5000..9000, &|| san.get(0).state == Claimed).await;
        claimer.is_paused.set(true);
        let (tool, has_written) = (san.machine(3), Cell::new(false));
        tool.set_rule(move |it| {
            (it == "write" && has_written.replace(true)).then_some(Mishap::Fail)
        });
        assert_outcome(tool.tune(Tuning::default(), false).await, Err("busy"));
        assert_eq!([san.get(0).state, san.get(1).state], [Claimed, Dead]);
    });
}

/// All paths of the dead tool answered. That says nothing about the keys that it had preempted.
#[test]
fn the_reservation_of_an_interrupted_tool_passes_on_only_after_the_bound() {
    with_san(async |san| {
        for (number, is_forced) in [(1, false), (2, true)] {
            interrupt_tool(san).await;
            let next = san.machine(number);
            san.takes(40_000..41_000, next.tune(Tuning::default(), is_forced)).await.expect("tune");
        }
        let machine = interrupt_tool(san).await;
        san.takes(40_000..41_000, machine.mount()).await.expect("mount");
    });
}

/// Linux's NVMe target admits hosts for a moment when the only holder removes a key.
#[test]
fn other_keys_are_removed_only_once_the_writes_of_an_interrupted_tool_have_ended() {
    with_san(async |san| {
        let machine = interrupt_tool(san).await;
        san.register(FOREIGN, key(99));
        let is_removed = || san.listed(key(99)) == 0;
        let removal = san.until(40_000..41_000, &is_removed);
        select(removal, machine.tune(Tuning::default(), false)).await;
        assert!(is_removed());
    });
}

/// With the takeover of a dead host after them, these two waits exceeded the simulator's bound.
#[test]
fn a_mount_waits_for_an_interrupted_tool_and_then_for_the_keys_beside_it() {
    with_san(async |san| {
        let machine = interrupt_tool(san).await;
        san.register(FOREIGN, key(99));
        san.takes(80_000..82_000, machine.mount()).await.expect("mount");
    });
}

/// A preemption had given up on the path of the write. The host's own then succeeded on its other
/// path, and the write later took the lock back to an older generation.
#[test]
fn a_host_does_not_believe_an_abort_that_missed_the_path_of_its_write() {
    with_intents(async |san| {
        let (id, a, b) = lock_in_doubt(san).await;
        a.machine.add_path();
        san.remove(a.key());
        san.takes(40_000..80_000, write(&b, id, 3)).await;
        assert_eq!(a.stopped(), None);
    });
}

/// The same for the preemption by another host, and for the next mount on its machine.
#[test]
fn a_key_that_came_back_without_the_path_of_a_late_write_proves_nothing() {
    for (assurances, restarts) in [(Assurances::ALL, false), (LIO, true)] {
        with_intents(async move |san| {
            san.assurances.set(assurances);
            let (id, a, b) = lock_in_doubt(san).await;
            san.remove(a.key());
            san.until(0..3000, &|| a.counters().registrations_restored == 1).await;
            a.kill();
            let next = if restarts { a.machine.mount().await.expect("mount") } else { b };
            san.takes(37_000..55_000, write(&next, id, 3)).await;
        });
    }
}

/// Nothing showed the survivor that the key had been back, with a record in the array.
#[test]
fn the_first_record_after_a_new_registration_hides_nothing() {
    with_intents(async |san| {
        san.assurances.set(LIO);
        let (survivor, victim) = (san.host(1).await, san.host(2).await);
        san.sleep(500).await;
        victim.is_paused.set(true);
        san.sleep(30_000).await;
        survivor.is_paused.set(true);
        victim.machine.always("record", Mishap::TimeOut);
        victim.is_paused.set(false);
        san.until(0..1000, &|| !san.late.borrow().is_empty()).await;
        victim.kill();
        san.remove(victim.key());
        survivor.is_paused.set(false);
        survivor.recovers(1, 0..25_000).await;
        survivor.leave().await;
        mount_beside_late_record(san).await;
    });
}

/// A third host removed the foreign key, and the array gave up that abort.
#[test]
fn a_preemption_that_misses_a_path_of_its_victim_proves_nothing() {
    with_san(async |san| {
        let (survivor, victim) = (san.host(1).await, san.host(2).await);
        victim.kill();
        san.register(Nexus(21), key(21));
        san.remove(key(21));
        survivor.recovers(1, 45_000..50_000).await;
    });
}

#[test]
fn a_tool_waits_for_a_host_that_died_while_joining() {
    with_intents(async |san| {
        let (machine, has_written) = (san.machine(1), Cell::new(false));
        machine.set_rule(move |name| {
            (name == "record" && has_written.replace(true)).then_some(Mishap::Wait(5000))
        });
        select(machine.mount(), pin!(san.sleep(400))).await;
        let tool = san.machine(2);
        san.takes(40_000..41_000, tool.tune(Tuning::default(), false)).await.expect("tune");
    });
}

/// Its kernel had completed all requests, but a failed one may still be in the array.
#[test]
fn a_tool_waits_for_the_late_writes_of_a_host_with_an_exit_record() {
    with_san(async |san| {
        san.assurances.set(LIO);
        san.host(1).await.kill();
        san.edit(0, |slot| (slot.state, slot.io_clean) = (Dead, true));
        let tool = san.machine(2);
        san.takes(40_000..41_000, tool.tune(Tuning::default(), false)).await.expect("tune");
    });
}

#[test]
fn the_last_registration_is_kept_even_if_its_writes_are_refused() {
    with_san(async |san| {
        let machine = san.machine(1);
        machine.paths.borrow_mut().pop();
        let host = machine.mount().await.expect("mount");
        machine.set_rule(|name| matches!(name, "test" | "compare").then_some(Mishap::Refuse));
        host.stops(120_000..135_000, "refuses our writes").await;
        assert_eq!(machine.sent("unregister"), 0);
    });
}

#[test]
fn a_host_with_a_failed_replay_write_does_not_bring_its_key_back() {
    with_san(async |san| {
        let (victim, first) = (san.host(1).await, san.host(2).await);
        victim.create().await;
        victim.kill();
        first.machine.always("write", Mishap::TimeOut);
        first.stops(5000..9000, "replay").await;
        let machine = san.machine(3);
        let inside = san.clone();
        machine.set_rule(move |name| {
            let is_replaying = inside.get(0).claimer.is_some_and(|by| by.slot.0 == 2);
            (name == "write" && is_replaying).then_some(Mishap::TimeOut)
        });
        let keeper = machine.mount().await.expect("mount");
        san.until(0..60_000, &|| keeper.counters().claims_kept == 1).await;
        san.remove(keeper.key());
        keeper.stops(0..3000, "may still land").await;
    });
}

/// Each takeover waited anew for the key that another host had left behind in the meantime.
#[test]
fn a_key_that_appears_during_the_wait_for_a_dead_host_does_not_prolong_it() {
    with_san(async |san| {
        san.assurances.set(LIO);
        let (survivor, victim) = (san.host(1).await, san.host(2).await);
        victim.kill();
        san.sleep(40_000).await;
        san.register(FOREIGN, key(99));
        survivor.recovers(1, 5000..13_000).await;
        assert_eq!(san.listed(key(99)), 0);
    });
}

/// An NVMe controller may have reconnected under the old daemon, which alone knew of that.
#[test]
fn only_the_successor_of_a_crashed_daemon_waits_for_lost_connections() {
    with_intents(async |san| {
        let linger = std::time::Duration::from_secs(15);
        san.assurances.set(Assurances { linger, ..LIO });
        let host = san.takes(0..1000, san.host(1)).await;
        // It removes the key during that wait, which proves nothing.
        let _peer = san.host(2).await;
        let id = host.create().await;
        host.kill();
        let again = san.takes(15_000..16_000, host.machine.mount()).await.expect("mount");
        san.takes(0..4000, write(&again, id, 2)).await;
        again.leave().await;
        san.takes(0..2000, host.machine.mount()).await.expect("mount");
    });
}

/// Only an abort frees a copy, so the mark that precedes it must not need one.
#[test]
fn a_host_with_every_copy_in_doubt_continues_over_a_new_path() {
    with_intents(async |san| {
        let machine = san.machine(1);
        machine.paths.borrow_mut().pop();
        let host = machine.mount().await.expect("mount");
        let id = host.create().await;
        machine.down.set(Some(Nexus(10)));
        san.until(0..3000, &|| san.late.borrow().len() == 3).await;
        machine.add_path();
        san.sleep(5000).await;
        san.takes(15_000..70_000, write(&host, id, 2)).await;
    });
}

#[test]
fn a_host_does_not_disown_a_path_that_has_lost_its_key_under_a_write() {
    with_intents(async |san| {
        let (id, a, b) = lock_in_doubt(san).await;
        san.array.borrow_mut().unregister(a.machine.down.get().expect("a path"), a.key());
        san.until(0..3000, &|| a.counters().registrations_restored == 1).await;
        san.sleep(3000).await;
        a.kill();
        san.takes(40_000..55_000, write(&b, id, 3)).await;
    });
}

/// SPDK takes a conversion under another key for the removal of the holder.
#[test]
fn the_reservation_of_an_interrupted_tool_keeps_its_key_until_hosts_are_admitted() {
    with_san(async |san| {
        let machine = interrupt_tool(san).await;
        let (inside, held) = (san.clone(), san.status().reservation);
        assert_eq!((interrupt_tool(san).await.sent("write"), san.status().reservation), (1, held));
        machine.set_rule(move |_| {
            assert!(inside.kind() == Some(AllRegistrants) || inside.status().reservation == held);
            None
        });
        let host = machine.mount().await.expect("mount");
        assert_ne!(Some(host.key()), held.expect("reserved").holder);
    });
}

#[test]
fn a_host_that_loses_the_last_free_slot_to_one_that_dies_recovers_a_slot() {
    with_intents(async |san| {
        let dead = |san: &San, slot| san.crashed(slot, |slot| slot.state = Dead);
        (1..64).for_each(|slot| dead(san, slot));
        let (machine, inside) = (san.machine(1), san.clone());
        machine.once("record", move || {
            dead(&inside, 0);
            None
        });
        assert_eq!(machine.mount().await.expect("mount").counters().takeovers_alone, 1);
    });
}

/// There was no room for new journals. A mount failed if other machines had done the recoveries,
/// and began all its waits anew after each of its own.
#[test]
fn machines_that_boot_together_on_a_full_volume_all_mount_after_one_wait() {
    with_san(async |san| {
        san.assurances.set(LIO);
        let hosts = join_all((1..4).map(|number| san.host(number))).await;
        let id = hosts[0].create().await;
        let mut at = 0;
        while hosts[0].data.write(id, at, vec![2; 1 << 20]).await.is_ok() {
            at += 1 << 20;
        }
        hosts[0].sync().await.expect("sync");
        hosts.iter().for_each(|host| host.kill());
        hosts[0].machine.boot.set(50);
        let machines = [hosts[0].machine.clone(), san.machine(5), san.machine(6)];
        let mounts = join_all(machines.iter().map(Machine::mount));
        for mounted in san.takes(46_000..70_000, mounts).await {
            assert_eq!(first_byte(&mounted.expect("mount"), id).await, 2);
        }
    });
}

/// The reservation of a tool admits every key. The host went on with records and heartbeats.
#[test]
fn a_key_that_is_registered_under_the_reservation_of_a_tool_is_not_used() {
    with_intents(async |san| {
        san.assurances.set(LIO);
        let host = san.host(1).await;
        host.machine.once("register", || Some(Mishap::Wait(12_000)));
        san.register(FOREIGN, key(99));
        san.remove(host.key());
        san.sleep(2000).await;
        let tool = san.machine(2);
        let watch = async {
            san.until(0..10_000, &|| san.kind() == Some(RegistrantsOnly)).await;
            san.lun.start_log();
            san.sleep(20_000).await;
            assert!(san.status().keys.contains(&host.key()));
            assert!(san.lun.take_log().iter().all(|event| event.request.data.is_empty()));
        };
        assert_outcome(join(tool.tune(Tuning::default(), true), watch).await.0, Ok(()));
    });
}

/// Only that host knew that the writes under the replaced key had ended. The next one waited 40 s.
#[test]
fn a_host_recovers_its_crashed_predecessor_before_it_leaves() {
    with_intents(async |san| {
        san.assurances.set(LIO);
        let crashed = san.host(1).await;
        let id = crashed.create().await;
        write(&crashed, id, 2).await;
        crashed.kill();
        let brief = crashed.machine.mount().await.expect("mount");
        san.takes(0..5000, brief.leave()).await;
        let next = san.takes(0..2000, san.host(2)).await;
        assert_eq!(san.takes(0..1000, first_byte(&next, id)).await, 2);
    });
}

/// The first stuck write was an opening, which was repeated. It landed over the opening of the next
/// registration, so the survivor did not wait for the second: a record under that registration.
#[test]
fn a_late_opening_does_not_hide_that_the_key_was_back() {
    with_intents(async |san| {
        san.assurances.set(LIO);
        let (survivor, machine) = (san.host(1).await, san.machine(2));
        machine.once("record", || Some(Mishap::TimeOut));
        let victim = machine.mount().await.expect("mount");
        let (_, at, opening) = san.late.borrow()[0].clone();
        san.sleep(2500).await;
        victim.is_paused.set(true);
        san.sleep(30_000).await;
        assert_eq!(san.listed(victim.key()), 0);
        survivor.is_paused.set(true);
        let records = Rc::new(Cell::new(0));
        let count = records.clone();
        machine.set_rule(move |name| {
            (name == "record" && count.replace(count.get() + 1) > 0).then_some(Mishap::Wait(60_000))
        });
        victim.is_paused.set(false);
        san.until(0..1000, &|| records.get() > 1).await;
        victim.kill();
        san.lun.put(at, &opening);
        let keys = san.status().keys.into_iter();
        keys.filter(|key| *key != survivor.key()).for_each(|key| san.remove(key));
        survivor.is_paused.set(false);
        survivor.recovers(1, 40_000..50_000).await;
    });
}

/// The path lost its key after the host had last counted them. Its preemption succeeded on another.
#[test]
fn a_host_does_not_believe_its_own_abort_after_an_unseen_removal() {
    with_intents(async |san| {
        let creator = san.host(3).await;
        let (id, machine) = (creator.create().await, san.machine(1));
        creator.leave().await;
        let dead = machine.add_path();
        let (a, b) = (machine.mount().await.expect("mount"), san.host(2).await);
        machine.once("sector", || Some(Mishap::TimeOut));
        select(Box::pin(write(&a, id, 2)), pin!(san.sleep(500))).await;
        let (inside, key) = (san.clone(), a.key());
        machine.once("register", move || {
            inside.array.borrow_mut().unregister(dead, key);
            None
        });
        san.takes(60_000..75_000, write(&b, id, 3)).await;
    });
}
