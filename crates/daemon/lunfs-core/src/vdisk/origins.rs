//! Leads from a snapshot to the other disks that share its layers, without taking any lock.
//!
//! ```text
//!   clone ---> T --> 2 --+--> 1        1 names the template, for which it was made. It only
//!   sibling --------> T -+             counts its children, so a search must find the sibling
//!   template -------> T -+
//! ```

use lunfs_format::Layer;

use super::Disks;
use super::family::Family;
use super::family::peek::Ask;
use super::snapshot::{SnapshotStatus, no_snapshot};
use super::space::ATTEMPTS;
use crate::error::{Kind, Result};
use crate::types::{Boxed, FileId};

/// A layer in the backing chain of a snapshot.
#[derive(Clone, Debug)]
pub struct BackingLayer {
    /// The disk that it was made for, if that still exists.
    pub made_for: Option<FileId>,
    /// The snapshot of that disk which ends in it.
    pub snapshot: Option<SnapshotStatus>,
    /// Set if it has several children.
    pub fork: Option<Fork>,
}

/// A layer with several children, as it was read.
#[derive(Clone, Debug)]
pub struct Fork {
    pub(super) id: FileId,
    pub(super) layer: Layer,
    /// The disks above it. `None`: there may be more than were read.
    pub(super) readers: Option<Vec<FileId>>,
}

impl Disks {
    /// The layers of a snapshot, top down. Reads only the disks that they lead to.
    pub fn backing_layers<'a>(
        &'a self,
        disk: FileId,
        snapshot: &'a [u8],
    ) -> Boxed<'a, Result<Vec<BackingLayer>>> {
        Box::pin(async move {
            let _operation = self.lifecycle.operation()?;
            let mut layers = Err(Kind::Stale.into());
            for ask in ATTEMPTS {
                layers = self.try_backing_layers(disk, snapshot, ask).await;
                if !layers.as_ref().is_err_and(|e| matches!(e.kind, Kind::Stale | Kind::Corrupt)) {
                    break;
                }
            }
            layers
        })
    }

    async fn try_backing_layers(
        &self,
        disk: FileId,
        snapshot: &[u8],
        ask: Ask,
    ) -> Result<Vec<BackingLayer>> {
        let mut family = self.sound_family_of(disk, ask).await?;
        let found = family.disks[&disk].snapshots.iter().find(|found| found.name == snapshot);
        let top = found.ok_or_else(|| no_snapshot(snapshot))?.layer;
        let chain = std::iter::successors(Some(top), |id| family.layers[id].below());
        let chain = Vec::from_iter(chain);
        let named = chain.iter().filter_map(|id| family.layers[id].layer.disk.map(FileId::from));
        let named = Vec::from_iter(named);
        self.add_disks(&mut family, &named, ask).await?;
        // A single other clone, such as that through which a backup reads, needs no search.
        self.add_last_children(&mut family, &chain).await?;
        let children = chain.iter().flat_map(|id| &family.layers[id].children);
        let clones = children.filter_map(|id| family.layers[id].layer.disk.map(FileId::from));
        let clones = Vec::from_iter(clones);
        self.add_disks(&mut family, &clones, Ask::Never).await?;
        Ok(chain.into_iter().map(|id| describe(&family, id)).collect())
    }
}

fn describe(family: &Family, id: FileId) -> BackingLayer {
    let layer = family.layers[&id].layer;
    let made_for = layer.disk.map(FileId::from).filter(|disk| family.disks.contains_key(disk));
    let mut snapshots = made_for.iter().flat_map(|disk| &family.disks[disk].snapshots);
    BackingLayer {
        made_for,
        snapshot: snapshots.find(|snapshot| snapshot.layer == id).cloned(),
        fork: (layer.children > 1).then(|| Fork { id, layer, readers: family.listed_readers(id) }),
    }
}
