//! The file layer: attributes, opening and closing, and freeing deleted files.

pub(crate) mod acl;
pub(crate) mod attributes;
pub(crate) mod handles;
pub(crate) mod openers;
pub(crate) mod orphans;
pub(crate) mod privileges;

use std::cell::RefCell;
use std::rc::{Rc, Weak};

use lunfs_format::Superblock;
use tokio::sync::Mutex;

use self::openers::deleted::Deleted;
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

/// Drops the references to layers that an inode has, before it is freed.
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
    deleted: RefCell<Deleted>,
    /// HeldTree while other hosts are asked about deleted files.
    asking: Mutex<()>,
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
            asking: Mutex::default(),
        })
    }
}
