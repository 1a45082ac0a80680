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
//! - Sequence numbers are sealed with the boot ID, so logs of another boot are invalid and guest
//!   data cannot pass for an entry.
//! - A log is replayed only for a client of the dead daemon, before its first request. Once another
//!   client has written to the file through any mount of this machine, the log is discarded and
//!   the process is refused for its lifetime, because its caches are older than the file.
//! - A daemon holds `flock` on its logs. It reuses a dead daemon's log file, so the clients listed
//!   there are known at every moment, and it never removes a log that it has not locked.
//! - A log belongs to one LUN, not to its copies (`paths`) or to an older state of it. A file older
//!   than the log's last flush was restored, and its clients are refused.
//! - A waiting client knows only its socket, and is never served another file there.
//! - The volume lists the clients too, so a log that has vanished is noticed (`file/served.rs`).
//! - Direct writes are not logged, since the LUN has them. They are refused for logged ranges,
//!   where a replay would overwrite them.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use lunfs_core::env::Bytes;
use lunfs_format::Holder;
use rustix::fs::{FallocateFlags, fallocate};
use tokio::sync::Notify;

use crate::sys::identity::boot_id;

mod append;
mod header;
mod paths;
mod recovery;
mod waiting;

use append::{QueuedEntry, is_short_of_space};
pub use header::Client;
use header::{HEADER_LEN, Header};
pub use paths::LogPaths;
pub use recovery::{DeadLog, had_another_file, sweep};
use recovery::{create_or_lock, dead_log_lists, header_at, read, read_header, refuse_clients};
pub use waiting::WaitingVm;

/// The directory of the redo logs. It is in memory and shared by all daemons of one boot.
pub const REDO_LOGS: &str = "/run/lunfs/unflushed";
const HALF: u64 = 64 << 20;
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
    Write {
        at: u64,
        bytes: Bytes,
    },
    /// Zeroes a range. With `allocate`, it has space allocated afterwards.
    Zero {
        at: u64,
        len: u64,
        allocate: bool,
    },
}

impl Change {
    fn range(&self) -> (u64, u64) {
        match *self {
            Change::Write { at, ref bytes } => (at, bytes.len() as u64),
            Change::Zero { at, len, .. } => (at, len),
        }
    }
}

fn chunks(at: u64, len: u64) -> RangeInclusive<u64> {
    at / CHUNK..=(at + len.max(1) - 1) / CHUNK
}

/// A change read back from a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    sequence: u64,
    kind: u64,
    at: u64,
    len: u64,
    bytes: Bytes,
}

impl Entry {
    pub fn change(&self) -> Change {
        let Entry { kind, at, len, ref bytes, .. } = *self;
        match kind {
            0 => Change::Write { at, bytes: bytes.clone() },
            _ => Change::Zero { at, len, allocate: kind == 2 },
        }
    }
}

/// The redo log of one exported file.
#[derive(Debug)]
pub struct RedoLog {
    path: PathBuf,
    state: RefCell<State>,
    /// Held during admission, so that another connection of the client cannot overtake the replay.
    pub admission: tokio::sync::Mutex<()>,
    /// Notified when a batch of entries is written, or has failed.
    appended: Notify,
    /// Notified when a change completes or fails.
    pub ended: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// Created and locked for the first client. `None` before that, while another mount has the
    /// log, or while a dead daemon's client waits and no other client has written.
    file: Option<Arc<File>>,
    header: Header,
    /// Clients whose process the next daemon could not identify.
    unknown: usize,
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
    /// The file's change time may differ from that at the last flush.
    pub is_changed: bool,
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
    /// `path` must be on a memory file system.
    pub fn new(path: PathBuf) -> RedoLog {
        let state = State { next: 1, durable: 1, is_changed: true, ..State::default() };
        let (admission, appended, ended) = Default::default();
        RedoLog { path, state: RefCell::new(state), admission, appended, ended }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether another writer has used the file since this client's daemon died.
    pub fn is_refused(&self, client: Option<Client>) -> bool {
        let state = self.state.borrow();
        let is_known = |header: &Header| header.refused.iter().any(|it| it.is(client));
        // Another mount, dead or alive, may have the log.
        let elsewhere = || header_at(&self.path).is_some_and(|header| is_known(&header));
        is_known(&state.header) || (state.file.is_none() && elsewhere())
    }

    /// Reads a dead daemon's log for a reconnecting client. The result keeps the log locked.
    pub fn lock_dead_log(&self, client: Option<Client>) -> Option<DeadLog> {
        let client = client.filter(|_| self.state.borrow().file.is_none())?;
        read(&self.path, client).unwrap_or_else(|error| self.unreadable(&error))
    }

    /// Whether a daemon that served or refused this client has died since `lock_dead_log`.
    pub fn dead_log_lists(&self, client: Option<Client>) -> bool {
        let client = client.filter(|_| self.state.borrow().file.is_none());
        let is_listed = |client| dead_log_lists(&self.path, client);
        client
            .is_some_and(|client| is_listed(client).unwrap_or_else(|error| self.unreadable(&error)))
    }

    fn unreadable<T: Default>(&self, error: &io::Error) -> T {
        let label = self.path.display();
        tracing::error!(
            event = "export",
            "a VM's unflushed writes are lost because {label} cannot be read: {error}; \
             restart the VM on this disk and check its file systems"
        );
        T::default()
    }

    /// Stores the header of a dead daemon's log, in case this daemon dies too.
    pub fn save_dead_header(&self, dead: &DeadLog) {
        dead.write_header().unwrap_or_else(|error| warn(&self.path, &error));
    }

    /// Refuses the log's clients, because another writer has used the file or it was restored.
    pub fn refuse_dead_clients(&self, dead: DeadLog) {
        refuse_clients(&dead.into_file()).unwrap_or_else(|error| warn(&self.path, &error));
    }

    /// Registers a client that has acquired the disk. The `dead` log is replayed and durable, and
    /// is emptied because another replay would undo later writes.
    pub fn join(&self, client: Option<Client>, dead: Option<DeadLog>, me: Holder) {
        let mut state = self.state.borrow_mut();
        if let Some(dead) = &dead {
            // The dead daemon's other clients may reconnect too.
            state.header.clients.extend(dead.header.clients.iter().filter(|it| it.is_alive()));
            state.header.clients.retain(|it| !it.is(client));
            state.header.refused.extend(&dead.header.refused);
            state.header.has_lost_writes |= dead.header.has_lost_writes;
        }
        state.header.incarnations = vec![me];
        match client.filter(|_| state.header.has_room()) {
            Some(client) => state.header.clients.push(client),
            None => state.unknown += 1,
        }
        let written = match dead {
            Some(dead) => state.own(dead.into_file()),
            None if state.file.is_some() => state.write_header(),
            // A log that another client waits for stays until the first write.
            None => state.acquire_file(&self.path, false),
        };
        written.unwrap_or_else(|error| warn(&self.path, &error));
    }

    /// The process of each connection that the log lists, whichever daemon has it.
    pub fn clients(&self) -> Vec<Client> {
        let state = self.state.borrow();
        let elsewhere = state.file.is_none().then(|| header_at(&self.path)).flatten();
        elsewhere.iter().chain([&state.header]).flat_map(|header| header.clients.clone()).collect()
    }

    /// Whether this daemon owns the log file.
    pub fn owns_file(&self) -> bool {
        self.state.borrow().file.is_some()
    }

    /// Stores that a flush failed, so that no later one succeeds before a client has seen an error.
    pub fn set_lost_writes(&self) {
        let mut state = self.state.borrow_mut();
        if state.file.is_some() && !state.header.has_lost_writes {
            state.header.has_lost_writes = true;
            state.write_header_or_warn(&self.path);
        }
    }

    /// Returns and clears an unreported flush failure.
    pub fn take_lost_writes(&self) -> bool {
        let mut state = self.state.borrow_mut();
        let has_lost = std::mem::take(&mut state.header.has_lost_writes);
        if has_lost {
            state.write_header_or_warn(&self.path);
        }
        has_lost
    }

    /// Unregisters a client whose acknowledged writes are all durable.
    pub fn leave(&self, client: Option<Client>) {
        let mut state = self.state.borrow_mut();
        match state.header.clients.iter().position(|it| Some(*it) == client) {
            Some(at) => drop(state.header.clients.remove(at)),
            None => state.unknown = state.unknown.saturating_sub(1),
        }
        state.write_header_or_warn(&self.path);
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
        drop(state.acquire_file(&self.path, true));
        let needs_log = state.last_of(at, len) >= state.durable;
        state.blocks_direct_io |= needs_log;
        needs_log
    }

    /// Makes the next full flush store the change time, as after writes from a map cache.
    pub fn note_changed(&self) {
        self.state.borrow_mut().is_changed = true;
    }

    /// Reports that a logged change has completed or failed.
    pub fn end(&self, sequence: u64, is_done: bool) {
        let offset = self.state.borrow_mut().in_flight.remove(&sequence);
        if let Some(offset) = offset.filter(|_| !is_done) {
            let state = self.state.borrow();
            let file = state.file.as_ref().expect("the entry is in the log");
            let failed = file.write_all_at(&FAILED.to_le_bytes()[1..2], offset + 9);
            failed.unwrap_or_else(|error| warn(&self.path, &error));
        }
        self.ended.notify_waiters();
    }

    /// The latest entry that may overlap a range.
    pub fn last_of(&self, at: u64, len: u64) -> u64 {
        self.state.borrow().last_of(at, len)
    }

    /// Whether a flush has covered this entry.
    pub fn is_durable(&self, sequence: u64) -> bool {
        sequence < self.state.borrow().durable
    }

    /// Whether a flush has covered every entry that may overlap a range.
    pub fn is_range_durable(&self, at: u64, len: u64) -> bool {
        self.is_durable(self.last_of(at, len))
    }

    /// Whether to flush so that writes can return to the direct path.
    pub fn is_flush_due(&self) -> bool {
        let state = self.state.borrow();
        state.blocks_direct_io && state.flushed.is_none_or(|at| at.elapsed() > AGE_MAX)
    }

    /// Whether a flush would cover further entries.
    pub fn has_unflushed(&self) -> bool {
        let state = self.state.borrow();
        state.ended_before() > state.durable
    }

    pub fn start_flush(&self) -> Flush {
        let is_changed = std::mem::take(&mut self.state.borrow_mut().is_changed);
        Flush { is_changed, ..self.start_data_flush() }
    }

    /// Starts a flush that does not commit the change time.
    pub fn start_data_flush(&self) -> Flush {
        let mut state = self.state.borrow_mut();
        (state.flushed, state.blocks_direct_io) = (Some(Instant::now()), false);
        Flush { upto: state.ended_before(), is_changed: false, keeps_memory: state.lacks_room }
    }

    /// Drops the entries that a successful flush covers. `change`: the file's change time before
    /// it.
    pub fn flushed(&self, Flush { upto, keeps_memory, .. }: Flush, change: Option<u64>) {
        let mut state = self.state.borrow_mut();
        let change = change.unwrap_or(state.header.durable_ctime);
        let is_known = std::mem::replace(&mut state.header.durable_ctime, change) == change;
        let covers = upto > state.durable;
        if covers {
            state.durable = upto;
            state.chunks.retain(|_, last| *last >= upto);
        }
        if covers || !is_known {
            state.write_header_or_warn(&self.path);
        }
        if let Err(error) = state.empty_halves(keeps_memory) {
            warn(&self.path, &error);
        }
    }

    /// Called when the export ends. State that clients still need outlives this daemon.
    pub fn close(&self) {
        self.state.borrow_mut().close(&self.path);
    }

    /// Discards the log after a clean unmount, when everything is durable.
    pub fn forget(&self) {
        let mut state = self.state.borrow_mut();
        (state.durable, state.header.clients) = (state.next, Vec::new());
        state.close(&self.path);
    }
}

impl State {
    /// No change before this sequence number is in flight.
    fn ended_before(&self) -> u64 {
        self.in_flight.keys().next().copied().unwrap_or(self.next)
    }

    fn last_of(&self, at: u64, len: u64) -> u64 {
        let latest = self.chunks.range(chunks(at, len)).map(|(_, last)| *last);
        latest.fold(self.whole_file, u64::max)
    }

    /// Removes the log unless it has unflushed entries or names a client.
    fn close(&mut self, path: &Path) {
        if self.file.is_none() {
            return;
        }
        self.header.refused.retain(Client::is_alive);
        let is_unused = self.header.clients.is_empty() && self.header.refused.is_empty();
        if self.durable == self.next && is_unused && self.in_flight.is_empty() {
            // Remove before unlocking, after which another mount may own a log at this path.
            remove(path);
            (self.file, self.halves) = (None, Default::default());
        } else {
            self.write_header_or_warn(path);
        }
    }

    /// Rewinds each half whose entries are all durable, and usually frees its memory.
    fn empty_halves(&mut self, keeps_memory: bool) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        let keeps_memory = keeps_memory && matches!(is_short_of_space(file), Ok(false));
        let mut emptied = Ok(());
        for (n, half) in (0..).zip(&mut self.halves) {
            if half.last >= self.durable {
                continue;
            }
            let used = half.at.max(half.kept);
            *half = Half { kept: if keeps_memory { used } else { 0 }, ..Half::default() };
            if used > SMALL && !keeps_memory {
                let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                emptied = emptied.and(fallocate(file, mode, HEADER_LEN + n * HALF, used));
            }
        }
        Ok(emptied?)
    }

    /// Creates the log or takes over a dead daemon's, whose waiting clients are then refused.
    /// Without `refuse_waiting` it does nothing if there are any.
    fn acquire_file(&mut self, path: &Path, refuse_waiting: bool) -> io::Result<()> {
        if self.file.is_some() {
            return Ok(());
        }
        let file = create_or_lock(path)?;
        if let Some(header) = read_header(&file)? {
            let waiting: Vec<Client> =
                header.clients.iter().filter(|it| it.is_alive()).copied().collect();
            if !waiting.is_empty() && !refuse_waiting {
                return Ok(());
            }
            for client in &waiting {
                tracing::warn!(
                    event = "export",
                    "{}: another client writes to a disk whose VM (process {}) has not \
                     reconnected and is refused from now on: stop this VM",
                    path.display(),
                    client.pid
                );
            }
            self.header.refused.extend(waiting.iter().chain(&header.refused));
            self.header.refused.retain(Client::is_alive);
        }
        self.own(file)
    }

    /// Takes ownership of a locked log file and discards its entries.
    fn own(&mut self, file: File) -> io::Result<()> {
        self.seal = seal()?;
        // After a crash between any of these steps, no entry is replayed and the next daemon still
        // knows all clients.
        file.write_all_at(&self.header.encode(self.seal, u64::MAX), 0)?;
        file.set_len(HEADER_LEN)?;
        file.write_all_at(&self.header.encode(self.seal, self.durable), 0)?;
        self.file = Some(Arc::new(file));
        Ok(())
    }

    fn write_header(&self) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        file.write_all_at(&self.header.encode(self.seal, self.durable), 0)
    }

    fn write_header_or_warn(&self, path: &Path) {
        self.write_header().unwrap_or_else(|error| warn(path, &error));
    }
}

/// A value unique to this boot and unknown to guests.
fn seal() -> io::Result<u64> {
    let [a, b, c, d, e, f, g, h, ..] = boot_id().map_err(io::Error::other)?;
    Ok(u64::from_le_bytes([a, b, c, d, e, f, g, h]))
}

fn remove(path: &Path) {
    match fs::remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => warn(path, &e),
        _ => {}
    }
}

impl RedoLog {
    /// Warns once that logging is unavailable.
    pub fn warn(&self, error: &io::Error) {
        if !std::mem::replace(&mut self.state.borrow_mut().has_warned, true) {
            warn(&self.path, error);
        }
    }
}

fn warn(path: &Path, error: &io::Error) {
    tracing::warn!(
        event = "export",
        "cannot write the redo log {}: {error}; nothing is lost, but each write is \
         flushed, which is slower",
        path.display()
    );
}

#[cfg(test)]
mod tests;
