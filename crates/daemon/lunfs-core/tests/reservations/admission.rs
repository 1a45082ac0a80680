//! Which machines may join, and what becomes of the keys on their paths (R17).

use std::rc::Rc;

use futures_util::future::join;
use lunfs_core::env::IoError;
use lunfs_core::{Kind, Tuning};
use lunfs_format::{HeartbeatState, Lock, LockMode, SECTOR, Timing};
use lunfs_testkit::{Fault, Op};

use super::fixture::*;

#[test]
fn each_machine_registers_all_its_paths_under_the_key_in_its_slot() {
    with_san(async |san| {
        let a = san.takes(0..500, san.host(1)).await;
        let b = san.takes(0..2000, san.host(2)).await;
        assert_eq!(san.status().keys, [a.key(), a.key(), b.key(), b.key()]);
        assert_eq!([0, 1].map(|slot| san.get(slot).fence_key), [Some(a.key()), Some(b.key())]);
        assert_eq!(san.kind(), Some(AllRegistrants));
        san.sleep(20_000).await;
        assert_eq!(logged("registered") + logged("stray_key"), 0);
        assert_eq!(logged("reservation_lost"), 1, "the first host has found none");
    });
}

#[test]
fn a_refused_machine_is_told_why_and_changes_nothing() {
    let rows: [(fn(&Machine), &str); 7] = [
        (|m| m.user.set(Some(1)), "each may mount the volume once"),
        (|m| m.paths.borrow_mut()[1] = Nexus(10), "its own initiator name"),
        (|m| m.boot.set(1), "through another device"),
        (|m| m.device.set(Some("naa.2")), "belongs to the LUN naa.1, but this is naa.2"),
        (|m| m.device.set(None), "was just changed"),
        (|m| m.always("key", Mishap::Fail), "no path to the LUN answers: busy"),
        (|m| m.paths.borrow_mut().clear(), "no path to the LUN answers"),
    ];
    with_san(async move |san| {
        let _host = san.host(1).await;
        let before = san.status();
        for (prepare, why) in rows {
            let machine = san.machine(2);
            prepare(&machine);
            assert_outcome(san.takes(0..4000, machine.mount()).await, Err(why));
        }
        let machine = san.machine(2);
        assert_outcome(machine.mount_as(1).await, Err("a host named \"host1\""));
        assert_eq!(machine.sent("register"), 0);
        assert_eq!((san.status(), san.get(1).state), (before, Free));
    });
}

#[test]
fn a_reservation_of_another_machine_or_program_refuses_a_mount() {
    with_san(async |san| {
        for (kind, why) in [(RegistrantsOnly, "--others-are-gone"), (Other(3), "other software")] {
            san.reserve(kind);
            assert_outcome(san.machine(1).mount().await, Err(why));
            assert_eq!(san.status().keys, [key(99)]);
        }
    });
}

#[test]
fn an_image_of_a_volume_for_several_machines_mounts_without_reservations() {
    with_san(async |san| assert_eq!(san.join().await.expect("mount").key(), None));
}

#[test]
fn failed_commands_are_repeated_for_a_bounded_time() {
    with_san(async |san| {
        for name in ["status", "register", "reserve"] {
            let machine = san.machine(1);
            machine.always(name, Mishap::Fail);
            assert_outcome(san.takes(2500..3500, machine.mount()).await, Err("busy"));
            machine.once(name, || Some(Mishap::TimeOut));
            machine.mount().await.expect("mount").leave().await;
            san.array.take();
        }
        let machine = san.machine(1);
        machine.always("register", Mishap::Ignore);
        assert_outcome(machine.mount().await, Err("keep changing"));
    });
}

#[test]
fn a_restarted_daemon_recovers_its_predecessor_at_once_and_preempts_it_on_a_dead_path() {
    with_san(async |san| {
        let first = san.host(1).await;
        let id = first.create().await;
        first.kill();
        first.machine.down.set(Some(Nexus(11)));
        // The controller behind that path gets a second to learn of each preemption.
        let second = san.takes(1000..1500, first.machine.mount()).await.expect("mount");
        assert_eq!(san.status().keys, [second.key()]);
        let read = san.takes(0..1500, second.data.read(id, 0, 8192)).await;
        assert_eq!(read.expect("read"), [1; 8192]);
    });
}

#[test]
fn after_a_reboot_or_with_new_paths_a_machine_waits_for_silence_and_removes_its_old_key() {
    for (boot, paths) in [(7, [10, 11]), (7, [12, 13]), (1, [12, 13])] {
        with_san(async move |san| {
            let first = san.host(1).await;
            first.kill();
            let (machine, inside, old) = (san.machine(1), san.clone(), first.key());
            machine.boot.set(boot);
            *machine.paths.borrow_mut() = paths.map(Nexus).into();
            machine.once("compare", move || {
                assert_eq!(inside.listed(old), 0, "before the first write");
                None
            });
            let second = san.takes(6000..10_000, machine.mount()).await.expect("mount");
            second.recovers(1, 0..if boot == 1 { 5000 } else { 1 }).await;
            assert!(san.lun.stats().reads < 500, "the slot is polled, not read in a loop");
        });
    }
}

#[test]
fn a_joining_host_preempts_a_silent_host_of_another_machine_only_under_a_claim() {
    with_san(async |san| {
        san.host(1).await.kill();
        let (machine, inside) = (san.machine(2), san.clone());
        machine.once("preempt", move || {
            assert_eq!(inside.get(0).state, Claimed);
            None
        });
        let host = san.takes(6000..10_500, machine.mount()).await.expect("mount");
        assert_eq!((host.counters().takeovers, host.counters().keys_preempted), (1, 1));
    });
}

#[test]
fn the_key_of_a_silent_host_of_an_unknown_machine_is_not_replaced() {
    with_san(async |san| {
        let sleeper = san.host(1).await;
        sleeper.is_paused.set(true);
        let twin = san.machine(2);
        twin.paths.borrow_mut()[0] = Nexus(10);
        assert_outcome(san.takes(6000..7000, twin.mount()).await, Err("it ran elsewhere"));
        assert_eq!(san.listed(sleeper.key()), 2);
    });
}

#[test]
fn a_host_whose_silence_cannot_be_measured_counts_as_alive() {
    with_san(async |san| {
        let first = san.host(1).await;
        first.kill();
        first.machine.boot.set(7);
        let at = san.offset(0);
        san.lun.set_rule(move |read| (read.at == at && read.len == 512).then_some(Fault::Fail));
        assert_outcome(san.takes(30_000..32_000, first.machine.mount()).await, Err("initiator"));
    });
}

#[test]
fn a_mount_fails_if_its_paths_change_their_keys_before_it_has_a_slot() {
    let rows: [(&str, fn(&Rc<San>), &str); 2] = [
        ("status", |san| san.register(Nexus(10), key(5)), "changed its key just now"),
        ("compare", |san| san.reserve(AllRegistrants), "dropped this machine's key"),
    ];
    for (command, change, why) in rows {
        with_san(async move |san| {
            let (machine, inside) = (san.machine(1), san.clone());
            machine.once(command, move || {
                change(&inside);
                None
            });
            assert_outcome(machine.mount().await, Err(why));
            assert_eq!(san.get(0).state, Free);
        });
    }
}

#[test]
fn of_two_machines_that_join_under_one_name_one_leaves_without_its_key() {
    with_san(async |san| {
        let (_first, a, b) = (san.host(3).await, san.machine(1), san.machine(2));
        let (a, b) = join(a.mount_as(1), b.mount_as(1)).await;
        assert!(a.is_ok() != b.is_ok());
        assert_eq!(
            (san.listed(a.or(b).expect("one mount").key()), san.status().keys.len()),
            (2, 4)
        );
    });
}

#[test]
fn a_mount_notices_that_the_fence_was_changed_while_it_joined() {
    with_san(async |san| {
        let (machine, other) = (san.machine(1), san.machine(2));
        machine.once("key", || Some(Mishap::Wait(1000)));
        let local = Tuning { uses_reservations: Some(false), ..Tuning::default() };
        let (mounted, tuned) = join(machine.mount(), other.tune(local, false)).await;
        assert_outcome(tuned, Ok(()));
        assert_outcome(mounted, Err("was just changed"));
    });
}

#[test]
fn a_mount_fails_if_the_old_key_of_its_machine_cannot_be_removed() {
    with_san(async |san| {
        let first = san.host(1).await;
        first.kill();
        first.machine.down.set(Some(Nexus(11)));
        first.machine.always("preempt", Mishap::Fail);
        assert_outcome(first.machine.mount().await, Err("cannot be preempted: busy"));
    });
}

#[test]
fn a_live_host_is_an_obstacle_also_behind_an_ended_one_but_not_once_it_has_left() {
    with_san(async |san| {
        let (first, second) = (san.host(1).await, san.host(2).await);
        [&first, &second].iter().for_each(|host| host.kill());
        san.edit(0, |slot| slot.state = Dead);
        let machine = san.machine(1);
        *machine.paths.borrow_mut() = vec![Nexus(12)];
        let refused = crate::support::while_serving(san.keep_alive(1), machine.mount_as(2)).await;
        assert_outcome(refused, Err("a host named"));
        assert_eq!(machine.sent("register"), 0);
        let leave = async {
            san.sleep(1000).await;
            san.edit(1, |slot| *slot = lunfs_core::claim::freed(slot, 1));
        };
        assert_outcome(join(machine.mount_as(2), leave).await.0, Ok(()));
    });
}

#[test]
fn a_path_that_fails_during_a_mount_does_not_delay_it() {
    with_san(async |san| {
        let machine = san.machine(1);
        machine.down.set(Some(Nexus(10)));
        let inside = machine.clone();
        machine.once("key", move || {
            inside.first_listed.set(1);
            None
        });
        assert_outcome(san.takes(0..200, machine.mount()).await, Ok(()));
    });
}

#[test]
fn a_slot_is_not_given_up_while_a_dead_path_goes_unnoticed() {
    with_san(async |san| {
        let (machine, clock) = (san.machine(1), san.env.clock.clone());
        let end = clock.now() + std::time::Duration::from_secs(3);
        machine.set_rule(move |name| {
            (name == "compare" && clock.now() < end).then_some(Mishap::TimeOut)
        });
        assert_eq!(machine.mount().await.expect("mount").slot().0, 0);
    });
}

/// Puts dead hosts into all slots from `first`.
fn occupy_slots(san: &San, first: u32) {
    for slot in first..64 {
        san.crashed(slot, |host| (host.state, host.fence_key) = (Dead, Some(key(5))));
    }
}

#[test]
fn a_volume_whose_slots_all_have_dead_hosts_mounts() {
    with_san(async |san| {
        let first = san.host(1).await;
        first.create().await;
        first.is_paused.set(true);
        occupy_slots(san, 1);
        let host = san.host(2).await;
        assert_eq!((host.counters().takeovers_alone, san.listed(first.key())), (1, 0));
        assert_eq!(san.kind(), Some(AllRegistrants));
        host.dirs.lookup(host.root(), b"f").await.expect("replayed");
    });
}

#[test]
fn no_slot_is_recovered_from_outside_beside_a_live_host_or_a_damaged_slot() {
    with_san(async |san| {
        occupy_slots(san, 0);
        san.reserve(AllRegistrants);
        san.crashed(0, |host| host.timing = Timing::QUICK);
        let machine = san.machine(2);
        let mount = san.takes(6000..8000, machine.mount());
        let refused = crate::support::while_serving(san.keep_alive(0), mount).await;
        assert_outcome(refused, Err("no slot of 64 is free"));
        assert_eq!(san.status().keys, [key(99)]);
        // Silent, but without a key that could be preempted.
        san.edit(0, |host| host.fence_key = None);
        assert_outcome(machine.mount().await, Err("no slot of 64 is free"));
        san.corrupt(0);
        assert_outcome(
            san.takes(46_000..47_000, machine.mount()).await,
            Err("no slot of 64 is free"),
        );
        machine.always("preempt", Mishap::Fail);
        assert_outcome(machine.mount().await, Err("cannot register with the array: busy"));
    });
}

#[test]
fn a_slot_that_is_freed_meanwhile_is_taken_without_a_recovery() {
    with_san(async |san| {
        occupy_slots(san, 0);
        let (machine, inside, surveys) = (san.machine(1), san.clone(), std::cell::Cell::new(0));
        machine.set_rule(move |name| {
            if name == "status" && surveys.replace(surveys.get() + 1) == 1 {
                inside.edit(5, |slot| *slot = lunfs_core::claim::freed(slot, 1));
            }
            None
        });
        assert_eq!(machine.mount().await.expect("mount").counters().takeovers_alone, 0);
    });
}

#[test]
fn a_mount_for_one_machine_is_refused_beside_a_live_host_but_not_a_dead_one() {
    with_san(async |san| {
        san.machines.set(lunfs_core::Machines::One);
        let first = san.host(1).await;
        let refused = san.machine(2).mount().await.err().expect("a second machine");
        assert_eq!(refused.kind, Kind::Unsupported, "{refused}");
        assert_eq!(san.status().keys.len(), 2, "it has not registered");
        first.kill();
        san.host(2).await.recovers(1, 0..10_000).await;
    });
}

/// The second machine found no host, and the restarted daemon did not look for one.
#[test]
fn a_restart_is_refused_only_beside_a_machine_that_took_itself_for_the_only_one() {
    use lunfs_core::Machines::{AsBefore, One, Several};
    for (second, expected) in [(One, Err("one machine")), (Several, Ok(())), (AsBefore, Ok(()))] {
        with_san(async move |san| {
            san.machines.set(second);
            let _second = san.host(2).await;
            san.machines.set(AsBefore);
            assert_outcome(san.machine(1).mount().await, expected);
        });
    }
}

/// Its keys filled the table. A running host then found no room for a new path, and fenced itself.
#[test]
fn a_mount_that_fails_leaves_no_key() {
    with_san(async |san| {
        let first = san.host(1).await;
        san.keys_max.set(Some(3));
        assert_outcome(san.machine(2).mount().await, Err("the table is full"));
        assert_eq!(san.status().keys, [first.key(); 2]);
    });
}

/// When the path came back, it carried writes under that key. A third host swept the key, and the
/// fence of the writer then waited for nothing.
#[test]
fn no_host_writes_while_a_dead_path_has_the_key_of_one_that_has_left() {
    with_san(async |san| {
        let (_other, first) = (san.host(2).await, san.host(1).await);
        first.machine.down.set(Some(Nexus(11)));
        first.leave().await;
        first.machine.mount().await.expect("mount");
        assert_eq!(san.listed(first.key()), 0);
    });
}

/// Leaves no group for a journal.
fn freeze_free_groups(san: &San) {
    for at in (1..san.sb.group_count).map(|index| san.sb.geometry().group_start(index)) {
        let lock = Lock::decode(&san.lun.get(at.offset(), SECTOR), san.sb.volume, at);
        if let Ok(free @ Lock { holder: None, .. }) = lock {
            let frozen = Lock { mode: LockMode::Frozen, ..free };
            san.lun.put(at.offset(), &frozen.encode(san.sb.volume, at)[..]);
        }
    }
}

/// The volume had no space for a journal, until the takeover of one dead host freed one. A replay
/// write for another ended in doubt, and the key was lost. The mount self-fenced, and yet made a
/// second attempt under a new key, beside that write.
#[test]
fn a_mount_that_has_self_fenced_makes_no_second_attempt() {
    with_san(async |san| {
        let idle = san.host(1).await;
        let writer = san.host(2).await;
        writer.create().await;
        idle.kill();
        writer.kill();
        freeze_free_groups(san);
        let root = writer.root().addr.plus(1).offset();
        // A host keeps its claim if the block is unreadable, too.
        san.lun.set_rule(move |request| {
            let fault = if request.op == Op::Write { Fault::Hold } else { Fault::Fail };
            (request.at == root).then_some(fault)
        });
        let fail_replay = async {
            san.until(0..60_000, &|| !san.lun.held().is_empty()).await;
            san.remove(san.get(2).fence_key.expect("a key"));
            san.sleep(2500).await;
            san.lun.fail(&san.lun.held()[0], IoError::InDoubt("timeout".into()));
        };
        let (mounted, ()) = join(san.machine(3).mount(), fail_replay).await;
        assert_outcome(mounted, Err("cannot register with the array"));
        assert_eq!(san.get(0).state, HeartbeatState::Free, "a journal was free");
    });
}
