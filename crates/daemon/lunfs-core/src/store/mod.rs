//! The store layer: metadata cache, transactions, journal, allocator and B+tree.
//!
//! Invariants:
//! - Metadata is cached and changed only under a held lock.
//! - A transaction becomes visible at once, and durable in a single record.
//! - R9: a block is checkpointed only after its record is durable.
//!
//! | file | contents |
//! |---|---|
//! | `cache`, `load`, `evict` | the metadata cache, filling it, and bounding it |
//! | `transaction` | atomic metadata changes |
//! | `journal` | commit and checkpoint |
//! | `allocate` | free space and reservations |
//! | `tree` | the B+tree |
//! | `orphan` | entries of an orphan list |

pub(crate) mod allocate;
pub(crate) mod cache;
mod evict;
pub(crate) mod journal;
pub(crate) mod load;
pub(crate) mod orphan;
pub(crate) mod transaction;
pub(crate) mod tree;

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::{Rc, Weak};

use lunfs_format::{SlotNo, Superblock};
use tokio::sync::Mutex;

use self::allocate::Allocator;
use self::allocate::figure::Figure;
use self::allocate::reclaim::FailedSearch;
use self::cache::Cache;
use self::journal::Journal;
use crate::base::Base;
use crate::device::Device;
use crate::error::Result;
use crate::lifecycle::Lifecycle;
use crate::lock::Locks;
use crate::membership::Membership;
use crate::types::{Boxed, FileId};

pub(crate) const SET_UID: u32 = 0o4000;
pub(crate) const SET_GID: u32 = 0o2000;
/// Both set-id bits.
pub(crate) const SET_IDS: u32 = SET_UID | SET_GID;

/// Frees deleted files when the allocator runs out of space.
pub(crate) trait Reaper {
    /// Frees the entries of this host's orphan list.
    fn reap_orphans(&self) -> Boxed<'_, Result<()>>;
}

/// Metadata and free space.
pub struct Store {
    weak: Weak<Store>,
    sb: Rc<Superblock>,
    lifecycle: Rc<Lifecycle>,
    device: Rc<Device>,
    members: Rc<Membership>,
    locks: Rc<Locks>,
    reaper: Weak<dyn Reaper>,
    /// Metadata under the locks that this host holds.
    pub(crate) cache: RefCell<Cache>,
    /// Free space.
    alloc: RefCell<Allocator>,
    /// Its part that guest threads have borrowed.
    loans: RefCell<Vec<Weak<allocate::loan::Loan>>>,
    /// This host's journal, once it has joined.
    journal: OnceCell<Rc<Journal>>,
    /// This host's orphan list, once it has joined.
    orphan_list: OnceCell<FileId>,
    /// Held while orphans are being freed.
    pub(crate) reaping: Mutex<()>,
    /// The last journal record that removes set-id bits or capabilities; 0: none.
    privileges_lost: Cell<u64>,
    /// The operation being polled must leave the reserve for root.
    is_for_user: Cell<bool>,
    /// The last search for space that failed.
    failed_search: Mutex<FailedSearch>,
    /// Held while the board or a batch of groups is read.
    figure: Mutex<Figure>,
    /// The initialised groups from which the space summary is used.
    summary_min: Cell<u64>,
    unmapping: allocate::unmap::Unmapping,
}

impl Store {
    pub(crate) fn new(base: &Base, locks: &Rc<Locks>, reaper: Weak<dyn Reaper>) -> Rc<Store> {
        Rc::new_cyclic(|weak| Store {
            weak: weak.clone(),
            sb: base.sb.clone(),
            lifecycle: base.lifecycle.clone(),
            device: base.device.clone(),
            members: base.members.clone(),
            locks: locks.clone(),
            reaper,
            cache: RefCell::default(),
            alloc: RefCell::new(Allocator::new(base.sb.geometry(), 0)),
            loans: RefCell::default(),
            journal: OnceCell::default(),
            orphan_list: OnceCell::default(),
            reaping: Mutex::default(),
            privileges_lost: Cell::default(),
            is_for_user: Cell::default(),
            failed_search: Mutex::default(),
            figure: Mutex::default(),
            summary_min: Cell::new(allocate::figure::SUMMARY_MIN),
            unmapping: allocate::unmap::Unmapping::default(),
        })
    }

    /// Spreads the allocations of hosts over the volume by their slots.
    pub(crate) fn set_slot(&self, slot: SlotNo) {
        *self.alloc.borrow_mut() = Allocator::new(self.sb.geometry(), slot.0);
    }

    /// Sets this host's orphan list, once, while it joins.
    pub(crate) fn set_orphan_list(&self, list: FileId) {
        let _ = self.orphan_list.set(list);
        self.locks.mark_orphan_list(list.addr);
    }

    /// Sets this host's journal, once, while it joins.
    pub(crate) fn set_journal(&self, journal: Journal) {
        let _ = self.journal.set(Rc::new(journal));
    }

    pub(crate) fn journal(&self) -> &Rc<Journal> {
        self.journal.get().expect("a mounted volume has a journal")
    }

    pub(crate) fn orphan_list(&self) -> FileId {
        *self.orphan_list.get().expect("a mounted volume has an orphan list")
    }

    /// Whether this host's orphan list has entries, or must be acquired to find out.
    pub(crate) fn may_have_orphans(&self) -> bool {
        let own = self.orphan_list();
        self.locks.table.get(own.addr).is_none_or(|e| e.held().is_none())
            || self.cached_inode(own.addr).size > 0
    }

    /// Notes that a finished transaction removed privileges from a file.
    pub(crate) fn note_lost_privileges(&self) {
        self.privileges_lost.set(self.journal().last_sequence());
    }

    /// Waits until the last removal of privileges is durable. Removals are rare and writes
    /// frequent, so one sequence number serves all files.
    pub(crate) async fn commit_lost_privileges(&self) -> Result<()> {
        match self.privileges_lost.get() {
            0 => Ok(()),
            sequence => self.journal().commit_to(&self.device, sequence).await,
        }
    }
}
