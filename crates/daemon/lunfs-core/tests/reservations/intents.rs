//! Locking by intent records (R20 to R22). A write that times out takes its path down, and stays in
//! the array until the test lands it.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;

use futures_util::future::{Either, join, join_all, select};
use lunfs_core::env::{Assurances, Instant, Lun};
use lunfs_core::{FileId, Tuning, read_superblock};
use lunfs_format::{INTENTS_START, IntentRecord, Locking, Position};

use super::fixture::*;
use super::late_writes::LIO;
use super::succession::die_while_joining;

fn locking(locking: Locking) -> Tuning<'static> {
    Tuning { locking: Some(locking), ..Tuning::default() }
}

pub fn with_intents(scenario: impl AsyncFnOnce(&Rc<San>) + 'static) {
    with_san(async |san| {
        // The area may hold anything before its first use.
        let old = vec![0xa5; 1 << 16];
        san.lun.write(INTENTS_START.offset(), old, true, Instant::FAR).await.expect("write");
        san.machine(8).tune(locking(Locking::Intents), false).await.expect("tune");
        san.array.take();
        scenario(san).await;
    });
}

pub async fn first_byte(host: &Host, id: FileId) -> u8 {
    host.data.read(id, 0, 1).await.expect("read")[0]
}

pub async fn write(host: &Host, id: FileId, byte: u8) {
    host.data.write(id, 0, vec![byte; 4096]).await.expect("write");
    host.data.fsync(id).await.expect("fsync");
}

/// A file whose lock is free, and two hosts. The next change of a lock by the first times out.
pub async fn lock_in_doubt(san: &Rc<San>) -> (FileId, Rc<Host>, Rc<Host>) {
    let creator = san.host(3).await;
    let id = creator.create().await;
    creator.leave().await;
    let (a, b) = (san.host(1).await, san.host(2).await);
    a.machine.once("sector", || Some(Mishap::TimeOut));
    let attempt = Box::pin(write(&a, id, 2));
    select(attempt, std::pin::pin!(san.sleep(500))).await;
    assert_eq!(san.late.borrow().len(), 1);
    (id, a, b)
}

/// Writes the last record of a host whose key is gone.
async fn leave_record(san: &San, position: u32, sectors: &[u64]) {
    let position = Position(position);
    let record = IntentRecord {
        key: position.key(1000),
        sequence: 1,
        sectors: sectors.to_vec(),
        mark: None,
    };
    let bytes = record.encode(san.sb.volume, 0).to_vec();
    san.lun.write(position.offset(0, 512), bytes, true, Instant::FAR).await.expect("write");
}

#[test]
fn hosts_take_turns_at_a_file_without_the_arrays_compare_and_write() {
    with_intents(async |san| {
        let (a, b) = (san.host(1).await, san.host(2).await);
        let id = a.create().await;
        for byte in 2..12 {
            let (writer, reader) = if byte % 2 == 0 { (&b, &a) } else { (&a, &b) };
            write(writer, id, byte).await;
            assert_eq!(first_byte(reader, id).await, byte);
        }
        join(a.leave(), b.leave()).await;
        for machine in [&a.machine, &b.machine] {
            assert_eq!(machine.sent("compare") + machine.sent("lock"), 0);
        }
        check_clean(&san.env).await;
    });
}

#[test]
fn hosts_that_join_at_once_get_positions_of_their_own() {
    with_intents(async |san| {
        let hosts = join_all((1..8).map(|number| san.host(number))).await;
        let positions: BTreeSet<_> = hosts.iter().map(|host| Position::of(host.key())).collect();
        assert_eq!(positions.len(), hosts.len());
        san.sleep(20_000).await;
        assert!(hosts.iter().all(|host| host.stopped().is_none()));
    });
}

/// Where no preemption is proof, they preempted each other in turns, and none mounted.
#[test]
fn hosts_that_join_at_once_over_the_busy_records_of_dead_hosts_all_mount() {
    for (assurances, dead, joining) in [(Assurances::ALL, 2, 7), (LIO, 2, 7), (LIO, 3, 3)] {
        with_intents(async move |san| {
            san.assurances.set(assurances);
            for position in 0..dead {
                leave_record(san, position, &[san.offset(0)]).await;
            }
            let mounts = join_all((1..=joining).map(|number| san.host(number)));
            let hosts = san.takes(40_000..70_000, mounts).await;
            let positions: BTreeSet<_> = hosts.iter().map(|it| Position::of(it.key())).collect();
            assert_eq!(positions.len(), hosts.len());
        });
    }
}

#[test]
fn a_joining_host_that_loses_its_key_waits_only_once_for_a_dead_hosts_record() {
    with_intents(async |san| {
        let first = san.host(1).await;
        leave_record(san, 1, &[san.offset(63)]).await;
        let second = san.machine(2);
        // As other joining hosts do, or a sweep. Sooner than the wait for the record ends.
        let remove_other_keys = Box::pin(async {
            loop {
                let other = san.status().keys.into_iter().find(|key| *key != first.key());
                san.sleep(if other.is_some() { 3_000 } else { 10 }).await;
                other.into_iter().for_each(|key| san.remove(key));
            }
        });
        let mount = async {
            match select(second.mount(), remove_other_keys).await {
                Either::Left((mounted, _)) => mounted.expect("mount"),
                Either::Right(((), _)) => unreachable!("it never ends"),
            }
        };
        let host = san.takes(4_000..60_000, mount).await;
        assert_eq!(Position::of(host.key()), Position(1));
        assert_eq!(second.sent("register"), 4, "two attempts on two paths");
    });
}

#[test]
fn a_joining_host_that_waits_for_a_dead_hosts_record_is_not_preempted_by_the_next() {
    with_intents(async |san| {
        leave_record(san, 0, &[]).await;
        leave_record(san, 1, &[]).await;
        leave_record(san, 2, &[san.offset(0)]).await;
        let later = async {
            san.sleep(500).await;
            san.host(2).await
        };
        let (a, b) = san.takes(6_000..60_000, join(san.host(1), later)).await;
        assert_eq!(a.counters().intents_preempted + b.counters().intents_preempted, 0);
        assert_eq!(a.machine.sent("preempt") + b.machine.sent("preempt"), 0);
    });
}

#[test]
fn a_lock_in_doubt_stays_out_of_reach_until_its_path_answers() {
    with_intents(async |san| {
        let (id, a, b) = lock_in_doubt(san).await;
        let path_returns = async {
            san.sleep(10_000).await;
            assert_eq!(b.machine.sent("sector") + b.machine.sent("preempt"), 0);
            a.machine.down.set(None);
        };
        b.machine.log.take();
        san.takes(10_000..15_000, join(write(&b, id, 3), path_returns)).await;
        assert!(san.late.borrow().is_empty());
        assert_eq!(first_byte(&a, id).await, 3);
    });
}

#[test]
fn a_host_aborts_its_own_write_on_a_path_that_stays_down() {
    with_intents(async |san| {
        let (id, a, b) = lock_in_doubt(san).await;
        san.takes(60_000..75_000, write(&b, id, 3)).await;
        assert!(san.late.borrow().is_empty(), "it would land over the lock of the other host");
        assert_eq!((san.listed(a.key()), a.stopped()), (1, None));
        assert_eq!(first_byte(&a, id).await, 3);
    });
}

#[test]
fn a_stalled_host_is_preempted_before_its_record_is_ignored_and_continues_later() {
    with_intents(async |san| {
        let (id, a, b) = lock_in_doubt(san).await;
        a.is_paused.set(true);
        san.takes(2_000..3_000, write(&b, id, 3)).await;
        assert!(san.late.borrow().is_empty());
        assert_eq!((b.counters().intents_preempted, b.counters().takeovers), (1, 0));
        a.is_paused.set(false);
        write(&a, id, 4).await;
        assert_eq!(first_byte(&b, id).await, 4);
    });
}

#[test]
fn a_heartbeat_on_a_dead_path_neither_holds_up_the_next_nor_ends_its_host_when_it_lands() {
    with_intents(async |san| {
        let (a, b) = (san.host(1).await, san.host(2).await);
        for write in ["slot", "record"] {
            a.machine.once(write, || Some(Mishap::TimeOut));
            san.sleep(10_000).await;
            assert_eq!(san.late.borrow().len(), 1);
            san.land_late_writes().await;
            a.machine.down.set(None);
            san.sleep(10_000).await;
            assert_eq!((a.stopped(), a.counters().resumes, b.counters().takeovers), (None, 0, 0));
        }
    });
}

#[test]
fn a_host_that_dies_in_a_heartbeat_is_taken_over_and_its_heartbeat_never_lands() {
    with_intents(async |san| {
        let (a, b) = (san.host(1).await, san.host(2).await);
        let id = a.create().await;
        a.machine.once("slot", || Some(Mishap::TimeOut));
        san.until(0..1_100, &|| !san.late.borrow().is_empty()).await;
        a.kill();
        b.recovers(1, 5_000..11_000).await;
        assert!(san.late.borrow().is_empty());
        assert_eq!(first_byte(&b, id).await, 1);
    });
}

#[test]
fn a_damaged_record_is_ignored_once_no_key_of_its_position_is_left() {
    with_intents(async |san| {
        let (a, b) = (san.host(1).await, san.host(2).await);
        let at = Position(2).offset(0, 512);
        san.lun.write(at, vec![7; 512], true, Instant::FAR).await.expect("write");
        san.register(FOREIGN, Position(2).key(1000));
        let id = a.create().await;
        assert_eq!(san.listed(Position(2).key(1000)), 0);
        write(&b, id, 2).await;
        san.sleep(30_000).await;
        assert_eq!(first_byte(&a, id).await, 2);
        assert_eq!(a.counters().registrations_restored + b.counters().registrations_restored, 0);
    });
}

#[test]
fn an_upgrade_under_a_reservation_seals_no_slot() {
    with_intents(async |san| {
        let old = read_superblock(&san.env)
            .await
            .expect("superblock")
            .with_upgrade(lunfs_format::Upgrade::Original);
        for at in lunfs_format::SUPERBLOCK_COPIES {
            san.lun.put(at.offset(), &old.encode(at)[..]);
        }
        let (a, b) = (san.host(1).await, san.host(2).await);
        assert_eq!(a.upgrade().await, Ok(true));
        san.until(0..2_100, &|| b.current_superblock().has_subextents()).await;
        let hosts = a.hosts().await.expect("hosts");
        assert!(
            hosts.iter().all(|host| host.heartbeat.as_ref().is_some_and(|it| it.seal.is_none()))
        );
    });
}

#[test]
fn a_volume_converts_both_ways_and_loses_the_method_with_the_reservation() {
    with_intents(async |san| {
        let first = san.host(1).await;
        let id = first.create().await;
        first.kill();
        let local = Tuning { uses_reservations: Some(false), ..Tuning::default() };
        for (method, sent) in [(Locking::CompareAndWrite, "compare"), (Locking::Intents, "slot")] {
            san.machine(8).tune(locking(method), false).await.expect("tune");
            let host = san.host(2).await;
            assert_eq!(first_byte(&host, id).await, 1);
            assert!(host.machine.sent(sent) > 0);
            host.leave().await;
        }
        san.machine(8).tune(local, false).await.expect("tune");
        let superblock = read_superblock(&san.env).await.expect("superblock");
        let original = superblock.with_upgrade(lunfs_format::Upgrade::Original);
        assert_eq!(original.with_identity(original.volume).incompat, 0);
    });
}

#[test]
fn idle_hosts_send_no_reservation_command() {
    let scenario = async |san: &Rc<San>| {
        let (a, b) = (san.host(1).await, san.host(2).await);
        san.sleep(30_000).await;
        let count = |machine: &Machine| machine.sent("status") + machine.sent("key");
        let before = count(&a.machine) + count(&b.machine);
        san.sleep(300_000).await;
        assert_eq!(count(&a.machine) + count(&b.machine), before);
    };
    with_san(scenario);
    with_intents(scenario);
}

#[test]
fn a_machine_joins_only_after_the_array_has_refused_its_write() {
    with_san(async |san| {
        let _first = san.host(1).await;
        let second = san.machine(2);
        for (mishap, why) in [(Mishap::Ignore, "cannot fence"), (Mishap::TimeOut, "is untested")] {
            second.always("test", mishap);
            assert_outcome(second.mount().await.map(drop), Err(why));
        }
        assert_eq!(second.sent("register"), 0);
    });
}

/// Its record blocked the heartbeats of the host that got the slot, which a third host then fenced.
#[test]
fn the_late_record_of_a_dead_joiner_does_not_block_the_host_of_its_slot() {
    with_intents(async |san| {
        san.assurances.set(LIO);
        let (third, joiner) = (san.host(1).await, san.machine(2));
        // The first record is the opening.
        let records = Cell::new(0);
        joiner.set_rule(move |name| {
            (name == "record" && records.replace(records.get() + 1) > 0).then_some(Mishap::TimeOut)
        });
        die_while_joining(san, &joiner).await;
        let (_, at, bytes) = san.late.take().remove(0);
        let owner = san.host(3).await;
        let record = IntentRecord::decode(&bytes, san.sb.volume, Position(1), 1).expect("a record");
        assert!(record.sectors.contains(&san.offset(owner.me().slot.0)));
        san.lun.write(at, bytes, true, Instant::FAR).await.expect("write");
        san.sleep(20_000).await;
        assert_eq!((owner.stopped(), third.counters().intents_preempted), (None, 0));
        san.takes(0..1000, owner.create()).await;
        san.takes(0..2000, owner.leave()).await;
    });
}
