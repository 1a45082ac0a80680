//! Virtual disks: files whose data is a chain of layers (docs/reference/protocol.md#disks). This
//! layer changes the shape of chains and owns the merge state; guest I/O goes through `data` and
//! `chain`.
//!
//! | file | contents |
//! |---|---|
//! | `layer` | new layers and reference counts |
//! | `create` | creating disks and clones |
//! | `convert` | converting a plain file to a disk |
//! | `snapshot` | creating, listing and deleting snapshots |
//! | `rollback` | reverting to a snapshot |
//! | `role` | replicas, and the disks of a copy or move |
//! | `anchor` | anchoring a disk, growing it, and reading its whole map |
//! | `resize` | resizing; returning locks to the disk's user |
//! | `delete` | dropping layer references |
//! | `family` | the tree of layers that disks share, read without locks |
//! | `origins` | the other disks that share the layers of a snapshot |
//! | `merge` | freeing what deleted snapshots and clones have left |
//! | `source` | disks that are usable before their data has arrived |
//! | `read` | reading a snapshot |
//! | `version` | locking and paging for `diff` and `map` |
//! | `diff` | changed ranges between two versions |
//! | `map` | the location of a disk's data |
//! | `space`, `census` | describing a disk and its space without locks |
//!
//! ```text
//!   name ---> file --top--> T --below--> L2 --below--> L1
//!               |                         ^             ^
//!               +--snapshots: "b" --------+    "a" -----+
//! ```
//!
//! Invariants, in addition to those of `chain`:
//! - A layer counts its names and children. The transaction that drops the last reference puts it
//!   on the orphan list (R12).
//! - A host changes a disk that another host uses by acquiring its locks (see `resize`).

mod anchor;
pub(crate) mod census;
mod convert;
mod create;
mod delete;
pub(crate) mod diff;
mod family;
mod layer;
pub(crate) mod map;
pub(crate) mod merge;
pub(crate) mod origins;
mod read;
mod resize;
mod role;
mod rollback;
pub(crate) mod snapshot;
pub(crate) mod source;
pub(crate) mod space;
pub(crate) mod version;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};

use lunfs_format::xattr::SHARED_XATTR;
use lunfs_format::{BlockNo, Holder, Superblock};
use lunfs_rules::disk_state::{Condition, Operation};
use tokio::sync::{Mutex, mpsc};

use self::family::search::ForkIndex;
use self::merge::RunningMerge;
use self::source::Fillers;
use self::space::RecentScans;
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
    /// Held during a merge.
    merging: Mutex<()>,
    /// Receives the merges that start in the background.
    merge_observer: RefCell<Option<mpsc::UnboundedSender<RunningMerge>>>,
    /// By disk: the layers that merges changed since this host acquired its lock.
    merged: RefCell<BTreeMap<BlockNo, BTreeSet<BlockNo>>>,
    /// Counts the clones that this host has made.
    clones: Cell<u64>,
    forks: ForkIndex,
    recent_scans: RecentScans,
    fillers: Fillers,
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
            merge_observer: RefCell::default(),
            merged: RefCell::default(),
            clones: Cell::default(),
            forks: ForkIndex::default(),
            recent_scans: RecentScans::default(),
            fillers: Fillers::default(),
        })
    }

    /// Fails with the refusal that an operation would meet now. For work outside the core, and to
    /// fail before long work.
    pub fn check(&self, file: FileId, operation: Operation) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            let _operation = self.lifecycle.operation()?;
            let _guards = match operation.is_refused_by(Condition::Incomplete) {
                true => self.chains.lock_disk_and(file, None).await?.0,
                false => vec![self.locks.acquire(file).await?],
            };
            self.chains.release_borrowed_soon(file);
            self.files.admit(file, operation).await
        })
    }

    /// The same, but waits a moment for users that may just have ended.
    pub fn check_patiently(&self, file: FileId, operation: Operation) -> Boxed<'_, Result<()>> {
        Box::pin(self.files.patiently(async move || self.check(file, operation).await))
    }

    /// Lets several hosts write a disk, or ends that. Fails while another host writes it.
    pub fn set_shared(&self, disk: FileId, is_shared: bool) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            self.files.patiently(async || self.change_sharing(disk, is_shared).await).await
        })
    }

    async fn change_sharing(&self, disk: FileId, is_shared: bool) -> Result<()> {
        let (guard, _, _top) = self.chains.lock_disk(disk).await?;
        if self.chains.is_shared(disk).await? == is_shared {
            return Ok(());
        }
        self.files.admit(disk, Operation::Share).await?;
        if !is_shared && self.chains.has_writer(disk) {
            // First: after a crash in between, its guest would find the disk without a user.
            self.chains.set_user(disk, Some(self.members.me()));
        }
        self.inodes.write_back(&guard).await?;
        self.files.replace_xattr_held(disk, SHARED_XATTR, is_shared.then_some(b"1")).await?;
        if is_shared {
            self.chains.give_up(disk);
        }
        Ok(())
    }

    /// The live host that writes a disk. Takes no lock, so the answer may be a moment old.
    pub fn writer_of(&self, disk: FileId) -> Boxed<'_, Result<Option<Holder>>> {
        Box::pin(async move {
            let user = self.inodes.with_view(disk, async |view| Ok(view.inode.user)).await?;
            Ok(user.filter(|user| !self.members.has_ended(*user)))
        })
    }

    /// Makes this host the user of an open disk, durably. With `last`, returns `false` and does
    /// nothing if `is_last_user` denies it.
    pub fn acquire_disk<'a>(
        &'a self,
        disk: FileId,
        last: Option<&'a [Holder]>,
    ) -> Boxed<'a, Result<bool>> {
        Box::pin(async move {
            let _operation = self.lifecycle.operation()?;
            let guard = self.locks.acquire(disk).await?;
            if self.is_last_user(disk, &[]).await?.is_none() {
                return Ok(true);
            }
            drop(guard);
            let guards = self.chains.lock_disk(disk).await?;
            if let Some(last) = last
                && self.is_last_user(disk, last).await? == Some(false)
            {
                return Ok(false);
            }
            self.chains.become_user(disk).await?;
            drop(guards);
            self.data.fsync(disk).await?;
            Ok(true)
        })
    }

    /// Whether no incarnation outside `last` has written a disk since. `None`: plain files and
    /// shared disks have no user. Fails while another host uses it. The caller holds the guard.
    pub(crate) async fn is_last_user(&self, disk: FileId, last: &[Holder]) -> Result<Option<bool>> {
        self.locks.assert_guarded(disk);
        let inode = self.inodes.current_ref(disk);
        // First, since a live user may have only read, and then restores the previous one.
        self.chains.admit_use(&inode).await?;
        if inode.top.is_none() || self.chains.is_shared(disk).await? {
            return Ok(None);
        }
        // Valid only while this host is the user: a rollback clears the user field, which
        // invalidates both.
        let before = self.inodes.state(disk).previous_user.get();
        let users = [inode.user, before.filter(|_| inode.user == Some(self.members.me()))];
        Ok(Some(users.iter().flatten().any(|user| last.contains(user))))
    }
}
