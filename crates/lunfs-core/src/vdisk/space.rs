//! Space accounting for a disk and its snapshots, from the layers' block counts alone.
//!
//! ```text
//!   disk --> T --> 3 --> 2 --+--> 1        T is the disk's own, 3 and 2 are kept for its
//!                            |             snapshots, 1 is shared
//!   another disk ----> T ----+
//! ```
//!
//! The overlap of two layers is known only from their maps, so the space that a merge frees is
//! given as a bound.

use std::collections::BTreeMap;

use lunfs_format::{Inode, LayerRef};

use super::Disks;
use crate::chain::LAYERS_MAX;
use crate::chain::ancestors::ReadAhead;
use crate::error::{Error, Result};
use crate::types::{Boxed, FileId};

/// Blocks used by a disk's backing layers. The disk's attributes count those of the top.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// In private layers, freed with the disk.
    pub kept: u64,
    /// In layers shared with other disks.
    pub shared: u64,
    /// Usage by snapshot name.
    pub snapshots: BTreeMap<Vec<u8>, SnapshotSpace>,
}

/// Blocks of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotSpace {
    /// Blocks written since the previous snapshot.
    pub own: u64,
    /// Lower bound on the blocks that deleting it frees.
    pub freed_min: u64,
    /// Upper bound, apart from a few map blocks; `None` if unknown.
    pub freed_max: Option<u64>,
}

/// Blocks of a layer's inode.
const INODE_BLOCKS: u64 = 2;

/// The usage of one backing layer.
struct LayerUsage {
    blocks: u64,
    /// No other disk references it.
    is_private: bool,
}

impl Disks {
    /// The space used by a disk and its snapshots.
    pub fn disk_space(&self, disk: FileId) -> Boxed<'_, Result<DiskSpace>> {
        Box::pin(async move {
            self.store
                .with_space(async || {
                    let (guard, top, top_guard) = self.chains.lock_disk(disk).await?;
                    let _guards = (guard.downgrade(), top_guard.downgrade());
                    self.count_space(disk, top).await
                })
                .await
        })
    }

    async fn count_space(&self, disk: FileId, top: FileId) -> Result<DiskSpace> {
        let names = self.named_layers(disk).await?;
        let layers = self.count_layers(disk, top, &names).await?;
        let sum = |is_private| {
            let batch = layers.values().filter(|layer| layer.is_private == is_private);
            batch.fold(0, |sum: u64, layer| sum.saturating_add(layer.blocks))
        };
        let mut snapshots = BTreeMap::new();
        for (layer, name) in names {
            let space = match layers.get(&layer) {
                Some(LayerUsage { blocks, is_private }) => SnapshotSpace {
                    own: *blocks,
                    freed_min: 0,
                    // A shared layer stays whole until one child is left.
                    freed_max: Some(if *is_private { *blocks } else { 0 }),
                },
                None => self.side_branch_space(layer).await?,
            };
            snapshots.insert(name, space);
        }
        Ok(DiskSpace { kept: sum(true), shared: sum(false), snapshots })
    }

    /// Counts the backing layers of `top`. `names` holds the disk's snapshots by layer.
    async fn count_layers(
        &self,
        disk: FileId,
        top: FileId,
        names: &BTreeMap<FileId, Vec<u8>>,
    ) -> Result<BTreeMap<FileId, LayerUsage>> {
        let above = self.inodes.current(top);
        let (mut ahead, mut below) = (ReadAhead::new(&above), above.layer.below);
        let (mut layers, mut is_private) = (BTreeMap::new(), true);
        while let Some(layer) = below {
            if layers.len() > LAYERS_MAX as usize {
                return Err(Error::damaged(disk.addr.plus(1), "its backing chain has no end"));
            }
            let id = FileId::from(layer);
            let inode = ahead.next(&self.chains, layer).await?;
            let named = u32::from(names.contains_key(&id));
            is_private &= (inode.layer.names, inode.layer.children) == (named, 1);
            layers.insert(id, LayerUsage { blocks: blocks(&inode), is_private });
            below = inode.layer.below;
        }
        Ok(layers)
    }

    /// The usage of a snapshot outside the disk's current chain.
    async fn side_branch_space(&self, layer: FileId) -> Result<SnapshotSpace> {
        let inode = self.chains.read_layer(LayerRef::from(layer)).await?;
        let own = blocks(&inode);
        // A childless layer is freed at once, possibly with backing layers.
        let freed_min = if inode.layer.children == 0 { own } else { 0 };
        Ok(SnapshotSpace { own, freed_min, freed_max: None })
    }
}

fn blocks(layer: &Inode) -> u64 {
    layer.blocks.saturating_add(INODE_BLOCKS)
}
