//! The inode layer: in-memory inodes, their write-back, and reading with or without the lock.
//!
//! | file | contents |
//! |---|---|
//! | `state` | the in-memory inode and its pending changes |
//! | `pending_extent` | a changed map entry, and how much of it may be logged |
//! | `map` | units and entries of the extent map |
//! | `write_back` | turning pending changes into transactions |
//! | `durability` | which changes a crash would lose |
//! | `redo` | emptying the redo logs of exports |
//! | `flush_log` | opening and closing the flush logs of disks |
//! | `view` | locked and optimistic reads |
//! | `handles` | open handles, local and remote |
//! | `extent_guards` | per-extent locks for concurrent writes |
//! | `lending` | taking over the first writes of a map cache |
//! | `page_cache` | coherence with the kernel's page cache |
//! | `kernel_cache` | names, attributes and pages that the kernel may cache |
//!
//! Invariants:
//! - R6: pending changes exist only while the file's lock is held; a release writes them back.
//! - R10: an extent stays pending until its data is durable.

mod durability;
pub(crate) mod extent_guards;
pub(crate) mod flush_log;
pub(crate) mod handles;
mod kernel_cache;
mod lending;
pub(crate) mod map;
pub(crate) mod page_cache;
pub(crate) mod pending_extent;
pub(crate) mod redo;
pub(crate) mod state;
pub(crate) mod view;
mod write_back;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};

use lunfs_format::{Content, FileKind, Inode, Superblock, Tree};
use tokio::sync::{Mutex, Notify};

use self::extent_guards::ExtentGuards;
use self::flush_log::FlushLogLimits;
use self::handles::{Handles, RemoteOpeners};
use self::page_cache::PageCache;
use self::redo::Redo;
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
    unlocked_reads: RefCell<UnlockedReads>,
    /// Files that other hosts have open for writing.
    pub(crate) remote_openers: RefCell<RemoteOpeners>,
    /// The kernel's page cache, if there is one.
    page_cache: OnceCell<Weak<dyn PageCache>>,
    /// The redo logs that were armed, by their files.
    redo_logs: RefCell<BTreeMap<FileId, Weak<dyn Redo>>>,
    /// Held during a data flush, so that waiting callers share the next one.
    flushing: Mutex<()>,
    /// Bounds on pending extents.
    pub(crate) write_back_limits: Cell<WriteBackLimits>,
    /// Which disks get a flush log.
    pub(crate) flush_log_limits: Cell<FlushLogLimits>,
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
            unlocked_reads: RefCell::default(),
            remote_openers: RefCell::default(),
            page_cache: OnceCell::default(),
            redo_logs: RefCell::default(),
            flushing: Mutex::default(),
            write_back_limits: Cell::default(),
            flush_log_limits: Cell::default(),
            dirtied: Notify::default(),
        })
    }

    /// Returns the in-memory state of a file, creating it if necessary.
    pub(crate) fn state(&self, id: FileId) -> Rc<InodeState> {
        self.states
            .borrow_mut()
            .entry(id)
            .or_insert_with(|| {
                Rc::new(InodeState {
                    id,
                    handles: Handles::default(),
                    written: Cell::new(None),
                    mapped: Cell::new(None),
                    top: Cell::new(None),
                    previous_user: Cell::new(None),
                    are_writes_noted: Cell::new(false),
                    is_release_due: Cell::new(false),
                    unlinked: Cell::new(false),
                    unnamed: Cell::new(false),
                    pending: RefCell::new(None),
                    has_background_write_back: Cell::new(false),
                    extent_guards: ExtentGuards::default(),
                    streams: RefCell::default(),
                    direct_writes: Cell::new(0),
                    has_cached_writes: Cell::new(false),
                    loan: RefCell::default(),
                    flush_log: RefCell::default(),
                    logged: RefCell::default(),
                    last_record: Cell::new(0),
                    remote: Cell::default(),
                })
            })
            .clone()
    }

    /// Evicts states that are closed, clean and unreferenced.
    pub(crate) fn trim_inodes(&self) {
        // An overwrite leaves no pending extent, but `fsync` must still flush it.
        let is_needed = |state: &Rc<InodeState>| {
            let unflushed = state.written.get().is_some_and(|w| !self.device.is_flushed_after(w));
            let entry = self.locks.table.find_exact(state.id.into());
            self.forget_committed(state);
            unflushed
                || !state.logged.borrow().is_empty()
                || entry.is_some_and(|entry| !entry.map_caches.is_empty())
                || state.handles.is_needed()
                || state.is_dirty()
                || state.flush_log.borrow().is_some()
                || Rc::strong_count(state) > 1
        };
        let mut inodes = self.states.borrow_mut();
        let needed: BTreeSet<FileId> =
            inodes.values().filter(|state| is_needed(state)).map(|state| state.id).collect();
        // `fsync` finds the top through the disk's state.
        inodes.retain(|id, state| {
            needed.contains(id) || state.top.get().is_some_and(|top| needed.contains(&top))
        });
    }

    /// The inode including pending changes. This host must hold its lock.
    pub(crate) fn current(&self, id: FileId) -> Inode {
        Rc::unwrap_or_clone(self.current_ref(id))
    }

    /// Like `current`, without a copy.
    pub(crate) fn current_ref(&self, id: FileId) -> Rc<Inode> {
        if let Some(state) = self.states.borrow().get(&id)
            && let Some(pending) = state.pending.borrow().as_ref()
        {
            return Rc::clone(&pending.inode.0);
        }
        self.store.cached_inode_ref(id.addr)
    }

    /// Whether the file is open on this host.
    pub fn is_open(&self, file: FileId) -> bool {
        self.states.borrow().get(&file).is_some_and(|state| state.handles.is_open())
    }

    /// The file at this address, if this host has it open.
    pub fn open_at(&self, addr: lunfs_format::BlockNo) -> Option<FileId> {
        let (states, at) = (self.states.borrow(), |birth| FileId { addr, birth });
        let mut all = states.range(at(0)..=at(u64::MAX));
        all.find(|(_, state)| state.handles.is_open()).map(|(file, _)| *file)
    }
}

/// The content of an inode as a tree.
pub(crate) fn tree_of(inode: &Inode) -> &Tree {
    match &inode.content {
        Content::Tree(tree) => tree,
        Content::Empty | Content::Bytes(_) => &Tree::Empty,
    }
}

/// Rejects stale file IDs. A caller reaches a layer if another host converted its open file to a
/// disk, and a deleted inode if the lock is not yet marked deleted.
pub(crate) fn ensure_file(inode: &Inode) -> Result<()> {
    let why = match inode.kind {
        FileKind::Layer => "the file was made a disk since it was opened: open it again",
        FileKind::Deleted => "the file was deleted",
        _ => return Ok(()),
    };
    Err(Error::new(Kind::Stale, why))
}
