//! What exports need from their machine: its processes, and files in memory that outlive a daemon
//! but not a reboot. Implementations contain no policy.

use std::io;
use std::path::{Path, PathBuf};

use tokio::sync::mpsc::UnboundedSender;

use crate::env::{Bytes, IoFuture};

/// A process that connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Client {
    /// Its process ID.
    pub pid: u64,
    /// Start time in ticks since boot.
    pub start: u64,
    /// Hash of the path of the export's socket.
    pub socket: u64,
}

impl Client {
    /// Whether it is the same process, at any socket.
    pub fn is(&self, other: Option<Client>) -> bool {
        other.is_some_and(|other| (self.pid, self.start) == (other.pid, other.start))
    }
}

/// How a log is opened. A lock lasts until the file is dropped or the process dies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Open {
    /// For reading, without a lock.
    Unlocked,
    /// Locked, unless another daemon has the lock.
    Locked,
    /// The same, but outwaits a daemon that only inspects the log.
    LockedWithRetries,
    /// Like `Locked`, and created if it is missing.
    Created,
}

/// The machine, as one daemon sees it.
pub trait Machine {
    /// Random, new at each boot, and unknown to guests.
    fn boot_id(&self) -> io::Result<[u8; 16]>;
    /// Whether the process still runs.
    fn is_alive(&self, client: &Client) -> bool;
    /// The name of a process, for messages.
    fn process_name(&self, pid: u64) -> Option<String>;
    /// How many flushes of the LUN had failed on this machine when this daemon opened it.
    fn failed_flushes(&self) -> u64;
    /// The size of each half of a log, which is the same for all daemons.
    fn half_len(&self) -> u64;
    /// The logs of all daemons, dead or alive.
    fn logs(&self) -> Vec<PathBuf>;
    /// `None`: the log is missing, or another daemon has its lock.
    fn open_log(&self, path: &Path, how: Open) -> io::Result<Option<Box<dyn LogFile>>>;
    /// Removes a log, if it exists.
    fn remove_log(&self, path: &Path) -> io::Result<()>;
    /// Runs the task after those that are ready, and also after a self-fence.
    fn spawn_appender(&self, task: IoFuture<()>);
}

/// An open log. A write is visible to all daemons when it returns.
pub trait LogFile {
    /// Reads from the start, up to the end of the file or `len_max`.
    fn read(&self, len_max: u64) -> io::Result<Vec<u8>>;
    /// Writes within one page, atomically.
    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()>;
    /// Writes batches in order until one fails, and sends the result of each. A batch that fails,
    /// or during which the daemon dies, may be written up to any byte.
    fn append(&self, batches: Vec<Batch>, results: UnboundedSender<io::Result<()>>);
    /// Sets the size.
    fn truncate(&self, len: u64) -> io::Result<()>;
    /// Zeroes a range, and frees its memory.
    fn free(&self, at: u64, len: u64) -> io::Result<()>;
    /// Whether the log should leave the remaining memory to other programs.
    fn is_short_of_space(&self) -> io::Result<bool>;
}

/// Consecutive entries for one system call.
pub struct Batch {
    /// The offset of the first.
    pub at: u64,
    /// The size of all.
    pub len: u64,
    /// The fields and the data of each. The first field follows the data again.
    pub(super) entries: Vec<([[u8; 8]; 4], Bytes)>,
}

impl Batch {
    /// Its bytes in order, in at most 768 parts.
    pub fn parts(&self) -> impl Iterator<Item = &[u8]> {
        self.entries.iter().flat_map(|(fields, data)| [fields.as_flattened(), data, &fields[0]])
    }
}
