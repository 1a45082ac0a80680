//! Which delayed commands still execute after a preemption, a reset or the loss of a nexus.

use std::thread;

use lunfs_array::{Config, Fault, Lost, Operation, Rule, Status};

use crate::cdb::*;
use crate::fixture::*;

/// Submits a write of sevens to block 0 and returns the function that lets it continue.
fn delayed_write(host: &Host) -> impl FnOnce() -> Result<Code, Lost> {
    host.delayed(write_block(0, 7))
}

#[test]
fn a_delayed_write_lands_after_a_plain_preempt() {
    let array = Array::new();
    let [a, b, _] = array.reserved(7);
    let resume = delayed_write(&a);
    b.ok(&reserve_out(PREEMPT, 7, 2, 1));
    assert_eq!(resume(), Ok(GOOD));
    let record = array.unit.log_since(0).pop().unwrap();
    assert_eq!((record.operation, record.registered_key), (Operation::Write, None));
    assert_eq!(b.first_byte(0), 7);
}

#[test]
fn preempt_and_abort_ends_the_delayed_writes_of_its_victim_only() {
    let array = Array::new();
    let [a, b, c] = array.reserved(7);
    let (victim, bystander) = (delayed_write(&a), delayed_write(&c));
    let start = array.unit.state().next_sequence;
    b.ok(&reserve_out(PREEMPT_AND_ABORT, 7, 2, 1));
    assert_eq!((victim(), b.first_byte(0)), (Ok(TASK_ABORTED), 0));
    assert_eq!(bystander(), Ok(GOOD));
    let log = array.unit.log_since(start);
    let order: Vec<_> = log.iter().map(|record| (record.operation, record.status)).collect();
    assert_eq!(order[0], (Operation::Write, Status::TaskAborted));
    assert_eq!(order[1], (Operation::PreemptAndAbort, Status::Good));
    assert_eq!(order.len(), 4);
}

#[test]
fn a_refused_preempt_and_abort_aborts_nothing() {
    let array = Array::new();
    let [a, b, _] = array.reserved(7);
    let resume = delayed_write(&a);
    assert_eq!(b.send(&reserve_out(PREEMPT_AND_ABORT, 7, 9, 1)), CONFLICT);
    assert_eq!(resume(), Ok(GOOD));
}

#[test]
fn of_two_hosts_that_preempt_each_other_one_stays() {
    let array = Array::new();
    let [a, b, _] = array.reserved(7);
    let late = reserve_out(PREEMPT, 7, 1, 2);
    let task = array.unit.submit(&a.nexus, &late.cdb);
    b.ok(&reserve_out(PREEMPT, 7, 2, 1));
    assert_eq!(code(&task.run(&late.data).unwrap()), CONFLICT);
    assert_eq!(b.keys(), [2, 3]);
}

#[test]
fn without_task_aborted_status_the_victim_gets_only_a_unit_attention() {
    let array = Array::with(Config { task_aborted_status: false, ..Config::default() });
    let [a, b, _] = array.reserved(7);
    let resume = delayed_write(&a);
    b.ok(&reserve_out(PREEMPT_AND_ABORT, 7, 2, 1));
    assert_eq!(resume(), Err(Lost::Aborted));
    assert_eq!(a.attentions(), [REGISTRATIONS_PREEMPTED, 0x06_2f00]);
}

#[test]
fn preempt_and_abort_ends_a_hold_and_a_delay() {
    for fault in [Fault::Hold, Fault::Delay { milliseconds: u64::MAX }] {
        let array = Array::new();
        let [a, b, _] = array.reserved(7);
        array.unit.inject(Rule::new(fault).initiator("a"));
        let resume = delayed_write(&a);
        thread::scope(|scope| {
            let writer = scope.spawn(resume);
            b.ok(&reserve_out(PREEMPT_AND_ABORT, 7, 2, 1));
            assert_eq!(writer.join().unwrap(), Ok(TASK_ABORTED));
        });
        assert_eq!((array.unit.release_held(), b.first_byte(0)), (0, 0));
    }
}

#[test]
fn a_write_in_transit_is_judged_by_the_registration_at_its_arrival() {
    for (registers_again, expected) in [(false, CONFLICT), (true, GOOD)] {
        let array = Array::new();
        let [a, b, _] = array.reserved(7);
        array.unit.inject(Rule::new(Fault::HoldInTransit).count(1));
        let resume = delayed_write(&a);
        b.ok(&reserve_out(PREEMPT_AND_ABORT, 7, 2, 1));
        if registers_again {
            a.attentions();
            a.ok(&register(9));
        }
        assert_eq!(array.unit.release_held(), 1);
        assert_eq!(resume(), Ok(expected));
    }
}

#[test]
fn a_reset_aborts_all_commands_and_keeps_the_reservation() {
    let array = Array::new();
    let [a, b, _] = array.reserved(7);
    let (own, other) = (delayed_write(&a), delayed_write(&b));
    array.unit.reset(&a.nexus);
    assert_eq!([own(), other()], [Err(Lost::Aborted), Ok(TASK_ABORTED)]);
    assert_eq!([a.attentions(), b.attentions()], [[UNIT_RESET]; 2]);
    assert_eq!((a.first_byte(0), a.reservation()), (0, Some((0, 7))));
}

#[test]
fn the_loss_of_a_nexus_or_of_power_aborts_commands() {
    let array = Array::new();
    let [a, b, _] = array.reserved(7);
    let (first, second) = (delayed_write(&a), delayed_write(&b));
    array.unit.lose_nexus(&a.nexus);
    assert_eq!((first(), b.keys()), (Err(Lost::Aborted), vec![1, 2, 3]));
    array.unit.power_loss().unwrap();
    assert_eq!((second(), array.host("a").first_byte(0)), (Err(Lost::Aborted), 0));
}
