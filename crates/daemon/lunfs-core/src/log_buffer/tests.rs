//! The entries and the memory of a log. `tests/redo_log.rs` has what the next daemon finds.

use futures_util::FutureExt as _;

use super::layout::PAGE;
use super::*;

const MIB: u64 = 1 << 20;
const LAYOUT: LogLayout = LogLayout { segments: 6, data_len: MIB };
/// The memory that a segment gets at once.
const STEP: u64 = 256 << 10;

/// A file that keeps no bytes, and notes its changes of memory.
#[derive(Default)]
pub(crate) struct File(Mutex<Notes>);

#[derive(Default)]
pub(crate) struct Notes {
    allocated: Vec<(u64, u64)>,
    freed: Vec<(u64, u64)>,
    is_short_of_space: bool,
    cannot_free: bool,
    /// The core disarms this log while a space is filled.
    pub disarms: Option<Arc<LogBuffer>>,
}

impl File {
    pub fn notes(&self) -> MutexGuard<'_, Notes> {
        self.0.lock().unwrap()
    }
}

impl LogFile for File {
    fn read(&self, _len_max: u64) -> io::Result<Vec<u8>> {
        Ok(Vec::new())
    }

    fn write(&self, _at: u64, _bytes: &[u8]) -> io::Result<()> {
        Ok(())
    }

    fn allocate(&self, at: u64, len: u64) -> io::Result<()> {
        self.notes().allocated.push((at, len));
        Ok(())
    }

    fn fill(&self, _at: u64, _bytes: &[u8]) {
        self.notes().disarms.take().map(|log| log.disarm());
    }

    fn copy(&self, at: u64, bytes: &mut [u8]) {
        bytes.fill((at >> 12) as u8 % 128);
    }

    fn publish(&self, _at: u64, _word: u64) {}

    fn truncate(&self, _len: u64) -> io::Result<()> {
        Ok(())
    }

    fn free(&self, at: u64, len: u64) -> io::Result<()> {
        let mut notes = self.notes();
        notes.freed.push((at, len));
        if notes.cannot_free { Err(io::ErrorKind::Other.into()) } else { Ok(()) }
    }

    fn is_short_of_space(&self) -> io::Result<bool> {
        Ok(self.notes().is_short_of_space)
    }
}

pub(crate) fn armed() -> (Arc<LogBuffer>, Arc<File>) {
    let log = Arc::<LogBuffer>::default();
    let file = Arc::<File>::default();
    log.attach(Arc::<File>::clone(&file), LAYOUT, 1 << 60);
    log.arm();
    (log, file)
}

pub(super) fn space(log: &Arc<LogBuffer>, len: u64) -> Space {
    log.reserve(len).unwrap().expect("there is room")
}

pub(super) fn begin(log: &Arc<LogBuffer>, at: u64, len: u64) -> Entry {
    space(log, len).begin(EntryKind::Write, at, len).expect("it is armed")
}

pub(super) fn write(log: &Arc<LogBuffer>, at: u64, len: u64) {
    assert!(begin(log, at, len).publish());
}

/// Fills half of the log and begins the second half.
pub(crate) fn make_flush_due(log: &Arc<LogBuffer>) {
    (0..4).for_each(|_| write(log, 1 << 40, MIB));
}

fn flush(log: &LogBuffer) {
    log.drop_flushed(log.start_flush());
}

/// The number of its descriptor and of its first page in the first segment.
fn place(space: &Space) -> (u64, u64) {
    let start = LAYOUT.start_of(0);
    let descriptor = (space.slot.descriptor_at - start) / layout::DESCRIPTOR_LEN;
    (descriptor, (space.slot.data_at - start - LAYOUT.table_len()) / PAGE)
}

#[test]
fn a_range_is_durable_once_a_flush_has_covered_the_entries_of_its_chunks() {
    let (log, _) = armed();
    let first = 2000 * CHUNK;
    write(&log, first, CHUNK);
    let earlier = log.start_flush();
    write(&log, first + 2 * CHUNK, 1);
    let starts = [first - CHUNK, first, first + CHUNK, first + 2 * CHUNK];
    assert_eq!(starts.map(|at| log.last_of(at, CHUNK)), [0, 1, 0, 2]);
    log.drop_flushed(earlier);
    assert_eq!(starts.map(|at| log.is_range_durable(at, CHUNK)), [true, true, true, false]);
    assert_eq!(log.lock().chunks.len(), 1);
    flush(&log);
    log.drop_flushed(earlier);
    assert_eq!(log.unflushed(), 3..3, "flushes may end in any order");
}

#[test]
fn a_long_change_or_a_full_index_makes_an_entry_cover_the_whole_file() {
    let log = LogBuffer::default();
    let mut state = log.lock();
    state.index(1, 0, CHUNKS_MAX * CHUNK);
    assert_eq!(state.last_of(1 << 50, 1), 0);
    state.index(2, 0, CHUNKS_MAX * CHUNK + 1);
    assert_eq!((state.last_of(1 << 50, 1), state.chunks.len()), (2, 0));
    (0..INDEX_MAX as u64).for_each(|chunk| state.index(3, chunk * CHUNK, 1));
    assert_eq!(state.last_of(1 << 50, 1), 2);
    state.index(4, 0, 1);
    assert_eq!((state.last_of(1 << 50, 1), state.chunks.len()), (4, 0));
}

#[test]
fn only_an_entry_that_begins_and_ends_in_an_armed_log_counts() {
    let (log, _) = armed();
    let in_flight = begin(&log, 0, 1);
    let mut reserved = space(&log, 1);
    log.disarm();
    assert!(log.reserve(1).unwrap().is_none() && reserved.begin(EntryKind::Write, 0, 1).is_none());
    log.arm();
    assert!(begin(&log, 0, 1).publish() && !in_flight.publish());
}

#[test]
fn a_space_or_an_entry_that_outlasts_its_file_leaves_the_next_one_alone() {
    let (log, _) = armed();
    let entries = [0, 1].map(|at| begin(&log, at, 1));
    let mut reserved = space(&log, 1);
    log.drop_all();
    assert!(log.unflushed().is_empty());
    log.arm();
    log.detach();
    assert!(!log.is_armed());
    log.attach(Arc::new(File::default()), LAYOUT, 1 << 60);
    log.arm();
    assert!(reserved.begin(EntryKind::Write, 0, 1).is_none());
    assert!(entries.into_iter().rev().all(|entry| !entry.publish()));
    flush(&log);
}

#[test]
fn the_end_of_a_space_or_an_entry_wakes_a_writer_that_waits_for_room() {
    let (log, _) = armed();
    let mut reserved = space(&log, 1);
    let entry = reserved.begin(EntryKind::Write, 0, 1);
    let woken = log.ended.notified();
    drop(reserved);
    assert!(woken.now_or_never().is_some());
    let woken = log.ended.notified();
    drop(entry);
    assert!(woken.now_or_never().is_some());
}

#[test]
fn a_flush_is_requested_once_when_the_second_half_is_needed() {
    let (log, _) = armed();
    (0..3 * MIB / PAGE).for_each(|_| write(&log, 0, PAGE));
    assert!(!log.is_flush_due() && log.reserve(MIB + 1).is_err());
    write(&log, 0, 1);
    assert!(log.is_flush_due() && log.take_flush_request() && !log.is_flush_due());
}

#[test]
fn only_the_last_space_gives_unused_memory_back() {
    let (log, _) = armed();
    write(&log, 0, 1);
    let mut first = space(&log, 4 * PAGE);
    first.truncate(2 * PAGE - 1);
    let second = space(&log, PAGE);
    first.truncate(1);
    assert_eq!(first.location().1.count(), 1);
    assert_eq!([place(&first), place(&second)], [(1, 1), (2, 3)]);
    drop(first);
    assert_eq!(place(&space(&log, PAGE)), (3, 4));
    assert_eq!(place(&space(&log, PAGE)), (3, 4));
    drop(second);
    flush(&log);
    assert_eq!(place(&space(&log, PAGE)), (0, 0), "a log that is flushed often stays small");
}

#[test]
fn a_space_keeps_its_memory_although_its_segment_has_no_entry() {
    let (log, _) = armed();
    let spaces = [space(&log, PAGE), space(&log, PAGE)];
    assert_eq!(spaces.each_ref().map(place), [(0, 0), (1, 1)]);
}

#[test]
fn memory_is_allocated_in_steps_and_freed_when_it_is_durable_and_idle() {
    let (log, file) = armed();
    let start = LAYOUT.start_of(0);
    for len in [STEP - LAYOUT.table_len(), 0, 1] {
        write(&log, 0, len);
    }
    assert_eq!(file.notes().allocated, [(start, STEP), (start + STEP, STEP)]);
    let freed = || {
        log.free_idle_memory().unwrap();
        std::mem::take(&mut file.notes().freed)
    };
    assert_eq!([freed(), freed()], [[], []], "it has entries");
    write(&log, 0, 1);
    flush(&log);
    assert_eq!([freed(), freed(), freed()], [vec![], vec![(start, 2 * STEP)], vec![]]);

    drop(space(&log, 1));
    file.notes().cannot_free = true;
    assert!(log.free_idle_memory().is_ok() && log.free_idle_memory().is_err());
}

#[test]
fn a_log_on_a_nearly_full_file_system_keeps_one_mib_of_entries() {
    let (log, file) = armed();
    file.notes().is_short_of_space = true;
    (0..2).for_each(|_| write(&log, 0, MIB / 2));
    assert!(log.reserve(1).unwrap().is_none());
    file.notes().is_short_of_space = false;
    write(&log, 0, MIB);
    flush(&log);
    (0..2).for_each(|_| log.free_idle_memory().unwrap());
    file.notes().is_short_of_space = true;
    write(&log, 0, 1);
}

#[test]
fn small_entries_find_the_memory_that_has_grown_ahead_of_them() {
    let (log, file) = armed();
    write(&log, 0, PAGE);
    for _ in 1..MIB / PAGE {
        log.grow_ahead();
        let before = file.notes().allocated.len();
        write(&log, 0, PAGE);
        assert_eq!(file.notes().allocated.len(), before);
    }
    log.grow_ahead();
    let end = file.notes().allocated.iter().map(|(at, len)| at + len).max();
    assert_eq!(end, Some(LAYOUT.start_of(1)));
}

#[test]
fn a_stream_is_flushed_earlier_than_small_entries() {
    for (len, is_due) in [(64 << 10, true), (60 << 10, false)] {
        let (log, _) = armed();
        (0..20).for_each(|_| write(&log, 0, len));
        assert_eq!(log.is_flush_due(), is_due);
    }
}
