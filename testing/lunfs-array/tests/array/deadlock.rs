//! SCST's deadlock of PERSISTENT RESERVE IN, READ and COMPARE AND WRITE.

use std::thread;
use std::time::Duration;

use lunfs_array::{Config, Lost, Statistics};

use crate::cdb::*;
use crate::fixture::*;

fn scst() -> (Array, [Host; 2]) {
    let scst_deadlock = Some(Duration::from_millis(1));
    let array = Array::with(Config { scst_deadlock, ..Config::default() });
    let hosts = ["a", "b"].map(|name| array.host(name));
    (array, hosts)
}

fn swap(lba: u64) -> Command {
    compare_and_write(lba, &[0; 512], &[1; 512])
}

#[test]
fn a_swap_that_overlaps_a_parked_read_hangs_its_block_until_a_restart() {
    let (array, [a, b]) = scst();
    let query = a.delayed(reserve_in(READ_KEYS));
    let hung = [a.delayed(read(0, 8)), b.delayed(swap(3))].map(thread::spawn);
    assert_eq!((query(), b.send(&swap(4))), (Ok(GOOD), GOOD));
    let expected = Statistics { reserve_in: 1, parked_reads: 1, deadlocks: 1, pool_refusals: 0 };
    assert_eq!(array.unit.state().statistics, expected);
    array.unit.abort_task_set(&a.nexus);
    array.unit.abort_task_set(&b.nexus);
    assert_eq!(hung.map(|thread| thread.join().unwrap()), [Err(Lost::Aborted); 2]);
    let later = thread::spawn(a.delayed(read(3, 1)));
    b.ok(&reserve_in(READ_KEYS));
    array.unit.power_loss().unwrap();
    assert_eq!(later.join().unwrap(), Err(Lost::Aborted));
    assert_eq!((b.attentions(), b.send(&swap(3))), (vec![POWER_ON], GOOD));
}

#[test]
fn no_two_of_the_three_commands_hang() {
    let (array, [a, b]) = scst();
    let unparked = a.delayed(read(0, 8));
    let query = a.delayed(reserve_in(READ_KEYS));
    let parked = thread::spawn(a.delayed(read(8, 8)));
    assert_eq!((b.send(&swap(3)), unparked(), query()), (GOOD, Ok(GOOD), Ok(GOOD)));
    assert_eq!(parked.join().unwrap(), Ok(GOOD));
    assert_eq!(array.unit.state().statistics.deadlocks, 0);
}
