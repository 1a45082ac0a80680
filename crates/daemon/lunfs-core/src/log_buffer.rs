//! The entries of a redo log, which the core and guest threads add concurrently (R23).
//!
//! ```text
//!  reserve --> Space --fill it--> begin --> Entry --the LUN has the change--> publish
//! ```
//!
//! A guest thread has the LUN write from the space, so the log is its only buffer. `layout` has the
//! bytes of the file, `flush` drops entries, `records` copies them to a flush log, and
//! `export/redo_log` owns the header.
//!
//! Invariants:
//! - An entry is published after its data, and before its change is acknowledged. A change that
//!   fails, or during which the daemon dies, leaves nothing to replay.
//! - R46: a segment is reused only when its entries are durable and nothing has a space in it.
//! - A space has memory before it is handed out, so filling it cannot fail.

mod flush;
pub(crate) mod layout;
pub(crate) mod records;
mod segments;
#[cfg(test)]
pub(crate) mod tests;

use std::any::Any;
use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::{fmt, io};

use tokio::sync::Notify;

pub use self::flush::Flush;
use self::flush::Overtakers;
use self::layout::{Descriptor, EntryKind, LogLayout};
use self::records::Records;
pub(crate) use self::records::{Cut, SentRecord};
pub use self::records::{FlushStep, RECORDED_MAX, RecordFlush};
use self::segments::{Segments, Slot};
use crate::sync::{Mutex, MutexGuard};

/// Granularity of the index of logged ranges.
const CHUNK: u64 = 256 << 10;
/// A change of more chunks counts as covering the file: a guest may discard its whole disk.
const CHUNKS_MAX: u64 = 1024;
/// The same limit for the whole index.
const INDEX_MAX: usize = 100_000;

/// An open log. A change is visible to all daemons when it returns.
pub trait LogFile: Any + Send + Sync {
    /// Reads from the start, up to the end of the file or `len_max`.
    fn read(&self, len_max: u64) -> io::Result<Vec<u8>>;
    /// Writes within one page, atomically.
    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()>;
    /// Gives a range resident memory.
    fn allocate(&self, at: u64, len: u64) -> io::Result<()>;
    /// Writes to allocated memory that the caller alone uses. A daemon that dies meanwhile may
    /// leave any part of it.
    fn fill(&self, at: u64, bytes: &[u8]);
    /// Reads memory that `fill` has written, and that nothing changes meanwhile.
    fn copy(&self, at: u64, bytes: &mut [u8]);
    /// Like `fill` for an aligned word, atomically and after all earlier changes by this thread.
    fn publish(&self, at: u64, word: u64);
    /// Sets the size.
    fn truncate(&self, len: u64) -> io::Result<()>;
    /// Zeroes a range, and frees its memory.
    fn free(&self, at: u64, len: u64) -> io::Result<()>;
    /// Whether the log should leave the remaining memory to other programs.
    fn is_short_of_space(&self) -> io::Result<bool>;
}

/// The entries of one log.
pub struct LogBuffer {
    state: Mutex<State>,
    /// Notified when a change ends, or a space is dropped.
    pub(crate) ended: Notify,
}

struct State {
    /// `None` unless this daemon owns the log.
    segments: Option<Segments>,
    seal: u64,
    /// Changes may get entries.
    is_armed: bool,
    /// The changes before this one were in flight when the log was disarmed, or had ended.
    disarmed_at: u64,
    /// The next sequence number.
    next: u64,
    /// All entries before this one are durable, and the header says so.
    durable: u64,
    /// The bytes of each change in flight.
    in_flight: BTreeMap<u64, Range<u64>>,
    overtakers: Overtakers,
    /// The latest entry for each chunk, and the latest that covers the whole file.
    chunks: BTreeMap<u64, u64>,
    whole_file: u64,
    /// Set while the disk has a flush log.
    records: Option<Records>,
}

/// Memory in a log for the data of one entry. It starts at a page.
pub struct Space {
    buffer: Arc<LogBuffer>,
    file: Arc<dyn LogFile>,
    slot: Slot,
    has_entry: bool,
}

/// A change in flight. Dropping it means that the change has failed.
pub struct Entry {
    buffer: Arc<LogBuffer>,
    file: Arc<dyn LogFile>,
    sequence: u64,
    /// The word that publishes it, and its offset.
    sealed: u64,
    descriptor_at: u64,
    /// The position of its record.
    record: Option<u64>,
    is_published: bool,
}

fn chunks(at: u64, len: u64) -> RangeInclusive<u64> {
    at / CHUNK..=(at + len.max(1) - 1) / CHUNK
}

impl Default for LogBuffer {
    fn default() -> LogBuffer {
        let state = State {
            segments: None,
            seal: 0,
            is_armed: false,
            disarmed_at: 0,
            next: 1,
            durable: 1,
            in_flight: BTreeMap::new(),
            overtakers: Overtakers::default(),
            chunks: BTreeMap::new(),
            whole_file: 0,
            records: None,
        };
        LogBuffer { state: Mutex::new(state), ended: Notify::new() }
    }
}

impl LogBuffer {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no thread panics while it holds a log")
    }

    /// Reserves memory for `len` bytes. `None`: the log is full until a flush, or is not armed.
    pub fn reserve(self: &Arc<Self>, len: u64) -> io::Result<Option<Space>> {
        let mut state = self.lock();
        let (durable, is_armed) = (state.durable, state.is_armed);
        let Some(segments) = state.segments.as_mut().filter(|_| is_armed) else { return Ok(None) };
        let Some(slot) = segments.reserve(len, durable)? else { return Ok(None) };
        let (buffer, file) = (Arc::clone(self), Arc::clone(&segments.file));
        Ok(Some(Space { buffer, file, slot, has_entry: false }))
    }

    /// Allocates the memory of the next small entries, which then need not wait for that.
    pub(crate) fn grow_ahead(&self) {
        let mut state = self.lock();
        let (durable, is_armed) = (state.durable, state.is_armed);
        if let Some(segments) = state.segments.as_mut().filter(|_| is_armed) {
            segments.grow_ahead(durable);
        }
    }

    /// Starts to use a file that has no entries.
    pub(crate) fn attach(&self, file: Arc<dyn LogFile>, layout: LogLayout, seal: u64) {
        let mut state = self.lock();
        assert!(state.segments.is_none(), "a log has one file");
        assert_eq!(state.durable, state.next, "R23: no entry lies in an earlier file");
        state.segments = Some(Segments::new(file, layout));
        state.seal = seal;
    }

    pub(crate) fn detach(&self) {
        let mut state = self.lock();
        state.disarm();
        state.segments = None;
    }

    pub(crate) fn arm(&self) {
        let mut state = self.lock();
        assert!(state.segments.is_some(), "only the owner of a log adds entries");
        state.is_armed = true;
    }

    pub(crate) fn is_armed(&self) -> bool {
        self.lock().is_armed
    }

    /// Admits no further entry, and lets none in flight count. Returns the next sequence number.
    pub(crate) fn disarm(&self) -> u64 {
        let mut state = self.lock();
        state.disarm();
        state.disarmed_at = state.next;
        state.next
    }

    pub(crate) fn disarmed_at(&self) -> u64 {
        self.lock().disarmed_at
    }

    /// The sequence numbers of the entries that no flush has covered.
    pub(crate) fn unflushed(&self) -> Range<u64> {
        let state = self.lock();
        state.durable..state.next
    }

    /// No change before this sequence number is in flight.
    pub(crate) fn ended_before(&self) -> u64 {
        self.lock().ended_before()
    }

    /// The latest entry that may overlap a range.
    pub(crate) fn last_of(&self, at: u64, len: u64) -> u64 {
        self.lock().last_of(at, len)
    }

    /// Whether a flush has covered every entry that may overlap a range.
    pub(crate) fn is_range_durable(&self, at: u64, len: u64) -> bool {
        let state = self.lock();
        let is_unknown = state.records.as_ref().is_some_and(|records| records.is_closing);
        state.last_of(at, len) < state.durable && !is_unknown
    }

    /// Whether the log has grown enough for a flush since the last `take_flush_request`.
    pub(crate) fn is_flush_due(&self) -> bool {
        let state = self.lock();
        state.segments.as_ref().is_some_and(|segments| segments.is_flush_due)
            || state.records.as_ref().is_some_and(Records::is_half_full)
    }

    pub(crate) fn take_flush_request(&self) -> bool {
        let is_due = self.is_flush_due();
        // Equivalent mutation (is_due` with true): another thread's request would come later.
        if let Some(segments) = self.lock().segments.as_mut().filter(|_| is_due) {
            segments.is_flush_due = false;
        }
        is_due
    }

    /// Frees the memory that has not been used since the last call.
    pub(crate) fn free_idle_memory(&self) -> io::Result<()> {
        let mut state = self.lock();
        let durable = state.durable;
        state.segments.as_mut().map_or(Ok(()), |segments| segments.free_idle(durable))
    }
}

impl State {
    fn disarm(&mut self) {
        self.is_armed = false;
        self.records.iter_mut().for_each(|records| records.is_closing = true);
    }

    fn ended_before(&self) -> u64 {
        self.in_flight.keys().next().copied().unwrap_or(self.next)
    }

    fn last_of(&self, at: u64, len: u64) -> u64 {
        let latest = self.chunks.range(chunks(at, len)).map(|(_, last)| *last);
        latest.fold(self.whole_file, u64::max)
    }

    /// Makes an entry the latest of its range.
    fn index(&mut self, sequence: u64, at: u64, len: u64) {
        let chunks = chunks(at, len);
        let is_short = chunks.end() - chunks.start() < CHUNKS_MAX;
        if is_short && self.chunks.len() < INDEX_MAX {
            self.chunks.extend(chunks.map(|chunk| (chunk, sequence)));
        } else {
            self.chunks.clear();
            self.whole_file = sequence;
        }
    }

    /// The segments of this file, unless the log has been closed since.
    fn segments_of(&mut self, file: &Arc<dyn LogFile>) -> Option<&mut Segments> {
        self.segments.as_mut().filter(|segments| Arc::ptr_eq(&segments.file, file))
    }
}

impl Space {
    /// Its file, and its bytes there, which nothing else uses until it is dropped.
    pub fn location(&self) -> (&dyn LogFile, Range<u64>) {
        (&*self.file, self.slot.data_at..self.slot.data_at + self.slot.len)
    }

    /// Keeps only its first bytes.
    pub fn truncate(&mut self, len: u64) {
        assert!(len <= self.slot.len && !self.has_entry, "an entry keeps all its data");
        if let Some(segments) = self.buffer.lock().segments_of(&self.file) {
            segments.shorten(&self.slot, len);
        }
        self.slot.len = len;
    }

    pub(crate) fn fill(&mut self, bytes: &[u8]) {
        assert!(!self.has_entry, "the data of an entry never changes");
        assert_eq!(bytes.len() as u64, self.slot.len, "no byte of an earlier entry stays");
        self.file.fill(self.slot.data_at, bytes);
    }

    /// Begins the entry of a change that is about to start. `None`: the log has been disarmed.
    pub(crate) fn begin(&mut self, kind: EntryKind, at: u64, len: u64) -> Option<Entry> {
        assert!(!self.has_entry, "a space has one entry");
        assert_eq!(self.slot.len, kind.data_len(len), "the space has the data of the change");
        let mut state = self.buffer.lock();
        let (sequence, is_armed) = (state.next, state.is_armed);
        state.segments_of(&self.file).filter(|_| is_armed)?.note_entry(&self.slot, sequence);
        let range = at..at.saturating_add(len);
        let record = state.record(&range, (kind == EntryKind::Write).then_some(self.slot.data_at));
        state.next += 1;
        state.in_flight.insert(sequence, range);
        state.index(sequence, at, len);
        let sealed = sequence ^ state.seal;
        drop(state); // Equivalent mutation (delete): the mutex is only held longer.
        self.has_entry = true;
        let Slot { descriptor_at, data_at, .. } = self.slot;
        // Its first word is still that of a durable entry, so a crash now leaves nothing to replay.
        Descriptor { kind, at, len, data_at }.write(&*self.file, descriptor_at);
        let (buffer, file) = (Arc::clone(&self.buffer), Arc::clone(&self.file));
        Some(Entry { buffer, file, sequence, sealed, descriptor_at, record, is_published: false })
    }
}

impl Drop for Space {
    fn drop(&mut self) {
        if let Some(segments) = self.buffer.lock().segments_of(&self.file) {
            segments.release(&self.slot, self.has_entry);
        }
        self.buffer.ended.notify_waiters();
    }
}

impl Entry {
    /// Keeps a flush from relying on its record if `overlaps` finds a write without an entry to the
    /// same bytes. The LUN may execute that one later, and a replay would undo it.
    pub(crate) fn check_rivals(&self, overlaps: impl FnOnce() -> bool) {
        // Equivalent mutation (is_some()` with true): without a record, a flush commits anyway.
        if self.record.is_some() && overlaps() {
            self.buffer.require_commit();
        }
    }

    /// Ends a change that has succeeded. `false`: the entry may be discarded, so the change must
    /// be flushed before it is acknowledged.
    #[must_use]
    pub fn publish(mut self) -> bool {
        self.is_published = true;
        self.file.publish(self.descriptor_at, self.sealed);
        let mut state = self.buffer.lock();
        if (state.durable..self.sequence).contains(&state.ended_before()) {
            state.overtakers.add(self.sequence, self.descriptor_at);
        }
        self.record.into_iter().for_each(|position| state.note_published(position));
        self.sequence >= state.disarmed_at
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        if !self.is_published {
            // R51: its record has data that the disk lacks.
            self.buffer.require_commit();
        }
        let was_in_flight = self.buffer.lock().in_flight.remove(&self.sequence);
        assert!(was_in_flight.is_some(), "each change ends once");
        self.buffer.ended.notify_waiters();
    }
}

impl fmt::Debug for LogBuffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "entries {:?}", self.unflushed())
    }
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "entry {}", self.sequence)
    }
}
