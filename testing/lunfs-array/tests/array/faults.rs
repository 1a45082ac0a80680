//! Fault rules, and the log.

use std::{fs, thread};

use lunfs_array::{Config, Fault, Lost, Nexus, Operation, Record, Rule, Status, Unit};

use crate::cdb::*;
use crate::fixture::*;

const BUSY: Code = 0x08;

#[test]
fn each_fault_gives_its_answer_and_the_log_says_whether_the_write_landed() {
    for (fault, answer, lands) in [
        (Fault::Delay { milliseconds: 0 }, Ok(GOOD), true),
        (Fault::LoseAnswer, Err(Lost::Answer), true),
        (Fault::DropConnection, Err(Lost::Connection), true),
        (Fault::FailAfterExecution, Ok(0x0b_0000), true),
        (Fault::Busy, Ok(BUSY), false),
        (Fault::TaskSetFull, Ok(0x28), false),
        (Fault::UnitAttention { asc: 0x3f, ascq: 0x0e }, Ok(0x06_3f0e), false),
    ] {
        let array = Array::new();
        let [a, b] = ["a", "b"].map(|name| array.host(name));
        array.unit.inject(Rule::new(fault).count(1));
        assert_eq!(a.execute(&write_block(0, 7)).map(|completion| code(&completion)), answer);
        let record = array.unit.log_since(0).pop().unwrap();
        assert_eq!((record.fault, record.status == Status::Good), (Some(fault), lands));
        assert_eq!(b.first_byte(0) == 7, lands);
        assert_eq!(a.attentions() == [NEXUS_LOSS], fault == Fault::DropConnection);
    }
}

#[test]
fn a_rule_fires_only_if_all_its_conditions_match() {
    let array = Array::new();
    let paths = [("a", 2), ("a", 1), ("b", 2)];
    let [chosen, other_portal, other_host] =
        paths.map(|(name, portal)| array.path(Nexus::new(name, 1, portal)));
    let rule = Rule::new(Fault::Busy).initiator("a").portal(2).lbas(10..12);
    array.unit.inject(rule.operation(Operation::Write).operation(Operation::SynchronizeCache));
    assert_eq!(
        [other_portal.send(&write_block(10, 7)), other_host.send(&write_block(10, 7))],
        [GOOD; 2]
    );
    for command in [read(10, 1), write_block(9, 7), write_block(12, 7)] {
        assert_eq!(chosen.send(&command), GOOD);
    }
    for command in [write(9, &[7; 1024]), write_block(11, 7), synchronize_cache(0, 0)] {
        assert_eq!(chosen.send(&command), BUSY);
    }
    array.unit.clear_faults();
    chosen.ok(&write_block(10, 7));
}

#[test]
fn a_rule_skips_then_fires_its_count_then_disappears() {
    let array = Array::new();
    let host = array.host("a");
    array.unit.inject(Rule::new(Fault::Busy).skip(1).count(2));
    assert_eq!([(); 4].map(|()| host.send(&read(0, 1))), [GOOD, BUSY, BUSY, GOOD]);
    assert_eq!(array.unit.state().rules, []);
}

#[test]
fn the_seed_decides_which_commands_a_probability_hits() {
    let hits = |seed| {
        let array = Array::new();
        let host = array.host("a");
        array.unit.inject(Rule::new(Fault::Busy).probability(0.05, seed));
        (0..4000).filter(|_| host.send(&test_unit_ready()) == BUSY).collect::<Vec<_>>()
    };
    assert_eq!(hits(1), hits(1));
    assert_ne!(hits(1), hits(2));
    assert!((150..250).contains(&hits(1).len()));
}

#[test]
fn held_commands_block_no_others_and_are_finished_in_order_by_the_release() {
    let array = Array::new();
    let host = &array.host("a");
    array.unit.inject(Rule::new(Fault::Hold).operation(Operation::Write));
    thread::scope(|scope| {
        for count in 1..=3 {
            scope.spawn(move || host.ok(&write_block(0, count)));
            assert!(array.unit.wait_for_held(count.into(), PATIENCE));
        }
        assert_eq!((host.first_byte(0), array.unit.state().held), (0, 3));
        assert_eq!(array.unit.release_held(), 3);
        assert_eq!(host.first_byte(0), 3);
    });
}

#[test]
fn the_log_names_keys_blocks_and_fua() {
    let array = Array::new();
    let [a, ..] = array.reserved(7);
    let start = array.unit.state().next_sequence;
    a.ok(&write(5, &[7; 1024]).fua());
    a.ok(&reserve_out(PREEMPT, 7, 1, 2));
    let [write, preempt] = &array.unit.log_since(start)[..] else { panic!("two commands") };
    assert_eq!((write.lba, write.blocks, write.fua, write.key), (Some(5), Some(2), true, None));
    assert_eq!((&write.nexus, write.registered_key), (&a.nexus, Some(1)));
    assert_eq!((preempt.key, preempt.service_action_key), (Some(1), Some(2)));
}

#[test]
fn the_log_file_has_every_record_and_continues_after_a_restart() {
    let logs = Directory::new();
    let path = logs.path().join("log");
    let config = Config { log_file: Some(path.clone()), ..Config::default() };
    let mut array = Array::with(config.clone());
    array.host("a").ok(&register(u64::MAX));
    let mut expected = array.unit.log_since(0);
    array.unit = Unit::open(&array.image(), config).unwrap();
    array.host("a");
    expected.extend(array.unit.log_since(0));
    let text = fs::read_to_string(path).unwrap();
    let found: Vec<Record> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(found, expected);
    assert!(found.iter().map(|record| record.sequence).eq(0..5));
}
