//! Coherence with the kernel's page cache, whose copies of file data outlive a request.
//!
//! ```text
//!  lock requested --> pages written back and dropped --> write guard --> release --> pages allowed
//! ```
//!
//! Invariants:
//! - A file's lock is released on request only after its pages were written back and dropped.
//!   That precedes taking the write guard, because writing a page back needs a guard.
//! - `remote_changes` rises before any change by another host is returned to a caller. A page
//!   loaded at another count may be stale.

use std::any::Any;
use std::rc::{Rc, Weak};

use lunfs_format::{Lock, LockObject};

use super::Inodes;
use super::state::RemoteChanges;
use crate::error::{Error, Kind, Result};
use crate::lock::table::Entry;
use crate::types::{Boxed, FileId};

/// A cache of the contents of files.
pub trait PageCache {
    /// Whether it may have pages of a file.
    fn has_pages(&self, file: FileId) -> bool;

    /// Writes back and drops a file's pages, and blocks new ones until the result is dropped. An
    /// implementation that times out returns anyway and must then detect stale pages by
    /// `remote_changes`.
    fn evict(&self, file: FileId) -> Boxed<'_, Box<dyn Any>>;

    /// Writes back the dirty pages of a range.
    fn flush(&self, file: FileId, at: u64, len: u64) -> Boxed<'_, ()>;
}

/// The value of `remote_changes` while writes bypass the page cache. Pages loaded meanwhile cannot
/// be trusted later.
pub const CHANGING: u64 = u64::MAX;

impl Inodes {
    /// Registers the page cache. Only the first call counts.
    pub fn set_page_cache(&self, pages: Weak<dyn PageCache>) {
        let _ = self.page_cache.set(pages);
    }

    fn cached_pages(&self) -> Option<Rc<dyn PageCache>> {
        self.page_cache.get()?.upgrade()
    }

    /// Whether releasing this lock requires evicting pages first.
    pub(crate) fn has_pages(&self, entry: &Entry) -> bool {
        entry.object == LockObject::Inode
            && self.cached_pages().is_some_and(|pages| pages.has_pages(entry.file()))
    }

    /// Evicts a file's pages before its lock is released. The caller holds no guard on the file and
    /// keeps the result until after the release.
    pub(crate) async fn evict_pages(&self, entry: &Entry) -> Option<Box<dyn Any>> {
        if !self.has_pages(entry) {
            return None;
        }
        let pages = self.cached_pages()?;
        Some(pages.evict(entry.file()).await)
    }

    /// Counts the possible changes by other hosts observed since the file was opened here. It does
    /// not rise while this host holds the lock.
    pub fn remote_changes(&self, file: FileId) -> u64 {
        let remote = self.states.borrow().get(&file).map(|state| state.remote.get());
        remote.map_or(0, |remote| if remote.uncached > 0 { CHANGING } else { remote.changes })
    }

    /// Writes back dirty pages before a local read that bypasses the page cache.
    pub fn flush_pages(&self, file: FileId, at: u64, len: u64) -> Boxed<'_, ()> {
        Box::pin(async move {
            if let Some(pages) = self.cached_pages().filter(|pages| pages.has_pages(file)) {
                pages.flush(file, at, len).await;
            }
        })
    }

    /// Registers a local writer that bypasses the page cache of an open file. Dirty pages are
    /// written back first; later write-back is refused.
    pub fn begin_uncached_writes(&self, file: FileId) -> Boxed<'_, ()> {
        Box::pin(async move {
            // Later grants are refused, because the file is open for writing.
            drop(self.locks.revoke_files(&[file]).await);
            let evicted = match self.cached_pages().filter(|pages| pages.has_pages(file)) {
                Some(pages) => Some(pages.evict(file).await),
                None => None,
            };
            self.count_uncached(file, |count| count + 1);
            // Equivalent mutation (delete `drop): its scope ends here too.
            drop(evicted);
        })
    }

    /// Unregisters such a writer. Pages loaded meanwhile are evicted in the background.
    pub fn end_uncached_writes(&self, file: FileId) {
        self.count_uncached(file, |count| count.saturating_sub(1));
        self.lifecycle.spawn(&self.weak, move |inodes| async move {
            if let Some(pages) = inodes.cached_pages().filter(|pages| pages.has_pages(file)) {
                drop(pages.evict(file).await);
            }
        });
    }

    fn count_uncached(&self, file: FileId, count: impl FnOnce(u32) -> u32) {
        let state = self.state(file);
        let remote = state.remote.get();
        // Pages loaded before now are stale.
        state.remote.set(RemoteChanges {
            uncached: count(remote.uncached),
            changes: remote.changes + 1,
            ..remote
        });
    }

    /// Observes a lock that this host does not hold. Must precede any use of the data it covers.
    pub(crate) fn note_lock(&self, file: FileId, lock: &Lock, lvb_valid: bool) {
        if let Some(state) = self.states.borrow().get(&file) {
            let mut remote = state.remote.get();
            // The value block of a disk does not cover its top layer, which has the data.
            remote.note(lock, lvb_valid && state.top.get().is_none());
            state.remote.set(remote);
        }
    }

    /// Remembers the lock image that this host writes on release.
    pub(crate) fn note_released(&self, entry: &Entry, lock: &Lock) {
        if let Some(state) = self.states.borrow().get(&entry.file()) {
            let remote = state.remote.get();
            state.remote.set(RemoteChanges { seen: Some(*lock), ..remote });
            state.are_writes_noted.set(false);
        }
    }

    /// Fails with `Stale` unless `remote_changes` still equals `changes`. The caller holds the
    /// guard.
    pub(crate) fn ensure_unchanged(&self, file: FileId, changes: Option<u64>) -> Result<()> {
        match changes {
            Some(changes) if changes == CHANGING || changes != self.remote_changes(file) => {
                Err(Error::new(Kind::Stale, "another host has changed the file since it was read"))
            }
            Some(_) | None => Ok(()),
        }
    }
}
