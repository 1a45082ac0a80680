//! How a host keeps its paths registered (R15), and when it unregisters them (R17).

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{join, select};
use lunfs_core::FileIo;
use lunfs_core::env::IoError;

use super::fixture::*;

#[test]
fn a_refused_request_is_repeated_after_its_path_is_registered() {
    for name in ["write", "flush", "lock"] {
        with_san(async move |san| {
            let host = san.host(1).await;
            let machine = host.machine.clone();
            host.machine.once(name, move || {
                machine.add_path();
                None
            });
            san.takes(0..500, host.create()).await;
            assert_eq!((san.listed(host.key()), host.counters().registrations_restored), (3, 1));
        });
    }
}

#[test]
fn a_refused_heartbeat_is_repeated_at_once() {
    with_san(async |san| {
        let host = san.host(1).await;
        san.sleep(100).await;
        let before = host.counters().pulses;
        host.machine.add_path();
        san.until(800..1000, &|| host.counters().pulses > before).await;
    });
}

#[test]
fn an_idle_host_restores_its_registration_within_half_a_lease() {
    let changes: [fn(&San, &Machine); 4] = [
        |san, _| drop(san.array.take()),
        |san, _| san.register(Nexus(10), key(5)),
        |_, machine| machine.paths.borrow_mut().insert(0, Nexus(12)),
        |_, machine| machine.paths.borrow_mut().splice(1.., [12, 13, 11].map(Nexus)).for_each(drop),
    ];
    for (index, change) in changes.into_iter().enumerate() {
        with_san(async move |san| {
            let host = san.host(1).await;
            san.sleep(100).await;
            change(san, &host.machine);
            san.until(1800..2100, &|| host.counters().registrations_restored == 1).await;
            assert_eq!(san.status().keys, vec![host.key(); host.machine.paths.borrow().len()]);
            assert_eq!(san.kind(), Some(AllRegistrants));
            assert_eq!(logged("reservation_lost"), 1 + usize::from(index < 2));
        });
    }
}

#[test]
fn a_path_that_does_not_answer_holds_no_write_back() {
    with_san(async |san| {
        let host = san.host(1).await;
        host.machine.down.set(Some(host.machine.add_path()));
        san.sleep(10_000).await;
        assert_eq!(host.counters().registrations_restored, 0);
    });
}

/// The write may be from before a takeover, and would land under the new registration.
#[test]
fn a_host_registers_only_after_its_writes_have_left_the_kernel() {
    for is_direct in [false, true] {
        with_san(async move |san| {
            let host = san.host(1).await;
            let id = host.create().await;
            host.machine.log.take();
            host.machine.once("write", move || (!is_direct).then_some(Mishap::Wait(3000)));
            let write = async {
                if !is_direct {
                    return host.data.write(id, 0, vec![2; 4096]).await.expect("write");
                }
                let direct = host.data.map_direct_write(id, 0, 4096).await.expect("map");
                san.sleep(3000).await;
                direct.expect("an overwrite").complete_write();
            };
            let register = async {
                host.machine.add_path();
                san.until(3000..3100, &|| host.machine.sent("register") > 0).await;
            };
            join(write, register).await;
        });
    }
}

#[test]
fn a_host_registers_only_after_its_cached_writes_have_ended() {
    with_san(async move |san| {
        let host = san.host(1).await;
        let id = host.create().await;
        host.data.fsync(id).await.expect("fsync");
        let cache = std::sync::Arc::default();
        host.data
            .load_cache(id, &cache, FileIo { range: 0..4096, is_write: true })
            .await
            .expect("fill");
        let begin = || cache.begin(0..4096, true, lunfs_core::env::Instant(0));
        let write = begin().expect("cached");
        host.machine.log.take();
        host.machine.add_path();
        san.sleep(3000).await;
        assert!(host.machine.sent("register") == 0 && begin().is_none());
        drop(write);
        san.until(0..100, &|| host.machine.sent("register") > 0).await;
    });
}

#[test]
fn a_host_that_cannot_know_whether_its_writes_have_drained_self_fences() {
    for (is_abandoned, ms, why) in
        [(true, 0..2500, "gave up"), (false, 150_000..190_000, "not complete")]
    {
        with_san(async move |san| {
            let host = san.host(1).await;
            let id = host.create().await;
            san.sleep(10_000).await;
            host.machine.once("write", || Some(Mishap::Wait(300_000)));
            let mut write = Some(host.data.write(id, 0, vec![2; 4096]));
            select(write.as_mut().expect("a write"), pin!(san.sleep(10))).await;
            write.take_if(|_| is_abandoned);
            host.data.write(id, 4096, vec![3; 4096]).await.expect("a later write");
            host.machine.log.take();
            host.machine.paths.borrow_mut().insert(0, Nexus(12));
            host.stops(ms, why).await;
            assert_eq!(host.machine.sent("register"), 0);
        });
    }
}

#[test]
fn a_claim_during_the_registration_is_seen_before_any_write() {
    with_san(async |san| {
        let host = san.host(1).await;
        let id = host.create().await;
        let (inside, machine) = (san.clone(), host.machine.clone());
        machine.add_path();
        host.machine.once("register", move || {
            inside.edit(0, |slot| claim_by(slot, 1));
            machine.log.take();
            None
        });
        assert_outcome(host.data.write(id, 0, vec![2; 4096]).await, Err("claimed by"));
        assert_eq!(host.machine.sent("write"), 0);
    });
}

/// It could execute after a later takeover, and let the writes of that time pass.
#[test]
fn an_unanswered_register_holds_writes_until_its_path_answers() {
    with_san(async |san| {
        let host = san.host(1).await;
        let id = host.create().await;
        let (machine, path) = (host.machine.clone(), host.machine.add_path());
        host.machine.once("register", move || {
            machine.down.set(Some(path));
            Some(Mishap::TimeOut)
        });
        let repair = async {
            san.sleep(20_000).await;
            assert_eq!((san.get(0).state, logged("register_failed")), (Live, 1));
            host.machine.down.set(None);
        };
        let write = san.takes(20_000..21_000, host.data.write(id, 0, vec![2; 4096]));
        join(write, repair).await.0.expect("write");
    });
}

#[test]
fn a_host_self_fences_if_a_path_is_removed_during_its_register() {
    with_san(async |san| {
        let host = san.host(1).await;
        let (machine, _) = (host.machine.clone(), host.machine.add_path());
        host.machine.once("register", move || {
            machine.paths.borrow_mut().pop();
            Some(Mishap::TimeOut)
        });
        host.stops(0..4000, "a path failed while it was being registered").await;
    });
}

#[test]
fn only_an_unbroken_run_of_failures_ends_a_host() {
    with_san(async |san| {
        let host = san.host(1).await;
        for _ in 0..2 {
            san.reserve(RegistrantsOnly);
            san.sleep(70_000).await;
            assert_eq!(san.status().keys, [key(99)], "a registration would allow writes");
            san.array.take();
            san.until(0..2000, &|| !host.is_lease_expired()).await;
        }
        san.reserve(Other(1));
        host.stops(120_000..123_000, "other software has reserved the LUN").await;
    });
}

#[test]
fn time_in_which_the_lun_does_not_answer_does_not_count_as_failure() {
    with_san(async |san| {
        let host = san.host(1).await;
        san.reserve(RegistrantsOnly);
        san.sleep(70_000).await;
        san.inject(Op::Read, san.offset(0), Fault::Fail);
        san.sleep(1000).await;
        san.lun.clear_rules();
        host.stops(119_000..121_000, "cannot register").await;
    });
}

#[test]
fn only_a_refused_request_is_repeated_and_not_for_ever() {
    let rows = [
        ("write", Mishap::Refuse, 39..42, "refused by a persistent reservation"),
        ("lock", Mishap::Refuse, 39..42, "a compare-and-write at byte"),
        ("write", Mishap::TimeOut, 1..2, "timeout"),
    ];
    for (name, mishap, attempts, why) in rows {
        with_san(async move |san| {
            let host = san.host(1).await;
            host.machine.always(name, mishap);
            host.machine.log.take();
            assert!(host.dirs.create(host.root(), b"f", file()).await.is_err());
            host.stops(0..10, why).await;
            assert!(attempts.contains(&host.machine.sent(name)), "{:?}", host.machine.log);
        });
    }
}

/// Nothing would reopen the gate.
#[test]
fn a_host_without_reservations_takes_a_refusal_for_an_ordinary_failure() {
    with_san(async |san| {
        let mut host = Rig::host(san).await;
        let refuse = async |op| {
            let slot = san.offset(0);
            san.lun.once(Fault::Hold, move |it| it.op == op && (op == Op::Write || it.at == slot));
            let [request] = san.lun.wait_held().await;
            san.lun.fail(&request, IoError::Refused("conflict".into()));
        };
        assert_outcome(
            join(san.serve(&mut host, 3000), refuse(Op::CompareAndWrite)).await.0,
            Ok(()),
        );
        assert!(!host.volume.is_lease_expired());
        let create = host.volume.dirs.create(host.volume.root(), b"f", file());
        assert_outcome(join(create, refuse(Op::Write)).await.0, Err("refused"));
    });
}

#[test]
fn a_host_runs_on_while_its_keys_cannot_be_read() {
    with_san(async |san| {
        let host = san.host(1).await;
        host.machine.always("status", Mishap::Fail);
        san.sleep(20_000).await;
        host.create().await;
    });
}

#[test]
fn a_path_that_was_down_when_the_keys_were_lost_is_registered_when_it_returns() {
    with_san(async |san| {
        let host = san.host(1).await;
        host.machine.down.set(Some(Nexus(10)));
        san.array.take();
        san.sleep(3000).await;
        host.machine.down.set(None);
        san.until(0..2100, &|| san.listed(host.key()) == 2).await;
    });
}

#[test]
fn a_register_whose_answer_is_lost_is_settled_by_reading_the_key() {
    with_san(async |san| {
        let host = san.host(1).await;
        let (inside, path, key) = (san.clone(), host.machine.add_path(), host.key());
        host.machine.once("register", move || {
            inside.register(path, key);
            Some(Mishap::TimeOut)
        });
        san.takes(0..1000, host.create()).await;
    });
}

#[test]
fn a_direct_write_that_waits_at_the_gate_does_not_delay_the_registration() {
    with_san(async |san| {
        let host = san.host(1).await;
        let id = host.create().await;
        san.reserve(RegistrantsOnly);
        san.until(0..2100, &|| host.is_lease_expired()).await;
        san.array.take();
        san.takes(0..1000, host.data.map_direct_write(id, 0, 4096)).await.expect("map");
    });
}

#[test]
fn a_host_self_fences_instead_of_replacing_the_key_of_another() {
    with_san(async |san| {
        let (a, b) = (san.host(1).await, san.host(2).await);
        b.machine.paths.borrow_mut().push(Nexus(10));
        b.stops(0..3000, "has the key of host \"host1\"").await;
        assert_eq!(san.listed(a.key()), 2);
    });
}

#[test]
fn a_host_that_wakes_during_or_after_its_takeover_sends_nothing() {
    let changes: [(fn(&mut lunfs_format::Heartbeat), bool); 3] = [
        (|slot| claim_by(slot, 1), true),
        (|slot| *slot = lunfs_core::claim::freed(slot, 1), false),
        (|slot| slot.incarnation.0 += 1, false),
    ];
    for (change, has_key) in changes {
        with_san(async move |san| {
            let sleeper = san.host(1).await;
            sleeper.is_paused.set(true);
            san.sleep(7000).await;
            san.edit(0, change);
            if !has_key {
                san.reserve(AllRegistrants);
            }
            sleeper.machine.log.take();
            sleeper.is_paused.set(false);
            sleeper.stops(0..100, "this host").await;
            assert_eq!(sleeper.machine.sent("compare") + sleeper.machine.sent("register"), 0);
        });
    }
}

/// The host read its slot and its key, was paused before it saw the answer, and sent its heartbeat
/// long after the takeover. LIO loses atomicity when it refuses a compare-and-write.
#[test]
fn reads_from_before_a_pause_permit_no_heartbeat() {
    for is_at_slot in [false, true] {
        with_san(async move |san| {
            let sleeper = san.host(1).await;
            sleeper.is_paused.set(true);
            san.sleep(5000).await;
            match is_at_slot {
                true => {
                    san.inject(Op::Read, san.offset(0), Fault::Slow(Duration::from_millis(4500)));
                }
                false => sleeper.machine.always("status", Mishap::Wait(4500)),
            }
            sleeper.machine.log.take();
            sleeper.is_paused.set(false);
            san.sleep(10_000).await;
            assert_eq!(sleeper.machine.sent("compare"), 0);
        });
    }
}

#[test]
fn a_host_without_a_lease_sends_no_heartbeat_without_a_key() {
    with_san(async |san| {
        let host = san.host(1).await;
        host.is_paused.set(true);
        san.sleep(5000).await;
        san.reserve(AllRegistrants);
        host.machine.once("register", || Some(Mishap::Wait(3000)));
        host.machine.log.take();
        host.is_paused.set(false);
        san.until(3000..3100, &|| host.machine.sent("compare") > 0).await;
    });
}

#[test]
fn a_host_whose_slot_is_damaged_does_not_register_again() {
    with_san(async |san| {
        let host = san.host(1).await;
        san.corrupt(0);
        san.reserve(AllRegistrants);
        host.stops(3000..5000, "is damaged").await;
        assert_eq!(san.status().keys, [key(99)]);
    });
}

/// With the last key the reservation would end, and a machine fenced long ago could write.
#[test]
fn the_last_host_to_leave_stays_registered() {
    with_san(async |san| {
        let (a, b) = (san.host(1).await, san.host(2).await);
        b.leave().await;
        assert_eq!(san.status().keys, [a.key(); 2]);
        let (b, c) = (san.host(2).await, san.host(3).await);
        san.sleep(6000).await;
        join(a.leave(), join(b.leave(), c.leave())).await;
        assert_eq!(san.kind(), Some(AllRegistrants));
        check_clean(&san.env).await;
    });
}

#[test]
fn a_leaving_host_relies_only_on_a_running_host_that_has_its_key() {
    let changes: [fn(&San); 3] = [
        |san| san.edit(0, |slot| slot.state = Dead),
        |san| san.edit(0, |slot| slot.fence_key = Some(key(5))),
        |san| san.remove(san.get(0).fence_key.expect("a key")),
    ];
    for change in changes {
        with_san(async move |san| {
            let (a, b) = (san.host(1).await, san.host(2).await);
            a.kill();
            change(san);
            b.leave().await;
            assert_eq!(san.listed(b.key()), 2);
        });
    }
}

#[test]
fn a_key_that_cannot_be_unregistered_is_removed_by_another_host() {
    with_san(async |san| {
        let (a, b) = (san.host(1).await, san.host(2).await);
        b.machine.once("unregister", || Some(Mishap::Fail));
        b.leave().await;
        assert_eq!((san.listed(b.key()), logged("stray_key")), (1, 1));
        san.until(6000..25_000, &|| san.status().keys == [a.key(); 2]).await;
    });
}

/// A mount that is killed while it registers changes no slot, so no host had reason to sweep.
#[test]
fn a_host_makes_room_for_a_new_path_by_removing_stray_keys() {
    with_san(async |san| {
        let (host, other) = (san.host(1).await, san.host(2).await);
        san.sleep(20_000).await;
        san.register(FOREIGN, key(99));
        san.keys_max.set(Some(5));
        host.machine.paths.borrow_mut().insert(0, Nexus(12));
        san.until(6000..20_000, &|| san.listed(host.key()) == 3).await;
        host.create().await;
        assert_eq!(other.counters().registrations_restored, 0);
    });
}
