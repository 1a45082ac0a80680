//! The redo log: acknowledged but unflushed changes, kept where they outlive the daemon.
//!
//! A guest expects to lose unflushed writes only in a power failure, which it does not survive. But
//! it survives a crash of the daemon, and its next flush would succeed although the map entries of
//! its writes were lost. Each change is therefore logged in a file in `/run` until a flush covers
//! it, and the next daemon replays the log when the same client reconnects.
//!
//! ```text
//!  header       the clients, and the sequence number up to which entries are durable
//!  two halves   { sequence, kind, offset, length | data | sequence } ...
//! ```
//!
//! Invariants:
//! - A change is logged before it is acknowledged, or flushed if its entry cannot be written. A
//!   half is reused once all its entries are durable.
//! - A failed change was never acknowledged and is not replayed.
//! - No entry reaches beyond the end that the file had when the entry was made.
//! - Sequence numbers are sealed with the boot ID, so logs of another boot are invalid and guest
//!   data cannot pass for an entry.
//! - Direct writes are not logged, since the LUN has them. They are refused for logged ranges,
//!   where a replay would overwrite them.
//!
//! This file has the state and the flush; `append` writes entries, `clients` owns the file and its
//! `header`, `arming` says when there may be entries, `lost_writes` reports a failed flush, and
//! `recovery`, `replay` and `waiting` read the logs of dead daemons.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::RangeInclusive;
use std::time::Duration;

use tokio::sync::{Mutex, Notify};

use super::machine::{Client, LogFile};
use crate::env::{Bytes, Clock, Instant};

mod append;
mod arming;
mod clients;
mod header;
mod lost_writes;
mod recovery;
mod replay;
mod waiting;

use append::QueuedEntry;
use header::HEADER_LEN;
pub use header::Header;
pub use recovery::{DeadLog, LogLocation, had_another_file, sweep};
pub(super) use replay::{last_values, within};
pub use waiting::WaitingVm;
pub(super) use waiting::{is_restored, nanoseconds};

/// A half may always grow to this size. Beyond it, `/run` must have space to spare.
const SMALL: u64 = 1 << 20;
/// Sizes of an entry's header (sequence, kind, offset, length) and trailer (sequence).
const ENTRY_HEADER: usize = 32;
const ENTRY_TRAILER: usize = 8;
/// How long entries may stay unflushed while they force writes onto the copying path.
const AGE_MAX: Duration = Duration::from_secs(1);
/// Granularity of the index of logged ranges.
const CHUNK: u64 = 256 << 10;
/// Flag in `kind`: the change failed.
const FAILED: u64 = 1 << 8;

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
}

fn chunks(at: u64, len: u64) -> RangeInclusive<u64> {
    at / CHUNK..=(at + len.max(1) - 1) / CHUNK
}

/// The redo log of one exported file. All its exports on a mount share it.
pub struct RedoLog {
    pub(super) location: LogLocation,
    state: RefCell<State>,
    /// Held during admission, so that another connection of the client cannot overtake the replay.
    pub(super) admission: Mutex<()>,
    /// Notified when a batch of entries is written, or has failed.
    appended: Notify,
    /// Notified when a change completes or fails.
    pub(super) ended: Notify,
}

#[derive(Default)]
struct State {
    /// Created and locked for the first client. `None` before that, while another mount has the
    /// log, or while a dead daemon's client waits and no other client has written.
    file: Option<Box<dyn LogFile>>,
    header: Header,
    /// Clients whose process the next daemon could not identify.
    unknown: usize,
    /// The file's listing has these clients, and says whether this daemon owns the log.
    is_listed: bool,
    /// Changes may get entries.
    is_armed: bool,
    /// The size of the file when the log was armed. Any change of it disarms the log.
    armed_size: u64,
    /// The changes before this one were in flight when the log was disarmed, or had ended.
    disarmed_at: u64,
    /// The entries before this one are not replayed, although their changes may be in flight.
    discarded_before: u64,
    /// The clients that are not known to have got the error of a failed flush, also those that have
    /// left; with the time at which it went to their current connections.
    uninformed: Vec<(Client, Option<Instant>)>,
    /// The next sequence number.
    next: u64,
    /// All entries before this one are durable.
    durable: u64,
    /// The log offsets of the entries whose change is in flight.
    in_flight: BTreeMap<u64, u64>,
    /// Those of them that are not written yet.
    queued: VecDeque<QueuedEntry>,
    /// A task runs `append_queued`, or is about to.
    is_appending: bool,
    /// All entries before this one are written, or have failed.
    appended_before: u64,
    /// The last change found both halves full.
    lacks_room: bool,
    half: usize,
    halves: [Half; 2],
    half_len: u64,
    seal: u64,
    /// The latest entry for each chunk, and the latest that covers the whole file.
    chunks: BTreeMap<u64, u64>,
    whole_file: u64,
    flushed: Option<Instant>,
    /// The file may have changed since the last flush started.
    is_changed: bool,
    /// An entry has forced a write onto the copying path since the last flush.
    blocks_direct_io: bool,
    has_warned: bool,
}

/// A flush in progress.
#[derive(Clone, Copy, Debug)]
pub struct Flush {
    /// The flush covers all entries before this one.
    upto: u64,
    /// The log is full and about to be filled again. New pages would take twice as long to write.
    keeps_memory: bool,
}

#[derive(Debug, Default)]
struct Half {
    /// The offset of the next entry.
    at: u64,
    /// The sequence number of its last entry.
    last: u64,
    /// The entries from this one on could not be written.
    failed_from: Option<u64>,
    /// The bytes that have memory from before it was rewound.
    kept: u64,
}

impl RedoLog {
    /// The file is opened for the first client.
    pub fn new(location: LogLocation) -> RedoLog {
        let half_len = location.machine.half_len();
        let state = State { next: 1, durable: 1, half_len, is_changed: true, ..State::default() };
        let (admission, appended, ended) = Default::default();
        RedoLog { location, state: RefCell::new(state), admission, appended, ended }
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
        let needs_log = state.last_of(at, len) >= state.durable;
        state.blocks_direct_io |= needs_log;
        needs_log
    }

    /// Makes the next flush with times store the change time, as after writes from a map cache.
    pub(super) fn note_changed(&self) {
        self.state.borrow_mut().is_changed = true;
    }

    /// Whether the file's change time may differ from that at the last call.
    pub(super) fn take_changed(&self) -> bool {
        std::mem::take(&mut self.state.borrow_mut().is_changed)
    }

    /// The latest entry that may overlap a range.
    pub(super) fn last_of(&self, at: u64, len: u64) -> u64 {
        self.state.borrow().last_of(at, len)
    }

    /// Whether a flush has covered this entry.
    pub(super) fn is_durable(&self, sequence: u64) -> bool {
        sequence < self.state.borrow().durable
    }

    /// Whether a flush has covered every entry that may overlap a range.
    pub(super) fn is_range_durable(&self, at: u64, len: u64) -> bool {
        self.is_durable(self.last_of(at, len))
    }

    /// Whether to flush so that writes can return to the direct path.
    pub fn is_flush_due(&self, clock: &dyn Clock) -> bool {
        let state = self.state.borrow();
        state.blocks_direct_io && state.flushed.is_none_or(|at| clock.now().since(at) > AGE_MAX)
    }

    /// Whether a flush would cover further entries.
    pub fn has_unflushed(&self) -> bool {
        let state = self.state.borrow();
        state.ended_before() > state.durable
    }

    /// Precedes a flush of the file, which covers the changes that have completed by now (R24).
    pub fn start_flush(&self, now: Instant) -> Flush {
        let mut state = self.state.borrow_mut();
        (state.flushed, state.blocks_direct_io) = (Some(now), false);
        Flush { upto: state.ended_before(), keeps_memory: state.lacks_room }
    }

    /// Drops the entries that a successful flush covers. `change`: the change time that it has made
    /// durable.
    pub fn flushed(&self, Flush { upto, keeps_memory }: Flush, change: Option<u64>) {
        let mut state = self.state.borrow_mut();
        assert!(upto <= state.ended_before(), "R24: a flush covers no change in flight");
        let change = change.unwrap_or(state.header.durable_ctime);
        let is_known = std::mem::replace(&mut state.header.durable_ctime, change) == change;
        let covers = upto > state.durable;
        if covers {
            state.durable = upto;
            state.chunks.retain(|_, last| *last >= upto);
        }
        // Before a half is rewound: after a crash in between, the other half's older entries would
        // be replayed without the newer ones.
        if covers || !is_known {
            state.write_header_or_warn(&self.location);
        }
        state.empty_halves(keeps_memory).unwrap_or_else(|error| self.location.warn(&error));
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
        self.durable.max(self.discarded_before)
    }

    /// No change before this sequence number is in flight.
    fn ended_before(&self) -> u64 {
        self.in_flight.keys().next().copied().unwrap_or(self.next)
    }

    fn last_of(&self, at: u64, len: u64) -> u64 {
        let latest = self.chunks.range(chunks(at, len)).map(|(_, last)| *last);
        latest.fold(self.whole_file, u64::max)
    }

    /// Rewinds each half whose entries are all durable, and usually frees its memory.
    fn empty_halves(&mut self, keeps_memory: bool) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        let keeps_memory = keeps_memory && matches!(file.is_short_of_space(), Ok(false));
        let mut emptied = Ok(());
        for (n, half) in (0..).zip(&mut self.halves) {
            if half.last >= self.durable {
                continue;
            }
            let used = half.at.max(half.kept);
            *half = Half { kept: if keeps_memory { used } else { 0 }, ..Half::default() };
            if used > SMALL && !keeps_memory {
                emptied = emptied.and(file.free(HEADER_LEN + n * self.half_len, used));
            }
        }
        emptied
    }
}
