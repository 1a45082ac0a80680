//! Blocks that a reader could not decode, until `file::damage` has examined them.
//!
//! A suspect proves nothing: its read may have overlapped a write.

use std::cell::RefCell;
use std::collections::BTreeMap;

use lunfs_format::{BlockNo, Damage, Part};
use tokio::sync::Notify;

use crate::error::{Error, Kind};
use crate::types::FileId;

/// The suspects of a mount: one for each lock, and no more than the damage list can hold.
#[derive(Default)]
pub(crate) struct Suspects {
    by_lock: RefCell<BTreeMap<BlockNo, Damage>>,
    added: Notify,
}

impl Suspects {
    pub fn add(&self, suspect: Damage) {
        let mut all = self.by_lock.borrow_mut();
        if all.len() < Damage::MAX && all.insert(suspect.object.addr, suspect).is_none() {
            self.added.notify_one();
        }
    }

    /// If `error` is corruption, adds `suspect` and names it in the error.
    pub fn blame(&self, suspect: Damage, error: Error) -> Error {
        if error.kind != Kind::Corrupt {
            return error;
        }
        self.add(suspect);
        Error { suspect: Some(Box::new(suspect)), ..error }
    }

    /// Waits for a suspect that was added since the last call, and is not removed yet.
    pub async fn wait_for_new(&self) {
        self.added.notified().await;
        while self.by_lock.borrow().is_empty() {
            self.added.notified().await;
        }
    }

    pub fn remove(&self, lock: BlockNo) {
        self.by_lock.borrow_mut().remove(&lock);
    }

    pub fn list(&self) -> Vec<Damage> {
        self.by_lock.borrow().values().copied().collect()
    }
}

/// The lock of an inode. Unless the sector looks like a damaged lock, the caller must know that
/// the inode is still referenced: the blocks of a deleted one may hold anything.
pub(crate) fn lock_of(id: FileId) -> Damage {
    Damage { object: id.into(), block: id.addr, part: Part::Lock, is_deleted: false }
}

/// An inode.
pub(crate) fn inode_of(id: FileId) -> Damage {
    Damage { block: id.addr.plus(1), part: Part::Inode, ..lock_of(id) }
}

/// A node under `lock`. The birth stays 0 until the lock is read.
pub(crate) fn node_of(lock: BlockNo, block: BlockNo) -> Damage {
    Damage { block, part: Part::Node, ..lock_of(FileId { addr: lock, birth: 0 }) }
}

/// The lock or header of a group, or a system lock.
pub(crate) fn group_at(lock: BlockNo) -> Damage {
    Damage { part: Part::Group, ..node_of(lock, lock) }
}
