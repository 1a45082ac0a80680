//! Appends entries to a redo log while the LUN executes their changes.
//!
//! ```text
//!  begin: position and sequence number --> queue --> append_queued --> wait_until_appended --> end
//! ```
//!
//! One task writes the queue in order, so an entry is readable only if all before it in its half
//! are. A half with a torn entry takes no further one until it is rewound.

use std::io;
use std::ops::Range;
use std::rc::Rc;

use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::header::HEADER_LEN;
use super::{Change, ENTRY_HEADER, ENTRY_TRAILER, FAILED, Half, RedoLog, SMALL, State, chunks};
use crate::env::Bytes;
use crate::export::machine::Batch;

/// A batch ends at this size or number of entries.
const BATCH_BYTES: u64 = 1 << 20;
const BATCH_ENTRIES: usize = 256;
/// A change of more chunks counts as covering the file: a guest may discard its whole disk.
const CHUNKS_MAX: u64 = 1024;
/// The same limit for the whole index.
const INDEX_MAX: usize = 100_000;

/// An entry that waits to be written.
pub(super) struct QueuedEntry {
    sequence: u64,
    half: usize,
    offset: u64,
    /// Sealed sequence number, kind, offset and length.
    fields: [[u8; 8]; 4],
    data: Bytes,
}

/// The oldest entries of the queue that are in one half.
struct Taken {
    half: usize,
    batches: Vec<Batch>,
    /// The sequence numbers of each batch.
    sequences: Vec<Range<u64>>,
}

/// The size of an entry with this data.
fn size(data: &[u8]) -> u64 {
    (ENTRY_HEADER + data.len() + ENTRY_TRAILER) as u64
}

impl RedoLog {
    /// Queues the entry of a change that is about to start, and returns its sequence number.
    /// `None`: the log is full until the next flush.
    pub fn begin(self: &Rc<Self>, change: &Change) -> io::Result<Option<u64>> {
        let mut state = self.state.borrow_mut();
        state.is_changed = true;
        // First, so that a dead daemon's log is never replayed over this change, logged or not.
        let made = state.acquire_file(&self.location, true);
        if state.unknown > 0 {
            // The next daemon could not replay the log for such a client.
            let why = "a client's process is not visible: run lunfs in the VMs' PID namespace";
            return Err(io::Error::other(why));
        }
        made?;
        let sequence = state.queue(change)?;
        state.lacks_room = sequence.is_none();
        if sequence.is_some() && !std::mem::replace(&mut state.is_appending, true) {
            // It runs after the tasks that are ready, so their entries share one system call.
            self.location.machine.spawn_appender(Box::pin(Rc::clone(self).append_queued()));
        }
        Ok(sequence)
    }

    /// Writes entries until the queue is empty.
    async fn append_queued(self: Rc<Self>) {
        while let Some(Taken { half, batches, sequences }) = self.take_batches() {
            let mut results = self.start_writing(half, batches);
            for sequences in sequences {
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

    fn take_batches(&self) -> Option<Taken> {
        let queued = &mut self.state.borrow_mut().queued;
        let (half, mut batches, mut sequences) = (queued.front()?.half, Vec::new(), Vec::new());
        while let Some(first) = queued.front().filter(|entry| entry.half == half) {
            let (mut batch, start) =
                (Batch { at: first.offset, len: 0, entries: Vec::new() }, first.sequence);
            while batch.len < BATCH_BYTES
                && batch.entries.len() < BATCH_ENTRIES
                && let Some(entry) = queued.pop_front_if(|entry| entry.half == half)
            {
                batch.len += size(&entry.data);
                batch.entries.push((entry.fields, entry.data));
            }
            sequences.push(start..start + batch.entries.len() as u64);
            batches.push(batch);
        }
        Some(Taken { half, batches, sequences })
    }

    /// The results end before the first batch that is not attempted.
    fn start_writing(&self, half: usize, batches: Vec<Batch>) -> UnboundedReceiver<io::Result<()>> {
        let ((sender, results), state) = (unbounded_channel(), self.state.borrow());
        if state.halves[half].failed_from.is_none() {
            let file = state.file.as_ref().expect("a log with changes in flight is open");
            file.append(batches, sender);
        }
        results
    }

    /// Must precede `end`. Returns `false` if the entry could not be written or may be discarded,
    /// so that the change must be flushed before it is acknowledged.
    pub async fn wait_until_appended(&self, sequence: u64) -> bool {
        while self.state.borrow().appended_before <= sequence {
            self.appended.notified().await;
        }
        let state = self.state.borrow();
        let is_lost =
            |half: &Half| half.failed_from.is_some_and(|it| (it..=half.last).contains(&sequence));
        sequence >= state.disarmed_at && !state.halves.iter().any(is_lost)
    }

    /// Reports that a logged change has completed or failed.
    pub fn end(&self, sequence: u64, is_done: bool) {
        let mut state = self.state.borrow_mut();
        assert!(sequence < state.appended_before, "R23: a change ends only after its entry");
        let offset = state.in_flight.remove(&sequence).expect("a change ends once");
        if !is_done {
            let file = state.file.as_ref().expect("the entry is in the log");
            let failed = file.write(offset + 9, &FAILED.to_le_bytes()[1..2]);
            failed.unwrap_or_else(|error| self.location.warn(&error));
        }
        self.ended.notify_waiters();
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
        assert!(size <= self.half_len, "an entry of {size} bytes fits an empty half");
        if self.is_full(size)? {
            let other = 1 - self.half;
            if self.halves[other].at > 0 {
                return Ok(None);
            }
            self.half = other;
        }
        let (sequence, (at, len), half) = (self.next, change.range(), &mut self.halves[self.half]);
        let offset = HEADER_LEN + self.half as u64 * self.half_len + half.at;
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
        if at + more > self.half_len || failed_from.is_some() {
            return Ok(true);
        }
        let grows = at >= SMALL && at / SMALL < (at + more) / SMALL;
        self.file.as_ref().filter(|_| grows).map_or(Ok(false), |file| file.is_short_of_space())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_discard_of_everything_takes_little_memory() {
        let mut state = State::default();
        (0..1000).for_each(|n| state.index(n + 1, n << 27, 1 << 27));
        assert!(state.chunks.len() <= INDEX_MAX + CHUNKS_MAX as usize);
        assert!(state.last_of(0, 4096) >= 1 && state.last_of(999 << 27, 4096) == 1000);
    }
}
