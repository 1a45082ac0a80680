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
use lunfs_format::{Content, Inode, MapEntry};

use super::join::{BlockCopy, JoinRules, Joined, joined};
use super::{Merge, Step};
use crate::device::policy::Origin;
use crate::error::{Error, Result};
use crate::inode::map::{decode_entry, lookup_entry, store_entry};
use crate::lock::table::WriteGuard;
use crate::store::allocate::Purpose;
use crate::store::load::HeldTree;
use crate::store::transaction::content_tree;
use crate::store::tree;
use crate::types::FileId;
use crate::vdisk::Disks;

/// Maximum number of entries per step.
const MOVES_MAX: usize = 64;
/// Journal images per step.
const IMAGES: u64 = 120;

/// An entry that moves.
struct Move {
    index: u64,
    /// The entry in the source layer.
    from: MapEntry,
    /// The entry in the target layer.
    to: MapEntry,
    joined: Joined,
}

impl Disks {
    /// Moves a batch of entries, or completes the merge if none is left.
    pub(super) async fn merge_step(&self, merge: &mut Merge<'_>) -> Result<Step> {
        let Merge { private, top, upper, lower, .. } = *merge;
        let Some(mut guards) = self.lock_layers(&[private.disk, top, upper, lower]).await? else {
            return Ok(Step::Changed);
        };
        if !self.may_merge(private, top, (upper, lower)) {
            return Ok(Step::Changed);
        }
        merge.report(self.inodes.current(merge.direction().0).blocks);
        // Bring the guest's pending extents into the map.
        // Equivalent mutation (before the statement above): write-back changes nothing that
        // `may_merge` reads, and is due anyway.
        self.inodes.write_back_all(&guards).await?;
        match self.match_sizes(&guards, merge).await {
            Ok(false) => {}
            Ok(true) => return Ok(Step::More),
            Err(e) => {
                // Discard pending changes: a later write-back would modify a frozen layer while
                // other hosts read it unlocked.
                self.inodes.state(lower).discard_changes();
                self.chains.invalidate_chain(lower.addr);
                return Err(e);
            }
        }
        let moves = self.next_moves(merge).await?;
        if moves.is_empty() {
            drop(guards);
            return self.end_merge(merge).await;
        }
        let copies: Vec<_> = moves.iter().flat_map(|it| it.joined.copies.clone()).collect();
        if !copies.is_empty() && merge.copied != copies {
            // Frozen layers take no writes, so the guest may run during the copy.
            let is_frozen = upper != top;
            guards
                .retain(|guard| !is_frozen || [upper.addr, lower.addr].contains(&guard.entry.addr));
            self.copy_blocks(&copies).await?;
            let extents = moves.iter().filter(|it| !it.joined.copies.is_empty()).count();
            self.device.count(|c| c.merges_copied += extents as u64);
            if is_frozen {
                merge.copied = copies;
                return Ok(Step::More);
            }
        }
        merge.copied.clear();
        let moved = self.move_entries(merge, moves).await?;
        merge.down = merge.down.saturating_sub(moved);
        if merge.direction().1 == top {
            // The guest will overwrite these blocks directly. A crash before the commit could map
            // them to their old location and lose those writes.
            self.store.journal().commit(&self.device).await?;
        }
        Ok(Step::More)
    }

    /// Plans the next batch, which copies at most one extent's worth of blocks.
    async fn next_moves(&self, merge: &Merge<'_>) -> Result<Vec<Move>> {
        let (from, to) = merge.direction();
        let has_below = self.inodes.current(merge.lower).layer.below.is_some();
        let [source, target] = [from, to].map(|id| content_tree(&mut self.inodes.current(id)));
        let store = HeldTree { store: &self.store, id: from };
        let found = tree::scan(&store, &source, Bound::Unbounded, MOVES_MAX).await?;
        let mut moves: Vec<Move> = Vec::new();
        let mut copied = 0;
        for (key, value) in found {
            let (index, entry) = decode_entry(from, &key, &value)?;
            let store = HeldTree { store: &self.store, id: to };
            let (from, to) = (
                self.store.validate_entry(entry)?,
                self.store.validate_entry(lookup_entry(&store, to, &target, index).await?)?,
            );
            let (upper, lower) =
                if merge.direction().0 == merge.upper { (&from, &to) } else { (&to, &from) };
            let joined = joined(upper, lower, JoinRules { has_below, is_thick: false });
            copied += joined.copies.iter().map(|copy| copy.len).sum::<u64>();
            if copied > super::EXTENT_BLOCKS {
                break;
            }
            moves.push(Move { index, from, to, joined });
        }
        Ok(moves)
    }

    async fn copy_blocks(&self, copies: &[BlockCopy]) -> Result<()> {
        // Commit first: a crash during the copy must not restore a snapshot, child or old entry
        // that exposes the overwritten blocks.
        self.store.journal().commit(&self.device).await?;
        let copies = copies.iter().map(async |BlockCopy { from, to, len }| {
            let blocks = usize::try_from(*len).expect("at most 64");
            let data = self.device.read_for(Origin::Background, *from, blocks).await?;
            self.device.write_for(Origin::Background, *to, data, false).await
        });
        for copied in join_all(copies).await {
            copied?;
        }
        // R10: flush before the entry is logged, or a crash could expose stale blocks.
        self.inodes.flush_data(self.device.flushes_begun()).await
    }

    /// Updates both maps in one transaction. Returns the number of entries that fitted.
    async fn move_entries(&self, merge: &Merge<'_>, moves: Vec<Move>) -> Result<u64> {
        let (from, to) = merge.direction();
        let (mut source, mut target) = (self.inodes.current(from), self.inodes.current(to));
        let (mut source_map, mut target_map) =
            (content_tree(&mut source), content_tree(&mut target));
        let mut tx = self.store.begin(IMAGES, Purpose::Metadata).await?;
        let (mut headers, mut moved) = (BTreeSet::new(), Vec::new());
        for Move { index, from: old, to: before, joined } in moves {
            let geometry = self.members.geometry();
            headers.extend(joined.freed.iter().filter_map(|run| geometry.group_of(run.start)));
            let worst = headers.len() + 2 * tree::NODES_TOUCHED_MAX;
            if !moved.is_empty() && !tx.has_room(worst as u64) {
                break;
            }
            let mut store = tx.tree(from.addr);
            store_entry(&mut store, &mut source_map, index, &MapEntry::default()).await?;
            add_blocks(&mut source, store.nodes - old.blocks() as i64);
            let mut store = tx.tree(to.addr);
            store_entry(&mut store, &mut target_map, index, &joined.entry).await?;
            let growth = joined.entry.blocks() as i64 - before.blocks() as i64;
            add_blocks(&mut target, store.nodes + growth);
            joined.freed.iter().for_each(|run| tx.free_run(run.start, run.len));
            moved.push(index);
        }
        source.content = Content::Tree(source_map.clone());
        target.content = Content::Tree(target_map.clone());
        tx.put_inode(from.addr, source);
        tx.put_inode(to.addr, target);
        tx.finish().await?;
        // Equivalent mutation (before the statement above): a needless note only checkpoints more.
        self.note_merged(merge.private.disk, [from, to]);
        self.chains.update_chains([merge.private.disk, merge.top], |chain| {
            chain.set_map(from, &source_map);
            chain.set_map(to, &target_map);
            chain.invalidate_extents(&moved);
        });
        Ok(moved.len() as u64)
    }

    /// Whether both layers have the same size and the lower one is fully visible.
    pub(super) fn sizes_match(&self, upper: FileId, lower: FileId) -> bool {
        let (above, below) = (self.inodes.current(upper), self.inodes.current(lower));
        (above.layer.visible, below.size) == (above.size, above.size)
    }

    /// Resizes the lower layer to match the upper one and makes it fully visible, so that an entry
    /// means the same in both. Returns whether there was work to do.
    async fn match_sizes(&self, guards: &[WriteGuard], merge: &Merge<'_>) -> Result<bool> {
        let Merge { private, top, upper, lower, .. } = *merge;
        if self.sizes_match(upper, lower) {
            return Ok(false);
        }
        let mut above = self.inodes.current(upper);
        let visible = above.layer.visible;
        let guard = guard_of(guards, lower)?;
        // Commit the limit that hides the truncated range, or a crash could expose it.
        // Equivalent mutation (before the statement above): `guard_of` has no effect.
        // Equivalent mutation (ignore the error): the host has self-fenced; no record follows.
        self.store.journal().commit(&self.device).await?;
        self.note_merged(private.disk, [upper, lower]);
        self.chains.invalidate_chain(private.disk.addr);
        self.chains.invalidate_chain(top.addr);
        if self.data.truncate_step(guard, lower, visible).await? {
            return Ok(true);
        }
        self.data.resize(guard, lower, visible).await?;
        self.data.resize(guard, lower, above.size).await?;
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

fn add_blocks(inode: &mut Inode, blocks: i64) {
    inode.blocks = inode.blocks.saturating_add_signed(blocks);
}
