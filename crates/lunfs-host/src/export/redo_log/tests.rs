//! Redo logs in a scratch directory. Dropping a log stands for the death of its daemon.

use std::os::unix::fs::MetadataExt as _;

use futures_util::FutureExt as _;
use lunfs_format::{Incarnation, SlotNo};

use super::append::{CHUNKS_MAX, INDEX_MAX};
use super::*;
use crate::scratch::block_on;
use crate::sys::identity::process_start;

const GUEST: Client = client(7, 700);
const OTHER: Client = client(7, 701);
const INCARNATION: Holder = Holder { slot: SlotNo(3), incarnation: Incarnation(5) };

const fn client(pid: u64, start: u64) -> Client {
    Client { pid, start, socket: 1 }
}

struct LogDir(PathBuf);

impl LogDir {
    fn new() -> LogDir {
        let unique = u64::from_le_bytes(crate::sys::rng::random_bytes());
        LogDir(Path::new("/dev/shm").join(format!("lunfs-unflushed-{unique:016x}")))
    }

    fn daemon(&self) -> RedoLog {
        RedoLog::new(self.0.join("f"))
    }

    /// A daemon that has admitted the guest.
    fn serving(&self) -> RedoLog {
        let log = self.daemon();
        log.join(Some(GUEST), None, INCARNATION);
        log
    }

    fn file(&self) -> File {
        File::options().read(true).write(true).open(self.0.join("f")).unwrap()
    }
}

impl Drop for LogDir {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.0));
    }
}

fn change(at: u64, bytes: &[u8]) -> Change {
    Change::Write { at, bytes: Bytes::copy_from_slice(bytes) }
}

/// Writes the queued entries.
fn append(log: &RedoLog) {
    assert!(log.try_start_appending() && !log.try_start_appending());
    block_on(log.append_queued());
}

fn begin(log: &RedoLog, change: &Change) -> io::Result<Option<u64>> {
    log.begin(change).inspect(|_| append(log))
}

fn write(log: &RedoLog, at: u64, bytes: &[u8]) {
    let sequence = begin(log, &change(at, bytes)).unwrap().expect("there is room");
    log.end(sequence, true);
}

fn flush(log: &RedoLog) {
    log.flushed(log.start_flush(), None);
}

/// A client whose process lives for as long as the test.
fn living() -> Client {
    let me = std::process::id();
    client(me.into(), process_start(me).unwrap().unwrap())
}

/// The offsets of the changes that the next daemon would replay for this client.
fn replayed_offsets(dir: &LogDir, client: Client) -> Vec<u64> {
    let dead = dir.daemon().lock_dead_log(Some(client));
    dead.iter().flat_map(|dead| &dead.entries).map(|entry| entry.at).collect()
}

/// The same if the guest's daemon died now.
fn offsets_now(dir: &LogDir) -> Vec<u64> {
    fs::copy(dir.0.join("f"), dir.0.join("copy")).unwrap();
    let dead = read(&dir.0.join("copy"), GUEST).unwrap().expect("the guest has a log");
    dead.entries.iter().map(|entry| entry.at).collect()
}

#[test]
fn unflushed_changes_are_replayed_only_for_their_client() {
    let dir = LogDir::new();
    let first = dir.serving();
    write(&first, 4096, b"flushed");
    let in_flight = begin(&first, &change(0, b"begun")).unwrap().unwrap();
    let upto = first.start_flush();
    // It completes during the flush, which therefore may not cover it.
    first.end(in_flight, true);
    write(&first, 8192, b"accepted");
    first.flushed(upto, None);
    let zeroed = Change::Zero { at: 1 << 40, len: 1 << 30, allocate: true };
    first.end(begin(&first, &zeroed).unwrap().unwrap(), true);
    drop(first);

    let second = dir.daemon();
    assert!(second.lock_dead_log(None).is_none() && second.lock_dead_log(Some(OTHER)).is_none());
    let dead = second.lock_dead_log(Some(GUEST)).expect("the client has a log");
    let changes: Vec<_> = dead.entries.iter().map(Entry::change).collect();
    assert_eq!(changes, [change(0, b"begun"), change(8192, b"accepted"), zeroed]);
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
    write(&first, 0, b"accepted");
    drop(first);
    let second = dir.daemon();
    second.join(Some(OTHER), None, INCARNATION);
    write(&second, 0, b"newer");
    assert!(second.lock_dead_log(Some(GUEST)).is_none());
    drop(second);
    let dead = dir.daemon().lock_dead_log(Some(OTHER)).expect("the client has a log");
    assert_eq!(dead.entries[0].change(), change(0, b"newer"));
}

#[test]
fn half_is_reused_only_when_durable() {
    let dir = LogDir::new();
    let log = dir.serving();
    let large = vec![3; 1 << 20];
    let whole = HALF / large.len() as u64 - 1;
    for n in 0..2 * whole {
        write(&log, n, &large);
    }
    let more = change(0, &large);
    assert_eq!(begin(&log, &more).unwrap(), None);
    flush(&log);
    assert!(!log.divert_direct_write(0, 1 << 20), "the map has all of it");
    for n in 100..103 {
        write(&log, n, &large);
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
    let oldest = begin(&log, &change(0, &large)).unwrap().expect("there is room");
    for n in 2..2 * (HALF >> 20) - 1 {
        write(&log, n, &large);
    }
    let upto = log.start_flush();
    log.end(oldest, true);
    log.flushed(upto, None);
    assert_eq!(begin(&log, &change(0, &large)).unwrap(), None);
    assert!(log.has_unflushed());
    flush(&log);
    assert!(begin(&log, &change(0, &large)).unwrap().is_some() && !log.has_unflushed());
}

/// A daemon in a container cannot see the VM's process. The next daemon could not match the log to
/// the client, and acknowledged its flush without a replay.
#[test]
fn unidentifiable_client_disables_logging() {
    let dir = LogDir::new();
    let log = dir.serving();
    log.join(None, None, INCARNATION);
    let accepted = change(0, b"accepted");
    assert!(begin(&log, &accepted).is_err(), "it has to be durable");
    log.leave(None);
    assert!(begin(&log, &accepted).unwrap().is_some());
}

/// Guest data that resembled an entry ended up directly after a real one and was replayed. That let
/// an unprivileged guest user write anywhere on the disk.
#[test]
fn guest_data_cannot_forge_an_entry() {
    let dir = LogDir::new();
    let log = dir.serving();
    write(&log, 0, b"some");
    let forged = [4, 0, 1 << 20, 8, 0, 4].map(u64::to_le_bytes).concat();
    write(&log, 4096, &forged);
    flush(&log);
    // This entry ends where the forged one starts.
    write(&log, 8192, &[5; 4 + ENTRY_HEADER]);
    drop(log);
    assert_eq!(replayed_offsets(&dir, GUEST), [8192]);
}

fn queue(log: &RedoLog, at: u64, bytes: &[u8]) -> u64 {
    log.begin(&change(at, bytes)).unwrap().expect("there is room")
}

#[test]
fn a_change_waits_for_its_entry_and_a_flush_keeps_its_place() {
    let dir = LogDir::new();
    let log = dir.serving();
    write(&log, 0, &[1; 2 << 20]);
    let queued = [queue(&log, 1, &[2; 1 << 20]), queue(&log, 2, b"small")];
    let outcomes = || queued.map(|sequence| log.wait_until_appended(sequence).now_or_never());
    assert!(log.divert_direct_write(0, 4096));
    flush(&log);
    assert_eq!(outcomes(), [None; 2]);
    append(&log);
    assert_eq!(outcomes(), [Some(true); 2]);
    drop(log);
    assert_eq!(replayed_offsets(&dir, GUEST), [1, 2]);
}

#[test]
fn a_long_queue_is_appended_in_order_across_both_halves() {
    let dir = LogDir::new();
    let log = dir.serving();
    for n in 0..1000 {
        queue(&log, n, &vec![3; if n < 900 { 10 } else { 700_000 }]);
    }
    append(&log);
    drop(log);
    assert_eq!(replayed_offsets(&dir, GUEST), Vec::from_iter(0..1000));
}

/// Recovery stops at a torn entry, so later entries of its half would be acknowledged and lost.
#[test]
fn no_entry_counts_as_logged_behind_one_that_could_not_be_written() {
    let dir = LogDir::new();
    let log = dir.serving();
    let is_logged = |sequence| log.wait_until_appended(sequence).now_or_never().unwrap();
    let before = begin(&log, &change(0, b"accepted")).unwrap().unwrap();
    let mut failed = vec![queue(&log, 1, &[1; 1 << 20]), queue(&log, 2, b"next batch")];
    let read_only = Arc::new(File::open(log.path()).unwrap());
    let writable = log.state.borrow_mut().file.replace(read_only);
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.max_blocking_threads(1).build().unwrap();
    // Keeps the only thread busy until another entry is queued, and the file is writable again.
    let (repaired, wait) = std::sync::mpsc::channel::<()>();
    runtime.spawn_blocking(move || wait.recv());
    let repair = async {
        log.state.borrow_mut().file = writable;
        failed.push(queue(&log, 2, b"queued meanwhile"));
        drop(repaired);
    };
    runtime.block_on(async { tokio::join!(biased; log.append_queued(), repair) });
    let after = begin(&log, &change(3, b"other half")).unwrap().unwrap();
    assert!(is_logged(before) && !failed.into_iter().any(is_logged) && is_logged(after));
    assert_eq!(offsets_now(&dir), [0, 3]);
    (before..=after).for_each(|sequence| log.end(sequence, true));
    flush(&log);
    (0..70).for_each(|n| write(&log, n, &[4; 1 << 20]));
    assert_eq!(offsets_now(&dir), Vec::from_iter(0..70), "a flush makes the half usable again");
}

#[test]
fn flush_frees_log_memory() {
    let dir = LogDir::new();
    let log = dir.serving();
    let used = || dir.file().metadata().unwrap().blocks() * 512;
    for n in 0..8 {
        write(&log, n << 20, &[1; 1 << 20]);
    }
    assert!(used() > 8 << 20);
    flush(&log);
    assert!(used() <= 8192);
    write(&log, 4096, b"accepted");
    drop(log);
    assert_eq!(replayed_offsets(&dir, GUEST), [4096]);
}

#[test]
fn the_flush_of_a_full_log_keeps_its_memory_until_the_next_one() {
    let dir = LogDir::new();
    let log = dir.serving();
    let used = || dir.file().metadata().unwrap().blocks() * 512;
    let large = change(0, &[1; 1 << 20]);
    while let Some(sequence) = begin(&log, &large).unwrap() {
        log.end(sequence, true);
    }
    flush(&log);
    write(&log, 4096, &[2; 1 << 20]);
    assert!(used() > 120 << 20);
    assert_eq!(offsets_now(&dir), [4096], "the old entries behind it do not count");
    flush(&log);
    assert!(used() <= 3 * 4096, "the header, and the last page of each half");
}

/// When a half was exactly full, the next entry overlapped the first of the other half, and all
/// later acknowledged writes were lost.
#[test]
fn a_half_may_be_full_to_the_last_byte() {
    let dir = LogDir::new();
    let log = dir.serving();
    let large = vec![3; (1 << 20) - ENTRY_HEADER - ENTRY_TRAILER];
    for n in 0..64 {
        write(&log, n, &large);
    }
    write(&log, 64, b"small");
    write(&log, 65, &large);
    drop(log);
    assert_eq!(replayed_offsets(&dir, GUEST), (0..66).collect::<Vec<_>>());
}

/// A write had failed on a full volume. The next daemon kept replaying it, so the VM could neither
/// read nor discard.
#[test]
fn failed_change_is_not_replayed() {
    let dir = LogDir::new();
    let log = dir.serving();
    write(&log, 0, b"accepted");
    let failed = begin(&log, &change(4096, b"refused")).unwrap().unwrap();
    write(&log, 8192, b"accepted");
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
    write(&log, 0, b"accepted");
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
    assert!(last.take_lost_writes() && !last.take_lost_writes());
    drop(last);
    assert!(
        !dir.daemon().lock_dead_log(Some(GUEST)).expect("the log exists").header.has_lost_writes
    );
}

/// Another VM writes to the disk before the dead daemon's client has reconnected.
#[test]
fn reconnect_after_another_writer_is_refused() {
    let dir = LogDir::new();
    let late = Some(living());
    dir.daemon().join(late, None, INCARNATION);
    let second = dir.daemon();
    second.join(Some(OTHER), None, INCARNATION);
    assert!(!second.is_refused(late), "nothing was written");
    write(&second, 0, b"newer");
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
    type Write = fn(&RedoLog);
    let (copied, direct): (Write, Write) =
        (|log| write(log, 0, b"newer"), |log| assert!(!log.divert_direct_write(0, 4096)));
    for write_newer in [copied, direct] {
        let (dir, vm) = (LogDir::new(), Some(living()));
        let [first, second] = [dir.daemon(), dir.daemon()];
        first.join(vm, None, INCARNATION);
        write(&first, 0, b"accepted");
        second.join(Some(OTHER), None, INCARNATION);
        assert!(begin(&second, &change(0, b"durable")).is_err());
        drop(first);
        assert!(second.dead_log_lists(vm) && !second.is_refused(vm));
        write_newer(&second);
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
    let (dir, vm) = (LogDir::new(), Some(living()));
    let first = dir.daemon();
    first.join(vm, None, INCARNATION);
    write(&first, 0, b"accepted");
    drop(first);
    let [second, other] = [dir.daemon(), dir.daemon()];
    let dead = second.lock_dead_log(vm).expect("the client has a log");
    other.join(Some(OTHER), None, INCARNATION);
    assert!(begin(&other, &change(0, b"durable")).is_err());
    assert!(other.lock_dead_log(vm).is_none());
    second.join(vm, Some(dead), INCARNATION);
    assert!(!second.is_refused(vm));
}

/// Version 0.1.0 reads and writes logs in the same directory.
#[test]
fn older_versions_ignore_the_change_time() {
    let header =
        Header { incarnations: vec![INCARNATION], durable_ctime: u64::MAX, ..Header::default() };
    let bytes = header.encode(1, 2);
    assert_eq!(Header::decode(&bytes, 1), Some((header, 2)));
    let at = 8 * (4 + 2 * 63);
    assert_eq!(bytes[at..at + 16], [[0xff; 8], [0; 8]].concat(), "it is of incarnation 0");
}

/// A VM may find another file at its socket when it reconnects.
#[test]
fn client_is_bound_to_its_file_until_it_disconnects() {
    let dir = LogDir::new();
    drop(dir.serving());
    let [own, other] = ["f", "g"].map(|name| dir.0.join(name));
    let waits = |log: Option<&Path>, client| had_another_file(&dir.0, log, client);
    assert!(waits(Some(&other), GUEST) && waits(None, GUEST));
    assert!(!waits(Some(&own), GUEST), "it waits for this file");
    assert!(!waits(Some(&other), OTHER));
    assert!(!waits(Some(&other), Client { socket: 2, ..GUEST }), "a second disk");
    let next = dir.daemon();
    let dead = next.lock_dead_log(Some(GUEST)).expect("the client has a log");
    next.join(Some(GUEST), Some(dead), INCARNATION);
    next.leave(Some(GUEST));
    assert!(!waits(Some(&other), GUEST));
}

#[test]
fn a_discard_of_everything_takes_little_memory() {
    let dir = LogDir::new();
    let log = dir.serving();
    for n in 0..1000 {
        let zeroed = Change::Zero { at: n << 27, len: 1 << 27, allocate: false };
        log.end(begin(&log, &zeroed).unwrap().unwrap(), true);
    }
    assert!(log.state.borrow().chunks.len() <= INDEX_MAX + CHUNKS_MAX as usize);
    assert!(log.divert_direct_write(0, 4096) && log.divert_direct_write(999 << 27, 4096));
    flush(&log);
    assert!(!log.divert_direct_write(0, 4096));
}

#[test]
fn torn_entry_is_not_replayed() {
    let dir = LogDir::new();
    let log = dir.serving();
    write(&log, 0, &[1; 5000]);
    write(&log, 8192, &[2; 5000]);
    drop(log);
    let file = dir.file();
    file.set_len(file.metadata().unwrap().len() - 1).unwrap();
    assert_eq!(replayed_offsets(&dir, GUEST), [0]);
    file.set_len(20).unwrap();
    assert!(dir.daemon().lock_dead_log(Some(GUEST)).is_none());
}

#[test]
fn clean_shutdown_leaves_no_log() {
    let dir = LogDir::new();
    let log = dir.serving();
    write(&log, 0, b"accepted");
    assert!(
        !log.divert_direct_write(1 << 40, 4096) && !log.is_flush_due(),
        "no write was diverted"
    );
    assert!(log.divert_direct_write(4096, 4096) && log.is_flush_due());
    let all = Change::Zero { at: 0, len: 1 << 44, allocate: false };
    log.end(begin(&log, &all).unwrap().unwrap(), true);
    assert!(log.divert_direct_write(1 << 40, 4096));
    log.close();
    assert!(dir.0.join("f").exists(), "it is unflushed");
    flush(&log);
    log.close();
    write(&log, 0, b"for the next client");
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
    append(&log);
    log.end(sequence, false);
    drop(log);
    assert!(dir.daemon().lock_dead_log(Some(GUEST)).is_none());
}

#[test]
fn sweep_keeps_only_logs_with_a_live_client_or_daemon() {
    let dir = LogDir::new();
    let log = dir.daemon();
    log.join(Some(GUEST), None, INCARNATION);
    write(&log, 0, b"accepted");
    log.join(Some(living()), None, INCARNATION);
    assert!(dir.daemon().lock_dead_log(Some(GUEST)).is_none(), "its daemon lives");
    drop(log);
    sweep(&dir.0);
    assert!(dir.daemon().lock_dead_log(Some(GUEST)).is_some());
    let other = RedoLog::new(dir.0.join("g"));
    other.join(Some(client(std::process::id().into(), 1)), None, INCARNATION);
    write(&other, 0, b"accepted");
    sweep(&dir.0);
    assert!(dir.0.join("g").exists(), "a live daemon may get new clients");
    drop(other);
    sweep(&dir.0);
    assert!(!dir.0.join("g").exists() && dir.0.join("f").exists());
}
