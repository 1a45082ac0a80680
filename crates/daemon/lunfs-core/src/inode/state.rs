//! The in-memory state of one inode.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::rc::Rc;
use std::sync::Arc;

use lunfs_format::{BlockNo, Holder, Inode, Lock, MapEntry};

use super::extent_guards::ExtentGuards;
use super::flush_log::OwnFlushLog;
use super::handles::Handles;
use super::pending_extent::{NewestBlocks, PendingExtent};
use crate::map_cache::MapCache;
use crate::placement::Streams;
use crate::store::allocate::loan::Loan;
use crate::types::FileId;

/// Bounds on the pending extents of one file.
#[derive(Clone, Copy, Debug)]
pub struct WriteBackLimits {
    /// Pending extents above which a write waits for write-back. That starts at half of them.
    /// A nearly full volume lowers the limit, so that write-back has space for the map.
    pub pending: usize,
    /// Extents per transaction.
    pub per_transaction: usize,
    /// Commit each transaction before the next. Otherwise they share a record until it is full or a
    /// caller waits for it.
    pub commit_each: bool,
}

impl Default for WriteBackLimits {
    fn default() -> WriteBackLimits {
        WriteBackLimits { pending: 32768, per_transaction: 48, commit_each: false }
    }
}

/// Changes that are not in a transaction yet.
pub struct Pending {
    /// The new inode. Its map does not include `extents`.
    pub inode: SharedInode,
    /// Changed map entries by extent.
    pub extents: BTreeMap<u64, PendingExtent>,
}

/// An inode that readers share. A change copies it if one of them still has it.
pub struct SharedInode(pub Rc<Inode>);

impl Deref for SharedInode {
    type Target = Inode;

    fn deref(&self) -> &Inode {
        &self.0
    }
}

impl DerefMut for SharedInode {
    fn deref_mut(&mut self) -> &mut Inode {
        Rc::make_mut(&mut self.0)
    }
}

/// The in-memory state of an inode that this host uses.
pub struct InodeState {
    pub id: FileId,
    /// Open handles on this host.
    pub handles: Handles,
    /// Flushes begun when data was last written.
    pub written: Cell<Option<u64>>,
    /// The same for writes that changed the map. Unlike `pending`, it also covers the extents that
    /// a write-back has taken and not logged yet.
    pub mapped: Cell<Option<u64>>,
    /// For a disk: the top that this host last used.
    pub top: Cell<Option<FileId>>,
    /// For a disk that is not written here yet: its previous user, an ended incarnation.
    pub previous_user: Cell<Option<Holder>>,
    /// No listing needs to learn of a write, until the lock is released or a new writer arrives.
    pub are_writes_noted: Cell<bool>,
    /// For a disk that another host uses: a task will release its locks.
    pub is_release_due: Cell<bool>,
    /// The last link is gone; the last close frees the file.
    pub unlinked: Cell<bool>,
    /// Created without a name (`O_TMPFILE`) and may still be linked.
    pub unnamed: Cell<bool>,
    /// Changes that are not in a transaction yet.
    pub pending: RefCell<Option<Pending>>,
    /// A task writes back the pending extents before they reach their limit.
    pub has_background_write_back: Cell<bool>,
    /// Locks for concurrent writes.
    pub extent_guards: ExtentGuards,
    /// The recent sequential writes.
    pub streams: RefCell<Streams>,
    /// Direct writes in flight, possibly already acknowledged to the guest.
    pub direct_writes: Cell<u32>,
    /// A map cache accepts writes, or has since the last write-back, so any moment since may have
    /// been that of the last write.
    pub has_cached_writes: Cell<bool>,
    /// The blocks that such a cache has for first writes (`lending.rs`).
    pub(super) loan: RefCell<Option<Rc<Loan>>>,
    /// For a top: the flush log that this host writes.
    pub(super) flush_log: RefCell<Option<Rc<OwnFlushLog>>>,
    /// The record that changes an extent's entry, or a size within it. Kept until it is durable.
    pub logged: RefCell<BTreeMap<u64, u64>>,
    /// The record of its last write-back.
    pub last_record: Cell<u64>,
    /// Changes by other hosts.
    pub remote: Cell<RemoteChanges>,
}

impl InodeState {
    pub(crate) fn loan(&self) -> Option<Rc<Loan>> {
        self.loan.borrow().clone()
    }

    /// Whether another cache has its loan, of whose writes this one would not learn (R13, R43).
    pub(crate) fn is_lent_to_other(&self, cache: &Arc<MapCache>) -> bool {
        self.loan().is_some_and(|loan| !Arc::ptr_eq(&loan.cache, cache))
    }

    /// Whether its loan or a pending extent has a reservation in the group with this lock.
    pub fn reserves_in(&self, group: BlockNo) -> bool {
        self.loan().is_some_and(|loan| loan.reserves_in(group))
            || self.pending.borrow().as_ref().is_some_and(|p| {
                p.extents
                    .values()
                    .flat_map(|d| d.reserved.iter().chain(&d.outgrown))
                    .any(|r| r.guard.entry.addr == group)
            })
    }

    /// The change in the block count from all pending extents.
    pub fn growth(&self) -> i64 {
        let pending = self.pending.borrow();
        let queued = self.loan().map_or(0, |loan| loan.cache.growth()) as i64;
        queued + pending.as_ref().map_or(0, |p| p.extents.values().map(PendingExtent::growth).sum())
    }

    /// Whether the extent has left runs that are still logged as its own.
    pub fn has_moved(&self, index: u64) -> bool {
        let pending = self.pending.borrow();
        let extent = pending.as_ref().and_then(|p| p.extents.get(&index));
        extent.is_some_and(|extent| !extent.replaced.is_empty())
    }

    /// The blocks of an extent whose space no transaction has allocated yet.
    pub fn reserved_mask(&self, index: u64) -> u64 {
        let pending = self.pending.borrow();
        pending
            .as_ref()
            .and_then(|p| p.extents.get(&index))
            .map_or(0, |extent| extent.reserved_mask)
    }

    /// Whether a write-back would free runs or give up reservations.
    pub fn frees_runs(&self) -> bool {
        let has_left = |extent: &PendingExtent| extent.replaced.len() + extent.outgrown.len() > 0;
        self.pending.borrow().as_ref().is_some_and(|p| p.extents.values().any(has_left))
    }

    /// The number of pending extents, and of those whose changes a map cache has queued.
    pub fn pending_extents(&self) -> usize {
        let queued = self.loan().map_or(0, |loan| loan.cache.changed_count());
        queued + self.pending.borrow().as_ref().map_or(0, |p| p.extents.len())
    }

    /// Whether changes are pending.
    pub fn is_dirty(&self) -> bool {
        self.pending.borrow().is_some() || self.has_cached_writes.get()
    }

    /// Whether the pending state differs from `written`. Clears it if not.
    pub fn retain_if_changed(&self, written: &Inode) -> bool {
        let mut pending = self.pending.borrow_mut();
        if pending.as_ref().is_some_and(|p| p.extents.is_empty() && *p.inode == *written) {
            *pending = None;
        }
        pending.is_some()
    }

    /// Discards pending changes and their reservations. The caller holds the write guard.
    pub fn discard_changes(&self) {
        drop((self.pending.take(), self.loan.take()));
        self.has_cached_writes.set(false);
    }

    /// Edits an extent for a write that completed in `flush_epoch`. Unless it is pending, its entry
    /// is `old`.
    pub fn write_extent<T>(
        &self,
        index: u64,
        old: MapEntry,
        flush_epoch: u64,
        current: impl FnOnce() -> Inode,
        edit: impl FnOnce(&mut PendingExtent) -> T,
    ) -> T {
        self.mapped.set(Some(flush_epoch));
        let newest = Some(NewestBlocks { mask: 0, earlier_epoch: None });
        let unchanged = || PendingExtent { newest, ..PendingExtent::new(old, flush_epoch) };
        self.change(current, |p| edit(p.extents.entry(index).or_insert_with(unchanged)))
    }

    /// Edits the pending state, initialised from `current` if the inode is clean.
    pub fn change<T>(
        &self,
        current: impl FnOnce() -> Inode,
        f: impl FnOnce(&mut Pending) -> T,
    ) -> T {
        let mut pending = self.pending.borrow_mut();
        let clean = || Pending { inode: SharedInode(Rc::new(current())), extents: BTreeMap::new() };
        f(pending.get_or_insert_with(clean))
    }
}

/// Tracks changes by other hosts to a file that is open here.
#[derive(Clone, Copy, Default)]
pub(crate) struct RemoteChanges {
    /// The lock as this host released it, or last read it.
    pub(super) seen: Option<Lock>,
    pub(super) changes: u64,
    /// Writers of this host that bypass the page cache.
    pub(super) uncached: u32,
}

impl RemoteChanges {
    /// Observes a lock image from the LUN. `lvb_valid`: its lock value block describes the inode.
    pub(super) fn note(&mut self, lock: &Lock, lvb_valid: bool) {
        let is_same = self.seen.is_none_or(|seen| {
            let has_lvb = lock.lvb != lunfs_format::Lvb::default();
            seen == *lock || (lvb_valid && has_lvb && seen.lvb == lock.lvb)
        });
        self.changes += u64::from(!is_same);
        self.seen = Some(*lock);
    }
}

#[cfg(test)]
mod tests {
    use lunfs_format::{LockMode, LockObject, Lvb, Version};

    use super::*;

    fn lock(nonce: u64, checksum: u32) -> Lock {
        Lock {
            mode: LockMode::Free,
            object: LockObject::Inode,
            holder: None,
            generation: Version::default(),
            nonce,
            lvb: Lvb { checksum, ..Lvb::default() },
            giver: None,
            payload: 0,
        }
    }

    #[test]
    fn a_new_lock_image_counts_as_a_change_unless_a_valid_lvb_is_unchanged() {
        for (old, new, lvb_valid, changes) in [
            (lock(1, 7), lock(1, 7), false, 0),
            (lock(1, 7), lock(2, 7), true, 0),
            (lock(1, 7), lock(2, 7), false, 1),
            (lock(1, 7), lock(2, 8), true, 1),
            (lock(1, 0), lock(2, 0), true, 1),
        ] {
            let mut remote = RemoteChanges::default();
            for image in [old, new, new] {
                remote.note(&image, lvb_valid);
            }
            assert_eq!(remote.changes, changes, "{old:?} to {new:?}");
        }
    }
}
