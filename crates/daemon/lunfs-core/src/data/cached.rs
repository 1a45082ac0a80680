//! Loads the map cache of a caller that does direct I/O (map_cache.rs).
//!
//! Invariants:
//! - An extent enters the cache under the file's shared guards, without a wait between the last
//!   look at its entry and the insertion.
//! - A cache accepts writes only while the file is dirty. So a write-back precedes every release
//!   and snapshot, and accounts for its writes.
//! - Only committed blocks of the top layer are writable.
//! - R43: a cache becomes clean under the file's shared guards, so any later change recalls it.

use std::ops::Range;
use std::sync::Arc;

use lunfs_format::Access;

use super::direct::{add_visible, has_map};
use super::{DataPath, ensure_mutable};
use crate::chain::SharedContents;
use crate::chain::effect::Effect;
use crate::chain::lookup::Chain;
use crate::chain::runs::Visible;
use crate::error::Result;
use crate::inode::map::{BLOCK_SIZE, EXTENT, ExtentRange, extent_bytes};
use crate::inode::state::InodeState;
use crate::map_cache::{CacheMiss, MapCache, Run, Segment, are_inside};
use crate::types::{Boxed, FileId};

/// Extents that are cached together, for guests that read or write sequentially.
const WINDOW: u64 = 16;

/// One call of `load_cache`.
struct Load<'a> {
    cache: &'a MapCache,
    state: &'a InodeState,
    chain: &'a Chain,
    size: u64,
    may_write: &'a dyn Fn(Range<u64>) -> bool,
}

impl DataPath {
    /// Caches the map around a range that was just read or written, if this host holds the file.
    ///
    /// `may_write` tells whether an extent may be overwritten directly. Once it has agreed, it may
    /// refuse only after a copied write to that extent has begun, or after `MapCache::clear`.
    pub fn load_cache<'a>(
        &'a self,
        file: FileId,
        cache: &'a Arc<MapCache>,
        miss: CacheMiss,
        may_write: &'a dyn Fn(Range<u64>) -> bool,
    ) -> Boxed<'a, Result<()>> {
        self.load_cache_as(Effect::Write, file, cache, miss, may_write)
    }

    pub(crate) fn load_cache_as<'a>(
        &'a self,
        effect: Effect,
        file: FileId,
        cache: &'a Arc<MapCache>,
        CacheMiss { range, is_write }: CacheMiss,
        may_write: &'a dyn Fn(Range<u64>) -> bool,
    ) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            let _operation = self.lifecycle.operation()?;
            let access = if is_write { Access::Write } else { Access::Read };
            let Some(contents) = self.chains.try_lock_contents_shared(file, access).await else {
                return Ok(());
            };
            let (id, inode) = (contents.id, self.inodes.current_ref(contents.id));
            if !has_map(&inode) || is_write && !self.chains.is_prepared(file, effect).await? {
                return Ok(());
            }
            let (state, chain) = (self.inodes.state(id), self.chains.chain(id).await?);
            self.register(cache, &contents);
            let load = Load { cache, state: &state, chain: &chain, size: inode.size, may_write };
            self.cache_window(&load, range).await?;
            let until = self.device.wait_for_lease().await?;
            if is_write {
                self.options.ensure_writable()?;
                ensure_mutable(id, &inode)?;
                self.inodes.state(file).previous_user.set(None);
                state.has_cached_writes.set(true);
                self.note_written(&state, id, 0);
            }
            let unit = self.device.env.lun.capabilities().logical_block.into();
            cache.open(until, unit, is_write.then(|| self.device.now()));
            Ok(())
        })
    }

    /// Has a cache recalled by whatever these guards, the file's extents or the gate would exclude.
    pub(super) fn register(&self, cache: &Arc<MapCache>, contents: &SharedContents) {
        let guards = [&contents.guard].into_iter().chain(&contents.disk);
        guards.for_each(|guard| guard.entry.map_caches.add(cache));
        self.inodes.state(contents.id).extent_guards.map_caches.add(cache);
        self.device.map_caches.add(cache);
    }

    /// Marks a cache as clean if the file's data depends on no record that is not durable (R43).
    pub(crate) fn mark_if_clean(&self, file: FileId, cache: &Arc<MapCache>) {
        let Some(disk) = self.locks.try_shared_if_held(file.into()) else { return };
        let id = self.inodes.current_ref(file).top.map_or(file, FileId::from);
        let Some(guard) = self.locks.try_shared_if_held(id.into()) else { return };
        let is_clean = self.inodes.has_only_new_times_guarded(&self.inodes.state(id))
            && (id == file || !self.inodes.state(file).is_dirty())
            && self.store.journal().has_committed_data(&[file.addr, id.addr]);
        if is_clean && self.device.has_lease() && self.device.env.lun.has_plain_flush() {
            self.register(cache, &SharedContents { id, guard, disk: Some(disk) });
            cache.set_clean(self.device.lease_until());
        }
    }

    /// Sets the times of a file whose map caches accept writes. Returns whether any does.
    pub(crate) async fn note_cached_writes(&self, file: FileId) -> bool {
        let contents = self.chains.try_lock_contents_shared(file, Access::Read).await;
        let Some(state) = contents.as_ref().map(|contents| self.inodes.state(contents.id)) else {
            return false;
        };
        if state.has_cached_writes.get() {
            self.note_written(&state, state.id, 0);
        }
        state.has_cached_writes.get()
    }

    /// Renews the extents of a range, and adds the missing ones around them.
    async fn cache_window(&self, load: &Load<'_>, range: Range<u64>) -> Result<()> {
        let used = range.start / EXTENT..range.end.div_ceil(EXTENT);
        let end = used.end.next_multiple_of(WINDOW).min(load.size.div_ceil(EXTENT));
        for index in used.start / WINDOW * WINDOW..end {
            if used.contains(&index) || !load.cache.contains(index * EXTENT) {
                self.cache_extent(load, index).await?;
            }
        }
        Ok(())
    }

    async fn cache_extent(&self, load: &Load<'_>, index: u64) -> Result<()> {
        let Load { cache, state, chain, size, may_write } = *load;
        let bytes = extent_bytes(index);
        let end = bytes.end.min(size);
        let part = ExtentRange { index, from: 0, to: end - bytes.start };
        let entry = self.current_entry(state.id, index).await?;
        let Visible { runs, absent: 0 } = self.visible(chain, &entry, &part).await? else {
            return Ok(());
        };
        let mut segments = Vec::new();
        add_visible(&mut segments, runs, &part);
        let has_changed = self.pending_entry(state.id, index).is_some_and(|now| now != entry);
        let is_outside = !are_inside(&segments, self.device.env.lun.capabilities().size);
        if has_changed || is_outside || state.extent_guards.is_excluded(index) {
            return Ok(());
        }
        let is_writable = self.inodes.is_committed(state, index, end) && may_write(bytes.clone());
        let own = if is_writable { entry.mask } else { 0 };
        cache.insert(&self.chains.budget, &bytes, split_by_owner(segments, own));
        Ok(())
    }
}

/// Turns the segments of an extent into runs that are writable if they lie in the blocks `own`. A
/// segment may continue from this layer into its backing layer, whose blocks follow on the LUN.
fn split_by_owner(segments: Vec<Segment>, own: u64) -> Vec<Run> {
    let (mut runs, mut from) = (Vec::with_capacity(segments.len()), 0);
    for Segment { at, len } in segments {
        let (start, end) = (from, from + len);
        while from < end {
            let (block, rest) = (from / BLOCK_SIZE, own >> (from / BLOCK_SIZE));
            let is_writable = rest & 1 == 1;
            let alike = if is_writable { rest.trailing_ones() } else { rest.trailing_zeros() };
            let to = end.min((block + u64::from(alike)) * BLOCK_SIZE);
            let segment = Segment { at: at.map(|at| at + from - start), len: to - from };
            runs.push(Run { segment, is_writable });
            from = to;
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backing_block_that_follows_an_own_one_on_the_lun_is_not_writable() {
        let segment = |at: Option<u64>, len| Segment { at: at.map(|at| at * BLOCK_SIZE), len };
        let segments = vec![segment(None, BLOCK_SIZE), segment(Some(100), 3 * BLOCK_SIZE + 9)];
        let runs = split_by_owner(segments, 0b1_0110);
        let runs: Vec<_> = runs.iter().map(|run| (run.segment, run.is_writable)).collect();
        let expected = [
            (segment(None, BLOCK_SIZE), false),
            (segment(Some(100), 2 * BLOCK_SIZE), true),
            (segment(Some(102), BLOCK_SIZE), false),
            (segment(Some(103), 9), true),
        ];
        assert_eq!(runs, expected);
    }
}
