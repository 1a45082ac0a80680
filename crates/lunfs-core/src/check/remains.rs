//! What the deletion of a damaged file leaves behind: inodes that nothing refers to, and shared
//! layers that count references which are gone.
//!
//! Invariant: nothing counts as such remains unless the volume is idle, has no other error, and the
//! damage list explains every unreachable inode. One that it does not explain may have lost its
//! name by a lost write, and may need any of the others.

use std::collections::{BTreeMap, BTreeSet};

use lunfs_format::{BlockNo, Damage, FileKind, Inode, Layer, LayerRef};

use super::report::Repair;
use super::space;
use super::tree::Entry;
use super::walk::Walk;
use crate::error::Result;

/// An inode in leaked space.
#[derive(Clone, Copy)]
pub(super) struct Unreachable {
    pub id: LayerRef,
    /// `None` unless it is a layer.
    pub layer: Option<Layer>,
}

impl Unreachable {
    fn of(at: BlockNo, inode: &Inode) -> Unreachable {
        let id = LayerRef { addr: BlockNo(at.0 - 1), birth: inode.version.birth };
        Unreachable { id, layer: (inode.kind == FileKind::Layer).then_some(inode.layer) }
    }
}

/// The deleted objects in the damage list, from the attributes of the root directory.
pub(super) fn deletions(xattrs: &[Entry]) -> BTreeSet<LayerRef> {
    let is_piece = |key: &[u8]| matches!(key.strip_prefix(Damage::XATTR), Some([0, _]));
    let pieces = xattrs.iter().filter(|(key, _)| is_piece(key));
    let value: Vec<u8> = pieces.flat_map(|(_, piece)| piece.to_vec()).collect();
    Damage::decode_all(&value).iter().filter(|it| it.is_deleted).map(|it| it.object).collect()
}

/// Orders the inodes so that each comes before the one that explains it. `None`: one is neither
/// deleted, nor a layer of a disk that is gone, nor below such a layer.
fn explain(
    found: &[Unreachable],
    deleted: &BTreeSet<LayerRef>,
    is_reachable: impl Fn(LayerRef) -> bool,
) -> Option<Vec<LayerRef>> {
    let has_lost_disk = |layer: Layer| layer.disk.is_some_and(|disk| !is_reachable(disk));
    let (mut explained, rest): (Vec<Unreachable>, Vec<Unreachable>) = found
        .iter()
        .partition(|it| deleted.contains(&it.id) || it.layer.is_some_and(has_lost_disk));
    let mut rest: BTreeMap<_, _> = rest.into_iter().map(|it| (it.id, it)).collect();
    let mut next = 0;
    while let Some(above) = explained.get(next) {
        let below = above.layer.and_then(|layer| layer.below);
        explained.extend(below.and_then(|below| rest.remove(&below)));
        next += 1;
    }
    rest.is_empty().then(|| explained.iter().rev().map(|it| it.id).collect())
}

impl Walk<'_, '_> {
    /// Plans the removal of the remains, which must precede that of their space. Requires an idle
    /// and intact volume whose layers are not checked yet. `None`: there are none, or they are
    /// ambiguous.
    pub async fn plan_remains(&self) -> Result<Option<Vec<Repair>>> {
        let geometry = &self.media.geometry;
        let leaked: BTreeMap<u64, u64> =
            space::mismatches(self).flat_map(|found| found.leaked(geometry)).collect();
        let is_leaked = |it: &&LayerRef| {
            let run = leaked.range(..=it.addr.0).next_back();
            run.is_some_and(|(start, len)| it.addr.0 - start < len - 1)
        };
        let deleted: BTreeSet<LayerRef> = self.deleted.iter().filter(is_leaked).copied().collect();
        let Some(counts) = self.layers.excess_counts().filter(|_| !deleted.is_empty()) else {
            return Ok(None);
        };
        let found = self.unreachable_inodes().await?;
        let found: Vec<_> = found.iter().map(|(at, inode)| Unreachable::of(*at, inode)).collect();
        let is_reachable = |id: LayerRef| {
            self.objects.get(&id.addr).is_some_and(|object| object.birth == Some(id.birth))
        };
        let Some(mut inodes) = explain(&found, &deleted, is_reachable) else { return Ok(None) };
        // Those whose inode is damaged may still have a valid lock.
        inodes.extend(deleted.iter().filter(|id| found.iter().all(|it| it.id != **id)));
        if !inodes.iter().all(|id| is_leaked(&id)) {
            return Ok(None);
        }
        let counts = counts.into_iter().map(|(at, layer)| Repair::LayerCounts { at, layer });
        let inodes = inodes.into_iter().map(|id| Repair::Remains { at: id.addr });
        Ok(Some(counts.chain(inodes).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remains_need_an_explanation_for_every_unreachable_inode() {
        const DELETED: u64 = 1;
        const LIVE: u64 = 2;
        let id = |at| LayerRef { addr: BlockNo(at), birth: 1 };
        let file = |at| Unreachable { id: id(at), layer: None };
        let layer = |at, disk, below: Option<u64>| {
            let layer = Layer { disk: Some(id(disk)), below: below.map(id), ..Layer::default() };
            Unreachable { id: id(at), layer: Some(layer) }
        };
        for (found, expected) in [
            (vec![], Some(vec![])),
            (vec![file(DELETED)], Some(vec![DELETED])),
            (vec![file(DELETED), file(5)], None),
            (vec![layer(6, DELETED, None)], Some(vec![6])),
            (vec![layer(6, LIVE, None)], None),
            (vec![layer(6, 5, None), file(5)], None),
            (vec![layer(7, LIVE, None), layer(6, DELETED, Some(7))], Some(vec![7, 6])),
            (vec![layer(7, LIVE, Some(6)), layer(6, DELETED, None)], None),
        ] {
            let order = explain(&found, &[id(DELETED)].into(), |it| it == id(LIVE));
            assert_eq!(order, expected.map(|all| all.into_iter().map(id).collect()));
        }
    }
}
