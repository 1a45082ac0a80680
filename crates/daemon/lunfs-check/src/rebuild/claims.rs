//! Decides who owns each block, where maps contradict bitmaps or each other.
//!
//! One side of a contradiction is outdated. Where nothing shows which, no file keeps the blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use lunfs_core::{Error, Kind, Result};
use lunfs_format::{BLOCK, BlockNo, Content, Entry, FileKind, LayerRef, Tree};

use super::Model;
use super::object::{Extent, Leaf, Object, Trust, WHOLE, block, pair};
use super::ranges::Ranges;
use crate::loss::Lost;

/// A leaf: its owner, and its index in that map.
type LeafId = (BlockNo, usize);

/// A reference to blocks.
#[derive(Clone)]
struct Claim {
    blocks: Range<u64>,
    owner: BlockNo,
    /// The leaf that lies there, or that has this run.
    leaf: Option<usize>,
    is_run: bool,
    /// `None` for an inode, which always wins: it is marked before it is freed.
    trust: Option<Trust>,
}

impl Model<'_> {
    pub(super) fn group_of(&self, block: u64) -> u64 {
        self.media.geometry.group_of(BlockNo(block)).expect("claims lie in groups")
    }

    pub(super) fn is_trusted(&self, block: u64) -> bool {
        !self.space.untrusted.contains(&self.group_of(block))
    }

    /// A node in free space was either freed, or allocated after that bitmap.
    pub(super) fn trust_by_bitmap(&self, at: BlockNo, birth: u64, trust: Trust) -> Trust {
        let group = self.group_of(at.0);
        if self.space.versions.get(&group).is_some_and(|version| birth > *version) {
            self.space.overtaken.borrow_mut().insert(group);
            return trust;
        }
        let is_freed = trust != Trust::Proven && self.space.free.overlaps(&block(at));
        if is_freed { Trust::Outdated } else { trust }
    }

    /// Stops trusting the bitmaps that call blocks free which are evidently in use.
    pub(super) fn judge_bitmaps(&mut self) {
        let leaked = self.leaked().without(self.space.orphaned.iter()).total();
        let mut outdated = self.space.overtaken.take();
        let mut witnesses: BTreeMap<u64, BTreeSet<LeafId>> = BTreeMap::new();
        for (at, object) in self.objects.iter().filter(|(_, object)| object.trust < Trust::Outdated)
        {
            if object.lock.is_some() && self.space.free.overlaps(&pair(*at)) {
                outdated.insert(self.group_of(at.0));
            }
            let is_counted = object.blocks() == object.inode.blocks;
            for (index, leaf) in object.map.leaves.iter().enumerate() {
                let free: Ranges =
                    leaf.claims().flat_map(|run| self.space.free.within(&run)).collect();
                // An outdated leaf agrees with its inode only if as many other blocks have leaked.
                let is_vouched = is_counted && leaf.at().is_some() && leaked < free.total();
                for group in free.iter().map(|run| self.group_of(run.start)) {
                    let is_open = !self.space.proven.contains(&group) && !object.map.is_miscounted;
                    if leaf.trust == Trust::Proven || is_open && is_vouched {
                        outdated.insert(group);
                    } else if is_open {
                        witnesses.entry(group).or_default().insert((*at, index));
                    }
                }
            }
        }
        for (group, leaves) in witnesses {
            // One lost write explains this better than several, but that is no proof.
            if leaves.len() > 1 && outdated.insert(group) {
                for (owner, index) in leaves {
                    let map = &mut self.object(owner).map;
                    map.doubts.insert(map.leaves[index].span.clone());
                }
            }
        }
        for group in outdated {
            let [start, end] =
                [group, group + 1].map(|index| self.media.geometry.group_start(index).0);
            self.space.free.remove(&(start..end));
            self.space.untrusted.insert(group);
        }
    }

    pub(super) fn object(&mut self, at: BlockNo) -> &mut Object {
        self.objects.get_mut(&at).expect("the object was read")
    }

    /// A lost journal explains why a leaf has blocks that are free in the groups of its host. Those
    /// may also have been freed and reused, so the leaf loses them, but nothing else.
    async fn cut_unlogged(&mut self) -> Result<()> {
        let mut unlogged = Vec::new();
        for (at, object) in &self.objects {
            let is_abandoned =
                object.lock.is_some_and(|lock| self.source.evidence.is_abandoned(&lock));
            let is_explained = |run: Range<u64>| {
                is_abandoned || self.space.abandoned.contains(&self.group_of(run.start))
            };
            for (index, leaf) in object.map.leaves.iter().enumerate() {
                let free: Ranges =
                    leaf.runs.iter().flat_map(|run| self.space.free.within(run)).collect();
                let is_freed = leaf.at().is_some_and(|at| self.space.free.overlaps(&block(at)));
                if !free.is_empty() && !is_freed && free.iter().all(is_explained) {
                    unlogged.push((*at, index, free));
                }
            }
        }
        for (owner, index, free) in unlogged {
            self.cut(owner, index, &free).await?;
        }
        Ok(())
    }

    /// Drops the leaves that refer to free blocks.
    pub(super) async fn drop_contradicted(&mut self) -> Result<()> {
        self.cut_unlogged().await?;
        let free = &self.space.free;
        let mut outdated = BTreeSet::new();
        for (at, object) in &mut self.objects {
            let leaves = object.map.leaves.iter().enumerate();
            let leaves = leaves.filter(|(_, leaf)| leaf.claims().any(|run| free.overlaps(&run)));
            outdated.extend(leaves.map(|(index, _)| (*at, index)));
            if object.nodes().any(|node| free.overlaps(&block(node))) {
                object.table.is_partial = true;
                object.rewrite();
            }
        }
        self.drop_leaves(outdated).await
    }

    async fn drop_leaves(&mut self, leaves: BTreeSet<LeafId>) -> Result<()> {
        for (owner, index) in leaves.into_iter().rev() {
            let object = self.object(owner);
            let leaf = object.map.leaves.remove(index);
            object.map.lost.insert(leaf.span.clone());
            object.map.gaps.insert(leaf.span.clone());
            object.map.is_changed = true;
            object.bad.extend(leaf.at());
            // The inode may be the outdated block, if it leads to this leaf directly.
            object.lost.extend((leaf.span == WHOLE).then_some(Lost::Inode));
            let entries = self.source.entries(&leaf).await?;
            self.unproven.entry(owner).or_default().extend(entries);
        }
        Ok(())
    }

    /// The pairs of claims that overlap.
    fn clashes(&self) -> Vec<[Claim; 2]> {
        let mut claims: Vec<Claim> = self.objects.values().flat_map(claims_of).collect();
        claims.sort_by_key(|claim| claim.blocks.start);
        let pairs = claims.iter().enumerate().flat_map(|(index, one)| {
            let later =
                claims[index + 1..].iter().take_while(|other| other.blocks.start < one.blocks.end);
            later.map(|other| [one.clone(), other.clone()])
        });
        pairs.collect()
    }

    /// Whether `other` shows that `claim` is outdated.
    async fn is_refuted(&self, claim: &Claim, other: &Claim) -> Result<bool> {
        let (run, node) = if claim.is_run { (claim, other) } else { (other, claim) };
        if let Some(index) = run.leaf.filter(|_| run.is_run && !node.is_run) {
            let entries = self.source.entries(&self.objects[&run.owner].map.leaves[index]).await?;
            let has_data = |extent: Extent| {
                extent.blocks(extent.entry.mask).any(|data| data.contains(&node.blocks.start))
            };
            // Later data would have overwritten the node.
            if entries.iter().filter_map(Extent::of).any(has_data) {
                return Ok(claim.is_run);
            }
        }
        Ok(claim.trust > other.trust)
    }

    /// Leaves each block to one claim at most.
    pub(super) async fn settle_claims(&mut self) -> Result<()> {
        let mut outdated = BTreeSet::new();
        for [one, other] in self.clashes() {
            for (claim, other) in [(&one, &other), (&other, &one)] {
                if self.is_refuted(claim, other).await? {
                    outdated.extend(claim.leaf.map(|index| (claim.owner, index)));
                }
            }
        }
        self.drop_leaves(outdated).await?;
        let mut contested: BTreeMap<LeafId, Ranges> = BTreeMap::new();
        for [one, other] in self.clashes() {
            for (claim, other) in [(&one, &other), (&other, &one)] {
                match claim.leaf.filter(|_| claim.is_run) {
                    Some(index) if claim.trust >= other.trust => {
                        contested
                            .entry((claim.owner, index))
                            .or_default()
                            .insert(other.blocks.clone());
                    }
                    Some(_) => {}
                    None => self.object(claim.owner).rewrite(),
                }
            }
        }
        for ((owner, index), blocks) in contested {
            self.cut(owner, index, &blocks).await?;
        }
        self.drop_contested_flush_logs();
        self.drop_reused();
        self.objects.values_mut().for_each(fit_size);
        Ok(())
    }

    /// Takes the entries that refer to `blocks` from a leaf that may be the outdated one.
    async fn cut(&mut self, owner: BlockNo, index: usize, blocks: &Ranges) -> Result<()> {
        assert!(!blocks.is_empty(), "a leaf is doubted only for a contradiction");
        let entries = self.source.entries(&self.objects[&owner].map.leaves[index]).await?;
        let is_hit = |extent: Extent| extent.blocks(u64::MAX).any(|run| blocks.overlaps(&run));
        let (cut, kept): (Vec<Entry>, _) =
            entries.into_iter().partition(|entry| Extent::of(entry).is_some_and(is_hit));
        let object = self.object(owner);
        if matches!(object.inode.content, Content::Tree(Tree::Inline(_))) {
            object.lost.insert(Lost::Inode);
        }
        let map = &mut object.map;
        map.doubts.insert(map.leaves[index].span.clone());
        map.lost
            .extend(cut.iter().filter_map(Extent::of).flat_map(|extent| extent.bytes(u64::MAX)));
        (map.leaves[index], map.is_changed) = (Leaf::new(kept, None, Trust::Plausible), true);
        self.unproven.entry(owner).or_default().extend(cut);
        Ok(())
    }

    /// Drops the objects without lock and inode whose blocks were freed, and the unproven entries
    /// whose blocks have owners. What then remains is spare.
    fn drop_reused(&mut self) {
        assert!(self.space.spare.is_empty(), "nothing is allocated before all claims are decided");
        let claims = self.objects.values().flat_map(Object::claims);
        let mut spare = self.space.all.clone().without(claims);
        self.objects.retain(|at, object| {
            if spare.covers(&pair(*at)) && !self.space.free.overlaps(&pair(*at)) {
                spare.remove(&pair(*at));
                object.is_present = true;
            }
            object.is_present
        });
        for (owner, entries) in std::mem::take(&mut self.unproven) {
            let mut kept = BTreeMap::new();
            for entry in entries.into_iter().filter(|entry| self.is_extent(entry)) {
                let Some(extent) = Extent::of(&entry) else { continue };
                let runs: Ranges = extent.blocks(u64::MAX).collect();
                let is_spare = runs.total() == extent.entry.blocks()
                    && runs.iter().all(|run| spare.covers(&run));
                let (key, value) = entry;
                if is_spare && extent.entry.mask != 0 && !kept.contains_key(&key) {
                    spare = spare.without(runs.iter());
                    kept.insert(key, value);
                }
            }
            if !kept.is_empty() {
                self.unproven.insert(owner, kept.into_iter().collect());
            }
        }
        self.space.spare = spare;
        let bad = self.objects.values().flat_map(|object| &object.bad);
        self.space.damaged = bad.copied().map(block).collect();
    }

    pub(super) fn allocate(&mut self, len: u64) -> Result<BlockNo> {
        let why = "the repair needs more free blocks than the volume has; nothing was changed. \
                   Mount it and delete a file, or extend the LUN";
        let starts = || self.space.spare.iter().flat_map(|run| run.start..run.end + 1 - len);
        let good = starts().find(|start| !self.space.damaged.overlaps(&(*start..start + len)));
        let start =
            good.or_else(|| starts().next()).ok_or_else(|| Error::new(Kind::NoSpace, why))?;
        assert!(self.space.all.covers(&(start..start + len)), "only groups of files give blocks");
        self.space.spare.remove(&(start..start + len));
        self.space.touched.insert(self.group_of(start));
        Ok(BlockNo(start))
    }

    pub(super) fn create(&mut self, kind: FileKind) -> Result<LayerRef> {
        let id = LayerRef { addr: self.allocate(2)?, birth: self.source.new_version() };
        let replaced = self.objects.insert(id.addr, Object::new(id, kind, self.now, Trust::Proven));
        assert!(replaced.is_none(), "R12: a new object replaces no other");
        Ok(id)
    }
}

fn claims_of(object: &Object) -> Vec<Claim> {
    let owner = object.inode.owner;
    let claim = |blocks, leaf, is_run: bool, trust: Trust| {
        // An outdated parent leads to freed leaves, of which some may have been overwritten.
        let may_be_freed = !is_run && !object.map.lost.is_empty();
        let is_suspect = (object.map.is_miscounted || may_be_freed) && trust == Trust::Plausible;
        let trust = Some(if is_suspect { Trust::Outdated } else { trust });
        Claim { blocks, owner, leaf, is_run, trust }
    };
    let nodes = object.table.nodes.iter().chain(&object.xattrs.nodes).chain(&object.map.inner);
    // These can move, so they take no blocks from a run.
    let mut all: Vec<Claim> = nodes.map(|at| claim(block(*at), None, false, Trust::Lost)).collect();
    if object.is_present {
        all.push(Claim { blocks: pair(owner), owner, leaf: None, is_run: false, trust: None });
    }
    for (index, leaf) in object.map.leaves.iter().enumerate() {
        all.extend(leaf.at().map(|at| claim(block(at), Some(index), false, leaf.trust)));
        all.extend(leaf.runs.iter().map(|run| claim(run.clone(), Some(index), true, leaf.trust)));
    }
    all
}

/// Extends a file over its data, and doubts a map whose outdated block was not found.
fn fit_size(Object { inode, map, lost, trust, .. }: &mut Object) {
    let end = map.leaves.iter().map(|leaf| leaf.end).max().unwrap_or(0);
    if end > inode.size.next_multiple_of(BLOCK as u64) {
        inode.size = end;
        lost.insert(Lost::Inode);
    }
    if map.is_miscounted && map.lost.is_empty() {
        let proven = map.leaves.iter().filter(|leaf| leaf.trust == Trust::Proven);
        let unproven = Ranges::from_iter([WHOLE]).without(proven.map(|leaf| leaf.keys.clone()));
        map.doubts.extend(unproven.iter());
        lost.extend((*trust != Trust::Proven).then_some(Lost::Inode));
    }
}
