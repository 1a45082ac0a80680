//! When a redo log may have entries (R34). `inode/redo.rs` has the states.

use std::io;

use super::{Change, RedoLog};
use crate::error::{Error, Kind, Result};
use crate::inode::redo::Redo;

impl RedoLog {
    /// Creates the log or takes over a dead daemon's, whose waiting clients are then refused.
    pub(in crate::export) fn take_over(&self) -> io::Result<()> {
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
        let state = self.state.borrow();
        state.is_armed && state.is_listed
    }

    /// Whether a change reaches beyond the end of the file. The log is armed.
    pub(in crate::export) fn is_beyond_end(&self, change: &Change) -> bool {
        let (at, len) = change.range();
        at.saturating_add(len) > self.state.borrow().armed_size
    }

    /// The caller holds the write guards of the file's data, whose changes are all committed.
    pub(in crate::export) fn arm(&self, file_size: u64) {
        let mut state = self.state.borrow_mut();
        (state.is_armed, state.armed_size) = (state.file.is_some(), file_size);
    }
}

impl Redo for RedoLog {
    fn is_active(&self) -> bool {
        let state = self.state.borrow();
        state.is_armed || state.first_valid() < state.next
    }

    fn disarm(&self) -> u64 {
        let mut state = self.state.borrow_mut();
        (state.is_armed, state.disarmed_at) = (false, state.next);
        state.next
    }

    fn discard_before(&self, sequence: u64) -> Result<()> {
        let mut state = self.state.borrow_mut();
        assert!(sequence <= state.disarmed_at, "R23: no change in flight relies on these entries");
        let before = state.discarded_before;
        state.discarded_before = before.max(sequence);
        state.write_header().map_err(|error| {
            state.discarded_before = before;
            let path = self.location.path.display();
            Error::new(Kind::Io, format!("cannot write the redo log {path}: {error}"))
        })
    }
}
