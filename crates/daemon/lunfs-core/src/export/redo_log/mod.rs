//! The redo log: acknowledged but unflushed changes, kept where they outlive the daemon.
//!
//! A guest expects to lose unflushed writes only in a power failure, which it does not survive. But
//! it survives a crash of the daemon, and its next flush would succeed although the map entries of
//! its writes were lost. Each change is therefore logged in a file in `/run` until a flush covers
//! it, and the next daemon replays the log when the same client reconnects.
//!
//! `log_buffer.rs` has the entries. The header has the clients, and the sequence number up to which
//! entries are durable.
//!
//! Invariants:
//! - A change is logged before it is acknowledged, or flushed if it cannot get an entry.
//! - No entry reaches beyond the end that the file had when the entry was made.
//! - Overwrites of committed blocks are not logged, since the LUN has them. That does not hold for
//!   logged ranges, where a replay would overwrite them.
//!
//! This file has the state and the flush; `clients` owns the file and its `header`, `arming` says
//! when there may be entries, `lost_writes` reports a failed flush, and `recovery`,
//! `replay` and `waiting` read the logs of dead daemons.

use std::cell::RefCell;
use std::io;
use std::sync::Arc;

use tokio::sync::Mutex;

use super::machine::{Client, LogFile};
use crate::env::{Bytes, Instant};
use crate::error::{Error, Kind, Result};
use crate::log_buffer::layout::EntryKind;
use crate::log_buffer::{Entry, Flush, LogBuffer};

mod arming;
mod clients;
mod header;
mod lost_writes;
mod recovery;
mod replay;
mod waiting;

pub use header::Header;
pub use recovery::{DeadLog, LogLocation, all_logs, had_another_file, sweep};
pub(super) use replay::{last_values, within};
pub use waiting::WaitingVm;
pub(super) use waiting::{is_restored, nanoseconds};

/// A change of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Writes within the file's size.
    Write {
        /// The offset.
        at: u64,
        /// The data.
        bytes: Bytes,
    },
    /// Zeroes a range.
    Zero {
        /// The offset.
        at: u64,
        /// The length.
        len: u64,
        /// The range has space allocated afterwards.
        allocate: bool,
    },
}

impl Change {
    /// Offset and length.
    pub fn range(&self) -> (u64, u64) {
        match *self {
            Change::Write { at, ref bytes } => (at, bytes.len() as u64),
            Change::Zero { at, len, .. } => (at, len),
        }
    }

    fn kind_and_data(&self) -> (EntryKind, &[u8]) {
        match self {
            Change::Write { bytes, .. } => (EntryKind::Write, bytes),
            Change::Zero { allocate: false, .. } => (EntryKind::Zero, &[]),
            Change::Zero { allocate: true, .. } => (EntryKind::ZeroAllocated, &[]),
        }
    }

    fn of_entry(kind: EntryKind, at: u64, len: u64, bytes: Bytes) -> Change {
        match kind {
            EntryKind::Write => Change::Write { at, bytes },
            EntryKind::Zero => Change::Zero { at, len, allocate: false },
            EntryKind::ZeroAllocated => Change::Zero { at, len, allocate: true },
        }
    }
}

/// The redo log of one exported file. All its exports on a mount share it.
pub struct RedoLog {
    pub(super) location: LogLocation,
    pub(super) buffer: Arc<LogBuffer>,
    state: RefCell<State>,
    /// Held during admission, so that another connection of the client cannot overtake the replay.
    pub(super) admission: Mutex<()>,
}

#[derive(Default)]
struct State {
    /// Created and locked for the first client. `None` before that, while another mount has the
    /// log, or while a dead daemon's client waits and no other client has written.
    file: Option<Arc<dyn LogFile>>,
    buffer: Arc<LogBuffer>,
    header: Header,
    /// Clients whose process the next daemon could not identify.
    unknown: usize,
    /// The file's listing has these clients, and says whether this daemon owns the log.
    is_listed: bool,
    /// The size of the file when the log was armed. Any change of it disarms the log.
    armed_size: u64,
    /// The entries before this one are not replayed, although their changes may be in flight.
    discarded_before: u64,
    /// The clients that are not known to have got the error of a failed flush, also those that have
    /// left; with the time at which it went to their current connections.
    uninformed: Vec<(Client, Option<Instant>)>,
    seal: u64,
    /// The file may have changed since the last flush started.
    is_changed: bool,
    has_background_flush: bool,
    /// When its idle memory was last freed.
    trimmed: Instant,
    has_warned: bool,
}

impl Drop for RedoLog {
    /// A map cache may outlive the log, and must not keep its file locked.
    fn drop(&mut self) {
        self.buffer.detach();
    }
}

impl RedoLog {
    /// The file is opened for the first client.
    pub fn new(location: LogLocation) -> RedoLog {
        let state = State { is_changed: true, ..State::default() };
        let (buffer, admission) = (Arc::clone(&state.buffer), Mutex::default());
        RedoLog { location, buffer, state: RefCell::new(state), admission }
    }

    /// Begins the entry of a change that is about to start. `None`: the log is full until the next
    /// flush, or is not armed.
    pub fn begin(&self, change: &Change) -> io::Result<Option<Entry>> {
        self.note_changed();
        if !self.knows_all_clients() {
            let why = "a client's process is not visible: run lunfs in the VMs' PID namespace";
            return Err(io::Error::other(why));
        }
        let ((kind, data), (at, len)) = (change.kind_and_data(), change.range());
        let Some(mut space) = self.buffer.reserve(data.len() as u64)? else { return Ok(None) };
        space.fill(data);
        Ok(space.begin(kind, at, len))
    }

    /// Whether the next daemon could replay the log for each client.
    pub(super) fn knows_all_clients(&self) -> bool {
        self.state.borrow().unknown == 0
    }

    /// Announces a direct write, and returns `true` if it must be logged instead. Like any write,
    /// it takes over a dead daemon's log and refuses the clients that wait for it.
    pub fn divert_direct_write(&self, at: u64, len: u64) -> bool {
        // The replay of a dead daemon's log may be running, and must come first.
        if !self.owns_file() && self.admission.try_lock().is_err() {
            return true;
        }
        let mut state = self.state.borrow_mut();
        state.is_changed = true;
        // Fails if another live mount has the log, in which case no client needs refusing.
        drop(state.acquire_file(&self.location, true));
        !self.buffer.is_range_durable(at, len)
    }

    /// Makes the next flush with times store the change time, as after writes from a map cache.
    pub(super) fn note_changed(&self) {
        self.state.borrow_mut().is_changed = true;
    }

    /// Whether the file's change time may differ from that at the last call.
    pub(super) fn take_changed(&self) -> bool {
        std::mem::take(&mut self.state.borrow_mut().is_changed)
    }

    /// Whether a flush has covered this entry.
    pub(super) fn is_durable(&self, sequence: u64) -> bool {
        sequence < self.buffer.unflushed().start
    }

    /// Whether a flush would cover further entries.
    pub fn has_unflushed(&self) -> bool {
        self.buffer.ended_before() > self.buffer.unflushed().start
    }

    /// Returns whether a flush must start so that the log does not fill up.
    pub(super) fn begin_background_flush(&self) -> bool {
        self.buffer.take_flush_request()
            && !std::mem::replace(&mut self.state.borrow_mut().has_background_flush, true)
    }

    pub(super) fn end_background_flush(&self) {
        self.state.borrow_mut().has_background_flush = false;
    }

    /// Precedes a flush of the file, which covers the changes that have completed by now (R24).
    pub fn start_flush(&self) -> Flush {
        self.buffer.start_flush()
    }

    /// Drops the entries that a successful flush covers. `change`: the change time that it has made
    /// durable. After an error the entries stay.
    pub fn flushed(&self, flush: Flush, change: Option<u64>) -> Result<()> {
        let flush = self.buffer.extend_flush(flush);
        let mut state = self.state.borrow_mut();
        let change = change.unwrap_or(state.header.durable_ctime);
        let is_known = std::mem::replace(&mut state.header.durable_ctime, change) == change;
        if flush.upto > state.first_valid() || !is_known {
            state.discard_before(&self.location, flush.upto)?;
        }
        // R46: after the header. A guest thread now reuses their memory and overwrites their blocks
        // without an entry, and a replay after a crash must not see them.
        self.buffer.drop_flushed(flush);
        Ok(())
    }

    /// Warns once that logging is unavailable.
    pub(super) fn warn(&self, error: &io::Error) {
        if !std::mem::replace(&mut self.state.borrow_mut().has_warned, true) {
            self.location.warn(error);
        }
    }
}

impl State {
    /// The first entry that the next daemon would replay.
    fn first_valid(&self) -> u64 {
        self.buffer.unflushed().start.max(self.discarded_before)
    }

    /// Writes a header with which the entries before `sequence` are not replayed.
    fn discard_before(&mut self, location: &LogLocation, sequence: u64) -> Result<()> {
        let before = self.discarded_before;
        self.discarded_before = before.max(sequence);
        self.write_header().map_err(|error| {
            self.discarded_before = before;
            let path = location.path.display();
            Error::new(Kind::Io, format!("cannot write the redo log {path}: {error}"))
        })
    }

    /// Whether it is armed, or has entries that the next daemon would replay.
    fn is_active(&self) -> bool {
        self.buffer.is_armed() || self.first_valid() < self.buffer.unflushed().end
    }
}
