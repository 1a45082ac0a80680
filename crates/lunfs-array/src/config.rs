//! The properties of a logical unit, including the switches that make it a lesser array.

use std::io;
use std::path::PathBuf;

/// What the logical unit supports. The default is an array with every feature and no write cache.
#[derive(Clone, Debug)]
pub struct Config {
    /// The logical block length in bytes: 512 or 4096.
    pub block_size: u32,
    /// Whether writes stay in a volatile cache until FUA or SYNCHRONIZE CACHE. The cache is lost at
    /// a simulated power loss and when the unit or its process ends.
    pub write_cache: bool,
    /// The DPOFUA bit. Without it, a command with DPO or FUA is refused.
    pub fua: bool,
    /// MAXIMUM COMPARE AND WRITE LENGTH in blocks. With 0 the command is unknown.
    pub compare_and_write_blocks: u8,
    /// Whether PERSISTENT RESERVE IN and OUT are known.
    pub reservations: bool,
    /// What happens to reservations at a power loss.
    pub persistence: Persistence,
    /// The TAS bit: a command aborted through another I_T nexus ends with TASK ABORTED. Without
    /// it, the command gets no answer and its nexus a unit attention.
    pub task_aborted_status: bool,
    /// Reports every unit attention before a reservation conflict, as LIO does. SAM-5 puts only
    /// those for resets and nexus loss (ASC 29h) first.
    pub attention_before_conflict: bool,
    /// T10 VENDOR IDENTIFICATION, at most 8 ASCII characters.
    pub vendor: String,
    /// The source of the unit serial number and the NAA designator.
    pub serial: u64,
    /// A file to which the log is appended as JSON lines.
    pub log_file: Option<PathBuf>,
}

/// Support for persist through power loss (PTPL).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Persistence {
    /// With APTPL, registrations and the reservation survive a power loss.
    Kept,
    /// PTPL_C is 0, and APTPL is refused.
    Unsupported,
    /// APTPL is accepted and reported as active, but nothing survives.
    Forgotten,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            block_size: 512,
            write_cache: false,
            fua: true,
            compare_and_write_blocks: 1,
            reservations: true,
            persistence: Persistence::Kept,
            task_aborted_status: true,
            attention_before_conflict: false,
            vendor: "LUNFS".into(),
            serial: 1,
            log_file: None,
        }
    }
}

impl Config {
    pub(crate) fn check(&self) -> io::Result<()> {
        let problem = if ![512, 4096].contains(&self.block_size) {
            "the block size must be 512 or 4096"
        } else if self.vendor.len() > 8 || !self.vendor.is_ascii() {
            "the vendor must be at most 8 ASCII characters"
        } else {
            return Ok(());
        };
        Err(io::Error::new(io::ErrorKind::InvalidInput, problem))
    }
}
