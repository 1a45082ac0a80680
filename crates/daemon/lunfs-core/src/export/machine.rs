//! What exports need from their machine: its processes, and files in memory that outlive a daemon
//! but not a reboot. Implementations contain no policy.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use crate::log_buffer::LogFile;
pub use crate::log_buffer::layout::LogLayout;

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
    /// Whether the process may still run. `false` discards its unflushed writes.
    fn is_alive(&self, client: &Client) -> bool;
    /// The name of a process, for messages.
    fn process_name(&self, pid: u64) -> Option<String>;
    /// How many flushes of the LUN had failed on this machine when this daemon opened it.
    fn failed_flushes(&self) -> u64;
    /// The sizes in a log.
    fn log_layout(&self) -> LogLayout;
    /// The logs of all daemons, dead or alive.
    fn logs(&self) -> io::Result<Vec<PathBuf>>;
    /// `None`: the log is missing, or another daemon has its lock.
    fn open_log(&self, path: &Path, how: Open) -> io::Result<Option<Arc<dyn LogFile>>>;
    /// Removes a log, if it exists.
    fn remove_log(&self, path: &Path) -> io::Result<()>;
}
