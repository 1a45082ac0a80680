//! The in-memory state of one inode.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use lunfs_format::{BlockNo, Holder, Inode, Lock, MapEntry};

use super::extent_guards::ExtentGuards;
use super::handles::Handles;
use crate::store::allocate::Reservation;
use crate::types::FileId;

/// How many changed map entries there are at a time.
#[derive(Clone, Copy, Debug)]
pub struct WriteBackLimits {
    /// Changed in memory before they are written back.
    ///
    /// There is always space for that: a leaf has about 150 entries, whose runs take more than half
    /// a group, and each group keeps more blocks for metadata than a leaf can be split into.
    pub pending: usize,
    /// In one transaction.
    pub together: usize,
    /// Each transaction is durable before the next one begins. They share records otherwise, until
    /// one is full or somebody waits for it.
    pub apart: bool,
}

impl Default for WriteBackLimits {
    fn default() -> WriteBackLimits {
        WriteBackLimits { pending: 1024, together: 48, apart: false }
    }
}

/// A changed map entry whose data may not be durable yet.
pub struct PendingExtent {
    /// The entry as it will be.
    pub entry: MapEntry,
    /// Space it uses that no transaction knows.
    pub reserved: Option<Reservation>,
    /// Runs it gives up.
    pub replaced: Vec<(BlockNo, u64)>,
    /// The same of space that no transaction knows: who reads beside a write may be there still, so
    /// it is let go under a write guard.
    pub outgrown: Vec<Reservation>,
    /// Flushes begun when its data was complete.
    pub complete: u64,
}

impl PendingExtent {
    /// Blocks that the file has more once it is in a transaction.
    pub fn growth(&self) -> i64 {
        let reserved = self.reserved.as_ref().map_or(0, |reserved| reserved.len as i64);
        reserved - self.replaced.iter().map(|(_, len)| *len as i64).sum::<i64>()
    }
}

/// Changes that are not in a transaction yet.
pub struct Pending {
    /// The body as it will be, but for the map.
    pub body: Inode,
    /// Changed map entries by extent.
    pub extents: BTreeMap<u64, PendingExtent>,
}

/// A file that this host uses.
pub struct InodeState {
    /// The file.
    pub id: FileId,
    /// Open handles on this host.
    pub handles: Handles,
    /// Flushes begun when data was last written.
    pub written: Cell<Option<u64>>,
    /// Of a disk: the top that this host last used.
    pub top: Cell<Option<FileId>>,
    /// Of a disk that is only read here: the life that used it before and is over.
    pub used_before: Cell<Option<Holder>>,
    /// Its last name is gone; its space goes with the last handle.
    pub unlinked: Cell<bool>,
    /// It was made without a name and may still get one.
    pub unnamed: Cell<bool>,
    /// Changes that are not in a transaction yet.
    pub pending: RefCell<Option<Pending>>,
    /// Who writes to which of its extents.
    pub extent_guards: ExtentGuards,
    /// Writes that somebody else makes, and may have been answered already.
    pub direct_writes: Cell<u32>,
    /// Changes by other hosts.
    pub elsewhere: Cell<RemoteChanges>,
}

impl InodeState {
    /// Does it have space reserved in the group with this lock?
    pub fn reserves_in(&self, group: BlockNo) -> bool {
        self.pending.borrow().as_ref().is_some_and(|p| {
            p.extents
                .values()
                .flat_map(|d| d.reserved.iter().chain(&d.outgrown))
                .any(|r| r.guard.entry.addr == group)
        })
    }

    /// Blocks that it has more than its body says.
    pub fn growth(&self) -> i64 {
        let pending = self.pending.borrow();
        pending.as_ref().map_or(0, |p| p.extents.values().map(PendingExtent::growth).sum())
    }

    /// Has this extent another run than any transaction knows?
    pub fn has_moved(&self, index: u64) -> bool {
        let pending = self.pending.borrow();
        let delta = pending.as_ref().and_then(|p| p.extents.get(&index));
        delta.is_some_and(|delta| delta.reserved.is_some())
    }

    /// Are there changes that no transaction has?
    pub fn is_dirty(&self) -> bool {
        self.pending.borrow().is_some()
    }

    /// Is what is pending something else than `written`? If not, it is forgotten.
    pub fn is_changed_from(&self, written: &Inode) -> bool {
        let mut pending = self.pending.borrow_mut();
        if pending.as_ref().is_some_and(|p| p.extents.is_empty() && p.body == *written) {
            *pending = None;
        }
        pending.is_some()
    }

    /// Forgets what is pending; space that was reserved for it is free again. The caller has the
    /// file's write guard.
    pub fn forget_changes(&self) {
        drop(self.pending.take());
    }

    /// Changes the pending body, which starts as `current`.
    pub fn change<T>(
        &self,
        current: impl FnOnce() -> Inode,
        f: impl FnOnce(&mut Pending) -> T,
    ) -> T {
        let mut pending = self.pending.borrow_mut();
        let pending =
            pending.get_or_insert_with(|| Pending { body: current(), extents: BTreeMap::new() });
        f(pending)
    }
}

/// What is known of changes by other hosts to a file that is open here.
#[derive(Clone, Copy, Default)]
pub(crate) struct RemoteChanges {
    /// The lock as this host released it, or last read it.
    pub(super) seen: Option<Lock>,
    pub(super) changes: u64,
    /// Writers of this host that bypass the page cache.
    pub(super) uncached: u32,
}

impl RemoteChanges {
    /// Takes note of the lock as it is on disk. `binds`: its stamp describes the body.
    pub(super) fn note(&mut self, lock: &Lock, binds: bool) {
        let is_same = self.seen.is_none_or(|seen| {
            let has_lvb = lock.lvb != lunfs_format::Lvb::default();
            seen == *lock || (binds && has_lvb && seen.lvb == lock.lvb)
        });
        self.changes += u64::from(!is_same);
        self.seen = Some(*lock);
    }
}
