//! One merge step: moves a batch of entries from the smaller map to the other.
//!
//! Write order and crash states:
//!
//! 1. Commit the metadata that hides the copy's target. A crash leaves the current chain.
//! 2. Copy blocks to the hidden target. After a crash they are invisible.
//! 3. Flush them (R10).
//! 4. Log both maps and the freed run in one transaction, so no crash loses an entry.
//! 5. Commit before a guest may write to blocks that moved into its top.

use std::collections::BTreeSet;
use std::ops::Bound;

use futures_util::future::join_all;
use lunfs_format::{Content, Inode, MapEntry, MapRun};

use super::join::{BlockCopy, JoinRules, Joined, joined};
use super::readers::{Exclusion, Readers};
use super::{Copies, EXTENT_BLOCKS, Merge, MergeProgress, Versions};
use crate::device::policy::Origin;
use crate::error::{Error, Result};
use crate::inode::map::{decode_entry, lookup_entry, store_entry};
use crate::inode::tree_of;
use crate::lock::table::WriteGuard;
use crate::store::allocate::Purpose;
use crate::store::load::HeldTree;
use crate::store::transaction::content_tree;
use crate::store::tree;
use crate::types::FileId;
use crate::vdisk::Disks;

/// Entries per step, and if it borrows locks, which takes longer than all of them.
const MOVES_MAX: usize = 64;
const BORROWED_MOVES_MAX: usize = 1024;
/// Blocks copied per step and entry between frozen layers, and the copies in flight.
const COPIED_PER_MOVE: u64 = 4;
const COPIES_MAX: usize = 64;
/// Journal images per transaction: two paths, and a group for each of the most runs that one entry
/// may free.
const IMAGES: u64 = 160;
/// Runs freed per transaction. Those in groups of other hosts fill leaves of the orphan list.
const FREED_MAX: usize = 256;

/// A new entry for a target layer, which replaces its own and that of a source layer.
pub(super) struct Rewrite {
    pub index: u64,
    /// The blocks of the old entries of target and source.
    pub old_blocks: [u64; 2],
    pub entry: MapEntry,
    pub freed: Vec<MapRun>,
}

impl Rewrite {
    fn assert_balanced(&self) {
        let freed: u64 = self.freed.iter().map(|run| run.len).sum();
        let before: u64 = self.old_blocks.iter().sum();
        assert_eq!(self.entry.blocks() + freed, before, "R12: each block is either kept or freed");
    }
}

impl Disks {
    /// Moves a batch of entries, or completes the merge if none is left.
    pub(super) async fn merge_step(&self, merge: &mut Merge<'_>) -> Result<MergeProgress> {
        let (upper, lower) = (merge.upper, merge.lower);
        if !self.copy_ahead(merge).await? {
            return Ok(MergeProgress::Changed);
        }
        let Some(exclusion) = self.exclude(merge.work.readers, lower, &[upper]).await? else {
            return Ok(MergeProgress::Changed);
        };
        let step = self.move_batch(merge, &exclusion).await?;
        self.readmit_readers(merge.work.readers, exclusion).await?;
        match step {
            Some(step) => Ok(step),
            None => self.end_merge(merge).await,
        }
    }

    /// Whether two layers can be merged. The caller holds their guards.
    pub(super) fn is_pair(&self, upper: FileId, lower: FileId) -> bool {
        self.locks.assert_guarded(upper);
        self.locks.assert_guarded(lower);
        let [above, below] = [upper, lower].map(|id| self.inodes.current_ref(id).layer);
        // An unreferenced layer is being freed.
        above.names + above.children > 0
            && above.below == Some(lower.into())
            && (below.frozen, below.names, below.only_child()) == (true, 0, Some(upper.into()))
    }

    /// Panics unless entries may pass between two layers. The caller holds their guards.
    pub(super) fn assert_mergeable(&self, upper: FileId, lower: FileId) {
        assert!(self.is_pair(upper, lower), "only an unnamed layer merges, with its only child");
        assert!(self.sizes_match(upper, lower), "an entry means the same in both layers");
    }

    /// Like `is_pair`, and no other host writes the upper layer. Its readers are excluded.
    pub(super) fn may_merge(&self, merge: &Merge<'_>) -> bool {
        let is_used = |disk: &FileId| self.is_used_elsewhere(&self.inodes.current_ref(*disk));
        self.is_pair(merge.upper, merge.lower)
            && (self.inodes.current_ref(merge.upper).layer.frozen
                || !merge.work.readers.disks.iter().any(is_used))
    }

    /// Makes the copies of the next batch between frozen layers. Those take no writes, so guests
    /// run meanwhile. Returns `false` after a concurrent change.
    async fn copy_ahead(&self, merge: &mut Merge<'_>) -> Result<bool> {
        let (upper, lower) = (merge.upper, merge.lower);
        let is_top =
            |id: FileId| self.locks.is_held(id.into()) && !self.inodes.current_ref(id).layer.frozen;
        if is_top(upper) {
            return Ok(true);
        }
        let Some(_guards) = self.lock_layers(&[upper, lower]).await? else { return Ok(false) };
        if !self.is_pair(upper, lower) {
            return Ok(false);
        }
        if !is_top(upper) && self.sizes_match(upper, lower) {
            let (_, copies) = self.next_moves(merge).await?;
            if !copies.is_empty() {
                self.copy_blocks(merge, &copies).await?;
                merge.copied = Some((copies, self.versions(merge)));
            }
        }
        Ok(true)
    }

    /// The versions of both layers and of their locks. The first rise with a change after a commit.
    /// The second show that another host may have copied other data into the same blocks.
    fn versions(&self, merge: &Merge<'_>) -> Versions {
        let cache = self.store.cache.borrow();
        [merge.upper, merge.lower].map(|id| {
            let inode = cache.get(id.addr.plus(1)).expect("it is held");
            (inode.version, self.locks.table.generation(id.addr))
        })
    }

    /// `None`: no entry is left.
    async fn move_batch(
        &self,
        merge: &mut Merge<'_>,
        exclusion: &Exclusion,
    ) -> Result<Option<MergeProgress>> {
        if !self.may_merge(merge) {
            return Ok(Some(MergeProgress::Changed));
        }
        let (from, to) = merge.direction();
        merge.report(self.inodes.current(from).blocks);
        match self.match_sizes(exclusion, merge).await {
            Ok(false) => {}
            Ok(true) => return Ok(Some(MergeProgress::More)),
            Err(e) => {
                // Discard pending changes: a later write-back would modify a frozen layer while
                // other hosts read it unlocked.
                self.inodes.state(merge.lower).discard_changes();
                self.chains.invalidate_chain(merge.lower.addr);
                return Err(e);
            }
        }
        let (rewrites, copies) = self.next_moves(merge).await?;
        if rewrites.is_empty() {
            return Ok(None);
        }
        let is_top = !self.inodes.current_ref(merge.upper).layer.frozen;
        let is_copied = merge.copied.take().is_some_and(|(copied, versions)| {
            !is_top && copied == copies && versions == self.versions(merge)
        });
        if !copies.is_empty() && !is_copied {
            self.copy_blocks(merge, &copies).await?;
        }
        merge.down = merge.down.saturating_sub(rewrites.len() as u64);
        let moved =
            self.rewrite(merge.work.readers, exclusion, [Some(to), Some(from)], rewrites).await;
        if is_top && to == merge.upper {
            // The guest will overwrite these blocks directly. A crash before the commit could map
            // them to their old location and lose those writes.
            self.store.journal().commit(&self.device).await?;
        }
        moved.map(|()| Some(MergeProgress::More))
    }

    /// Plans the next batch and its copies.
    async fn next_moves(&self, merge: &Merge<'_>) -> Result<(Vec<Rewrite>, Copies)> {
        self.assert_mergeable(merge.upper, merge.lower);
        let (from, to) = merge.direction();
        let has_below = self.inodes.current_ref(merge.lower).layer.below.is_some();
        let rules = JoinRules { has_below, is_thick: merge.is_thick };
        let max = if merge.work.borrows { BORROWED_MOVES_MAX } else { MOVES_MAX };
        let mut budget = match self.inodes.current_ref(merge.upper).layer.frozen {
            true => max as u64 * COPIED_PER_MOVE,
            false => EXTENT_BLOCKS,
        };
        let [source, target] = [from, to].map(|id| self.inodes.current_ref(id));
        let store = |id| HeldTree { store: &self.store, id };
        let (mut rewrites, mut all) = (Vec::new(), Vec::new());
        for (key, value) in
            tree::scan(&store(from), tree_of(&source), Bound::Unbounded, max).await?
        {
            let (index, moved) = decode_entry(from, &key, &value)?;
            let there = lookup_entry(&store(to), to, tree_of(&target), index).await?;
            let (moved, there) =
                (self.store.validate_entry(moved)?, self.store.validate_entry(there)?);
            let (upper, lower) =
                if from == merge.upper { (&moved, &there) } else { (&there, &moved) };
            let Joined { entry, copies, freed } = joined(upper, lower, rules);
            let Some(left) = budget.checked_sub(copies.iter().map(|copy| copy.len).sum()) else {
                assert!(!rewrites.is_empty(), "an empty batch means an empty map");
                break;
            };
            budget = left;
            all.extend((!copies.is_empty()).then_some(copies));
            rewrites.push(Rewrite {
                index,
                old_blocks: [there.blocks(), moved.blocks()],
                entry,
                freed,
            });
        }
        Ok((rewrites, all))
    }

    async fn copy_blocks(&self, merge: &Merge<'_>, copies: &Copies) -> Result<()> {
        self.assert_mergeable(merge.upper, merge.lower);
        // Commit first: a crash during the copy must not restore a snapshot, child or old entry
        // that exposes the overwritten blocks.
        self.store.journal().commit(&self.device).await?;
        let copy = async |BlockCopy { from, to, len }: &BlockCopy| {
            let blocks = usize::try_from(*len).expect("at most 64");
            let data = self.device.read_for(Origin::Background, *from, blocks).await?;
            self.device.write_for(Origin::Background, *to, data, false).await
        };
        for batch in copies.concat().chunks(COPIES_MAX) {
            join_all(batch.iter().map(copy)).await.into_iter().collect::<Result<()>>()?;
        }
        self.device.count(|c| c.merges_copied += copies.len() as u64);
        // R10: flush before the entry is logged, or a crash could expose stale blocks.
        self.inodes.flush_data(self.device.flushes_begun()).await
    }

    /// Applies rewrites to a target layer and, if there is one, a source layer.
    pub(super) async fn rewrite(
        &self,
        readers: &Readers,
        exclusion: &Exclusion,
        layers: [Option<FileId>; 2],
        rewrites: Vec<Rewrite>,
    ) -> Result<()> {
        let (layers, mut rest): (Vec<FileId>, _) =
            (layers.into_iter().flatten().collect(), &rewrites[..]);
        self.assert_excluded(readers, &layers);
        rewrites.iter().for_each(Rewrite::assert_balanced);
        self.note_merged(readers, &layers);
        while !rest.is_empty() {
            let (done, left) = rest.split_at(self.rewrite_some(&layers, rest).await?);
            let indices: Vec<u64> = done.iter().map(|it| it.index).collect();
            self.chains.update_chains(&exclusion.chain_owners(readers), |chain| {
                layers
                    .iter()
                    .for_each(|id| chain.set_map(*id, tree_of(&self.inodes.current_ref(*id))));
                chain.invalidate_extents(&indices);
            });
            rest = left;
        }
        Ok(())
    }

    /// Changes the maps in one transaction. Returns the number of rewrites that fitted.
    async fn rewrite_some(&self, layers: &[FileId], rewrites: &[Rewrite]) -> Result<usize> {
        let mut inodes: Vec<Inode> = layers.iter().map(|id| self.inodes.current(*id)).collect();
        let mut tx = self.store.begin(IMAGES, Purpose::Metadata).await?;
        let (mut headers, mut count, removed) = (BTreeSet::new(), 0, MapEntry::default());
        let mut runs = 0;
        for Rewrite { index, old_blocks, entry, freed } in rewrites {
            runs += freed.len();
            let geometry = self.members.geometry();
            headers.extend(freed.iter().filter_map(|run| geometry.group_of(run.start)));
            let has_room = tx.has_room((headers.len() + 2 * tree::NODES_TOUCHED_MAX) as u64);
            if count > 0 && (runs > FREED_MAX || !has_room) {
                break;
            }
            for (at, (inode, entry)) in inodes.iter_mut().zip([entry, &removed]).enumerate() {
                let (mut map, mut store) = (content_tree(inode), tx.tree(layers[at].addr));
                store_entry(&mut store, &mut map, *index, entry).await?;
                let growth = store.nodes + entry.blocks() as i64 - old_blocks[at] as i64;
                (inode.content, inode.blocks) =
                    (Content::Tree(map), inode.blocks.saturating_add_signed(growth));
            }
            freed.iter().for_each(|run| tx.free_run(run.start, run.len));
            count += 1;
        }
        layers.iter().zip(inodes).for_each(|(id, inode)| tx.put_inode(id.addr, inode));
        tx.finish().await.map(|()| count)
    }

    pub(super) fn invalidate_chains(&self, readers: &Readers, exclusion: &Exclusion) {
        exclusion.chain_owners(readers).iter().for_each(|id| self.chains.invalidate_chain(id.addr));
    }

    /// Whether both layers have the same size and the lower one is fully visible.
    pub(super) fn sizes_match(&self, upper: FileId, lower: FileId) -> bool {
        let (above, below) = (self.inodes.current(upper), self.inodes.current(lower));
        (above.layer.visible, below.size) == (above.size, above.size)
    }

    /// Resizes the lower layer to match the upper one and makes it fully visible, so that an entry
    /// means the same in both. Returns whether there was work to do.
    async fn match_sizes(&self, exclusion: &Exclusion, merge: &Merge<'_>) -> Result<bool> {
        let Merge { upper, lower, .. } = *merge;
        if self.sizes_match(upper, lower) {
            return Ok(false);
        }
        self.assert_excluded(merge.work.readers, &[upper, lower]);
        assert!(self.is_pair(upper, lower), "a layer that others can read keeps its size");
        let mut above = self.inodes.current(upper);
        let visible = above.layer.visible;
        let guard = guard_of(&exclusion.guards, lower)?;
        // Commit the limit that hides the truncated range, or a crash could expose it.
        // Equivalent mutation (before the statement above): `guard_of` has no effect.
        // Equivalent mutation (ignore the error): the host has self-fenced; no record follows.
        self.store.journal().commit(&self.device).await?;
        self.note_merged(merge.work.readers, &[upper, lower]);
        self.invalidate_chains(merge.work.readers, exclusion);
        if self.data.truncate_step(guard, lower, visible).await? {
            return Ok(true);
        }
        self.data.resize(guard, lower, visible, merge.is_thick).await?;
        self.data.resize(guard, lower, above.size, merge.is_thick).await?;
        self.inodes.write_back(guard).await?;
        // Zeroing the tail cached a chain for this frozen layer as if it were a top.
        // Equivalent mutation (delete): `resize` also drops it, after the zeroing.
        // Equivalent mutation (before the statement above): write-back uses no chain.
        self.chains.invalidate_chain(lower.addr);
        // A crash before this record keeps the old limit, beyond which the lower layer is empty.
        // After it, the zeroes beyond the old end must be durable.
        // Equivalent mutation (delete): zeroes are written only if the layer grows, and then write-
        // back flushes them too.
        // Equivalent mutation (before the statement above): a flush uses no chain.
        // Equivalent mutation (ignore the error): the host has self-fenced; no record follows.
        self.inodes.flush_data(self.device.flushes_begun()).await?;
        above.layer.visible = above.size;
        let mut tx = self.store.begin(2, Purpose::Metadata).await?;
        tx.put_inode(upper.addr, above);
        // Equivalent mutation (ignore the error): nothing is freed, and the inode does not grow.
        tx.finish().await?;
        // Equivalent mutation (true with false): the sizes match now, so entries may move at once.
        Ok(true)
    }
}

fn guard_of(guards: &[WriteGuard], id: FileId) -> Result<&WriteGuard> {
    let guard = guards.iter().find(|guard| guard.entry.addr == id.addr);
    guard.ok_or_else(|| Error::damaged(id.addr, "two layers share an address"))
}
