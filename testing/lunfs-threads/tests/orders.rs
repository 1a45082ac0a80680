//! Guest threads beside the core. Every read is checked, and a crash after every step.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lunfs_threads::{Core, Guest, OLD};
use shuttle::rand::{Rng as _, thread_rng};
use shuttle::scheduler::{PctScheduler, RandomScheduler};
use shuttle::thread::{self, JoinHandle};
use shuttle::{Config, Runner};

/// The orders that each of two schedulers tries. They are the same in every run.
const ORDERS: usize = 2_000;
const SEED: u64 = 1;
/// The second scheduler lets one thread run ahead, and changes that thread at so many steps.
const DEPTH: usize = 3;
/// About the steps of one write.
const HEAD_START_MAX: u32 = 40;

/// Runs a scenario in many orders. It returns whether the order was the one that it aims at.
fn explore(scenario: fn(&mut Core) -> bool) {
    let has_arrived = Arc::new(AtomicBool::new(false));
    let arrival = Arc::clone(&has_arrived);
    let run = move || _ = arrival.fetch_or(scenario(&mut Core::default()), Ordering::Relaxed);
    Runner::new(RandomScheduler::new_from_seed(SEED, ORDERS), Config::new()).run(run.clone());
    Runner::new(PctScheduler::new_from_seed(SEED, DEPTH, ORDERS), Config::new()).run(run);
    assert!(has_arrived.load(Ordering::Relaxed), "no order has reached the window");
}

fn spawn<T: Send + 'static>(
    core: &Core,
    steps: impl FnOnce(Guest) -> T + Send + 'static,
) -> JoinHandle<T> {
    let guest = core.guest();
    let thread = thread::spawn(move || steps(guest));
    // Both schedulers seldom let a thread get far before the first step of the core.
    for _ in 0..thread_rng().gen_range(0..HEAD_START_MAX) {
        thread::sleep(Duration::ZERO);
    }
    thread
}

fn join<T>(thread: JoinHandle<T>) -> T {
    thread.join().expect("the guest thread has not panicked")
}

#[test]
fn a_flush_drops_no_entry_whose_change_it_has_not_committed() {
    explore(|core| {
        let writer = spawn(core, |guest| guest.write(63..65, 1));
        core.flush();
        assert!(join(writer));
        // The flush has taken the change of one extent before the write had completed.
        core.guest().durable(63) != core.guest().durable(64)
    });
}

#[test]
fn a_flush_bypasses_the_core_only_when_the_acknowledged_writes_are_committed() {
    explore(|core| {
        let writer = spawn(core, |guest| {
            assert!(guest.write(0..1, 1));
            let is_clean = guest.is_clean();
            assert!(!is_clean || guest.durable(0) == 1, "R43");
            is_clean
        });
        core.flush();
        core.permit_flushes();
        join(writer)
    });
}

#[test]
fn a_guest_reads_no_older_block_than_the_core_has_read() {
    explore(|core| {
        let writer = spawn(core, |guest| guest.write(63..65, 1));
        let is_new = core.read(63) == 1;
        if is_new {
            assert_eq!([63, 64].map(|block| core.guest().read(block)), [Some(1); 2], "R45");
        }
        join(writer) && is_new
    });
}

#[test]
fn a_load_or_an_eviction_hides_no_completed_write() {
    explore(|core| {
        let writer = spawn(core, |guest| [guest.write(0..1, 1), guest.write(0..2, 2)]);
        core.load();
        core.evict();
        core.load();
        let are_written = join(writer);
        let has_missed = core.guest().read(0).is_none();
        core.load();
        assert!((0..2).all(|block| core.guest().read(block).is_some()));
        has_missed && are_written.contains(&true)
    });
}

#[test]
fn two_threads_give_one_block_its_space_once() {
    explore(|core| {
        let writers = [1, 2].map(|value| spawn(core, move |guest| guest.write(0..1, value)));
        core.flush();
        assert_eq!(writers.map(join), [true; 2]);
        assert_eq!(core.guest().read(0), Some(core.read(0)));
        core.guest().durable(0) != OLD
    });
}

#[test]
fn of_overlapping_writes_the_flushed_one_stays() {
    explore(|core| {
        let mut winner = None;
        core.guest().write_during(5..6, 7, || {
            let writers = [1, 2].map(|value| spawn(core, move |guest| guest.write(0..1, value)));
            core.flush();
            core.permit_flushes();
            assert_eq!(writers.map(join), [true; 2]);
            if !core.guest().is_clean() {
                core.flush();
            }
            winner = core.guest().read(0);
            core.guest().expect_to_stay(0, winner.expect("it is cached"));
        });
        winner == Some(1)
    });
}

#[test]
fn no_entry_is_overwritten_or_freed_before_a_flush_has_dropped_it() {
    explore(|core| {
        let write_pairs = |first: u64| {
            move |guest: Guest| (1..3).all(|value| guest.write(first..first + 2, value))
        };
        let writers = [0, 64].map(|first| spawn(core, write_pairs(first)));
        core.flush();
        core.trim_log();
        core.flush();
        // The log has room for two of these writes.
        writers.map(join) == [true; 2]
    });
}

#[test]
fn a_block_is_written_or_taken_back_but_never_both() {
    explore(|core| {
        let writer = spawn(core, |guest| [guest.write(0..1, 1), guest.write(1..2, 2)]);
        core.take_back_pool();
        let are_written = join(writer);
        core.flush();
        are_written == [true, false]
    });
}

#[test]
fn a_recall_waits_for_the_requests_in_flight_and_admits_no_other() {
    explore(|core| {
        let writer = spawn(core, |guest| guest.write(0..1, 1));
        let reader = spawn(core, |guest| guest.read(0));
        let has_waited = core.recall();
        let before = core.read(0);
        join(reader);
        assert_eq!(join(writer), before == 1, "R19");
        has_waited
    });
}
