//! Contents of plain files: their geometry, their map as it is now, reading and syncing.
//!
//! | module | what it holds |
//! |---|---|
//! | `write` | writing and appending |
//! | `plan` | where the parts of a write go |
//! | `extent_guards` | which writes of one file go on beside each other |
//! | `transfer` | bytes that somebody else moves |
//! | `truncate` | setting the size |
//! | `holes` | allocating ahead, punching, finding data and holes |
//!
//! A file is made of extents of 64 grains. Its map has an entry for each extent: a run of
//! blocks, and a mask that says which of its grains hold data.
//!
//! Invariants:
//! - R10: data goes to reserved or own blocks first; the map that shows it follows in a later
//!   transaction (inode.rs).
//! - What lies beyond the end of a file is never trusted: whoever raises the size zeroes or
//!   overwrites it up to the end of its grain first.
//! - Who changes the size or gives up blocks of a file has its write guard, and is alone. Writes
//!   that do neither go on beside each other, each extent in turns, so a grain has one owner.

pub(crate) mod direct;
pub(crate) mod holes;
pub(crate) mod plan;
pub(crate) mod read;
pub(crate) mod truncate;
pub(crate) mod write;

use std::rc::{Rc, Weak};

use lunfs_format::{BlockNo, Content, FileKind, Inode, MapEntry, Superblock};

use crate::base::Base;
use crate::chain::Chains;
use crate::device::Device;
use crate::error::{Error, Kind, Result};
use crate::inode::Inodes;
use crate::inode::map::{EMPTY_ENTRY, entry_in};
use crate::inode::state::{InodeState, PendingExtent};
use crate::lifecycle::Lifecycle;
use crate::lock::Locks;
use crate::store::Store;
use crate::store::load::HeldTree;
use crate::types::{Boxed, FileId, MountOptions};

/// Bytes of a file that its inode keeps in itself.
const INLINE_MAX: u64 = 2048;
/// Map entries that one step of punching or cutting changes.
const ENTRIES_MAX: usize = 40;

/// Reads and writes file data.
pub struct DataPath {
    weak: Weak<DataPath>,
    sb: Rc<Superblock>,
    options: Rc<MountOptions>,
    lifecycle: Rc<Lifecycle>,
    device: Rc<Device>,
    locks: Rc<Locks>,
    store: Rc<Store>,
    inodes: Rc<Inodes>,
    chains: Rc<Chains>,
}

impl DataPath {
    pub(crate) fn new(
        base: &Base,
        locks: &Rc<Locks>,
        store: &Rc<Store>,
        inodes: &Rc<Inodes>,
        chains: &Rc<Chains>,
    ) -> Rc<DataPath> {
        Rc::new_cyclic(|weak| DataPath {
            weak: weak.clone(),
            sb: base.sb.clone(),
            options: base.options.clone(),
            lifecycle: base.lifecycle.clone(),
            device: base.device.clone(),
            locks: locks.clone(),
            store: store.clone(),
            inodes: inodes.clone(),
            chains: chains.clone(),
        })
    }

    fn pending_entry(&self, id: FileId, index: u64) -> Option<MapEntry> {
        let inodes = self.inodes.states.borrow();
        let pending = inodes.get(&id)?.pending.borrow();
        Some(pending.as_ref()?.extents.get(&index)?.entry)
    }

    /// The map entry with pending changes, of a file whose guard the caller has.
    async fn current_entry(&self, id: FileId, index: u64) -> Result<MapEntry> {
        if let Some(entry) = self.pending_entry(id, index) {
            return Ok(entry);
        }
        match self.inodes.current(id).content {
            Content::Tree(map) => self.store.validate_entry(
                entry_in(&HeldTree { store: &self.store, id }, id, &map, index).await?,
            ),
            Content::Empty | Content::Bytes(_) => Ok(EMPTY_ENTRY),
        }
    }

    /// Gives up the run of an entry. What it hid of the layers below stays hidden.
    fn drop_run(&self, inode: &InodeState, id: FileId, index: u64, old: &MapEntry, zero: bool) {
        let entry = MapEntry { zero, ..EMPTY_ENTRY };
        self.change_entry(inode, id, index, entry, old.block.map(|b| (b, old.grains)));
    }

    /// Puts a changed entry among the pending ones, giving up `run`. Reserved space in it that no
    /// transaction knows must have been written back before.
    fn change_entry(
        &self,
        inode: &InodeState,
        id: FileId,
        index: u64,
        entry: MapEntry,
        run: Option<(BlockNo, u8)>,
    ) {
        inode.change(
            || self.store.cached_inode(id.addr),
            |p| {
                let replaced = run.map(|(b, n)| (b, u64::from(n))).into_iter().collect();
                // It shows nothing that was not there before: its record waits for no other flush.
                let complete = p.extents.get(&index).map_or(0, |delta| delta.complete);
                let old = p.extents.insert(
                    index,
                    PendingExtent {
                        entry,
                        reserved: None,
                        replaced,
                        outgrown: Vec::new(),
                        complete,
                    },
                );
                assert!(old.is_none_or(|d| d.reserved.is_none() && d.replaced.is_empty()));
            },
        );
    }

    /// Everything of the file that was acknowledged survives any crash from now on.
    pub fn fsync(&self, file: FileId) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            // What was accepted may need a block for its map that only another host has.
            self.store.with_space(async || self.fsync_once(file).await).await
        })
    }

    async fn fsync_once(&self, file: FileId) -> Result<()> {
        // What is pending here was written through a top that is remembered as long as it is.
        let top = self.inodes.states.borrow().get(&file).and_then(|inode| inode.top.get());
        for id in [Some(file), top].into_iter().flatten() {
            self.inodes.write_back_id(id).await?;
            let inode = self.inodes.states.borrow().get(&id).cloned();
            // Of what somebody else writes we may hear after who wrote it was answered.
            let is_lent = inode.as_ref().is_some_and(|inode| inode.direct_writes.get() > 0);
            let written = inode.and_then(|inode| inode.written.get());
            let written = if is_lent { Some(self.device.flushes_begun()) } else { written };
            if let Some(complete) = written {
                self.inodes.flush_data(complete).await?;
            }
        }
        self.store.journal().commit(&self.device).await
    }
}

fn to_usize(n: u64) -> usize {
    usize::try_from(n).expect("lengths fit the address space")
}

/// Refuses what has no bytes to read or write.
fn may_have_map(body: &Inode) -> Result<()> {
    match body.kind {
        FileKind::File | FileKind::Layer => Ok(()),
        FileKind::Directory => Err(Kind::IsDirectory.into()),
        _ => Err(Kind::Invalid.into()),
    }
}

/// The same for writing: what is frozen is somebody's snapshot.
fn may_change(id: FileId, body: &Inode) -> Result<()> {
    may_have_map(body)?;
    if body.layer.frozen || body.top.is_some() {
        return Err(Error::damaged(id.addr.plus(1), "a frozen layer was to be written to"));
    }
    Ok(())
}
