//! Allocates and frees large ranges a leaf of the map at a time, without pending extents.
//!
//! Invariants:
//! - The caller has the write guard, and nothing of the file is pending during a transaction.
//! - A new entry has no valid block, so it needs no flush (R10), and no write relies on it before a
//!   later record.
//! - As in any truncation, the size follows the freed entries in the same transaction.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};

use futures_util::future::join_all;
use lunfs_format::{
    BlockNo, Content, EXTENT_BLOCKS, Entry, FileKind, MapEntry, MapRun, Node, Tree,
};

use super::DataPath;
use crate::error::{Kind, Result};
use crate::inode::map::{EXTENT, MAP_INLINE, decode_entry};
use crate::lock::table::WriteGuard;
use crate::store::allocate::Purpose;
use crate::store::load::HeldTree;
use crate::store::transaction::content_tree;
use crate::store::tree;
use crate::types::FileId;

/// Fewer extents are allocated one by one.
const EXTENTS_MIN: u64 = 64;
/// A file with fewer blocks (256 MiB) is freed entry by entry.
const BLOCKS_MIN: u64 = 1 << 16;
/// Journal images for the extents of one group: half-full leaves, a path with splits, headers.
const ALLOCATION_IMAGES: u64 = 16 + 2 * tree::NODES_TOUCHED_MAX as u64;
/// Runs that one transaction frees, after joining adjacent ones: as many as one entry may have.
const RUNS_MAX: usize = EXTENT_BLOCKS as usize;
/// Leaves that are read at once, and freed under one guard: up to 4.5 GiB.
const LEAVES_MAX: usize = 128;
/// A group is acquired ahead if one in this many of its blocks is freed. Smaller parts go to the
/// orphan list, which sorts them by group.
const GROUP_PART: u64 = 16;

impl DataPath {
    /// Gives the first of `extents` whole runs, up to one that has an entry, and returns them. They
    /// are none if they would be few, and end early if no whole run is free.
    pub(super) async fn allocate_unmapped(
        &self,
        guard: &WriteGuard,
        extents: Range<u64>,
    ) -> Result<Range<u64>> {
        let mut done = extents.start..extents.start;
        if extents.end < extents.start + EXTENTS_MIN {
            return Ok(done);
        }
        let id = guard.entry.file();
        self.inodes.write_back(guard).await?;
        let end = self.next_mapped(id, extents.start).await?.min(extents.end);
        if end < extents.start + EXTENTS_MIN {
            return Ok(done);
        }
        while done.end < end {
            match self.allocate_run(id, done.end..end).await {
                Err(e) if e.kind == Kind::NoSpace => break,
                count => done.end += count?,
            }
        }
        self.store.evict_after_bulk(guard);
        Ok(done)
    }

    /// The first extent from `from` on that has an entry, or a number above all extents.
    async fn next_mapped(&self, id: FileId, from: u64) -> Result<u64> {
        let (store, key) = (HeldTree { store: &self.store, id }, from.to_be_bytes());
        let found = tree::scan(&store, &self.logged_map(id), Bound::Included(&key[..]), 1).await?;
        found.first().map_or(Ok(u64::MAX), |(key, value)| Ok(decode_entry(id, key, value)?.0))
    }

    fn logged_map(&self, id: FileId) -> Tree {
        content_tree(&mut self.store.cached_inode(id.addr))
    }

    /// Maps the first of `extents` to one run, in one transaction. Returns their number.
    async fn allocate_run(&self, id: FileId, extents: Range<u64>) -> Result<u64> {
        self.assert_nothing_pending(id);
        let mut tx = self.store.begin(ALLOCATION_IMAGES, Purpose::Metadata).await?;
        let reserved = self.store.reserve_extents(extents.end - extents.start).await?;
        let len = u64::from(EXTENT_BLOCKS);
        let mut value = MapEntry::with_run(reserved.start, len, 0);
        let entry = |number: u64| {
            value.runs[0].start = reserved.start.plus(number * len);
            ((extents.start + number).to_be_bytes()[..].into(), value.encode().into())
        };
        let entries: Vec<Entry> = (0..reserved.len / len).map(entry).collect();
        let mut inode = self.store.cached_inode(id.addr);
        assert!(!matches!(inode.content, Content::Bytes(_)), "inline data was moved to a block");
        let (mut map, mut store) = (content_tree(&mut inode), tx.tree(id.addr));
        tree::insert_all(&mut store, &mut map, MAP_INLINE, &entries).await?;
        inode.blocks = inode.blocks.saturating_add(reserved.len).saturating_add_signed(store.nodes);
        inode.content = Content::Tree(map);
        tx.use_reserved(reserved);
        tx.put_inode(id.addr, inode);
        tx.finish().await?;
        Ok(entries.len() as u64)
    }

    /// A pending inode would bring the old map back.
    fn assert_nothing_pending(&self, id: FileId) {
        let states = self.inodes.states.borrow();
        let is_pending = states.get(&id).is_some_and(|state| state.pending.borrow().is_some());
        assert!(!is_pending, "the file was written back under this guard");
    }

    /// Whether the file, whose guard the caller has, is large enough for `free_last_leaves`.
    pub(crate) fn is_freed_by_leaves(&self, id: FileId) -> bool {
        let inode = self.store.cached_inode_ref(id.addr);
        inode.blocks >= BLOCKS_MIN && matches!(inode.kind, FileKind::File | FileKind::Layer)
    }

    /// Frees the last leaves of a large map that lie wholly beyond `size`, a bounded number of
    /// them. Returns `false` if there are none.
    pub(crate) async fn free_last_leaves(&self, id: FileId, size: u64) -> Result<bool> {
        if !self.is_freed_by_leaves(id) {
            return Ok(false);
        }
        let (store, from) = (HeldTree { store: &self.store, id }, size.div_ceil(EXTENT));
        let leaves = tree::last_leaves(&store, &self.logged_map(id), &from.to_be_bytes()).await?;
        if leaves.is_empty() {
            return Ok(false);
        }
        let leaves = &leaves[leaves.len().saturating_sub(LEAVES_MAX)..];
        self.prepare_freeing(id, leaves).await?;
        let mut has_freed = false;
        for _ in leaves {
            has_freed |= self.free_in_last_leaf(id, size).await?;
        }
        Ok(has_freed)
    }

    /// Reads leaves concurrently, and acquires the groups of their runs. Freeing reports any error.
    async fn prepare_freeing(&self, id: FileId, leaves: &[BlockNo]) -> Result<()> {
        let mut blocks = BTreeMap::<u64, u64>::new();
        let read = join_all(leaves.iter().map(|at| self.store.load_node(id.addr, *at))).await;
        let of_leaves = read.iter().flatten().filter_map(|leaf| last_runs(id, leaf, 0).ok());
        for run in of_leaves.flat_map(|(_, runs)| runs) {
            if let Some(group) = self.members.geometry().group_of(run.start) {
                *blocks.entry(group).or_default() += run.len;
            }
        }
        blocks.retain(|_, freed| *freed >= u64::from(self.sb.group_blocks) / GROUP_PART);
        self.store.acquire_for_freeing(blocks.into_keys().collect()).await
    }

    /// Frees entries of the last leaf beyond `size` in one transaction. Returns whether it had any.
    async fn free_in_last_leaf(&self, id: FileId, size: u64) -> Result<bool> {
        self.assert_nothing_pending(id);
        let mut inode = self.store.cached_inode(id.addr);
        let mut map = content_tree(&mut inode);
        let leaf = tree::last_leaf(&HeldTree { store: &self.store, id }, &map).await?;
        let Some(leaf) = leaf else { return Ok(false) };
        let (count, runs) = last_runs(id, &leaf, size.div_ceil(EXTENT))?;
        let Some((key, value)) = leaf.entries.get(leaf.entries.len() - count) else {
            return Ok(false);
        };
        let images = (runs.len() + tree::NODES_TOUCHED_MAX) as u64;
        let mut tx = self.store.begin(images, Purpose::Metadata).await?;
        let mut store = tx.tree(id.addr);
        tree::remove_in_leaf(&mut store, &mut map, MAP_INLINE, key, count).await?;
        let freed: u64 = runs.iter().map(|run| run.len).sum();
        inode.blocks = inode.blocks.saturating_add_signed(store.nodes).saturating_sub(freed);
        runs.iter().for_each(|run| tx.free_run(run.start, run.len));
        let old_size = inode.size;
        inode.shrink_to((decode_entry(id, key, value)?.0 * EXTENT).max(size));
        // Backing data that these entries have hidden stays hidden.
        inode.layer.visible = inode.layer.visible.min(inode.size);
        inode.content = Content::Tree(map);
        let sizes = [old_size, inode.size];
        tx.put_inode(id.addr, inode);
        tx.finish().await?;
        self.inodes.note_logged(&self.inodes.state(id), &[], sizes);
        self.chains.invalidate_chain(id.addr);
        Ok(true)
    }
}

/// How many of a leaf's last entries from extent `from` on fit one transaction, and their runs.
/// Adjacent runs are joined, so `first` means nothing.
fn last_runs(id: FileId, leaf: &Node, from: u64) -> Result<(usize, Vec<MapRun>)> {
    let (mut count, mut runs) = (0, Vec::<MapRun>::new());
    for (key, value) in leaf.entries.iter().rev() {
        let (index, entry) = decode_entry(id, key, value)?;
        if index < from || runs.len() + entry.runs.len() > RUNS_MAX {
            break;
        }
        for run in entry.runs.into_iter().rev() {
            match runs.last_mut().filter(|next| next.start == run.start.plus(run.len)) {
                Some(next) => (next.start, next.len) = (run.start, next.len + run.len),
                None => runs.push(run),
            }
        }
        count += 1;
    }
    Ok((count, runs))
}
