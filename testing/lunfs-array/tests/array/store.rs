//! Preemptions while a write of the victim is held in the backing store.

use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use lunfs_array::{Config, Fault, Lie, Lost, Operation, Rule, Status};

use crate::cdb::*;
use crate::fixture::*;

const ABORTED_COMMAND: Code = 0x0b_0000;

/// A command on a thread of its own.
type Running = JoinHandle<Result<Code, Lost>>;

/// Holds a write of sevens to block 0.
fn held_write(host: &Host) -> Running {
    host.unit.inject(Rule::new(Fault::HoldInStore).operation(Operation::Write).count(1));
    let write = thread::spawn(host.delayed(write_block(0, 7)));
    assert!(host.unit.wait_for_held(1, PATIENCE));
    write
}

/// Lets the host with key 2 preempt key 1. Returns when it sees that key gone.
fn running_preemption(host: &Host) -> Running {
    let preemption = thread::spawn(host.delayed(reserve_out(PREEMPT_AND_ABORT, 7, 2, 1)));
    let began = Instant::now();
    while host.keys().contains(&1) {
        assert!(began.elapsed() < PATIENCE);
        thread::yield_now();
    }
    preemption
}

#[test]
fn preempt_and_abort_removes_the_key_and_then_waits_for_the_store() {
    for abort_limit in [None, Some(PATIENCE)] {
        let array = Array::with(Config { abort_limit, ..Config::default() });
        let [a, b, c] = array.reserved(7);
        let (write, queued) = (held_write(&a), a.delayed(write_block(1, 7)));
        let preemption = running_preemption(&b);
        assert_eq!(queued(), Ok(TASK_ABORTED));
        assert_eq!([a.send(&write_block(2, 7)), c.send(&write_block(0, 9))], [CONFLICT, GOOD]);
        let start = array.unit.state().next_sequence;
        assert_eq!(array.unit.release_held(), 1);
        assert_eq!([write.join().unwrap(), preemption.join().unwrap()], [Ok(GOOD); 2]);
        let log = array.unit.log_since(start);
        let order: Vec<_> = log.iter().map(|it| (it.operation, it.status)).collect();
        let expected = [Operation::Write, Operation::PreemptAndAbort].map(|it| (it, Status::Good));
        assert_eq!((order, b.first_byte(0)), (expected.into(), 7));
    }
}

#[test]
fn a_write_lands_after_a_preemption_that_gives_up_or_awaits_nothing() {
    let gives_up = Config { abort_limit: Some(Duration::from_millis(1)), ..Config::default() };
    let awaits_nothing = Config { lies: vec![Lie::PreemptDoesNotAbort], ..Config::default() };
    for (config, action, answer) in [
        (gives_up, PREEMPT_AND_ABORT, ABORTED_COMMAND),
        (awaits_nothing, PREEMPT_AND_ABORT, GOOD),
        (Config::default(), PREEMPT, GOOD),
    ] {
        let array = Array::with(config);
        let [a, b, _] = array.reserved(7);
        let write = held_write(&a);
        assert_eq!((b.send(&reserve_out(action, 7, 2, 1)), b.keys()), (answer, vec![2, 3]));
        b.ok(&write_block(0, 9));
        array.unit.release_held();
        assert_eq!((write.join().unwrap(), b.first_byte(0)), (Ok(GOOD), 7));
    }
}

#[test]
fn a_write_outlives_its_nexus_and_a_preemption_that_its_sender_abandons() {
    let array = Array::new();
    let [a, b, _] = array.reserved(7);
    let write = held_write(&a);
    array.unit.lose_nexus(&a.nexus);
    let preemption = running_preemption(&b);
    array.unit.abort_task_set(&b.nexus);
    assert_eq!((preemption.join().unwrap(), b.keys()), (Err(Lost::Aborted), vec![2, 3]));
    array.unit.release_held();
    assert_eq!((write.join().unwrap(), b.first_byte(0)), (Ok(GOOD), 7));
}

#[test]
fn a_power_loss_ends_the_store_the_cache_and_the_generation() {
    let array = Array::with(Config { write_cache: true, ..Config::default() });
    let [a, b, _] = array.reserved(7);
    b.ok(&register(2).aptpl());
    b.ok(&write_block(1, 9));
    let write = held_write(&a);
    array.unit.power_loss().unwrap();
    assert_eq!(write.join().unwrap(), Err(Lost::Aborted));
    let b = array.host("b");
    assert_eq!((b.first_byte(0), b.first_byte(1)), (0, 0));
    assert_eq!((b.generation(), b.keys()), (0, vec![1, 2, 3]));
}
