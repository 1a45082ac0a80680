//! Finds inodes and nodes in space that nothing refers to, and gives leaves back to their maps.
//!
//! A freed node stays valid until its block is overwritten, also within the unwritten part of a
//! run. So a leaf counts only if its block is allocated, and can be part of no run.

use std::collections::BTreeMap;

use lunfs_core::Result;
use lunfs_format::{BLOCK, BlockNo, Entry, LayerRef, kind, kind_of, peek_header};

use super::Model;
use super::object::{Extent, Leaf, Object, Trust, WHOLE, block, pair};
use super::ranges::Ranges;
use crate::loss::Lost;

/// Blocks read at once.
const READ_BLOCKS: u64 = 256;

/// A node that no tree refers to.
pub(super) struct Stray {
    at: BlockNo,
    owner: BlockNo,
    content: StrayContent,
}

enum StrayContent {
    Inner,
    Map(Leaf),
    Table(Vec<Entry>),
}

impl Stray {
    fn leaf(&self) -> Option<&Leaf> {
        match &self.content {
            StrayContent::Map(leaf) => Some(leaf),
            StrayContent::Inner | StrayContent::Table(_) => None,
        }
    }
}

impl Model<'_> {
    /// The blocks that are not known to be free, and that no object refers to.
    pub(super) fn leaked(&self) -> Ranges {
        let claims = self.objects.values().flat_map(Object::claims);
        self.space.all.clone().without(self.space.free.iter().chain(claims))
    }

    pub(super) async fn scan(&mut self, progress: &dyn Fn(u64, u64)) -> Result<()> {
        // Otherwise, one lost inode would mean reading all data of its disk.
        let skipped = self.search(self.leaked(), true, progress).await?;
        // A freed leaf may have hidden other nodes. Their runs are then unexplained.
        let nodes = self.strays.iter().map(|stray| block(stray.at));
        let leaked = self.leaked().without(self.space.orphaned.iter());
        let rest = self.outside_of_runs(&self.strays, leaked).without(nodes.clone());
        if !rest.is_empty() || nodes.clone().any(|node| skipped.overlaps(&node)) {
            let skipped = skipped.without(nodes);
            self.search(skipped, false, progress).await?;
        }
        self.strays.sort_by_key(|stray| stray.at);
        Ok(())
    }

    /// Returns the runs of the leaves that were found, if it `skips` them.
    async fn search(
        &mut self,
        mut left: Ranges,
        skips: bool,
        progress: &dyn Fn(u64, u64),
    ) -> Result<Ranges> {
        let (all, total, mut done) = (left.clone(), left.total(), 0);
        let mut skipped = Ranges::default();
        loop {
            let Some(next) = left.iter().next() else { return Ok(skipped) };
            let next = next.start..next.end.min(next.start + READ_BLOCKS);
            left.remove(&next);
            let count = next.end - next.start;
            let bytes = self.media.blocks(BlockNo(next.start), count as usize).await?;
            for (at, bytes) in next.map(BlockNo).zip(bytes.chunks_exact(BLOCK)) {
                if let Some(id) = self.object_in(at, bytes) {
                    let found = self.follow(vec![(id, None)]).await?;
                    left = left.without(found.iter().flat_map(|at| self.objects[at].claims()));
                } else if let Some(stray) = self.stray_in(at, bytes).await? {
                    for run in stray.leaf().iter().filter(|_| skips).flat_map(|leaf| &leaf.runs) {
                        skipped.extend(all.within(run));
                        left.remove(run);
                    }
                    self.strays.push(stray);
                }
            }
            done += count;
            progress(done, total);
        }
    }

    fn object_in(&self, at: BlockNo, bytes: &[u8]) -> Option<LayerRef> {
        let header = peek_header(bytes).ok()?;
        let addr = match header.kind {
            kind::LOCK => at,
            // Without a bitmap, only the lock shows that it was not deleted.
            kind::INODE if self.is_trusted(at.0) => BlockNo(at.0 - 1),
            _ => return None,
        };
        let is_own = (header.volume, header.address) == (self.media.volume(), at.0);
        is_own.then_some(LayerRef { addr, birth: header.version.birth })
    }

    async fn stray_in(&self, at: BlockNo, bytes: &[u8]) -> Result<Option<Stray>> {
        if kind_of(bytes) != Some(kind::NODE) && !self.source.evidence.images.contains_key(&at) {
            return Ok(None);
        }
        let Some(best) = self.source.node(at, bytes, None).await? else { return Ok(None) };
        let (owner, node) = (best.image.owner, best.image.node);
        let content = if node.level > 0 || node.entries.is_empty() {
            StrayContent::Inner
        } else if node.entries.iter().all(|entry| self.is_extent(entry)) {
            StrayContent::Map(Leaf::new(node.entries, best.is_home.then_some(at), best.trust))
        } else {
            StrayContent::Table(node.entries)
        };
        Ok(Some(Stray { at, owner, content }))
    }

    /// Entries that a partial table of `owner` has or once had.
    pub(super) fn stray_entries(&self, owner: BlockNo) -> Vec<Entry> {
        let own = self.strays.iter().filter(|stray| stray.owner == owner);
        let entries = own.flat_map(|stray| match &stray.content {
            StrayContent::Table(entries) => entries.clone(),
            StrayContent::Inner | StrayContent::Map(_) => Vec::new(),
        });
        entries.collect()
    }

    pub(super) async fn adopt_strays(&mut self) -> Result<()> {
        let leaked = self.leaked().without(self.space.orphaned.iter());
        let mut strays = std::mem::take(&mut self.strays);
        let is_bad = |stray: &Stray| {
            self.objects.get(&stray.owner).is_some_and(|of| of.bad.contains(&stray.at))
        };
        strays.retain(|stray| leaked.covers(&block(stray.at)) && !is_bad(stray));
        self.mark_freed(&mut strays).await?;
        let nodes: Ranges = strays.iter().map(|stray| block(stray.at)).collect();
        // Any other leaked block next to them may be part of a lost run that includes them.
        let rest = self.outside_of_runs(&strays, leaked);
        let proven =
            rest.iter().filter(|run| nodes.covers(run) && self.is_trusted(run.start)).collect();
        let is_live = |stray: &&Stray| {
            rest.covers(&block(stray.at)) || self.objects.contains_key(&stray.owner)
        };
        let mut by_owner: BTreeMap<BlockNo, Vec<&Stray>> = BTreeMap::new();
        strays
            .iter()
            .filter(is_live)
            .for_each(|stray| by_owner.entry(stray.owner).or_default().push(stray));
        for (owner, strays) in by_owner {
            for leaf in self.adopt(owner, &strays, &proven) {
                let entries = self.source.entries(leaf).await?;
                self.unproven.entry(owner).or_default().extend(entries);
            }
        }
        for Object { map, .. } in self.objects.values_mut() {
            let found = map.leaves.iter().map(|leaf| leaf.keys.clone());
            map.lost.extend(std::mem::take(&mut map.gaps).without(found).iter());
        }
        self.strays = strays;
        Ok(())
    }

    /// Finds the leaves that have data where a node is: later data would have overwritten that.
    async fn mark_freed(&self, strays: &mut [Stray]) -> Result<()> {
        let nodes: Ranges =
            strays.iter().filter_map(|stray| stray.leaf()?.at()).map(block).collect();
        for stray in strays {
            if let StrayContent::Map(leaf) = &mut stray.content
                && leaf.runs.iter().any(|run| nodes.overlaps(run))
            {
                let has_node = |extent: Extent| {
                    extent.blocks(extent.entry.mask).any(|run| nodes.overlaps(&run))
                };
                if self.source.entries(leaf).await?.iter().filter_map(Extent::of).any(has_node) {
                    leaf.trust = Trust::Outdated;
                }
            }
        }
        Ok(())
    }

    /// The leaked blocks that neither the runs of strays nor known damage explain.
    fn outside_of_runs(&self, strays: &[Stray], leaked: Ranges) -> Ranges {
        let has_owner =
            |stray: &&Stray| self.objects.get(&stray.owner).is_some_and(Object::has_map);
        let leaves = strays
            .iter()
            .filter(has_owner)
            .filter(|stray| self.is_trusted(stray.at.0))
            .filter_map(Stray::leaf);
        let leaves = leaves.filter(|leaf| self.is_plausible(leaf));
        let bad = self.objects.values().flat_map(|object| {
            object.bad.iter().copied().map(block).chain([pair(object.inode.owner)])
        });
        leaked.without(leaves.flat_map(|leaf| leaf.runs.clone()).chain(bad))
    }

    fn is_plausible(&self, leaf: &Leaf) -> bool {
        leaf.trust < Trust::Outdated && !leaf.runs.iter().any(|run| self.space.free.overlaps(run))
    }

    /// Returns the leaves that may have data of `owner`, but that it does not get.
    fn adopt<'s>(
        &mut self,
        owner: BlockNo,
        strays: &[&'s Stray],
        proven: &Ranges,
    ) -> Vec<&'s Leaf> {
        let (sure, unsure): (Vec<&Stray>, Vec<&Stray>) = strays.iter().partition(|stray| {
            proven.covers(&block(stray.at))
                && stray.leaf().is_none_or(|leaf| self.is_plausible(leaf))
        });
        let allocated = strays.iter().filter(|stray| self.is_trusted(stray.at.0));
        let allocated =
            allocated.filter_map(|stray| stray.leaf()).filter(|leaf| self.is_plausible(leaf));
        let allocated = allocated.collect();
        let Some(object) = self.objects.get_mut(&owner).filter(|object| object.has_map()) else {
            return allocated;
        };
        if object.map.gaps.is_empty() && !object.map.is_miscounted {
            // An inode that has lost writes can agree with its map, although that has grown since.
            let leaves: Vec<&Leaf> = sure.iter().filter_map(|stray| stray.leaf()).collect();
            if !leaves.is_empty() {
                object.map.doubts.insert(WHOLE);
                object.lost.insert(Lost::Inode);
            }
            return leaves;
        }
        let mut refused: Vec<&Leaf> = unsure.iter().filter_map(|stray| stray.leaf()).collect();
        let mut keys: Ranges = object.map.leaves.iter().map(|leaf| leaf.keys.clone()).collect();
        let before = object.map.leaves.len();
        for stray in sure {
            match stray.leaf() {
                Some(leaf) if keys.overlaps(&leaf.keys) => {
                    object.map.doubts.insert(leaf.keys.clone());
                    refused.push(leaf);
                }
                Some(leaf) => {
                    keys.insert(leaf.keys.clone());
                    object.map.leaves.push(leaf.clone());
                    object.map.is_changed = true;
                }
                None if matches!(stray.content, StrayContent::Inner) => {
                    object.bad.insert(stray.at);
                }
                None => {}
            }
        }
        let is_counted = object.trust < Trust::Outdated && object.blocks() == object.inode.blocks;
        if is_counted && object.map.leaves.len() > before {
            (object.map.gaps, object.map.is_miscounted) = (Ranges::default(), false);
            return Vec::new();
        }
        refused
    }
}
