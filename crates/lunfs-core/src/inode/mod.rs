//! The inode layer: in-memory inodes, their write-back, and reading with or without the lock.

pub(crate) mod extent_guards;
pub(crate) mod handles;
pub(crate) mod map;
pub(crate) mod page_cache;
pub(crate) mod state;
pub(crate) mod view;
pub(crate) mod write_back;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};

use lunfs_format::{FileKind, Inode, Superblock};
use tokio::sync::{Mutex, Notify};

use self::extent_guards::ExtentGuards;
use self::handles::{Handles, RemoteOpeners};
use self::page_cache::PageCache;
use self::state::{InodeState, WriteBackLimits};
use self::view::UnlockedReads;
use crate::base::Base;
use crate::device::Device;
use crate::error::{Error, Kind, Result};
use crate::lifecycle::Lifecycle;
use crate::lock::Locks;
use crate::membership::Membership;
use crate::store::Store;
use crate::types::FileId;

/// In-memory inodes.
pub struct Inodes {
    weak: Weak<Inodes>,
    sb: Rc<Superblock>,
    lifecycle: Rc<Lifecycle>,
    device: Rc<Device>,
    members: Rc<Membership>,
    locks: Rc<Locks>,
    store: Rc<Store>,
    /// Inodes that are open, dirty or in use.
    pub(crate) states: RefCell<BTreeMap<FileId, Rc<InodeState>>>,
    /// Counts reads without the lock.
    readings: RefCell<UnlockedReads>,
    /// Files that other hosts have open for writing.
    pub(crate) remote_openers: RefCell<RemoteOpeners>,
    /// The kernel's page cache, if there is one.
    page_cache: OnceCell<Weak<dyn PageCache>>,
    /// HeldTree during a data flush, so that waiting callers share the next one.
    flushing: Mutex<()>,
    /// Bounds on pending extents.
    pub(crate) write_back_limits: Cell<WriteBackLimits>,
    /// Wakes the write-back task.
    pub(crate) dirtied: Notify,
}

impl Inodes {
    pub(crate) fn new(base: &Base, locks: &Rc<Locks>, store: &Rc<Store>) -> Rc<Inodes> {
        Rc::new_cyclic(|weak| Inodes {
            weak: weak.clone(),
            sb: base.sb.clone(),
            lifecycle: base.lifecycle.clone(),
            device: base.device.clone(),
            members: base.members.clone(),
            locks: locks.clone(),
            store: store.clone(),
            states: RefCell::default(),
            readings: RefCell::default(),
            remote_openers: RefCell::default(),
            page_cache: OnceCell::default(),
            flushing: Mutex::default(),
            write_back_limits: Cell::default(),
            dirtied: Notify::default(),
        })
    }

    /// The file's entry among those in use.
    pub(crate) fn state(&self, id: FileId) -> Rc<InodeState> {
        self.states
            .borrow_mut()
            .entry(id)
            .or_insert_with(|| {
                Rc::new(InodeState {
                    id,
                    handles: Handles::default(),
                    written: Cell::new(None),
                    top: Cell::new(None),
                    used_before: Cell::new(None),
                    unlinked: Cell::new(false),
                    unnamed: Cell::new(false),
                    pending: RefCell::new(None),
                    extent_guards: ExtentGuards::default(),
                    direct_writes: Cell::new(0),
                    elsewhere: Cell::default(),
                })
            })
            .clone()
    }

    /// Forgets files that nobody has open and that have nothing pending.
    pub(crate) fn trim_inodes(&self) {
        // Data that was overwritten in place leaves no delta: fsync must still flush it.
        let is_needed = |inode: &Rc<InodeState>| {
            let unflushed = inode.written.get().is_some_and(|w| !self.device.is_flushed_after(w));
            unflushed
                || inode.handles.is_needed()
                || inode.is_dirty()
                || Rc::strong_count(inode) > 1
        };
        let mut inodes = self.states.borrow_mut();
        let needed: BTreeSet<FileId> =
            inodes.values().filter(|inode| is_needed(inode)).map(|inode| inode.id).collect();
        // A disk leads to what is pending of its top.
        inodes.retain(|id, inode| {
            needed.contains(id) || inode.top.get().is_some_and(|top| needed.contains(&top))
        });
    }

    /// The body with pending changes, of a file whose lock this host holds.
    pub(crate) fn current(&self, id: FileId) -> Inode {
        if let Some(inode) = self.states.borrow().get(&id)
            && let Some(pending) = inode.pending.borrow().as_ref()
        {
            return pending.body.clone();
        }
        self.store.cached_inode(id.addr)
    }

    /// Has a program of this host a handle of the file?
    pub fn is_open(&self, file: FileId) -> bool {
        self.states.borrow().get(&file).is_some_and(|inode| inode.handles.is_any())
    }
}

/// Nobody outside has a layer, but for who opened a file on one host that was made a disk on
/// another one. Nor a void body, but for who still knows a deleted file whose lock could not be
/// made void yet.
pub(crate) fn ensure_file(body: &Inode) -> Result<()> {
    let why = match body.kind {
        FileKind::Layer => "the file was made a disk since it was opened: open it again",
        FileKind::Deleted => "the file was deleted",
        _ => return Ok(()),
    };
    Err(Error::new(Kind::Stale, why))
}
