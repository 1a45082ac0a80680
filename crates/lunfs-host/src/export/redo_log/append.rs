//! Appends entries to a redo log, one at a time.
//!
//! An entry counts only once it is written, and its change starts after that. So a torn entry is
//! always the last of its half. The kernel needs about as long to store a large entry as a fast LUN
//! to write it, so another thread does that while the core thread serves other requests.

use std::fs::File;
use std::io::{self, IoSlice};
use std::sync::Arc;

use lunfs_core::env::Bytes;
use rustix::fs::fstatvfs;

use super::header::HEADER_LEN;
use super::{Change, ENTRY_HEADER, ENTRY_TRAILER, HALF, RedoLog, SMALL, State, chunks};

/// Data of this size is stored by another thread. For less, waking it costs too much.
const OFFLOAD_MIN: usize = 256 << 10;
/// A change of more chunks counts as covering the file: a guest may discard its whole disk.
pub(super) const CHUNKS_MAX: u64 = 1024;
/// The same limit for the whole index.
pub(super) const INDEX_MAX: usize = 100_000;

/// An entry and its position in the log.
struct NewEntry {
    file: Arc<File>,
    offset: u64,
    /// Sealed sequence number, kind, offset and length.
    fields: [u64; 4],
    data: Bytes,
}

impl NewEntry {
    fn write(&self) -> io::Result<()> {
        let header = self.fields.map(u64::to_le_bytes);
        let parts = [header.as_flattened(), &self.data, &header[0]].map(IoSlice::new);
        match rustix::io::pwritev(&self.file, &parts, self.offset)? as u64 == size(&self.data) {
            true => Ok(()),
            false => Err(io::ErrorKind::StorageFull.into()),
        }
    }
}

/// The size of an entry with this data.
fn size(data: &[u8]) -> u64 {
    (ENTRY_HEADER + data.len() + ENTRY_TRAILER) as u64
}

impl RedoLog {
    /// Logs a change before it starts. `None`: the log is full until the next flush.
    pub async fn begin(&self, change: &Change) -> io::Result<Option<u64>> {
        let appending = Arc::clone(&self.appending).lock_owned().await;
        let Some(entry) = self.prepare(change)? else { return Ok(None) };
        let size = size(&entry.data);
        let (written, _appending) = match entry.data.len() < OFFLOAD_MIN {
            true => (entry.write(), appending),
            // The thread has the guard, in case this future is dropped.
            false => tokio::task::spawn_blocking(move || (entry.write(), appending)).await?,
        };
        written?;
        Ok(Some(self.state.borrow_mut().add(change.range(), size)))
    }

    fn prepare(&self, change: &Change) -> io::Result<Option<NewEntry>> {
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
        state.place(change)
    }
}

impl State {
    /// Finds room for the next entry, in the other half if need be.
    fn place(&mut self, change: &Change) -> io::Result<Option<NewEntry>> {
        let (kind, data) = match change {
            Change::Write { bytes, .. } => (0, bytes.clone()),
            Change::Zero { allocate, .. } => (1 + u64::from(*allocate), Bytes::new()),
        };
        if self.is_full(size(&data))? {
            let other = 1 - self.half;
            if self.halves[other].at > 0 {
                return Ok(None);
            }
            self.half = other;
        }
        let (at, len) = change.range();
        let file = Arc::clone(self.file.as_ref().expect("`prepare` has opened the log"));
        let fields = [self.next ^ self.seal, kind, at, len];
        Ok(Some(NewEntry { file, offset: self.next_offset(), fields, data }))
    }

    fn next_offset(&self) -> u64 {
        HEADER_LEN + self.half as u64 * HALF + self.halves[self.half].at
    }

    /// Accounts for the entry that was just written, and returns its sequence number.
    fn add(&mut self, (at, len): (u64, u64), size: u64) -> u64 {
        let sequence = self.next;
        // A flush may have started since `prepare`.
        self.is_changed = true;
        self.in_flight.insert(sequence, self.next_offset());
        self.next += 1;
        let half = &mut self.halves[self.half];
        (half.at, half.last) = (half.at + size, sequence);
        let chunks = chunks(at, len);
        let is_short = chunks.end() - chunks.start() < CHUNKS_MAX;
        if is_short && self.chunks.len() < INDEX_MAX {
            self.chunks.extend(chunks.map(|chunk| (chunk, sequence)));
        } else {
            self.chunks.clear();
            self.whole_file = sequence;
        }
        sequence
    }

    /// Whether the current half lacks room for `more` bytes.
    fn is_full(&self, more: u64) -> io::Result<bool> {
        let at = self.halves[self.half].at;
        if at + more > HALF {
            return Ok(true);
        }
        let grows = at >= SMALL && at / SMALL < (at + more) / SMALL;
        let Some(file) = self.file.as_ref().filter(|_| grows) else { return Ok(false) };
        let room = fstatvfs(file)?;
        Ok(room.f_bavail < room.f_blocks / 4)
    }
}
