//! Appends entries to a redo log while the LUN executes their changes.
//!
//! ```text
//!  begin: position and sequence number --> queue --> append_queued --> wait_until_appended
//! ```
//!
//! One task writes the queue in order, so an entry is readable only if all before it in its half
//! are. A half with a torn entry takes no further one until it is rewound.

use std::fs::File;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::Arc;

use lunfs_core::env::Bytes;
use rustix::fs::fstatvfs;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::header::HEADER_LEN;
use super::{Change, ENTRY_HEADER, ENTRY_TRAILER, HALF, Half, RedoLog, SMALL, State, chunks};

/// The kernel needs about as long to store data as a fast LUN to write it. So another thread writes
/// a queue of this size. For less, waking it costs too much.
const OFFLOAD_MIN: u64 = 256 << 10;
/// A batch ends at this size or number of entries. `pwritev` takes 1,024 buffers, three per entry.
const BATCH_BYTES: u64 = 1 << 20;
const BATCH_ENTRIES: usize = 256;
/// A change of more chunks counts as covering the file: a guest may discard its whole disk.
pub(super) const CHUNKS_MAX: u64 = 1024;
/// The same limit for the whole index.
pub(super) const INDEX_MAX: usize = 100_000;

/// An entry that waits to be written.
#[derive(Debug)]
pub(super) struct QueuedEntry {
    sequence: u64,
    half: usize,
    offset: u64,
    /// Sealed sequence number, kind, offset and length.
    fields: [[u8; 8]; 4],
    data: Bytes,
}

/// Consecutive entries for one system call; at least one.
#[derive(Default)]
struct Batch {
    entries: Vec<QueuedEntry>,
    size: u64,
}

impl Batch {
    fn is_full(&self) -> bool {
        self.size >= BATCH_BYTES || self.entries.len() >= BATCH_ENTRIES
    }

    fn sequences(&self) -> Range<u64> {
        let first = self.entries[0].sequence;
        first..first + self.entries.len() as u64
    }

    fn write(&self, file: &File) -> io::Result<()> {
        let parts = self.entries.iter().flat_map(|QueuedEntry { fields, data, .. }| {
            [fields.as_flattened(), data, &fields[0]].map(IoSlice::new)
        });
        let written = rustix::io::pwritev(file, &Vec::from_iter(parts), self.entries[0].offset)?;
        if written as u64 == self.size { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
    }
}

/// Writes batches in order until one fails, and sends the result of each.
fn write_batches(file: Arc<File>, batches: Vec<Batch>, results: UnboundedSender<io::Result<()>>) {
    let is_small = batches.iter().map(|batch| batch.size).sum::<u64>() < OFFLOAD_MIN;
    let write = move || {
        for batch in batches {
            let written = batch.write(&file);
            let has_failed = written.is_err();
            if results.send(written).is_err() || has_failed {
                return;
            }
        }
    };
    if is_small { write() } else { drop(tokio::task::spawn_blocking(write)) }
}

/// The size of an entry with this data.
fn size(data: &[u8]) -> u64 {
    (ENTRY_HEADER + data.len() + ENTRY_TRAILER) as u64
}

impl RedoLog {
    /// Queues the entry of a change that is about to start, and returns its sequence number.
    /// `None`: the log is full until the next flush.
    pub fn begin(&self, change: &Change) -> io::Result<Option<u64>> {
        let mut state = self.state.borrow_mut();
        state.is_changed = true;
        // First, so that a dead daemon's log is never replayed over this change, logged or not.
        let made = state.acquire_file(&self.path, true);
        if state.unknown > 0 {
            // The next daemon could not replay the log for such a client.
            let why = "a client's process is not visible: run lunfs in the VMs' PID namespace";
            return Err(io::Error::other(why));
        }
        made?;
        state.queue(change).inspect(|sequence| state.lacks_room = sequence.is_none())
    }

    /// Returns `true` if no task appends entries. The caller must then run `append_queued`.
    pub fn try_start_appending(&self) -> bool {
        !std::mem::replace(&mut self.state.borrow_mut().is_appending, true)
    }

    /// Writes entries until the queue is empty.
    pub async fn append_queued(&self) {
        while let Some((half, batches)) = self.take_batches() {
            let ranges = Vec::from_iter(batches.iter().map(Batch::sequences));
            let mut results = self.start_writing(half, batches);
            for sequences in ranges {
                let written = results.recv().await.map(|it| it.inspect_err(|e| self.warn(e)));
                let mut state = self.state.borrow_mut();
                if !matches!(written, Some(Ok(()))) {
                    state.halves[half].failed_from.get_or_insert(sequences.start);
                }
                state.appended_before = sequences.end;
                self.appended.notify_waiters();
            }
        }
        self.state.borrow_mut().is_appending = false;
    }

    /// Takes the oldest entries of the queue that are in one half.
    fn take_batches(&self) -> Option<(usize, Vec<Batch>)> {
        let queued = &mut self.state.borrow_mut().queued;
        let (half, mut batches) = (queued.front()?.half, Vec::<Batch>::new());
        while let Some(entry) = queued.pop_front_if(|entry| entry.half == half) {
            if batches.last().is_none_or(Batch::is_full) {
                batches.push(Batch::default());
            }
            let batch = batches.last_mut().expect("there is one");
            batch.size += size(&entry.data);
            batch.entries.push(entry);
        }
        Some((half, batches))
    }

    /// The results end before the first batch that is not attempted.
    fn start_writing(&self, half: usize, batches: Vec<Batch>) -> UnboundedReceiver<io::Result<()>> {
        let ((sender, results), state) = (unbounded_channel(), self.state.borrow());
        if state.halves[half].failed_from.is_none() {
            let file = state.file.clone().expect("a log with changes in flight is open");
            write_batches(file, batches, sender);
        }
        results
    }

    /// Must precede `end`. Returns `false` if the entry could not be written, so that the change
    /// must be flushed before it is acknowledged.
    pub async fn wait_until_appended(&self, sequence: u64) -> bool {
        while self.state.borrow().appended_before <= sequence {
            self.appended.notified().await;
        }
        let state = self.state.borrow();
        let is_lost =
            |half: &Half| half.failed_from.is_some_and(|it| (it..=half.last).contains(&sequence));
        !state.halves.iter().any(is_lost)
    }
}

impl State {
    /// Finds room for the next entry, in the other half if need be.
    fn queue(&mut self, change: &Change) -> io::Result<Option<u64>> {
        let (kind, data) = match change {
            Change::Write { bytes, .. } => (0, bytes.clone()),
            Change::Zero { allocate, .. } => (1 + u64::from(*allocate), Bytes::new()),
        };
        let size = size(&data);
        if self.is_full(size)? {
            let other = 1 - self.half;
            if self.halves[other].at > 0 {
                return Ok(None);
            }
            self.half = other;
        }
        let (sequence, (at, len), half) = (self.next, change.range(), &mut self.halves[self.half]);
        let offset = HEADER_LEN + self.half as u64 * HALF + half.at;
        (half.at, half.last) = (half.at + size, sequence);
        let fields = [sequence ^ self.seal, kind, at, len].map(u64::to_le_bytes);
        self.queued.push_back(QueuedEntry { sequence, half: self.half, offset, fields, data });
        self.in_flight.insert(sequence, offset);
        self.index(sequence, at, len);
        self.next += 1;
        Ok(Some(sequence))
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

    /// Whether the current half lacks room for `more` bytes.
    fn is_full(&self, more: u64) -> io::Result<bool> {
        let Half { at, failed_from, .. } = self.halves[self.half];
        if at + more > HALF || failed_from.is_some() {
            return Ok(true);
        }
        let grows = at >= SMALL && at / SMALL < (at + more) / SMALL;
        let Some(file) = self.file.as_ref().filter(|_| grows) else { return Ok(false) };
        is_short_of_space(file)
    }
}

/// Whether the log's file system, which other programs need too, is three quarters full.
pub(super) fn is_short_of_space(log: &File) -> io::Result<bool> {
    let room = fstatvfs(log)?;
    Ok(room.f_bavail < room.f_blocks / 4)
}
