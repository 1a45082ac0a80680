//! Disks: files whose contents are a stack of layers (docs/protocol.md#disks).
//!
//! | module | what it holds |
//! |---|---|
//! | `create` | making disks and clones |
//! | `adopt` | making a plain file a disk |
//! | `snapshot` | freezing, listing and deleting snapshots |
//! | `rollback` | making a disk what it was at one of them |
//! | `read` | reading a snapshot in place |
//! | `chain` | what shows from the layers below |
//! | `ancestors` | which these are, as a hint |
//! | `moment` | a disk as it is now or was at a snapshot, with all its layers |
//! | `changes` | what may differ between two moments |
//! | `map` | where the bytes of a disk lie |
//! | `space` | what a disk and its snapshots take |
//! | `gone` | giving up layers that nobody refers to |
//! | `merge` | what deleted snapshots left becomes one with what is above |
//! | `user` | who may use a disk |
//! | `lent` | what is done to a disk that another host uses |
//!
//! ```text
//!   name ---> file --top--> T --below--> L2 --below--> L1
//!               |                         ^             ^
//!               +--snapshots: "b" --------+    "a" -----+
//! ```
//!
//! Invariants:
//! - The top of a disk is not frozen, has one name (the disk) and no children. All else in a stack
//!   is frozen.
//! - A layer counts its names and children; one without either is listed as an orphan by the
//!   transaction that took the last (R12).
//! - Guards of a disk and of layers are taken as those of several files are: looked for without
//!   holding any, then in the order of addresses.

pub(crate) mod convert;
pub(crate) mod create;
pub(crate) mod delete;
pub(crate) mod diff;
pub(crate) mod layer;
pub(crate) mod map;
pub(crate) mod merge;
pub(crate) mod moment;
pub(crate) mod read;
pub(crate) mod resize;
pub(crate) mod rollback;
pub(crate) mod snapshot;
pub(crate) mod space;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};

use lunfs_format::{BlockNo, Holder, Superblock};
use tokio::sync::Mutex;

use crate::base::Base;
use crate::chain::Chains;
use crate::data::DataPath;
use crate::device::Device;
use crate::directory::Directories;
use crate::error::Result;
use crate::file::Files;
use crate::inode::Inodes;
use crate::lifecycle::Lifecycle;
use crate::lock::Locks;
use crate::membership::Membership;
use crate::range_lock::FileLocks;
use crate::store::Store;
use crate::types::{Boxed, FileId, MountOptions};

/// Disks, snapshots and clones.
pub struct Disks {
    weak: Weak<Disks>,
    sb: Rc<Superblock>,
    options: Rc<MountOptions>,
    lifecycle: Rc<Lifecycle>,
    device: Rc<Device>,
    members: Rc<Membership>,
    locks: Rc<Locks>,
    store: Rc<Store>,
    inodes: Rc<Inodes>,
    chains: Rc<Chains>,
    data: Rc<DataPath>,
    files: Rc<Files>,
    dirs: Rc<Directories>,
    file_locks: Rc<FileLocks>,
    /// HeldTree during a merge.
    merging: Mutex<()>,
    /// By disk: the layers that merges changed since this host acquired its lock.
    merged: RefCell<BTreeMap<BlockNo, BTreeSet<BlockNo>>>,
}

impl Disks {
    #[expect(clippy::too_many_arguments, reason = "one for each lower layer")]
    pub(crate) fn new(
        base: &Base,
        locks: &Rc<Locks>,
        store: &Rc<Store>,
        inodes: &Rc<Inodes>,
        chains: &Rc<Chains>,
        data: &Rc<DataPath>,
        files: &Rc<Files>,
        dirs: &Rc<Directories>,
        file_locks: &Rc<FileLocks>,
    ) -> Rc<Disks> {
        Rc::new_cyclic(|weak| Disks {
            weak: weak.clone(),
            sb: base.sb.clone(),
            options: base.options.clone(),
            lifecycle: base.lifecycle.clone(),
            device: base.device.clone(),
            members: base.members.clone(),
            locks: locks.clone(),
            store: store.clone(),
            inodes: inodes.clone(),
            chains: chains.clone(),
            data: data.clone(),
            files: files.clone(),
            dirs: dirs.clone(),
            file_locks: file_locks.clone(),
            merging: Mutex::default(),
            merged: RefCell::default(),
        })
    }

    /// Takes a disk for the programs of this host: also after a crash its mark says so. `last`:
    /// only if nobody but these lives has changed it since they used it. `false`: somebody may
    /// have, and nothing was done. Of a plain file nobody knows.
    pub fn take_disk<'a>(
        &'a self,
        disk: FileId,
        last: Option<&'a [Holder]>,
    ) -> Boxed<'a, Result<bool>> {
        Box::pin(async move {
            let _operation = self.lifecycle.operation()?;
            let guard = self.locks.acquire(disk).await?;
            if self.inodes.current(disk).top.is_none() {
                return Ok(true);
            }
            drop(guard);
            let guards = self.chains.lock_disk(disk).await?;
            let user = self.inodes.current(disk).user;
            // Only under a mark of ours: a rollback takes away the mark, and it means both.
            let before = self
                .inodes
                .state(disk)
                .used_before
                .get()
                .filter(|_| user == Some(self.members.me()));
            let users = [user, before];
            if last.is_some_and(|last| !users.iter().flatten().any(|user| last.contains(user))) {
                return Ok(false);
            }
            self.chains.become_user(disk).await?;
            drop(guards);
            self.data.fsync(disk).await?;
            Ok(true)
        })
    }

    /// Says so if another host uses a disk.
    pub fn is_used_elsewhere(&self, disk: FileId) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            let _guard = self.locks.acquire(disk).await?;
            self.chains.ensure_no_other_user(&self.inodes.current(disk)).await
        })
    }
}
