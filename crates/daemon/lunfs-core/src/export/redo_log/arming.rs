//! When a redo log may have entries (R34). `inode/redo.rs` has the states.

use std::io;
use std::time::Duration;

use super::{Change, RedoLog};
use crate::env::Instant;
use crate::error::Result;
use crate::inode::redo::Redo;

/// Memory that is unused for one to two of these is freed.
const TRIM_INTERVAL: Duration = Duration::from_secs(4);

impl RedoLog {
    /// Creates the log or takes over a dead daemon's, whose waiting clients are then refused.
    pub fn take_over(&self) -> io::Result<()> {
        self.state.borrow_mut().acquire_file(&self.location, true)
    }

    /// Whether the file's listing is current. No change begins until it is.
    pub(in crate::export) fn is_listed(&self) -> bool {
        self.state.borrow().is_listed
    }

    pub(in crate::export) fn set_listed(&self) {
        self.state.borrow_mut().is_listed = true;
    }

    /// Whether a change may get an entry now.
    pub(in crate::export) fn is_armed(&self) -> bool {
        self.buffer.is_armed() && self.is_listed()
    }

    /// Whether a change reaches beyond the end of the file. The log is armed.
    pub(in crate::export) fn is_beyond_end(&self, change: &Change) -> bool {
        let (at, len) = change.range();
        at.saturating_add(len) > self.state.borrow().armed_size
    }

    /// The caller holds the write guards of the file's data, whose changes are all committed.
    pub fn arm(&self, file_size: u64) {
        let mut state = self.state.borrow_mut();
        if state.file.is_none() {
            return;
        }
        state.armed_size = file_size;
        self.buffer.arm();
        // R47: before the first entry. After a crash, an older daemon would otherwise resume the
        // clients without their writes. No guest thread runs under the caller's guards.
        if let Err(error) = state.write_header() {
            self.buffer.disarm();
            self.location.warn(&error);
        }
    }

    /// Frees the memory that it has not needed for some seconds.
    pub fn trim(&self, now: Instant) {
        let mut state = self.state.borrow_mut();
        if now >= state.trimmed + TRIM_INTERVAL {
            state.trimmed = now;
            self.buffer.free_idle_memory().unwrap_or_else(|error| self.location.warn(&error));
        }
    }
}

impl Redo for RedoLog {
    fn is_active(&self) -> bool {
        self.state.borrow().is_active()
    }

    fn disarm(&self) -> u64 {
        self.buffer.disarm()
    }

    fn trim(&self, now: Instant) {
        RedoLog::trim(self, now);
    }

    fn discard_before(&self, sequence: u64) -> Result<()> {
        assert!(sequence <= self.buffer.disarmed_at(), "R23: no change in flight relies on them");
        self.state.borrow_mut().discard_before(&self.location, sequence)
    }
}
