//! The file layer: attributes, open and close, and freeing of deleted files.
//!
//! It owns the contents of the xattr tree and this host's state about deleted files. It calls the
//! virtual disk layer above only through `LayerRefs`.
//!
//! | file | contents |
//! |---|---|
//! | `attributes` | getattr, setattr, extended attributes, storage of ACLs |
//! | `acl` | ACL rules, without I/O |
//! | `privileges` | clearing set-id bits and capabilities before a write |
//! | `openers` | open and close; tracking which hosts have a file open |
//! | `exported` | the lock entries of exports, jobs and VMs |
//! | `state`, `admission` | reading the state of a disk; admitting or refusing an operation |
//! | `listings` | the clients of exports, and what has changed since their daemon ended |
//! | `vms` | the tokens of VMs without image locks |
//! | `orphans` | freeing orphans and adopting those of other slots |
//! | `backlog` | when deleted files are freed |
//! | `freeing` | the space that is yet to be freed, and the progress of that |
//! | `damage` | the damage list; deleted files that cannot be freed |
//! | `watchlist` | the entries that monitoring keeps on the volume |
//! | `by_handle` | lookup by persistent file handle |
//!
//! Invariants (each file has the details):
//! - A deleted file is freed only when no live host has it open.
//! - It stays on an orphan list until the transaction that frees its inode (R12).
//! - The loss of a file's privileges is durable before its contents change.

mod acl;
mod admission;
pub(crate) mod attributes;
mod backlog;
mod by_handle;
pub(crate) mod damage;
pub(crate) mod exported;
pub(crate) mod freeing;
pub(crate) mod listings;
pub(crate) mod openers;
mod orphans;
pub(crate) mod privileges;
pub(crate) mod state;
pub(crate) mod vms;
mod watchlist;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use lunfs_format::Superblock;
use tokio::sync::Mutex;

use self::backlog::Backlog;
use self::freeing::Freeing;
use self::openers::deleted::DeletedFiles;
use self::vms::Vm;
use crate::base::Base;
use crate::chain::Chains;
use crate::data::DataPath;
use crate::device::Device;
use crate::error::Result;
use crate::inode::Inodes;
use crate::lifecycle::Lifecycle;
use crate::lock::Locks;
use crate::membership::Membership;
use crate::store::Store;
use crate::types::{Boxed, FileId, MountOptions};

/// Drops an inode's references to layers before the inode is freed.
pub(crate) trait LayerRefs {
    /// Drops the snapshots and the top layer of a deleted disk.
    fn release_layers(&self, disk: FileId) -> Boxed<'_, Result<()>>;
    /// Drops the reference of an unused layer to its backing layer.
    fn release_backing(&self, layer: FileId) -> Boxed<'_, Result<()>>;
}

/// Attributes and handles of files.
pub struct Files {
    weak: Weak<Files>,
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
    layers: Weak<dyn LayerRefs>,
    /// Deleted files that may still be open, here or on other hosts.
    deleted: RefCell<DeletedFiles>,
    /// Serialises queries to other hosts about deleted files.
    query_lock: Mutex<()>,
    backlog: Backlog,
    freeing: Freeing,
    /// The disks with a role that may be opened once.
    admitted: RefCell<Vec<FileId>>,
    pub(crate) parked: RefCell<Vec<exported::Parked>>,
    vms: RefCell<BTreeMap<FileId, Rc<Vm>>>,
}

impl Files {
    pub(crate) fn new(
        base: &Base,
        locks: &Rc<Locks>,
        store: &Rc<Store>,
        inodes: &Rc<Inodes>,
        chains: &Rc<Chains>,
        data: &Rc<DataPath>,
        layers: Weak<dyn LayerRefs>,
    ) -> Rc<Files> {
        Rc::new_cyclic(|weak| Files {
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
            layers,
            deleted: RefCell::default(),
            query_lock: Mutex::default(),
            backlog: Backlog::default(),
            freeing: Freeing::default(),
            admitted: RefCell::default(),
            parked: RefCell::default(),
            vms: RefCell::default(),
        })
    }
}
