//! Schedules the freeing of deleted files.
//!
//! Freeing a file takes three flushes, which many files can share. So a few are freed at once, and
//! those of a burst, as from `rm -r`, in batches when it ends.
//!
//! Invariant: a file in the backlog is on the orphan list, so losing the backlog leaks nothing.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::time::Duration;

use futures_util::future::join_all;

use super::Files;
use super::attributes::INODE_BLOCKS;
use crate::types::FileId;

/// Files that are freed without delay at one time.
const UNDELAYED_MAX: u32 = 16;
/// Files of the backlog that are freed together.
const BATCH: usize = 256;
/// A burst ends with a pause of this length, after `DELAY_MAX`, or at `BLOCKS_MAX` (1 GiB).
const PAUSE: Duration = Duration::from_millis(50);
const DELAY_MAX: Duration = Duration::from_secs(10);
const BLOCKS_MAX: u64 = 1 << 18;

/// Deleted files that wait to be freed.
#[derive(Default)]
pub(super) struct Backlog {
    /// Files that are being freed outside of it.
    freeing: Cell<u32>,
    /// Not empty as long as its task runs.
    files: RefCell<VecDeque<FileId>>,
    /// The size of the current burst.
    blocks: Cell<u64>,
}

impl Files {
    /// Whether a task is working off deleted files.
    pub(crate) fn has_backlog(&self) -> bool {
        !self.backlog.files.borrow().is_empty()
    }

    /// Frees a deleted file in the background unless any host has it open.
    pub(super) fn spawn_reap(&self, id: FileId) {
        let Backlog { freeing, files, blocks } = &self.backlog;
        if !self.has_backlog() && freeing.get() < UNDELAYED_MAX {
            freeing.set(freeing.get() + 1);
            return self.lifecycle.spawn(&self.weak, move |files| async move {
                files.reap_or_log(id).await;
                files.backlog.freeing.update(|count| count - 1);
            });
        }
        if !self.has_backlog() {
            self.lifecycle.spawn(&self.weak, |files| async move { files.free_backlog().await });
        }
        files.borrow_mut().push_back(id);
        let size =
            if self.locks.is_held(id.into()) { self.inodes.current_ref(id).blocks } else { 0 };
        blocks.set(blocks.get().saturating_add(size).saturating_add(INODE_BLOCKS));
    }

    async fn free_backlog(&self) {
        let files = &self.backlog.files;
        while self.has_backlog() {
            self.wait_for_end_of_burst().await;
            self.backlog.blocks.set(0);
            let burst: Vec<FileId> = files.borrow().iter().copied().collect();
            for batch in burst.chunks(BATCH) {
                if self.lifecycle.is_closing() {
                    return;
                }
                join_all(batch.iter().map(|id| self.reap_or_log(*id))).await;
                files.borrow_mut().drain(..batch.len());
            }
        }
    }

    async fn wait_for_end_of_burst(&self) {
        let (blocks, end) = (&self.backlog.blocks, self.device.now() + DELAY_MAX);
        let mut seen = 0;
        while blocks.get() != seen && blocks.get() < BLOCKS_MAX && self.device.now() < end {
            seen = blocks.get();
            self.device.sleep(PAUSE).await;
        }
    }
}
