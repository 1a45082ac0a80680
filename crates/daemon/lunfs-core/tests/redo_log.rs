//! Redo logs on a machine in memory. Dropping a log stands for the death of its daemon.

use std::io;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{Either, select};
use lunfs_core::env::{Bytes, Instant};
use lunfs_core::export::machine::{Client, Machine, Open};
use lunfs_core::export::redo_log::{Change, LogLocation, RedoLog, had_another_file, sweep};
use lunfs_core::export::{Attachment, BlockFile, Writable};
use lunfs_format::{Holder, Incarnation, SlotNo};
use lunfs_testkit::MemoryMachine;

use crate::support;
use crate::support::exports::Tasks;

const GUEST: Client = client(7, 700);
const OTHER: Client = client(7, 701);
/// The only client whose process runs.
const LIVING: Client = client(8, 800);
const INCARNATION: Holder = Holder { slot: SlotNo(3), incarnation: Incarnation(5) };
/// Sizes of a half, and of an entry without its data.
const HALF: u64 = 4 << 20;
const ENTRY: usize = 40;
const START: Instant = Instant(0);

const fn client(pid: u64, start: u64) -> Client {
    Client { pid, start, socket: 1 }
}

struct LogDir {
    machine: Rc<dyn Machine>,
    tasks: Rc<Tasks>,
}

impl LogDir {
    fn new() -> LogDir {
        let (machine, tasks) = (MemoryMachine::new([9; 16], HALF), Rc::<Tasks>::default());
        machine.processes.borrow_mut().insert(LIVING.pid);
        LogDir { machine: machine.seen_by(Rc::<Tasks>::clone(&tasks)), tasks }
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
        self.machine.logs().contains(&name.into())
    }

    /// Writes the queued entries.
    fn append(&self) {
        while !self.tasks.waiting.borrow().is_empty() {
            self.tasks.step();
        }
    }

    fn begin(&self, log: &Rc<RedoLog>, change: &Change) -> io::Result<Option<u64>> {
        log.begin(change).inspect(|_| self.append())
    }

    fn write(&self, log: &Rc<RedoLog>, at: u64, bytes: &[u8]) {
        let sequence = self.begin(log, &change(at, bytes)).ok().flatten().expect("there is room");
        log.end(sequence, true);
    }
}

fn change(at: u64, bytes: &[u8]) -> Change {
    Change::Write { at, bytes: Bytes::copy_from_slice(bytes) }
}

fn flush(log: &RedoLog) {
    log.flushed(log.start_flush(START), None);
}

/// The offsets of the changes that the next daemon would replay for this client.
fn replayed_offsets(dir: &LogDir, client: Client) -> Vec<u64> {
    let dead = dir.daemon().lock_dead_log(Some(client));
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
    let in_flight = dir.begin(&first, &change(0, b"begun")).unwrap().unwrap();
    let upto = first.start_flush(START);
    // It completes during the flush, which therefore may not cover it.
    first.end(in_flight, true);
    dir.write(&first, 8192, b"accepted");
    first.flushed(upto, None);
    let zeroed = Change::Zero { at: 1 << 40, len: 1 << 30, allocate: true };
    first.end(dir.begin(&first, &zeroed).unwrap().unwrap(), true);
    drop(first);

    let second = dir.daemon();
    assert!(second.lock_dead_log(None).is_none() && second.lock_dead_log(Some(OTHER)).is_none());
    let dead = second.lock_dead_log(Some(GUEST)).expect("the client has a log");
    assert_eq!(dead.changes, [change(0, b"begun"), change(8192, b"accepted"), zeroed]);
    drop(dead);
    let dead = second.lock_dead_log(Some(GUEST)).expect("an unfinished replay keeps the log");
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
    assert!(second.lock_dead_log(Some(GUEST)).is_none());
    drop(second);
    let dead = dir.daemon().lock_dead_log(Some(OTHER)).expect("the client has a log");
    assert_eq!(dead.changes[0], change(0, b"newer"));
}

#[test]
fn half_is_reused_only_when_durable() {
    let dir = LogDir::new();
    let log = dir.serving();
    let large = vec![3; 1 << 20];
    let whole = HALF / large.len() as u64 - 1;
    for n in 0..2 * whole {
        dir.write(&log, n, &large);
    }
    let more = change(0, &large);
    assert_eq!(dir.begin(&log, &more).unwrap(), None);
    flush(&log);
    assert!(!log.divert_direct_write(0, 1 << 20), "the map has all of it");
    for n in 100..103 {
        dir.write(&log, n, &large);
    }
    drop(log);
    assert_eq!(replayed_offsets(&dir, GUEST), [100, 101, 102]);
}

/// A flush covered nothing because the oldest change was in flight. After that change completed, a
/// writer that needed log space waited for another completion, which never came.
#[test]
fn full_log_flushes_changes_that_completed_during_the_last_flush() {
    let dir = LogDir::new();
    let log = dir.serving();
    let large = vec![3; 1 << 20];
    let oldest = dir.begin(&log, &change(0, &large)).unwrap().expect("there is room");
    for n in 2..2 * (HALF >> 20) - 1 {
        dir.write(&log, n, &large);
    }
    let upto = log.start_flush(START);
    log.end(oldest, true);
    log.flushed(upto, None);
    assert_eq!(dir.begin(&log, &change(0, &large)).unwrap(), None);
    assert!(log.has_unflushed());
    flush(&log);
    assert!(dir.begin(&log, &change(0, &large)).unwrap().is_some() && !log.has_unflushed());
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

/// Guest data that resembled an entry ended up directly after a real one and was replayed. That let
/// an unprivileged guest user write anywhere on the disk.
#[test]
fn guest_data_cannot_forge_an_entry() {
    let dir = LogDir::new();
    let log = dir.serving();
    dir.write(&log, 0, b"some");
    let forged = [4, 0, 1 << 20, 8, 0, 4].map(u64::to_le_bytes).concat();
    dir.write(&log, 4096, &forged);
    flush(&log);
    // This entry ends where the forged one starts.
    dir.write(&log, 8192, &[5; 4 + 32]);
    drop(log);
    assert_eq!(replayed_offsets(&dir, GUEST), [8192]);
}

fn queue(log: &Rc<RedoLog>, at: u64, bytes: &[u8]) -> u64 {
    log.begin(&change(at, bytes)).ok().flatten().expect("there is room")
}

#[test]
fn a_change_waits_for_its_entry_and_a_flush_keeps_its_place() {
    let dir = LogDir::new();
    let log = dir.serving();
    dir.write(&log, 0, &[1; 2 << 20]);
    let queued = [queue(&log, 1, &[2; 1 << 20]), queue(&log, 2, b"small")];
    let outcomes = || queued.map(|sequence| log.wait_until_appended(sequence).now_or_never());
    assert!(log.divert_direct_write(0, 4096));
    flush(&log);
    assert_eq!(outcomes(), [None; 2]);
    dir.append();
    assert_eq!(outcomes(), [Some(true); 2]);
    drop(log);
    assert_eq!(replayed_offsets(&dir, GUEST), [1, 2]);
}

#[test]
fn a_long_queue_is_appended_in_order_across_both_halves() {
    let dir = LogDir::new();
    let log = dir.serving();
    for n in 0..1000 {
        queue(&log, n, &vec![3; if n < 900 { 10 } else { 70_000 }]);
    }
    dir.append();
    drop(log);
    assert_eq!(replayed_offsets(&dir, GUEST), Vec::from_iter(0..1000));
}

#[test]
fn a_change_that_the_volume_has_is_acknowledged_only_with_its_entry() {
    let (dir, (env, time)) = (LogDir::new(), support::env(1 << 30));
    support::block_on(&time, async {
        support::mkfs(&env).await;
        let volume = support::mount(&env, "a").await;
        support::then_unmount(&volume, async {
            let (id, log) = (support::disks::disk(&volume, "d", 1 << 20).await, dir.daemon());
            let writable = Some(Writable { redo_log: Rc::clone(&log), writer_lock: Some(1) });
            let file = BlockFile::open(&volume, &dir.machine, id, writable).await.unwrap();
            file.enter(Some(GUEST), Attachment::Client).await.unwrap();
            support::disks::put(&volume, id, 0, &[7; 4096]).await;
            let mut zeroing = file.zero(0, 4096, false);
            let second = env.clock.sleep(Duration::from_secs(1));
            assert!(matches!(select(&mut zeroing, second).await, Either::Right(_)));
            assert_eq!(volume.data.read(id, 0, 1).await.unwrap(), [0], "the volume has it");
            dir.append();
            zeroing.await.unwrap();
            assert!(log.has_unflushed(), "it was not flushed instead");
            file.exit(Some(GUEST)).await;
        })
        .await;
    });
}

/// Recovery stops at a torn entry, so later entries of its half would be acknowledged and lost.
#[test]
fn no_entry_counts_as_logged_behind_one_that_could_not_be_written() {
    let dir = LogDir::new();
    let log = dir.serving();
    let is_logged = |sequence| log.wait_until_appended(sequence).now_or_never().unwrap();
    let before = dir.begin(&log, &change(0, b"accepted")).unwrap().unwrap();
    let mut failed = vec![queue(&log, 1, &[1; 1 << 20]), queue(&log, 2, b"next batch")];
    dir.tasks.fails_next_append.set(true);
    dir.tasks.step();
    failed.push(queue(&log, 2, b"queued meanwhile"));
    dir.append();
    let after = dir.begin(&log, &change(3, b"other half")).unwrap().unwrap();
    assert!(is_logged(before) && !failed.into_iter().any(is_logged) && is_logged(after));
    assert_eq!(offsets_now(&dir), [0, 3]);
    (before..=after).for_each(|sequence| log.end(sequence, true));
    flush(&log);
    (0..6).for_each(|n| dir.write(&log, n, &[4; 1 << 20]));
    assert_eq!(offsets_now(&dir), Vec::from_iter(0..6), "a flush makes the half usable again");
}

#[test]
fn the_entries_of_a_rewound_half_do_not_count() {
    let dir = LogDir::new();
    let log = dir.serving();
    while let Some(sequence) = dir.begin(&log, &change(0, &[1; 1 << 20])).unwrap() {
        log.end(sequence, true);
    }
    flush(&log);
    dir.write(&log, 4096, &[2; 1 << 20]);
    assert_eq!(offsets_now(&dir), [4096]);
}

/// When a half was exactly full, the next entry overlapped the first of the other half, and all
/// later acknowledged writes were lost.
#[test]
fn a_half_may_be_full_to_the_last_byte() {
    let dir = LogDir::new();
    let log = dir.serving();
    let large = vec![3; (1 << 20) - ENTRY];
    for n in 0..4 {
        dir.write(&log, n, &large);
    }
    dir.write(&log, 4, b"small");
    dir.write(&log, 5, &large);
    drop(log);
    assert_eq!(replayed_offsets(&dir, GUEST), (0..6).collect::<Vec<_>>());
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
    log.end(failed, false);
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
        let dead = next.lock_dead_log(Some(GUEST)).expect("the failure is unreported");
        next.join(Some(GUEST), Some(dead), INCARNATION);
    }
    let last = dir.daemon();
    let dead = last.lock_dead_log(Some(GUEST)).expect("the failure is unreported");
    last.join(Some(GUEST), Some(dead), INCARNATION);
    let arrivals = [0, 0, 5].map(|seconds| START + Duration::from_secs(seconds));
    assert_eq!(
        arrivals.map(|at| last.report_lost_writes(&[Some(GUEST)], at..at)),
        [true, false, false]
    );
    drop(last);
    assert!(
        !dir.daemon().lock_dead_log(Some(GUEST)).expect("the log exists").header.has_lost_writes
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
    assert!(!second.is_refused(late), "nothing was written");
    dir.write(&second, 0, b"newer");
    assert!(second.is_refused(late) && second.lock_dead_log(late).is_none());
    drop(second);
    let third = dir.daemon();
    assert!(third.is_refused(late), "this daemon knows it, too");
    assert_eq!(
        third.lock_dead_log(Some(OTHER)).expect("the client has a log").header.incarnations,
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
        assert!(second.dead_log_lists(vm) && !second.is_refused(vm));
        write_newer(&dir, &second);
        let third = dir.daemon();
        assert!(third.is_refused(vm) && third.lock_dead_log(vm).is_none());
        second.close();
        drop(second);
        assert!(third.is_refused(vm), "the refusal outlives the daemon");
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
    let dead = second.lock_dead_log(vm).expect("the client has a log");
    other.join(Some(OTHER), None, INCARNATION);
    assert!(dir.begin(&other, &change(0, b"durable")).is_err());
    assert!(other.lock_dead_log(vm).is_none());
    second.join(vm, Some(dead), INCARNATION);
    assert!(!second.is_refused(vm));
}

/// A VM may find another file at its socket when it reconnects.
#[test]
fn client_is_bound_to_its_file_until_it_disconnects() {
    let dir = LogDir::new();
    drop(dir.serving());
    let [own, other] = ["f", "g"].map(Path::new);
    let waits = |log: Option<&Path>, client| had_another_file(&dir.machine, log, client);
    assert!(waits(Some(other), GUEST) && waits(None, GUEST));
    assert!(!waits(Some(own), GUEST), "it waits for this file");
    assert!(!waits(Some(other), OTHER));
    assert!(!waits(Some(other), Client { socket: 2, ..GUEST }), "a second disk");
    let next = dir.daemon();
    let dead = next.lock_dead_log(Some(GUEST)).expect("the client has a log");
    next.join(Some(GUEST), Some(dead), INCARNATION);
    next.leave(Some(GUEST));
    assert!(!waits(Some(other), GUEST));
}

#[test]
fn torn_entry_is_not_replayed() {
    let dir = LogDir::new();
    let log = dir.serving();
    dir.write(&log, 0, &[1; 5000]);
    dir.write(&log, 8192, &[2; 5000]);
    drop(log);
    let truncate = |len| dir.machine.open_log(Path::new("f"), Open::Locked)?.unwrap().truncate(len);
    truncate(4096 + 2 * (5000 + ENTRY as u64) - 1).unwrap();
    assert_eq!(replayed_offsets(&dir, GUEST), [0]);
    truncate(20).unwrap();
    assert!(dir.daemon().lock_dead_log(Some(GUEST)).is_none());
}

#[test]
fn clean_shutdown_leaves_no_log() {
    let clock = lunfs_testkit::Time::begin();
    let dir = LogDir::new();
    let log = dir.serving();
    dir.write(&log, 0, b"accepted");
    assert!(
        !log.divert_direct_write(1 << 40, 4096) && !log.is_flush_due(&clock),
        "no write was diverted"
    );
    assert!(log.divert_direct_write(4096, 4096) && log.is_flush_due(&clock));
    let all = Change::Zero { at: 0, len: 1 << 44, allocate: false };
    log.end(dir.begin(&log, &all).unwrap().unwrap(), true);
    assert!(log.divert_direct_write(1 << 40, 4096));
    log.close();
    assert!(dir.has("f"), "it is unflushed");
    flush(&log);
    log.close();
    dir.write(&log, 0, b"for the next client");
    log.forget();
    drop(log);
    assert!(dir.daemon().lock_dead_log(Some(GUEST)).is_none());
}

/// The requests of an export that was ended by force may outlast the unmount.
#[test]
fn a_discarded_log_stays_open_for_changes_in_flight() {
    let dir = LogDir::new();
    let log = dir.serving();
    let sequence = queue(&log, 0, b"late");
    log.forget();
    dir.append();
    log.end(sequence, false);
    drop(log);
    assert!(dir.daemon().lock_dead_log(Some(GUEST)).is_none());
}

#[test]
fn sweep_keeps_only_logs_with_a_live_client_or_daemon() {
    let dir = LogDir::new();
    let log = dir.daemon();
    log.join(Some(GUEST), None, INCARNATION);
    dir.write(&log, 0, b"accepted");
    log.join(Some(LIVING), None, INCARNATION);
    assert!(dir.daemon().lock_dead_log(Some(GUEST)).is_none(), "its daemon lives");
    drop(log);
    sweep(&dir.machine);
    assert!(dir.daemon().lock_dead_log(Some(GUEST)).is_some());
    let other = dir.daemon_of("g");
    other.join(Some(OTHER), None, INCARNATION);
    dir.write(&other, 0, b"accepted");
    sweep(&dir.machine);
    assert!(dir.has("g"), "a live daemon may get new clients");
    drop(other);
    sweep(&dir.machine);
    assert!(!dir.has("g") && dir.has("f"));
}
