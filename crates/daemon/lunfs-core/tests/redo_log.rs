//! Redo logs on a machine in memory. Dropping a log stands for the death of its daemon.

use std::cell::Cell;
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use lunfs_core::LogEntry;
use lunfs_core::env::{Bytes, Instant};
use lunfs_core::export::machine::{Client, Machine, Open};
use lunfs_core::export::redo_log::{Change, LogLocation, RedoLog, had_another_file, sweep};
use lunfs_format::{Holder, Incarnation, SlotNo};
use lunfs_testkit::{Daemon, MemoryMachine};

const GUEST: Client = client(7, 700);
const OTHER: Client = client(7, 701);
/// The only client whose process runs.
const LIVING: Client = client(8, 800);
const INCARNATION: Holder = Holder { slot: SlotNo(3), incarnation: Incarnation(5) };
/// The data of each of the four segments.
const SEGMENT: u64 = 2 << 20;
const START: Instant = Instant(0);

const fn client(pid: u64, start: u64) -> Client {
    Client { pid, start, socket: 1 }
}

/// The daemons die after this many further changes, and get no memory while it is full.
struct Faults {
    changes_left: Cell<u64>,
    is_full: Cell<bool>,
    /// They cannot write a header.
    is_broken: Cell<bool>,
}

impl Daemon for Faults {
    fn reaches_next_change(&self) -> bool {
        self.changes_left.replace(self.changes_left.get().saturating_sub(1)) > 0
    }

    fn may_write(&self) -> bool {
        !self.is_broken.get()
    }

    fn has_memory(&self) -> bool {
        !self.is_full.get()
    }
}

struct LogDir {
    machine: Rc<dyn Machine>,
    faults: Rc<Faults>,
}

impl LogDir {
    fn new() -> LogDir {
        let machine = MemoryMachine::new([9; 16], SEGMENT);
        let (is_full, is_broken) = Default::default();
        let faults = Rc::new(Faults { changes_left: u64::MAX.into(), is_full, is_broken });
        machine.processes.borrow_mut().insert(LIVING.pid);
        LogDir { machine: machine.seen_by(Rc::<Faults>::clone(&faults)), faults }
    }

    fn daemon_of(&self, name: &str) -> Rc<RedoLog> {
        Rc::new(RedoLog::new(LogLocation { machine: Rc::clone(&self.machine), path: name.into() }))
    }

    fn daemon(&self) -> Rc<RedoLog> {
        self.daemon_of("f")
    }

    /// A daemon that has admitted the guest.
    fn serving(&self) -> Rc<RedoLog> {
        let log = self.daemon();
        log.join(Some(GUEST), None, INCARNATION);
        log
    }

    fn has(&self, name: &str) -> bool {
        self.machine.logs().expect("readable").contains(&name.into())
    }

    /// Takes the log over and arms it, as the first change of a client does.
    fn begin(&self, log: &RedoLog, change: &Change) -> io::Result<Option<LogEntry>> {
        log.take_over()?;
        log.arm(u64::MAX);
        log.begin(change)
    }

    fn entry(&self, log: &RedoLog, change: &Change) -> LogEntry {
        self.begin(log, change).ok().flatten().expect("there is room")
    }

    fn write(&self, log: &RedoLog, at: u64, bytes: &[u8]) {
        assert!(self.entry(log, &change(at, bytes)).publish());
    }
}

fn change(at: u64, bytes: &[u8]) -> Change {
    Change::Write { at, bytes: Bytes::copy_from_slice(bytes) }
}

fn flush(log: &RedoLog) {
    log.flushed(log.start_flush(), None).expect("flushed");
}

/// The offsets of the changes that the next daemon would replay for this client.
fn replayed_offsets(dir: &LogDir, client: Client) -> Vec<u64> {
    let dead = dir.daemon().lock_dead_log(Some(client)).expect("readable");
    dead.iter().flat_map(|dead| &dead.changes).map(|change| change.range().0).collect()
}

/// The same if the guest's daemon died now.
fn offsets_now(dir: &LogDir) -> Vec<u64> {
    let open = |dir: &LogDir, how| {
        dir.machine.open_log(Path::new("f"), how).ok().flatten().expect("a log")
    };
    let copy = LogDir::new();
    let bytes = open(dir, Open::Unlocked).read(u64::MAX).expect("readable");
    open(&copy, Open::Created).write(0, &bytes).expect("writable");
    replayed_offsets(&copy, GUEST)
}

#[test]
fn unflushed_changes_are_replayed_only_for_their_client() {
    let dir = LogDir::new();
    let first = dir.serving();
    dir.write(&first, 4096, b"flushed");
    let in_flight = dir.entry(&first, &change(0, b"begun"));
    let upto = first.start_flush();
    // It completes during the flush, which therefore may not cover it.
    assert!(in_flight.publish());
    dir.write(&first, 8192, b"accepted");
    first.flushed(upto, None).expect("flushed");
    let zeroed = Change::Zero { at: 1 << 40, len: 1 << 30, allocate: true };
    assert!(dir.entry(&first, &zeroed).publish());
    drop(first);

    let second = dir.daemon();
    assert!(
        second.lock_dead_log(None).unwrap().is_none()
            && second.lock_dead_log(Some(OTHER)).unwrap().is_none()
    );
    let dead = second.lock_dead_log(Some(GUEST)).unwrap().expect("the client has a log");
    assert_eq!(dead.changes, [change(0, b"begun"), change(8192, b"accepted"), zeroed]);
    drop(dead);
    let dead =
        second.lock_dead_log(Some(GUEST)).unwrap().expect("an unfinished replay keeps the log");
    second.join(Some(GUEST), Some(dead), INCARNATION);
    drop(second);
    assert!(replayed_offsets(&dir, GUEST).is_empty(), "a replay would undo later writes");
}

#[test]
fn write_by_another_client_discards_the_dead_log() {
    let dir = LogDir::new();
    let first = dir.serving();
    dir.write(&first, 0, b"accepted");
    drop(first);
    let second = dir.daemon();
    second.join(Some(OTHER), None, INCARNATION);
    dir.write(&second, 0, b"newer");
    assert!(second.lock_dead_log(Some(GUEST)).unwrap().is_none());
    drop(second);
    let dead = dir.daemon().lock_dead_log(Some(OTHER)).unwrap().expect("the client has a log");
    assert_eq!(dead.changes[0], change(0, b"newer"));
}

#[test]
fn a_segment_is_reused_only_when_its_entries_are_durable() {
    let dir = LogDir::new();
    let log = dir.serving();
    let large = vec![3; 1 << 20];
    (0..3).for_each(|n| dir.write(&log, n, &large));
    let first_three = log.start_flush();
    (3..8).for_each(|n| dir.write(&log, n, &large));
    assert!(dir.begin(&log, &change(0, b"more")).unwrap().is_none());
    log.flushed(first_three, None).expect("flushed");
    (8..10).for_each(|n| dir.write(&log, n, &large));
    assert!(dir.begin(&log, &change(0, b"more")).unwrap().is_none(), "the second has entry 3");
    assert_eq!(offsets_now(&dir), Vec::from_iter(3..10));
    flush(&log);
    assert!(!log.divert_direct_write(0, 1 << 20), "the map has all of it");
    dir.write(&log, 4096, b"small");
    assert_eq!(offsets_now(&dir), [4096]);
}

/// A flush covered nothing because the oldest change was in flight. After that change completed, a
/// writer that needed log space waited for another completion, which never came.
#[test]
fn full_log_flushes_changes_that_completed_during_the_last_flush() {
    let dir = LogDir::new();
    let log = dir.serving();
    let large = vec![3; 1 << 20];
    let oldest = dir.begin(&log, &change(0, &large)).unwrap().expect("there is room");
    for n in 1..8 {
        dir.write(&log, n, &large);
    }
    let upto = log.start_flush();
    assert!(oldest.publish());
    log.flushed(upto, None).expect("flushed");
    assert!(dir.begin(&log, &change(0, &large)).unwrap().is_none());
    assert!(log.has_unflushed());
    flush(&log);
    assert!(!log.has_unflushed() && dir.begin(&log, &change(0, &large)).unwrap().is_some());
}

/// A daemon in a container cannot see the VM's process. The next daemon could not match the log to
/// the client, and acknowledged its flush without a replay.
#[test]
fn unidentifiable_client_disables_logging() {
    let dir = LogDir::new();
    let log = dir.serving();
    log.join(None, None, INCARNATION);
    let accepted = change(0, b"accepted");
    assert!(dir.begin(&log, &accepted).is_err(), "it has to be durable");
    log.leave(None);
    assert!(dir.begin(&log, &accepted).unwrap().is_some());
}

#[test]
fn entries_without_data_fill_a_log_too() {
    let dir = LogDir::new();
    let (log, mut count) = (dir.serving(), 0);
    let trim = |at| Change::Zero { at, len: 1, allocate: false };
    while dir.begin(&log, &trim(count)).unwrap().is_some_and(LogEntry::publish) {
        count += 1;
    }
    assert_eq!((count, offsets_now(&dir)), (4 * SEGMENT / 4096, Vec::from_iter(0..count)));
}

#[test]
fn a_change_that_gets_no_memory_leaves_the_other_entries_valid() {
    let dir = LogDir::new();
    let log = dir.serving();
    dir.write(&log, 0, b"accepted");
    dir.faults.is_full.set(true);
    assert!(dir.begin(&log, &change(1, &[1; 1 << 20])).is_err());
    dir.write(&log, 2, b"its memory is allocated");
    assert_eq!(offsets_now(&dir), [0, 2]);
}

/// Its range was overwritten without an entry, and the next daemon replayed the old data.
#[test]
fn an_entry_stays_if_the_header_cannot_drop_it() {
    let dir = LogDir::new();
    let log = dir.serving();
    dir.write(&log, 0, b"accepted");
    dir.faults.is_broken.set(true);
    assert!(log.flushed(log.start_flush(), None).is_err());
    assert!(log.divert_direct_write(0, 4096));
    dir.faults.is_broken.set(false);
    flush(&log);
    assert!(!log.divert_direct_write(0, 4096) && offsets_now(&dir).is_empty());
}

/// A write had failed on a full volume. The next daemon kept replaying it, so the VM could neither
/// read nor discard.
#[test]
fn failed_change_is_not_replayed() {
    let dir = LogDir::new();
    let log = dir.serving();
    dir.write(&log, 0, b"accepted");
    let failed = dir.begin(&log, &change(4096, b"refused")).unwrap().unwrap();
    dir.write(&log, 8192, b"accepted");
    drop(failed);
    drop(log);
    assert_eq!(replayed_offsets(&dir, GUEST), [0, 8192]);
}

/// Each `qemu-img info` is a separate client. After 32 of them the VM dropped out of the header.
#[test]
fn short_lived_clients_do_not_evict_a_vm() {
    let dir = LogDir::new();
    let log = dir.serving();
    for n in 0..500 {
        let visitor = Some(client(100, n));
        log.join(visitor, None, INCARNATION);
        log.leave(visitor);
    }
    dir.write(&log, 0, b"accepted");
    drop(log);
    assert!(replayed_offsets(&dir, client(100, 499)).is_empty());
    assert_eq!(replayed_offsets(&dir, GUEST), [0]);
}

#[test]
fn flush_failure_outlives_its_daemon() {
    let dir = LogDir::new();
    let log = dir.serving();
    log.set_lost_writes();
    log.close();
    drop(log);
    for _ in 0..2 {
        let next = dir.daemon();
        let dead = next.lock_dead_log(Some(GUEST)).unwrap().expect("the failure is unreported");
        next.join(Some(GUEST), Some(dead), INCARNATION);
    }
    let last = dir.daemon();
    let dead = last.lock_dead_log(Some(GUEST)).unwrap().expect("the failure is unreported");
    last.join(Some(GUEST), Some(dead), INCARNATION);
    let arrivals = [0, 0, 5].map(|seconds| START + Duration::from_secs(seconds));
    assert_eq!(
        arrivals.map(|at| last.report_lost_writes(&[Some(GUEST)], at..at)),
        [true, false, false]
    );
    drop(last);
    assert!(
        !dir.daemon()
            .lock_dead_log(Some(GUEST))
            .unwrap()
            .expect("the log exists")
            .header
            .has_lost_writes
    );
}

/// The first VM to flush took the error, and the other never learnt of it.
#[test]
fn each_client_learns_of_a_failed_flush_even_after_its_export_has_ended() {
    let log = LogDir::new().serving();
    log.join(Some(LIVING), None, INCARNATION);
    log.set_lost_writes();
    let fails = |client| log.report_lost_writes(&[Some(client)], START..START);
    assert_eq!([GUEST, GUEST, OTHER, LIVING].map(fails), [true, false, false, true]);
    [GUEST, LIVING].into_iter().for_each(|client| log.leave(Some(client)));
    log.close();
    assert!(log.owns_file(), "its mount keeps only such a log");
    log.join(Some(LIVING), None, INCARNATION);
    assert!(fails(LIVING));
}

/// Another VM writes to the disk before the dead daemon's client has reconnected.
#[test]
fn reconnect_after_another_writer_is_refused() {
    let dir = LogDir::new();
    let late = Some(LIVING);
    dir.daemon().join(late, None, INCARNATION);
    let second = dir.daemon();
    second.join(Some(OTHER), None, INCARNATION);
    assert!(!second.is_refused(late).unwrap(), "nothing was written");
    dir.write(&second, 0, b"newer");
    assert!(second.is_refused(late).unwrap() && second.lock_dead_log(late).unwrap().is_none());
    drop(second);
    let third = dir.daemon();
    assert!(third.is_refused(late).unwrap(), "this daemon knows it, too");
    assert_eq!(
        third
            .lock_dead_log(Some(OTHER))
            .unwrap()
            .expect("the client has a log")
            .header
            .incarnations,
        [INCARNATION]
    );
}

/// Two mounts exported the same file. The first daemon died, a client of the second wrote, and the
/// waiting VM's log was deleted, so its next flush succeeded despite lost writes. A third daemon
/// could not detect this either, because the second owned the log's name.
#[test]
fn reconnect_after_a_write_through_another_mount_is_refused() {
    type Write = fn(&LogDir, &Rc<RedoLog>);
    let (copied, direct): (Write, Write) = (
        |dir, log| dir.write(log, 0, b"newer"),
        |_, log| assert!(!log.divert_direct_write(0, 4096)),
    );
    for write_newer in [copied, direct] {
        let (dir, vm) = (LogDir::new(), Some(LIVING));
        let [first, second] = [dir.daemon(), dir.daemon()];
        first.join(vm, None, INCARNATION);
        dir.write(&first, 0, b"accepted");
        second.join(Some(OTHER), None, INCARNATION);
        assert!(dir.begin(&second, &change(0, b"durable")).is_err());
        drop(first);
        assert!(second.dead_log_lists(vm).unwrap() && !second.is_refused(vm).unwrap());
        write_newer(&dir, &second);
        let third = dir.daemon();
        assert!(third.is_refused(vm).unwrap() && third.lock_dead_log(vm).unwrap().is_none());
        second.close();
        drop(second);
        assert!(third.is_refused(vm).unwrap(), "the refusal outlives the daemon");
    }
}

/// Another mount must not take a log over during its replay.
#[test]
fn log_is_locked_during_replay() {
    let (dir, vm) = (LogDir::new(), Some(LIVING));
    let first = dir.daemon();
    first.join(vm, None, INCARNATION);
    dir.write(&first, 0, b"accepted");
    drop(first);
    let [second, other] = [dir.daemon(), dir.daemon()];
    let dead = second.lock_dead_log(vm).unwrap().expect("the client has a log");
    other.join(Some(OTHER), None, INCARNATION);
    assert!(dir.begin(&other, &change(0, b"durable")).is_err());
    assert!(other.lock_dead_log(vm).unwrap().is_none());
    second.join(vm, Some(dead), INCARNATION);
    assert!(!second.is_refused(vm).unwrap());
}

/// A VM may find another file at its socket when it reconnects.
#[test]
fn client_is_bound_to_its_file_until_it_disconnects() {
    let dir = LogDir::new();
    drop(dir.serving());
    let [own, other] = ["f", "g"].map(Path::new);
    let waits = |log: Option<&Path>, client| had_another_file(&dir.machine, log, client).unwrap();
    assert!(waits(Some(other), GUEST) && waits(None, GUEST));
    assert!(!waits(Some(own), GUEST), "it waits for this file");
    assert!(!waits(Some(other), OTHER));
    assert!(!waits(Some(other), Client { socket: 2, ..GUEST }), "a second disk");
    let next = dir.daemon();
    let dead = next.lock_dead_log(Some(GUEST)).unwrap().expect("the client has a log");
    next.join(Some(GUEST), Some(dead), INCARNATION);
    next.leave(Some(GUEST));
    assert!(!waits(Some(other), GUEST));
}

#[test]
fn a_death_at_any_step_leaves_whole_entries_that_are_not_durable() {
    let [old, new] = [change(0, &[1; 5000]), change(8192, &[2; 6000])];
    let mut seen = Vec::new();
    for changes in 0..8 {
        let dir = LogDir::new();
        let log = dir.serving();
        assert!(dir.entry(&log, &old).publish());
        dir.faults.changes_left.set(changes);
        flush(&log);
        assert!(log.begin(&new).unwrap().unwrap().publish(), "in the memory of the old one");
        drop(log);
        seen.push(dir.daemon().lock_dead_log(Some(GUEST)).unwrap().unwrap().changes);
    }
    seen.dedup();
    assert_eq!(seen, [vec![old], vec![], vec![new]]);
}

/// The writes complete in another order than that of their entries, and one during the flush.
#[test]
fn a_flush_drops_the_entries_that_have_overtaken_a_slow_one_from_the_oldest_on() {
    let mut seen = Vec::new();
    for changes in 0..4 {
        let dir = LogDir::new();
        let log = dir.serving();
        let [_slow, first, second, third] =
            [0, 1, 2, 3].map(|at| dir.entry(&log, &change(at, b"x")));
        assert!(second.publish() && first.publish());
        let flush = log.start_flush();
        assert!(third.publish());
        dir.faults.changes_left.set(changes);
        log.flushed(flush, None).expect("flushed");
        seen.push(offsets_now(&dir));
    }
    seen.dedup();
    assert_eq!(seen, [vec![1, 2, 3], vec![2, 3], vec![3]]);
}

#[test]
fn a_flush_leaves_an_entry_that_has_the_memory_of_one_that_a_later_flush_has_dropped() {
    let dir = LogDir::new();
    let log = dir.serving();
    let slow = dir.entry(&log, &change(0, b"slow"));
    dir.write(&log, 1, b"fast");
    let earlier = log.start_flush();
    assert!(slow.publish());
    flush(&log);
    (2..4).for_each(|at| dir.write(&log, at, b"new"));
    log.flushed(earlier, None).expect("flushed");
    assert_eq!(offsets_now(&dir), [2, 3]);
}

#[test]
fn clean_shutdown_leaves_no_log() {
    let dir = LogDir::new();
    let log = dir.serving();
    dir.write(&log, 0, b"accepted");
    assert!(!log.divert_direct_write(1 << 40, 4096) && log.divert_direct_write(4096, 4096));
    let all = Change::Zero { at: 0, len: 1 << 44, allocate: false };
    assert!(dir.entry(&log, &all).publish());
    assert!(log.divert_direct_write(1 << 40, 4096));
    log.close();
    assert!(dir.has("f"), "it is unflushed");
    flush(&log);
    log.close();
    dir.write(&log, 0, b"for the next client");
    log.forget();
    drop(log);
    assert!(dir.daemon().lock_dead_log(Some(GUEST)).unwrap().is_none());
}

/// The requests of an export that was ended by force may outlast the unmount.
#[test]
fn a_change_that_outlasts_its_log_does_not_count_as_logged() {
    let dir = LogDir::new();
    let log = dir.serving();
    let entry = dir.entry(&log, &change(0, b"late"));
    log.forget();
    assert!(!entry.publish());
    drop(log);
    assert!(dir.daemon().lock_dead_log(Some(GUEST)).unwrap().is_none());
}

#[test]
fn sweep_keeps_only_logs_with_a_live_client_or_daemon() {
    let dir = LogDir::new();
    let log = dir.daemon();
    log.join(Some(GUEST), None, INCARNATION);
    dir.write(&log, 0, b"accepted");
    log.join(Some(LIVING), None, INCARNATION);
    assert!(dir.daemon().lock_dead_log(Some(GUEST)).unwrap().is_none(), "its daemon lives");
    drop(log);
    sweep(&dir.machine);
    assert!(dir.daemon().lock_dead_log(Some(GUEST)).unwrap().is_some());
    let other = dir.daemon_of("g");
    other.join(Some(OTHER), None, INCARNATION);
    dir.write(&other, 0, b"accepted");
    sweep(&dir.machine);
    assert!(dir.has("g"), "a live daemon may get new clients");
    drop(other);
    sweep(&dir.machine);
    assert!(!dir.has("g") && dir.has("f"));
}
