//! The page cache of the kernel above: it keeps copies of files that outlive a request.
//!
//! ```text
//!  lock requested --> pages written back and dropped --> write guard --> release --> pages allowed
//! ```
//!
//! Invariants:
//! - A file's lock is released on request only after the cached pages of that file were written
//!   back and dropped. That happens before the write guard is requested: writing a page back needs
//!   a guard.
//! - `changes_elsewhere` rises before anything is answered that another host has changed. A cached
//!   page that was filled at another count may be old.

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

    /// Writes the pages of a file back and drops them. No page is added until the answer is
    /// dropped. An implementation that cannot do that in time returns nevertheless; it must then
    /// notice by `changes_elsewhere` which pages are old.
    fn take_back(&self, file: FileId) -> Boxed<'_, Box<dyn Any>>;

    /// Writes back what programs changed in pages of a range.
    fn flush(&self, file: FileId, at: u64, len: u64) -> Boxed<'_, ()>;
}

/// What `changes_elsewhere` says while the file changes without the page cache: no page that is
/// filled meanwhile can be believed later.
pub const CHANGING: u64 = u64::MAX;

fn file_of(entry: &Entry) -> FileId {
    FileId { addr: entry.addr, birth: entry.birth }
}

impl Inodes {
    /// Registers the page cache. Only the first call counts.
    pub fn set_page_cache(&self, pages: Weak<dyn PageCache>) {
        let _ = self.page_cache.set(pages);
    }

    fn cached_pages(&self) -> Option<Rc<dyn PageCache>> {
        self.page_cache.get()?.upgrade()
    }

    /// Whether a lock can be released only after cached pages were taken back.
    pub(crate) fn has_pages(&self, entry: &Entry) -> bool {
        entry.object == LockObject::Inode
            && self.cached_pages().is_some_and(|pages| pages.has_pages(file_of(entry)))
    }

    /// Takes the cached pages back of a file whose lock is about to be released. The caller has no
    /// guard of it, and keeps the answer until the lock is released.
    pub(crate) async fn evict_pages(&self, entry: &Entry) -> Option<Box<dyn Any>> {
        if !self.has_pages(entry) {
            return None;
        }
        let pages = self.cached_pages()?;
        Some(pages.take_back(file_of(entry)).await)
    }

    /// How often other hosts may have changed a file since it was opened here, as far as this host
    /// has seen. It does not rise while this host holds the lock.
    pub fn changes_elsewhere(&self, file: FileId) -> u64 {
        let elsewhere = self.states.borrow().get(&file).map(|inode| inode.elsewhere.get());
        elsewhere.map_or(0, |it| if it.uncached > 0 { CHANGING } else { it.changes })
    }

    /// Has cached pages written back before somebody on this host reads a range past them.
    pub fn flush_pages(&self, file: FileId, at: u64, len: u64) -> Boxed<'_, ()> {
        Box::pin(async move {
            if let Some(pages) = self.cached_pages().filter(|pages| pages.has_pages(file)) {
                pages.flush(file, at, len).await;
            }
        })
    }

    /// From now on a writer on this host bypasses the page cache of an open file. Pages are written
    /// back before that, and not any more after it.
    pub fn begin_uncached_writes(&self, file: FileId) -> Boxed<'_, ()> {
        Box::pin(async move {
            let taken_back = match self.cached_pages().filter(|pages| pages.has_pages(file)) {
                Some(pages) => Some(pages.take_back(file).await),
                None => None,
            };
            self.count_uncached(file, |count| count + 1);
            drop(taken_back);
        })
    }

    /// One such writer has ended. Pages that were filled meanwhile are dropped soon.
    pub fn end_uncached_writes(&self, file: FileId) {
        self.count_uncached(file, |count| count.saturating_sub(1));
        self.lifecycle.spawn(&self.weak, move |inodes| async move {
            if let Some(pages) = inodes.cached_pages().filter(|pages| pages.has_pages(file)) {
                drop(pages.take_back(file).await);
            }
        });
    }

    fn count_uncached(&self, file: FileId, count: impl FnOnce(u32) -> u32) {
        let inode = self.state(file);
        let it = inode.elsewhere.get();
        // What was filled before is old.
        inode.elsewhere.set(RemoteChanges {
            uncached: count(it.uncached),
            changes: it.changes + 1,
            ..it
        });
    }

    /// Takes note of a lock that this host does not hold, before anything that it covers is used.
    pub(crate) fn note_lock(&self, file: FileId, lock: &Lock, binds: bool) {
        if let Some(inode) = self.states.borrow().get(&file) {
            let mut elsewhere = inode.elsewhere.get();
            elsewhere.note(lock, binds);
            inode.elsewhere.set(elsewhere);
        }
    }

    /// Takes note of a lock as this host releases it.
    pub(crate) fn note_released(&self, entry: &Entry, lock: &Lock) {
        if let Some(inode) = self.states.borrow().get(&file_of(entry)) {
            let elsewhere = inode.elsewhere.get();
            inode.elsewhere.set(RemoteChanges { seen: Some(*lock), ..elsewhere });
        }
    }

    /// An error of kind `Stale` if the file was changed since `changes_elsewhere` was `changes`.
    /// The caller has its guard.
    pub(crate) fn ensure_unchanged(&self, file: FileId, changes: Option<u64>) -> Result<()> {
        match changes {
            Some(changes) if changes == CHANGING || changes != self.changes_elsewhere(file) => {
                Err(Error::new(Kind::Stale, "another host has changed the file since it was read"))
            }
            Some(_) | None => Ok(()),
        }
    }
}
