//! Finds the private layers of a disk: those that no other disk can reach.
//!
//! ```text
//!   disk --> T --> 3 --> 2 --> 1 --> ...      T, 3 and 2 are private
//!                              ^
//!   another disk -------> T ---+
//! ```
//!
//! A layer gains a child only under the lock of a disk whose chain or snapshot table contains it.
//! The result thus holds while this host keeps that lock and creates no clone; `may_merge` checks
//! both.

use std::collections::BTreeMap;
use std::ops::Bound;

use futures_util::future::join_all;
use lunfs_format::{BLOCK, EntryBytes, Inode, Layer, Version};

use crate::chain::snapshot_table;
use crate::error::{Kind, Result};
use crate::lock::state::{LockState, classify};
use crate::store::load::HeldTree;
use crate::store::tree;
use crate::types::FileId;
use crate::vdisk::Disks;
use crate::vdisk::snapshot::decode;

/// Maximum number of concurrent inode reads.
const READS_MAX: usize = 64;
/// Snapshots per table scan.
const BATCH: usize = 256;

/// The private part of a disk's chain.
pub(super) struct PrivateChain {
    pub disk: FileId,
    pub top: FileId,
    /// Private backing layers, nearest first.
    pub below: Vec<PrivateLayer>,
    /// Length of the whole backing chain.
    pub depth: usize,
    /// Generation of the disk's lock at the scan.
    generation: Version,
    /// The store's count of newly shared layers at the scan.
    shared: u64,
}

pub(super) struct PrivateLayer {
    pub id: FileId,
    /// The snapshot that names it.
    pub name: Option<Vec<u8>>,
    /// Its allocated space at the scan.
    pub bytes: u64,
}

impl PrivateChain {
    /// Whether any private layer is unnamed.
    pub fn is_mergeable(&self) -> bool {
        self.below.iter().any(|layer| layer.name.is_none())
    }

    /// The space of the unnamed layers.
    pub fn mergeable_bytes(&self) -> u64 {
        let unnamed = self.below.iter().filter(|layer| layer.name.is_none());
        unnamed.fold(0, |sum, layer| sum.saturating_add(layer.bytes))
    }
}

impl Disks {
    /// Scans a disk's chain. `None` if it was deleted; fails with `Busy` if another host uses it.
    pub(super) async fn private_layers(&self, disk: FileId) -> Result<Option<PrivateChain>> {
        let (mut private, ids, named) = {
            let (_guard, top, _top) = match self.chains.lock_disk(disk).await {
                Err(e) if e.kind == Kind::Stale => return Ok(None),
                held => held?,
            };
            let inode = self.inodes.current(disk);
            if inode.nlink == 0 {
                return Ok(None);
            }
            self.chains.ensure_no_other_user(&inode).await?;
            let generation = self.locks.table.generation(disk.addr).unwrap_or_default();
            let ids = self.chains.chain(top).await?.ids();
            let (below, depth, shared) = (Vec::new(), ids.len(), self.store.layers_shared.get());
            let private = PrivateChain { disk, top, below, depth, generation, shared };
            (private, ids, self.named_layers(disk).await?)
        };
        let mut above = private.top;
        let mut rest = ids.as_slice();
        let mut count = 1;
        while !rest.is_empty() {
            let (batch, tail) = rest.split_at(count.min(rest.len()));
            let inodes = join_all(batch.iter().map(|id| self.read_or_acquire_layer(*id))).await;
            for (id, inode) in batch.iter().zip(inodes) {
                let name = named.get(id).cloned();
                let blocks = match inode {
                    Ok(inode) if is_private(&inode.layer, above, name.is_some()) => inode.blocks,
                    // A requested merge must not pass for complete.
                    Err(e) if matches!(e.kind, Kind::Io | Kind::Stopped) => return Err(e),
                    // The disk is unlocked, so the layer may be gone, and its blocks reused.
                    Ok(_) | Err(_) => return Ok(Some(private)),
                };
                let bytes = blocks.saturating_mul(BLOCK as u64);
                private.below.push(PrivateLayer { id: *id, name, bytes });
                above = *id;
            }
            (rest, count) = (tail, (count * 2).min(READS_MAX));
        }
        Ok(Some(private))
    }

    /// Whether the scan still holds. The caller holds the guards of disk, top and both layers.
    pub(super) fn may_merge(
        &self,
        private: &PrivateChain,
        top: FileId,
        (upper, lower): (FileId, FileId),
    ) -> bool {
        let disk = self.inodes.current(private.disk);
        let (above, below) = (self.inodes.current(upper).layer, self.inodes.current(lower).layer);
        disk.nlink > 0
            && disk.top == Some(top.into())
            && self.locks.table.generation(private.disk.addr) == Some(private.generation)
            && self.store.layers_shared.get() == private.shared
            && above.below == Some(lower.into())
            && is_private(&below, upper, false)
    }

    /// The snapshot names of a disk, by layer. The caller holds its guard.
    pub(in crate::vdisk) async fn named_layers(
        &self,
        disk: FileId,
    ) -> Result<BTreeMap<FileId, Vec<u8>>> {
        let table = snapshot_table(&mut self.inodes.current(disk));
        let store = HeldTree { store: &self.store, id: disk };
        let mut named = BTreeMap::new();
        let mut after: Option<EntryBytes> = None;
        loop {
            let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            let found = tree::scan(&store, &table, from, BATCH).await?;
            let Some((last, _)) = found.last() else { return Ok(named) };
            after = Some(last.clone());
            for (name, value) in found {
                named.insert(decode(disk, &value)?.layer.into(), name.to_vec());
            }
        }
    }

    /// Reads a layer with current reference counts. The copy on the LUN is current only if the lock
    /// is free; otherwise this acquires it.
    pub(super) async fn read_or_acquire_layer(&self, id: FileId) -> Result<Inode> {
        let known =
            self.locks.table.find_exact(id.into()).is_some_and(|entry| entry.held().is_some());
        if !known {
            let (lock, bytes) = self.locks.read_inode_lock(id.addr).await?;
            if let Some(lock) = lock.filter(|lock| lock.generation.birth == id.birth)
                && classify(&lock, self.members.me(), |slot| self.members.known_incarnation(slot))
                    == LockState::Free
                && let Some(inode) = self.chains.decode_layer(id.into(), &lock, &bytes)?
            {
                return Ok(inode);
            }
        }
        let _guard = self.locks.acquire(id).await?;
        Ok(self.inodes.current(id))
    }
}

/// Whether a layer is referenced only by `above` and, if named, by one snapshot.
fn is_private(layer: &Layer, above: FileId, is_named: bool) -> bool {
    layer.frozen && layer.names == u32::from(is_named) && layer.only_child() == Some(above.into())
}
