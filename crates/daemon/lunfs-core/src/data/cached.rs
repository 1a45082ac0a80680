//! Loads the map cache of a caller that does direct I/O (map_cache.rs), and lends it blocks.
//!
//! Invariants:
//! - An extent enters the cache under the file's shared guards, without a wait between the last
//!   look at its entry and the insertion.
//! - A cache accepts writes only while the file is dirty. So a write-back precedes every release
//!   and snapshot, and accounts for its writes.
//! - R43: a cache becomes clean under the file's shared guards, so any later change recalls it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use lunfs_format::{Access, Content, Inode, MapEntry, MapRun};

use super::direct::has_map;
use super::{DataPath, ensure_mutable};
use crate::chain::SharedContents;
use crate::chain::effect::Effect;
use crate::chain::runs::{BlockRun, Visible};
use crate::error::Result;
use crate::inode::map::{BLOCK_SIZE, EXTENT, decode_entry};
use crate::inode::state::InodeState;
use crate::inode::tree_of;
use crate::log_buffer::LogBuffer;
use crate::map_cache::{FileIo, KnownExtent, MapCache, Opening, WriteOpening, WriteTerms};
use crate::store::load::HeldTree;
use crate::store::tree;
use crate::types::{Boxed, FileId};
use crate::units::REGION;

/// One call of `load_cache`.
struct Load<'a> {
    cache: &'a Arc<MapCache>,
    state: Rc<InodeState>,
    inode: Rc<Inode>,
}

impl DataPath {
    /// Caches the map around a range, if this host holds the file. After a write, the cache accepts
    /// overwrites of committed blocks.
    pub fn load_cache<'a>(
        &'a self,
        file: FileId,
        cache: &'a Arc<MapCache>,
        miss: FileIo,
    ) -> Boxed<'a, Result<()>> {
        let terms = || Some(WriteTerms { range: 0..u64::MAX, ..WriteTerms::default() });
        Box::pin(async move { self.load_cache_as(Effect::Write, file, cache, &miss, &terms).await })
    }

    /// Whatever makes `terms` stricter must clear the cache.
    pub(crate) async fn load_cache_as(
        &self,
        effect: Effect,
        file: FileId,
        cache: &Arc<MapCache>,
        &FileIo { ref range, is_write }: &FileIo,
        terms: &dyn Fn() -> Option<WriteTerms>,
    ) -> Result<()> {
        let _operation = self.lifecycle.operation()?;
        let access = if is_write { Access::Write } else { Access::Read };
        let Some(contents) = self.chains.try_lock_contents_shared(file, access).await else {
            return Ok(());
        };
        let (state, inode) = (self.inodes.state(contents.id), self.inodes.current_ref(contents.id));
        let load = Load { cache, state, inode };
        let is_declined = !has_map(&load.inode)
            || load.state.is_lent_to_other(cache)
            || range.end > load.inode.size;
        if is_declined
            || is_write && (terms().is_none() || !self.chains.is_prepared(file, effect).await?)
        {
            return Ok(());
        }
        self.register(cache, &contents);
        let used = range.start / EXTENT..range.end.div_ceil(EXTENT);
        for region in used.start / REGION..used.end.div_ceil(REGION) {
            let _loading = cache.begin_load(region).await;
            self.load_region(&load, region, &used).await?;
        }
        if is_write {
            self.options.ensure_writable()?;
            ensure_mutable(contents.id, &load.inode)?;
            self.chains.supersede_previous_user(file, effect);
            load.state.has_cached_writes.set(true);
            self.note_written(&load.state, contents.id, 0);
        }
        let may_log = || is_write && terms().is_some_and(|terms| terms.may_log);
        let has_loan = may_log() && self.lend(&load).await?;
        let until = self.device.wait_for_lease().await?;
        let writes = terms().filter(|_| is_write).map(|terms| {
            let room = self.inodes.pending_max().saturating_sub(load.state.pending_extents());
            let loan = (has_loan && terms.may_log).then(|| (self.layout_for(&load.state), room));
            WriteOpening { now: self.device.now(), terms, loan }
        });
        let unit = self.device.env.lun.capabilities().logical_block.into();
        cache.open(Opening { until, unit, size: load.inode.size, writes });
        Ok(())
    }

    /// Fills the cache's pool. Returns whether the cache has the file's loan.
    async fn lend(&self, load: &Load<'_>) -> Result<bool> {
        let has_tree = matches!(load.inode.content, Content::Tree(_));
        let loan = has_tree.then(|| self.inodes.lend(&load.state, load.cache)).flatten();
        let Some(loan) = loan else { return Ok(false) };
        self.inodes.start_write_back_if_due(&load.state);
        self.store.refill(&loan).await.map(|()| true)
    }

    /// Has a cache recalled by whatever these guards, the file's extents or the gate would exclude.
    pub(super) fn register(&self, cache: &Arc<MapCache>, contents: &SharedContents) {
        let guards = [&contents.guard].into_iter().chain(&contents.disk);
        guards.for_each(|guard| guard.entry.map_caches.add(cache));
        self.inodes.state(contents.id).extent_guards.map_caches.add(cache);
        self.device.map_caches.add(cache);
    }

    /// Marks a cache as clean if the file's data depends on no record that is not durable (R43).
    pub(crate) fn mark_if_clean(&self, file: FileId, cache: &Arc<MapCache>, log: &LogBuffer) {
        let Some(disk) = self.locks.try_shared_if_held(file.into()) else { return };
        let id = self.inodes.current_ref(file).top.map_or(file, FileId::from);
        let Some(guard) = self.locks.try_shared_if_held(id.into()) else { return };
        let is_clean = self.inodes.has_only_new_times_guarded(&self.inodes.state(id))
            && !self.inodes.state(id).is_lent_to_other(cache)
            && (id == file || !self.inodes.state(file).is_dirty())
            && self.store.journal().has_committed_data(&[file.addr, id.addr]);
        if is_clean && self.device.has_lease() && self.device.env.lun.has_plain_flush() {
            self.register(cache, &SharedContents { id, guard, disk: Some(disk) });
            cache.set_clean(self.device.lease_until(), log);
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

    /// Adds the missing extents of a region, and renews the `used` ones.
    async fn load_region(&self, load: &Load<'_>, region: u64, used: &Range<u64>) -> Result<()> {
        let Load { cache, state, inode } = load;
        let all = region * REGION..inode.size.div_ceil(EXTENT).min((region + 1) * REGION);
        let missing = cache.missing(all.clone());
        let is_wanted = |index: &u64| used.contains(index) || missing.contains(index);
        let wanted = Vec::from_iter(all.filter(is_wanted));
        let (Some(first), Some(last)) = (wanted.first(), wanted.last()) else { return Ok(()) };
        let mut logged = self.logged_entries(load, *first..last + 1).await?;
        let (chain, mut found) = (self.chains.chain(state.id).await?, Vec::new());
        for index in wanted {
            // A request for an extent that is left out reports its damage.
            let Ok(top) = logged.remove(&index).unwrap_or(Ok(MapEntry::default())) else {
                continue;
            };
            found.push((index, top, self.chains.backing(&chain, index, u64::MAX).await?));
        }
        let known = found.into_iter().filter_map(|(index, top, backing)| {
            self.known_extent(load, index, self.inodes.renew_entry(state.id, index, top), backing)
        });
        if !load.state.is_lent_to_other(cache) {
            cache.insert(&self.chains.budget, known.collect());
        }
        Ok(())
    }

    /// The entries of some extents, without pending changes.
    async fn logged_entries(
        &self,
        load: &Load<'_>,
        extents: Range<u64>,
    ) -> Result<BTreeMap<u64, Result<MapEntry>>> {
        let (id, [from, to]) = (load.state.id, [extents.start, extents.end].map(u64::to_be_bytes));
        let store = HeldTree { store: &self.store, id };
        let items = tree::between(&store, tree_of(&load.inode), &from, &to).await?;
        let decoded = items.iter().map(|(key, value)| {
            let (index, entry) = decode_entry(id, key, value)?;
            Ok((index, self.store.validate_entry(entry)))
        });
        decoded.collect()
    }

    /// `None`: the extent must not be cached now.
    fn known_extent(
        &self,
        Load { state, inode, .. }: &Load<'_>,
        index: u64,
        top: MapEntry,
        Visible { runs, absent }: Visible,
    ) -> Option<KnownExtent> {
        let (end, undefined) = (inode.size.min((index + 1) * EXTENT), !top.defined());
        let visible = Vec::from_iter(runs.into_iter().flat_map(|run| run.within(undefined)));
        // A disk that was shrunk to within a block shows only a part of it.
        let is_cut = |run: &BlockRun| run.limit < end.min(index * EXTENT + run.to * BLOCK_SIZE);
        if absent & undefined != 0
            || visible.iter().any(is_cut)
            || state.extent_guards.is_excluded(index)
        {
            return None;
        }
        let backing = Vec::from_iter(visible.iter().map(BlockRun::unlimited));
        // A write to a corrupt address would grow an image file; the copying path reports it.
        let lun_size = self.device.env.lun.capabilities().size;
        let is_inside = |run: &MapRun| run.start.plus(run.len).offset() <= lun_size;
        let is_committed = self.inodes.is_committed(state, index, end);
        (top.runs.iter().chain(&backing).all(is_inside)).then_some(KnownExtent {
            index,
            top,
            backing,
            is_committed,
        })
    }
}
