//! The lock layer: exclusive on-disk locks between hosts, and guards between tasks of one host.
//!
//! A lock covers its *protected block*, the inode or group header that follows it, and everything
//! that block refers to. A host caches a lock until another host requests it or memory runs short.
//!
//! Invariants:
//! - R5: a lock has at most one holder, and every change raises its generation.
//! - R6: everything under a lock is durable and checkpointed before its release.
//!
//! | file | contents |
//! |---|---|
//! | `state` | state transitions, without I/O |
//! | `table` | in-memory entries and guards |
//! | `acquire` | acquiring, and waiting for other hosts |
//! | `release` | releasing and transferring |
//! | `grant` | letting the kernel cache what a lock covers |
//! | `sharing` | hints about the objects that other hosts use |
//! | `suspects` | blocks that may be damaged |

mod acquire;
pub(crate) mod grant;
mod release;
pub(crate) mod sharing;
pub(crate) mod state;
pub(crate) mod suspects;
pub(crate) mod table;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::cell::{Cell, OnceCell};
use std::collections::BTreeSet;
use std::rc::{Rc, Weak};

use lunfs_format::{
    BLOCK, BlockNo, Lock, Lvb, SECTOR, Superblock, VolumeId, kind, kind_of, peek_header,
    stored_checksum,
};

use self::grant::KernelCache;
pub use self::state::*;
use self::suspects::{Suspects, lock_of};
use self::table::{Entry, Table, WriteGuard};
use crate::base::Base;
use crate::device::{Device, Settled};
use crate::env::Instant;
use crate::error::{Error, Kind, Result};
use crate::lifecycle::{Lifecycle, upcall};
use crate::membership::Membership;
use crate::types::{Boxed, FileId};

/// The cached state that locks protect. It belongs to higher layers, which load it when a lock is
/// acquired and make it durable before the lock is released (R6).
pub(crate) trait LockCallbacks {
    /// Caches the protected block of a lock that has just changed from `before` to `lock`. `block`
    /// is that block, if it was read with the lock and is known to be current.
    fn load<'a>(
        &'a self,
        entry: &'a Entry,
        before: &'a Lock,
        lock: Lock,
        block: Option<&'a [u8]>,
    ) -> Boxed<'a, Result<()>>;
    /// Whether the kernel caches pages under this lock.
    fn has_pages(&self, entry: &Entry) -> bool;
    /// Writes those pages back and drops them. None is filled until the result is dropped.
    fn evict_pages<'a>(&'a self, entry: &'a Entry) -> Boxed<'a, Option<Box<dyn Any>>>;
    /// Writes back the files with space reserved in a group; `false`: one of them failed.
    fn drain_group(&self, group: BlockNo) -> Boxed<'_, Result<bool>>;
    /// Moves the pending changes of a file into transactions.
    fn write_back<'a>(&'a self, guard: &'a WriteGuard) -> Boxed<'a, Result<()>>;
    /// Records this host's open handles in the inode, then does the same.
    fn prepare_release<'a>(&'a self, guard: &'a WriteGuard) -> Boxed<'a, Result<()>>;
    /// Makes all transactions durable in the journal.
    fn commit(&self) -> Boxed<'_, Result<()>>;
    /// Checkpoints the blocks under these locks, and flushes.
    fn checkpoint(&self, locks: BTreeSet<BlockNo>) -> Boxed<'_, Result<()>>;
    /// The lock value block to leave in a lock.
    fn lvb(&self, lock: BlockNo) -> Lvb;
    /// Drops the state cached under a lock that was released as `lock`.
    fn released(&self, entry: &Entry, lock: &Lock);
}

/// The on-disk locks of this host.
pub(crate) struct Locks {
    sb: Rc<Superblock>,
    lifecycle: Rc<Lifecycle>,
    device: Rc<Device>,
    members: Rc<Membership>,
    callbacks: Weak<dyn LockCallbacks>,
    /// The in-memory entries.
    pub(crate) table: Table,
    /// Blocks that this or a higher layer could not decode.
    pub(crate) suspects: Suspects,
    /// The lock of this host's orphan list.
    orphan_list: Cell<Option<BlockNo>>,
    kernel_cache: OnceCell<Weak<dyn KernelCache>>,
    /// When this host last asked another one to release a lock for a reader.
    last_request: Cell<Option<Instant>>,
    /// When another host last requested a release for reading.
    last_served: Cell<Option<Instant>>,
}

impl Locks {
    pub(crate) fn new(base: &Base, callbacks: Weak<dyn LockCallbacks>) -> Rc<Locks> {
        Rc::new(Locks {
            sb: base.sb.clone(),
            lifecycle: base.lifecycle.clone(),
            device: base.device.clone(),
            members: base.members.clone(),
            callbacks,
            table: Table::default(),
            suspects: Suspects::default(),
            orphan_list: Cell::default(),
            kernel_cache: OnceCell::default(),
            last_request: Cell::default(),
            last_served: Cell::default(),
        })
    }

    fn callbacks(&self) -> Rc<dyn LockCallbacks> {
        upcall(&self.callbacks)
    }

    /// Names the lock of this host's orphan list. Releasing any other lock may need it, so it is
    /// released only on request, and never in a batch.
    pub(crate) fn mark_orphan_list(&self, addr: BlockNo) {
        self.orphan_list.set(Some(addr));
    }

    fn is_orphan_list(&self, addr: BlockNo) -> bool {
        self.orphan_list.get() == Some(addr)
    }

    /// Registers as held a lock that this host has just initialised on the LUN.
    pub(crate) fn insert_new(&self, addr: BlockNo, lock: Lock) {
        self.table.forget(addr);
        let entry = self.table.entry(addr, lock.generation.birth, lock.object);
        entry.held.set(Some(lock));
        entry.used.set(self.device.now());
    }

    /// Panics unless a task has a guard of this file.
    #[track_caller]
    pub(crate) fn assert_guarded(&self, file: crate::types::FileId) {
        let is_guarded = self.table.find_exact(file.into()).is_some_and(|it| it.is_guarded());
        assert!(is_guarded, "inode {} is used without its guard", file.addr);
    }

    /// Whether this host holds the lock.
    pub(crate) fn is_held(&self, lock_id: table::LockId) -> bool {
        self.table.find_exact(lock_id).is_some_and(|entry| entry.held.get().is_some())
    }

    /// Reads a lock and its protected block in one request.
    pub(crate) async fn read_lock(&self, addr: BlockNo) -> Result<(Option<Lock>, Vec<u8>)> {
        let bytes = self.device.read(addr, 2).await?;
        let lock = Lock::decode(&bytes[..SECTOR], self.sb.volume, addr).ok();
        Ok((lock, bytes[BLOCK..].to_vec()))
    }

    /// Like `read_lock`, for an inode that may have been deleted; `None` means that its blocks were
    /// reused. A damaged lock is an error: treating it as deleted would report a live file as gone,
    /// or leak an orphan.
    pub(crate) async fn read_inode_lock(&self, addr: BlockNo) -> Result<(Option<Lock>, Vec<u8>)> {
        let bytes = self.device.read(addr, 2).await?;
        let lock = match Lock::decode(&bytes[..SECTOR], self.sb.volume, addr) {
            Ok(lock) => Some(lock),
            Err(why) if is_damaged(&bytes, self.sb.volume, addr) => {
                return Err(Error::corrupt(addr, &why));
            }
            Err(_) => None,
        };
        Ok((lock, bytes[BLOCK..].to_vec()))
    }

    /// Like `read_inode_lock`, and makes a damaged lock a suspect.
    pub(crate) async fn read_lock_of(&self, id: FileId) -> Result<(Option<Lock>, Vec<u8>)> {
        self.read_inode_lock(id.addr).await.map_err(|e| self.blame_lock(id, e))
    }

    /// Makes the lock of an inode that is still referenced a suspect, if `error` is corruption.
    pub(crate) fn blame_lock(&self, id: impl Into<FileId>, error: Error) -> Error {
        self.suspects.blame(lock_of(id.into()), error)
    }

    pub(crate) async fn swap_lock(&self, addr: BlockNo, old: &Lock, new: &Lock) -> Result<Settled> {
        let encode = |lock: &Lock| lock.encode(self.sb.volume, addr);
        let (old_image, new_image) = (encode(old), encode(new));
        if let Some(settled) = self
            .device
            .compare_and_write(addr.offset(), &old_image, &new_image, Instant::FAR)
            .await?
        {
            return Ok(settled);
        }
        let why = format!("a write of lock {addr} failed and may still land");
        if old.holder != Some(self.members.me()) {
            return Err(Error::new(Kind::Io, why));
        }
        // Other hosts must not get this lock while our write can still land.
        Err(self.device.self_fence(why))
    }
}

/// Whether undecodable bytes are a damaged lock or a misdirected block of this volume. A lock is
/// never torn. Bytes without its magic, or with another volume's id, may be guest data.
fn is_damaged(bytes: &[u8], volume: VolumeId, addr: BlockNo) -> bool {
    match peek_header(bytes) {
        Ok(header) if header.volume != volume => false,
        Ok(header) => header.kind == kind::LOCK || header.address != addr.0,
        Err(_) => kind_of(bytes) == Some(kind::LOCK),
    }
}

/// Whether the lock value block describes `block`.
pub fn lvb_matches(lvb: &Lvb, block: &[u8]) -> bool {
    peek_header(block).is_ok_and(|h| h.version == lvb.version)
        && stored_checksum(block) == lvb.checksum
}
