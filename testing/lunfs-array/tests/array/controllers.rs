//! Two controllers: access states, a failover, and a preemption that one of them learns late.

use std::thread;
use std::time::Duration;

use lunfs_array::{AccessState, Config, Failover, Nexus};

use crate::cdb::*;
use crate::fixture::*;

const TRANSITIONING: Code = 0x02_040a;
const ACCESS_CHANGED: Code = 0x06_2a06;
const HOUR_MS: u64 = 3_600_000;

fn alua() -> Array {
    Array::with(Config { alua: true, ..Config::default() })
}

/// The states of both groups, from the extended format that Linux asks for.
fn states(host: &Host) -> [u8; 2] {
    let data = host.ok(&plain(&[0xa3, 0x2a, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0]));
    assert_eq!((number(&data[..4]) as usize + 4, data[4]), (data.len(), 0x10));
    let second = 16 + 4 * usize::from(data[15]);
    assert_eq!([data[11], data[19], data[second + 3], data[second + 11]], [1, 1, 2, 2]);
    [data[8], data[second]]
}

#[test]
fn each_port_names_its_group_and_a_standby_port_takes_reservations_but_no_io() {
    let array = alua();
    let [one, two] = [1, 2].map(|portal| array.path(Nexus::new("a", 1, portal)));
    assert_eq!(one.ok(&inquiry(None))[5] & 0x30, 0x10);
    assert_eq!(two.ok(&inquiry(Some(0x83)))[32..], [0x51, 0x95, 0, 4, 0, 0, 0, 2]);
    assert_eq!((states(&one), two.send(&write_block(0, 1))), ([0, 1], GOOD));
    array.unit.set_access(2, AccessState::Standby).unwrap();
    assert_eq!([two.send(&register(1)), two.send(&register(1))], [ACCESS_CHANGED, GOOD]);
    assert_eq!((states(&two), two.send(&read(0, 1))), ([0, 2], 0x02_040b));
    array.unit.set_access(2, AccessState::Unavailable).unwrap();
    assert_eq!(two.send(&register(1)), 0x02_040c);
    assert!(array.unit.set_access(3, AccessState::Standby).is_err());
    assert!(Array::new().unit.set_access(1, AccessState::Standby).is_err());
}

#[test]
fn a_failover_ends_at_a_different_time_for_each_initiator() {
    let array = alua();
    let [a, b] = ["a", "b"].map(|name| array.host(name));
    let initiators = [("b".into(), HOUR_MS)].into();
    array.unit.failover(Failover { to: 2, initiators, ..Failover::default() }).unwrap();
    assert_eq!((a.attentions(), states(&a)), (vec![ACCESS_CHANGED], [1, 0]));
    assert_eq!((b.send(&write_block(0, 1)), states(&b)), (TRANSITIONING, [0xf, 0xf]));
    assert!(array.unit.state().failing_over);
    array.unit.end_failover();
    assert_eq!((b.attentions(), b.send(&write_block(0, 1))), (vec![ACCESS_CHANGED], GOOD));
    assert!(!array.unit.state().failing_over);
}

#[test]
fn a_silent_failover_answers_when_it_ends() {
    let array = alua();
    let a = array.host("a");
    let silent =
        |milliseconds| Failover { to: 2, milliseconds, silent: true, ..Failover::default() };
    array.unit.failover(silent(20)).unwrap();
    assert_eq!(a.send(&write_block(0, 1)), ACCESS_CHANGED);
    array.unit.failover(silent(HOUR_MS)).unwrap();
    let waiting = thread::spawn(a.delayed(write_block(0, 1)));
    array.unit.end_failover();
    assert_eq!(waiting.join().unwrap(), Ok(ACCESS_CHANGED));
}

#[test]
fn the_second_controller_admits_a_victim_until_it_learns_of_the_preemption() {
    let late_preempt = Some(Duration::from_millis(HOUR_MS));
    let array = Array::with(Config { late_preempt, ..Config::default() });
    let [near, b, _] = array.reserved(7);
    let far = array.path(Nexus::new("a", 1, 2));
    far.ok(&register(1));
    b.ok(&reserve_out(PREEMPT_AND_ABORT, 7, 2, 1));
    assert_eq!((near.send(&write_block(0, 1)), b.keys()), (CONFLICT, vec![2, 3]));
    assert_eq!((far.send(&write_block(0, 2)), far.keys()), (GOOD, vec![2, 3, 1, 1]));
    let in_flight = far.delayed(write_block(0, 3));
    array.unit.sync_controllers();
    assert_eq!((in_flight(), far.send(&write_block(0, 4))), (Ok(TASK_ABORTED), CONFLICT));
    assert_eq!((far.attentions(), far.keys()), (vec![REGISTRATIONS_PREEMPTED], vec![2, 3]));
    assert_eq!(b.first_byte(0), 2);
}

#[test]
fn the_second_controller_learns_by_itself() {
    let array = Array::with(Config { late_preempt: Some(Duration::ZERO), ..Config::default() });
    let [a, ..] = array.reserved(7);
    let far = array.path(Nexus::new("d", 1, 2));
    far.ok(&register(4));
    a.ok(&reserve_out(PREEMPT_AND_ABORT, 7, 1, 4));
    assert_eq!(far.send(&write_block(0, 1)), CONFLICT);
}
