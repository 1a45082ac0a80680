//! One step of a merge: some entries go from the smaller map to the other.
//!
//! Order of writes, with the crash between each two:
//!
//! 1. What hides the places that are written over is durable: a crash shows the stack as it is.
//! 2. Grains are copied to where nothing shows. A crash leaves them there, and nobody sees them.
//! 3. They are flushed (R10).
//! 4. One transaction has both maps and the freed run: each entry is in one of them, always.
//! 5. It is durable before a guest may write to what was copied to its own layer.

use std::collections::BTreeSet;
use std::ops::Bound;

use futures_util::future::join_all;
use lunfs_format::{Content, Inode, MapEntry};

use super::join::{Copy, Joined, held, joined};
use super::{Merge, Step};
use crate::chain::lookup::BlockRun;
use crate::error::{Error, Result};
use crate::inode::map::{MAP_INLINE, entry_in, entry_of};
use crate::lock::table::WriteGuard;
use crate::store::allocate::Purpose;
use crate::store::load::HeldTree;
use crate::store::transaction::content_tree;
use crate::store::tree;
use crate::types::FileId;
use crate::vdisk::Disks;

/// Entries that one step moves at most.
const MOVES_MAX: usize = 64;
/// Images of a record that moves some of them.
const IMAGES: u64 = 120;

/// An entry that moves.
struct Move {
    index: u64,
    /// What the layer that goes says,
    from: MapEntry,
    /// and the one that stays.
    to: MapEntry,
    joined: Joined,
}

impl Disks {
    /// Moves some entries, or ends the merge where none is left.
    pub(super) async fn merge_some(&self, merge: &mut Merge<'_>) -> Result<Step> {
        let Merge { lone, top, upper, lower, .. } = *merge;
        let Some(mut guards) = self.hold_layers(&[lone.disk, top, upper, lower]).await? else {
            return Ok(Step::Changed);
        };
        if !self.may_merge(lone, top, (upper, lower)) {
            return Ok(Step::Changed);
        }
        // What a guest wrote to its top is in the map then.
        self.inodes.write_back_all(&guards).await?;
        match self.level(&guards, merge).await {
            Ok(false) => {}
            Ok(true) => return Ok(Step::More),
            Err(e) => {
                // Nothing of it stays pending: written back later, it would change a frozen layer
                // beside others, who read those without a lock.
                self.inodes.state(lower).forget_changes();
                self.chains.invalidate_chain(lower.addr);
                return Err(e);
            }
        }
        let moves = self.next_moves(merge).await?;
        if moves.is_empty() {
            drop(guards);
            return self.end_merge(merge).await;
        }
        let copy = moves.iter().find_map(|m| m.joined.copy);
        if let Some(copy) = copy.filter(|copy| merge.copied != Some(*copy)) {
            // Nobody writes to what is frozen: a guest goes on while that is copied.
            let is_frozen = upper != top;
            guards
                .retain(|guard| !is_frozen || [upper.addr, lower.addr].contains(&guard.entry.addr));
            self.copy_grains(copy).await?;
            if is_frozen {
                merge.copied = Some(copy);
                return Ok(Step::More);
            }
        }
        merge.copied = None;
        let moved = self.move_entries(merge, moves).await?;
        merge.down = merge.down.saturating_sub(moved);
        if merge.way().1 == top {
            // A guest's next bytes go straight to where its own layer shows a grain. A crash before
            // that is recorded might show it where it was before, and not them.
            self.store.journal().commit(&self.device).await?;
        }
        Ok(Step::More)
    }

    /// The next entries of the smaller map, and what they become; one of them at most with a copy.
    async fn next_moves(&self, merge: &Merge<'_>) -> Result<Vec<Move>> {
        let (from, to) = merge.way();
        let has_below = self.inodes.current(merge.lower).layer.below.is_some();
        let [source, target] = [from, to].map(|id| content_tree(&mut self.inodes.current(id)));
        let store = HeldTree { store: &self.store, id: from };
        let found = tree::scan(&store, &source, Bound::Unbounded, MOVES_MAX).await?;
        let mut moves: Vec<Move> = Vec::new();
        let mut is_copying = false;
        for (key, value) in found {
            let (index, entry) = entry_of(from, &key, &value)?;
            let store = HeldTree { store: &self.store, id: to };
            let (from, to) = (
                self.store.validate_entry(entry)?,
                self.store.validate_entry(entry_in(&store, to, &target, index).await?)?,
            );
            let (upper, lower) =
                if merge.way().0 == merge.upper { (&from, &to) } else { (&to, &from) };
            let joined = joined(upper, lower, has_below);
            if joined.copy.is_some() && std::mem::replace(&mut is_copying, true) {
                break;
            }
            moves.push(Move { index, from, to, joined });
        }
        Ok(moves)
    }

    async fn copy_grains(&self, Copy { mask, from, to }: Copy) -> Result<()> {
        // A crash between this and the next record must not bring anything back that shows what is
        // written over: a name, another layer above, an entry without these grains.
        self.store.journal().commit(&self.device).await?;
        let copies = BlockRun::runs(mask, from, u64::MAX).map(async |run| {
            let grains = usize::try_from(run.blocks()).expect("at most 64");
            let data = self.device.read(run.block, grains).await?;
            self.device.write(to.plus(run.from), data, false).await
        });
        for copied in join_all(copies).await {
            copied?;
        }
        self.device.count(|c| c.merges_copied += 1);
        // R10: the entry that shows them follows in a record of its own.
        self.inodes.flush_data(self.device.flushes_begun()).await
    }

    /// Has both maps changed in one transaction. Returns how many entries it had room for.
    async fn move_entries(&self, merge: &Merge<'_>, moves: Vec<Move>) -> Result<u64> {
        let (from, to) = merge.way();
        let (mut source, mut target) = (self.inodes.current(from), self.inodes.current(to));
        let (mut source_map, mut target_map) =
            (content_tree(&mut source), content_tree(&mut target));
        let mut tx = self.store.begin(IMAGES, Purpose::Metadata).await?;
        let (mut headers, mut moved) = (BTreeSet::new(), Vec::new());
        for Move { index, from: old, to: before, joined } in moves {
            headers.extend(
                joined.freed.and_then(|(start, _)| self.members.geometry().group_of(start)),
            );
            let worst = headers.len() + 2 * tree::NODES_TOUCHED_MAX;
            if !moved.is_empty() && !tx.has_room(worst as u64) {
                break;
            }
            let key = index.to_be_bytes();
            let mut store = tx.tree(from.addr);
            tree::remove(&mut store, &mut source_map, MAP_INLINE, &key).await?;
            count(&mut source, store.nodes - held(&old));
            let mut store = tx.tree(to.addr);
            let entry = joined.entry;
            if entry.block.is_none() && !entry.zero {
                tree::remove(&mut store, &mut target_map, MAP_INLINE, &key).await?;
            } else {
                let value = entry.encode();
                tree::insert(&mut store, &mut target_map, MAP_INLINE, &key, &value).await?;
            }
            count(&mut target, store.nodes + held(&entry) - held(&before));
            if let Some((start, len)) = joined.freed {
                tx.free_run(start, len);
            }
            moved.push(index);
        }
        source.content = Content::Tree(source_map.clone());
        target.content = Content::Tree(target_map.clone());
        tx.put_inode(from.addr, source);
        tx.put_inode(to.addr, target);
        tx.finish().await?;
        self.note_merged(merge.lone.disk, [from, to]);
        self.chains.update_chains([merge.lone.disk, merge.top], |chain| {
            chain.set_map(from, &source_map);
            chain.set_map(to, &target_map);
            chain.invalidate_extents(&moved);
        });
        Ok(moved.len() as u64)
    }

    /// Does the lower layer reach as far as the upper one, and show there wholly?
    pub(super) fn is_level(&self, upper: FileId, lower: FileId) -> bool {
        let (above, below) = (self.inodes.current(upper), self.inodes.current(lower));
        (above.layer.visible, below.size) == (above.size, above.size)
    }

    /// Has the lower layer reach exactly as far as the upper one, and all of it show there, so that
    /// an entry means the same in both. `true`: that took a step.
    async fn level(&self, guards: &[WriteGuard], merge: &Merge<'_>) -> Result<bool> {
        let Merge { lone, top, upper, lower, .. } = *merge;
        if self.is_level(upper, lower) {
            return Ok(false);
        }
        let mut above = self.inodes.current(upper);
        let visible = above.layer.visible;
        let guard = guard_of(guards, lower)?;
        // What is cut off here must not show after a crash: the limit that hides it is durable.
        self.store.journal().commit(&self.device).await?;
        self.note_merged(lone.disk, [upper, lower]);
        self.chains.invalidate_chain(lone.disk.addr);
        self.chains.invalidate_chain(top.addr);
        if self.data.truncate_step(guard, lower, visible).await? {
            return Ok(true);
        }
        self.data.resize(guard, lower, visible).await?;
        self.data.resize(guard, lower, above.size).await?;
        self.inodes.write_back(guard).await?;
        // What it took to zero a grain is known of no layer that is frozen.
        self.chains.invalidate_chain(lower.addr);
        // A crash before this record shows less of the lower layer, and there is nothing behind
        // that. After it the zeroes behind the old end must be there.
        self.inodes.flush_data(self.device.flushes_begun()).await?;
        above.layer.visible = above.size;
        let mut tx = self.store.begin(2, Purpose::Metadata).await?;
        tx.put_inode(upper.addr, above);
        tx.finish().await?;
        Ok(true)
    }
}

/// The guard of one of the objects that are held.
fn guard_of(guards: &[WriteGuard], id: FileId) -> Result<&WriteGuard> {
    let guard = guards.iter().find(|guard| guard.entry.addr == id.addr);
    guard.ok_or_else(|| Error::damaged(id.addr, "two layers are one"))
}

fn count(body: &mut Inode, blocks: i64) {
    body.blocks = body.blocks.saturating_add_signed(blocks);
}
