//! The redo logs of this host's exports, as the layers below them see them (R34).
//!
//! ```text
//!  disarmed --arm, under the write guards--> armed: changes of its clients get entries
//!     ^                                        |
//!     '-- discard <-- commit <-- disarm <------'  any other change, a release, the unmount
//! ```
//!
//! Invariant: a log has entries only while this host holds the lock of the file's data, and nothing
//! but the log's clients has changed the file since the first of them.

use std::rc::{Rc, Weak};

use lunfs_format::FileKind;

use super::Inodes;
use crate::env::Instant;
use crate::error::Result;
use crate::lock::table::WriteGuard;
use crate::types::FileId;

/// A redo log.
pub(crate) trait Redo {
    /// Whether it is armed, or has entries that the next daemon would replay.
    fn is_active(&self) -> bool;
    /// Admits no further entry, and has the changes in flight flushed before they are acknowledged.
    /// Returns the next sequence number.
    fn disarm(&self) -> u64;
    /// Keeps the entries before `sequence` from being replayed.
    fn discard_before(&self, sequence: u64) -> Result<()>;
    /// Frees the memory that it has not needed for some time.
    fn trim(&self, now: Instant);
}

impl Inodes {
    /// Registers a log that is being armed. The caller holds the write guards of the file's data.
    pub(crate) fn register_redo_log(&self, file: FileId, log: Weak<dyn Redo>) {
        self.locks.assert_guarded(file);
        let mut logs = self.redo_logs.borrow_mut();
        if logs.insert(file, log).is_none() {
            logs.retain(|_, log| log.strong_count() > 0);
        }
    }

    pub(crate) fn active_redo_log(&self, file: FileId) -> Option<Rc<dyn Redo>> {
        self.redo_logs.borrow().get(&file)?.upgrade().filter(|log| log.is_active())
    }

    /// Empties and disarms the log of a file. `guard` covers all pending changes of its data.
    pub(crate) async fn empty_redo_log(&self, file: FileId, guard: &WriteGuard) -> Result<()> {
        let Some(log) = self.active_redo_log(file) else { return Ok(()) };
        assert!(self.own_flush_log(guard.entry.file()).is_none(), "R52: entries outlast records");
        let next = log.disarm();
        if log.is_active() {
            self.write_back(guard).await?;
            // First: after a crash in between, neither the log nor the map would have the changes.
            self.store.journal().commit(&self.device).await?;
            log.discard_before(next)?;
        }
        Ok(())
    }

    /// Empties the log of a file or top layer that is written back, and about to be released.
    /// Another host needs both locks of a disk, so a top that is still dirty can wait for its own.
    pub(crate) async fn empty_redo_log_for_release(&self, guard: &WriteGuard) -> Result<()> {
        let Some(file) = self.file_with_redo_log(guard.entry.file()) else { return Ok(()) };
        match self.last_top(file) {
            Some(top) if self.state(top).is_dirty() || self.own_flush_log(top).is_some() => Ok(()),
            _ => self.empty_redo_log(file, guard).await,
        }
    }

    pub(crate) fn trim_redo_logs(&self) {
        let logs = self.redo_logs.borrow();
        logs.values().filter_map(Weak::upgrade).for_each(|log| log.trim(self.device.now()));
    }

    /// Empties all logs. The unmount has made every change durable.
    pub(crate) fn discard_redo_entries(&self) -> Result<()> {
        let mut logs = self.redo_logs.take().into_values().filter_map(|log| log.upgrade());
        logs.try_for_each(|log| log.discard_before(log.disarm()))
    }

    /// `id` if it has a log, or the disk with a log whose top it is.
    fn file_with_redo_log(&self, id: FileId) -> Option<FileId> {
        let logs = self.redo_logs.borrow();
        if logs.is_empty() || self.current_ref(id).kind != FileKind::Layer {
            return logs.contains_key(&id).then_some(id);
        }
        logs.keys().copied().find(|disk| self.last_top(*disk) == Some(id))
    }

    /// The top of a disk that this host has used. It stays known while it has changes or a log.
    pub(crate) fn last_top(&self, disk: FileId) -> Option<FileId> {
        self.states.borrow().get(&disk)?.top.get()
    }
}
