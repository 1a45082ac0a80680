//! The data path of plain files and disks: read, write, truncate and `fsync`. Its state lives in
//! the inode layer.
//!
//! | file | contents |
//! |---|---|
//! | `read` | copying reads |
//! | `write` | copying writes and appends |
//! | `place` | reserving the blocks of a write |
//! | `plan` | read-modify-write and copy-up for one extent |
//! | `direct` | map lookup for direct I/O by the caller |
//! | `cached` | loading the map cache of a caller that does direct I/O |
//! | `transfer` | direct I/O from its permit to its end |
//! | `sync` | `fsync` and `fdatasync` |
//! | `flush_log` | a flush by records |
//! | `replay` | repeating the records of a dead host |
//! | `offload` | zeroes and copies that the array writes |
//! | `truncate` | changing the size |
//! | `thick` | keeping a thick disk allocated as it grows |
//! | `anchored` | making all blocks of a disk valid, for its anchor |
//! | `holes` | `fallocate`, seeking data and holes |
//! | `zero` | trims, and zeroing by the map |
//! | `bulk` | allocating and freeing large ranges |
//!
//! A file consists of extents of 64 blocks. The map entry of an extent has runs of allocated
//! blocks and a mask of those that hold data.
//!
//! Invariants:
//! - R10: data goes to reserved or owned blocks first; the map entry follows in a later
//!   transaction (`inode/write_back.rs`).
//! - Bytes beyond EOF are undefined. Growing a file first zeroes or overwrites the rest of the
//!   old last block.
//! - Resizing and freeing blocks need the file's write guard. Other writes run concurrently under
//!   extent guards.

mod anchored;
mod bulk;
mod cached;
pub(crate) mod direct;
mod flush_log;
mod holes;
pub(crate) mod offload;
mod place;
mod plan;
mod read;
mod replay;
mod sync;
pub(crate) mod thick;
pub(crate) mod transfer;
mod truncate;
mod write;
mod zero;

use std::rc::{Rc, Weak};

use lunfs_format::{FileKind, Inode, MapEntry, MapRun, Superblock};

use crate::base::Base;
use crate::chain::Chains;
use crate::device::Device;
use crate::error::{Error, Kind, Result};
use crate::inode::Inodes;
use crate::inode::pending_extent::PendingExtent;
use crate::inode::state::InodeState;
use crate::lifecycle::Lifecycle;
use crate::lock::Locks;
use crate::membership::Membership;
use crate::store::Store;
use crate::types::{FileId, MountOptions};

/// Maximum size of inline data.
const INLINE_MAX: u64 = 2048;
/// Map entries changed per transaction when punching or truncating.
const ENTRIES_MAX: usize = 40;

/// Flush logs that are replayed at once. Each is read into memory.
const REPLAYS_MAX: usize = 4;

/// Reads and writes file data.
pub struct DataPath {
    weak: Weak<DataPath>,
    sb: Rc<Superblock>,
    options: Rc<MountOptions>,
    lifecycle: Rc<Lifecycle>,
    device: Rc<Device>,
    members: Rc<Membership>,
    locks: Rc<Locks>,
    store: Rc<Store>,
    inodes: Rc<Inodes>,
    chains: Rc<Chains>,
    replays: tokio::sync::Semaphore,
    /// The tops of the disks that transfers write.
    pub(crate) transfer_targets: std::cell::RefCell<std::collections::BTreeMap<FileId, FileId>>,
}

impl DataPath {
    /// The memory for the maps of all files.
    pub fn map_budget(&self) -> &crate::budget::Budget {
        &self.chains.budget
    }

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
            members: base.members.clone(),
            locks: locks.clone(),
            store: store.clone(),
            inodes: inodes.clone(),
            chains: chains.clone(),
            replays: tokio::sync::Semaphore::new(REPLAYS_MAX),
            transfer_targets: Default::default(),
        })
    }

    /// Runs a change, and repeats it while it lacks space, or blocks that it completes.
    async fn with_space_and_source<T>(&self, change: impl AsyncFn() -> Result<T>) -> Result<T> {
        self.chains.with_source(async || self.store.with_space(&change).await).await
    }

    /// Frees an entry's runs, and sets the blocks that hide the backing chain.
    fn drop_runs(&self, state: &InodeState, index: u64, old: MapEntry, zeroes: u64) {
        self.change_entry(state, index, MapEntry { zeroes, ..MapEntry::default() }, old.runs);
    }

    /// Makes `entry` pending and frees `replaced` with it, which has no reserved space.
    fn change_entry(&self, state: &InodeState, index: u64, entry: MapEntry, replaced: Vec<MapRun>) {
        // The entry exposes no new data, so it needs no further flush.
        let unchanged = || PendingExtent::new(MapEntry::default(), 0);
        state.change(
            || self.store.cached_inode(state.id.addr),
            |p| p.extents.entry(index).or_insert_with(unchanged).reduce_to(entry, replaced),
        );
    }
}

fn to_usize(n: u64) -> usize {
    usize::try_from(n).expect("lengths fit the address space")
}

/// Rejects inode kinds that have no file data.
fn ensure_has_data(inode: &Inode) -> Result<()> {
    match inode.kind {
        FileKind::File | FileKind::Layer => Ok(()),
        FileKind::Directory => Err(Kind::IsDirectory.into()),
        _ => Err(Kind::Invalid.into()),
    }
}

/// Also rejects frozen layers, which belong to snapshots, and the inode of a disk itself.
fn ensure_mutable(id: FileId, inode: &Inode) -> Result<()> {
    ensure_has_data(inode)?;
    if inode.layer.frozen || inode.top.is_some() {
        return Err(Error::damaged(id.addr.plus(1), "attempt to write to a frozen layer"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use lunfs_format::{BlockNo, Content, Layer, Timestamp, Tree, Version};

    use super::*;

    #[test]
    fn frozen_layers_and_disk_inodes_are_immutable() {
        let (id, now) = (FileId { addr: BlockNo(9), birth: 1 }, Timestamp::default());
        for (kind, frozen, top, error) in [
            (FileKind::Layer, false, None, None),
            (FileKind::Layer, true, None, Some(Kind::Corrupt)),
            (FileKind::File, false, Some(id.into()), Some(Kind::Corrupt)),
        ] {
            let inode = Inode {
                version: Version::default(),
                owner: id.addr,
                kind,
                mode: 0,
                uid: 0,
                gid: 0,
                nlink: 1,
                rdev: 0,
                size: 0,
                blocks: 0,
                atime: now,
                mtime: now,
                ctime: now,
                btime: now,
                parent: BlockNo(0),
                parent_birth: 0,
                top,
                user: None,
                layer: Layer { frozen, ..Layer::default() },
                content: Content::Empty,
                xattrs: Tree::Empty,
            };
            assert_eq!(ensure_mutable(id, &inode).err().map(|e| e.kind), error);
        }
    }
}
