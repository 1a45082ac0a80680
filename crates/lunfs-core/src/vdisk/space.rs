//! What a disk and its snapshots take of the volume: by what each layer counts, without a look at
//! any map.
//!
//! ```text
//!   disk --> T --> 3 --> 2 --+--> 1        T is the disk's own, 3 and 2 are kept for its
//!                            |             snapshots, 1 is shared
//!   another disk ----> T ----+
//! ```
//!
//! What two layers have of one extent is known by their maps only. So what merging them gives
//! back is a bound.

use std::collections::BTreeMap;

use lunfs_format::{Inode, LayerRef};

use super::Disks;
use crate::chain::LAYERS_MAX;
use crate::chain::ancestors::ReadAhead;
use crate::error::{Error, Result};
use crate::types::{Boxed, FileId};

/// Blocks that the layers below the top of a disk take. Those of the top are in its attributes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Only this disk has them: they go with it.
    pub kept: u64,
    /// In layers that other disks have, too.
    pub shared: u64,
    /// Those of its snapshots, by their names.
    pub snapshots: BTreeMap<Vec<u8>, SnapshotSpace>,
}

/// Blocks of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotSpace {
    /// Of what was written between the snapshot before it and this one.
    pub own: u64,
    /// Its deletion gives back so many at least,
    pub freed_min: u64,
    /// and so many at most, but for a few of maps; `None`: nobody knows.
    pub freed_max: Option<u64>,
}

/// Blocks of a layer's inode.
const INODE: u64 = 2;

/// A layer below a top, as far as its space goes.
struct Counted {
    blocks: u64,
    /// Only this disk has it.
    is_lone: bool,
}

impl Disks {
    /// What a disk and its snapshots take.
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
        let sum = |is_lone| {
            let some = layers.values().filter(|layer| layer.is_lone == is_lone);
            some.fold(0, |sum: u64, layer| sum.saturating_add(layer.blocks))
        };
        let mut snapshots = BTreeMap::new();
        for (layer, name) in names {
            let space = match layers.get(&layer) {
                Some(Counted { blocks, is_lone }) => SnapshotSpace {
                    own: *blocks,
                    freed_min: 0,
                    // Where others lie above it, all of it stays until one is left.
                    freed_max: Some(if *is_lone { *blocks } else { 0 }),
                },
                None => self.beside(layer).await?,
            };
            snapshots.insert(name, space);
        }
        Ok(DiskSpace { kept: sum(true), shared: sum(false), snapshots })
    }

    /// The layers below a top. `names`: those that snapshots of the disk name.
    async fn count_layers(
        &self,
        disk: FileId,
        top: FileId,
        names: &BTreeMap<FileId, Vec<u8>>,
    ) -> Result<BTreeMap<FileId, Counted>> {
        let above = self.inodes.current(top);
        let (mut ahead, mut below) = (ReadAhead::new(&above), above.layer.below);
        let (mut layers, mut is_lone) = (BTreeMap::new(), true);
        while let Some(layer) = below {
            if layers.len() > LAYERS_MAX as usize {
                return Err(Error::damaged(disk.addr.plus(1), "its layers have no end"));
            }
            let id = FileId::from(layer);
            let body = ahead.next(&self.chains, layer).await?;
            let named = u32::from(names.contains_key(&id));
            is_lone &= (body.layer.names, body.layer.children) == (named, 1);
            layers.insert(id, Counted { blocks: blocks(&body), is_lone });
            below = body.layer.below;
        }
        Ok(layers)
    }

    /// A snapshot above which the disk does not lie.
    async fn beside(&self, layer: FileId) -> Result<SnapshotSpace> {
        let body = self.chains.read_layer(LayerRef::from(layer)).await?;
        let own = blocks(&body);
        // Without anything above it, it goes at once, and perhaps more with it.
        let freed_min = if body.layer.children == 0 { own } else { 0 };
        Ok(SnapshotSpace { own, freed_min, freed_max: None })
    }
}

fn blocks(layer: &Inode) -> u64 {
    layer.blocks.saturating_add(INODE)
}
