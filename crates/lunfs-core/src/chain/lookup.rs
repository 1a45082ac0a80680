//! Resolves extents through a backing chain, top down, and caches the result.
//!
//! Invariants:
//! - A frozen layer below a disk that this host holds does not change. It is read without its
//!   lock, and the result stays valid while the top's lock is held.
//! - Memory is bounded: each cache is cleared when it reaches its limit.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use lunfs_format::{BlockNo, Entry, FileKind, Inode, LayerRef, Lock, MapEntry, MapRun, Node, Tree};

use super::ancestors::ReadAhead;
use super::{Chains, LAYERS_MAX};
use crate::env::Instant;
use crate::error::{Error, Kind, Result};
use crate::inode::map::{BLOCK_SIZE, EXTENT, ExtentRange, decode_entry, mask_of};
use crate::lock::lvb_matches;
use crate::lock::suspects::inode_of;
use crate::store::cache::{Cached, Meta};
use crate::store::transaction::content_tree;
use crate::store::tree::{self, NodeStore};
use crate::types::FileId;

/// Cached map nodes per chain: about 5 MiB.
const NODES_MAX: usize = 512;
/// Cached block runs per chain: about 2 MiB.
const RUNS_MAX: usize = 1 << 16;
/// Extents resolved together: roughly one map leaf.
pub(crate) const REGION: u64 = 64;
/// Maximum number of maps read concurrently.
const MAPS_MAX: usize = 64;
/// Torn reads of an inode before its lock holder is checked for liveness.
const TORN_READS_MAX: u32 = 3;
/// How long an inode may stay torn under one lock image, and the pause between retries.
const TORN_MAX: Duration = Duration::from_secs(30);
const TORN_PAUSE: Duration = Duration::from_millis(5);
/// Maximum number of cached chains, of tops and snapshots.
const CHAINS_MAX: usize = 128;

/// Contiguous valid blocks of one extent in one layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockRun {
    /// First block within the extent.
    pub from: u64,
    /// End block, exclusive.
    pub to: u64,
    /// LUN address of the first block.
    pub block: BlockNo,
    /// Disk offset from which the run reads as zeroes.
    pub limit: u64,
}

impl BlockRun {
    /// The runs of an entry's valid blocks within `mask`.
    pub fn valid_in(entry: &MapEntry, mask: u64, limit: u64) -> impl Iterator<Item = BlockRun> {
        entry.parts(entry.mask & mask).map(move |run| BlockRun::of(run, limit))
    }

    fn of(run: MapRun, limit: u64) -> BlockRun {
        BlockRun { from: run.first, to: run.first + run.len, block: run.start, limit }
    }

    /// Length in blocks.
    pub fn blocks(&self) -> u64 {
        self.to - self.from
    }

    /// The run as a block mask.
    pub fn mask(&self) -> u64 {
        mask_of(self.from..self.to)
    }

    /// The parts of the run inside `wanted` and outside the mask `hidden`.
    pub fn without(&self, hidden: u64, wanted: &Range<u64>) -> impl Iterator<Item = BlockRun> {
        let run = MapRun { first: self.from, len: self.blocks(), start: self.block };
        run.parts(!hidden & mask_of(wanted.clone())).map(|run| BlockRun::of(run, self.limit))
    }

    /// The byte range of `part` that the run covers below its limit, relative to the extent.
    pub fn bytes_in(&self, part: &ExtentRange) -> (u64, u64) {
        let end = self.limit.saturating_sub(part.index * EXTENT);
        let to = part.to.min(self.to * BLOCK_SIZE).min(end);
        (part.from.max(self.from * BLOCK_SIZE), to)
    }
}

/// One layer of a backing chain.
#[derive(Clone)]
pub(crate) struct BackingLayer {
    pub id: FileId,
    map: Tree,
    /// Disk offset up to which the layer is visible.
    pub limit: u64,
}

/// The layers below one top, nearest first.
#[derive(Default)]
pub(crate) struct Chain {
    layers: Vec<BackingLayer>,
    /// Keyed by layer lock and node address, so that a corrupt map cannot hit another layer's node.
    nodes: Rc<RefCell<BTreeMap<(BlockNo, BlockNo), Rc<Node>>>>,
    runs: RefCell<BTreeMap<u64, Rc<[BlockRun]>>>,
    runs_cached: std::cell::Cell<usize>,
}

impl Chain {
    pub fn is_empty(&self) -> bool {
        self.layers.is_empty()
    }

    pub(crate) fn layers(&self) -> &[BackingLayer] {
        &self.layers
    }

    /// A chain of only `layers` that shares this chain's node cache.
    pub(crate) fn part(&self, layers: &[BackingLayer]) -> Chain {
        Chain { layers: layers.to_vec(), nodes: self.nodes.clone(), ..Chain::default() }
    }

    pub(crate) fn ids(&self) -> Vec<FileId> {
        self.layers.iter().map(|lower| lower.id).collect()
    }

    /// Replaces a layer's map after a merge step.
    pub(crate) fn set_map(&mut self, id: FileId, map: &Tree) {
        if let Some(lower) = self.layers.iter_mut().find(|lower| lower.id == id) {
            lower.map = map.clone();
        }
        self.nodes.borrow_mut().clear();
    }

    /// Drops the cached runs of extents that a merge moved.
    pub(crate) fn invalidate_extents(&mut self, indices: &[u64]) {
        for index in indices {
            if let Some(old) = self.runs.get_mut().remove(index) {
                self.runs_cached.set(self.runs_cached.get() - old.len() - 1);
            }
        }
    }

    /// Removes the layer `gone` after its merge into `stays`.
    pub(crate) fn replace(&mut self, gone: FileId, stays: FileId) {
        let Some(at) = self.layers.iter().position(|lower| lower.id == gone) else { return };
        let old = self.layers.remove(at);
        if let Some(next) = self.layers.get_mut(at).filter(|next| next.id == stays) {
            next.limit = old.limit;
        }
    }

    fn cache_runs(&self, index: u64, found: &Rc<[BlockRun]>) {
        let mut runs = self.runs.borrow_mut();
        if self.runs_cached.get() > RUNS_MAX {
            runs.clear();
            self.runs_cached.set(0);
        }
        self.runs_cached.set(self.runs_cached.get() + found.len() + 1);
        runs.insert(index, found.clone());
    }
}

/// Accumulates the result of resolving one extent.
pub(crate) trait Collector: Default {
    /// Reports that `entry`, of the layer at `depth`, defines the blocks in `mask`.
    fn add(&mut self, mask: u64, entry: &MapEntry, limit: u64, depth: usize);
}

impl Collector for Vec<BlockRun> {
    fn add(&mut self, mask: u64, entry: &MapEntry, limit: u64, _: usize) {
        self.extend(BlockRun::valid_in(entry, mask, limit));
    }
}

/// The state of one extent during top-down resolution.
pub(crate) struct Resolved<N> {
    /// Extent number.
    pub index: u64,
    /// Blocks that a lower layer may still define.
    pub missing: u64,
    collector: N,
    fault: Option<Error>,
}

impl<N: Collector> Resolved<N> {
    fn new(index: u64) -> Resolved<N> {
        Resolved { index, missing: u64::MAX, collector: N::default(), fault: None }
    }

    fn is_missing(&self) -> bool {
        self.missing != 0
    }

    fn add(&mut self, entry: &MapEntry, limit: u64, depth: usize) {
        let defined = self.missing & entry.defined();
        if defined != 0 {
            self.collector.add(defined, entry, limit, depth);
        }
        self.missing &= !defined;
    }

    /// The collected result, or the error of a corrupt entry that it depends on.
    pub fn found(self) -> Result<N> {
        self.fault.map_or(Ok(self.collector), Err)
    }
}

/// Reads the map nodes of a frozen layer.
struct FrozenTree<'s> {
    chains: &'s Chains,
    chain: &'s Chain,
    id: FileId,
}

impl NodeStore for FrozenTree<'_> {
    async fn node(&self, at: BlockNo) -> Result<Rc<Node>> {
        // If this host holds the layer's lock, the cached node may be newer than the LUN.
        if let Some(Cached { meta: Meta::Node(node), lock, .. }) =
            self.chains.store.cache.borrow().get(at)
            && *lock == self.id.addr
        {
            return Ok(node.clone());
        }
        let key = (self.id.addr, at);
        if let Some(node) = self.chain.nodes.borrow().get(&key) {
            return Ok(node.clone());
        }
        let node = Rc::new(self.chains.store.read_needed_node(self.id.addr, at).await?.node);
        let mut nodes = self.chain.nodes.borrow_mut();
        if nodes.len() >= NODES_MAX {
            nodes.clear();
        }
        nodes.insert(key, node.clone());
        Ok(node)
    }
}

impl Chains {
    /// The backing chain of `id`, empty for a plain file. The caller holds its guard.
    pub(crate) async fn chain(&self, id: FileId) -> Result<Rc<Chain>> {
        if let Some((_, chain)) = self.cached.borrow().get(&id) {
            return Ok(chain.clone());
        }
        let top = self.inodes.current_ref(id);
        // Boxed, since it would bloat the future of every read and write.
        let chain =
            Rc::new(Box::pin(self.chain_from(id, top.layer.below, top.layer.visible)).await?);
        if top.kind == FileKind::Layer {
            self.cache_chain(id, id.addr, &chain);
            if let Some(disk) = top.layer.disk.filter(|_| !chain.is_empty()) {
                self.schedule_merge(disk.into());
            }
        }
        Ok(chain)
    }

    /// Loads the chain that starts at `from` and is visible up to `visible`. The caller holds the
    /// guard of `of`, which references it.
    pub(crate) async fn chain_from(
        &self,
        of: FileId,
        from: Option<LayerRef>,
        visible: u64,
    ) -> Result<Chain> {
        let mut layers = Vec::new();
        let (mut below, mut limit) = (from, visible);
        let mut ahead = ReadAhead::new(&self.inodes.current(of));
        while let Some(layer) = below {
            if layers.len() > LAYERS_MAX as usize {
                return Err(Error::damaged(of.addr.plus(1), "its backing chain has no end"));
            }
            let mut inode = ahead.next(self, layer).await?;
            if !inode.layer.frozen {
                return Err(Error::damaged(layer.addr.plus(1), "a layer below is not frozen"));
            }
            limit = limit.min(inode.size);
            layers.push(BackingLayer { id: layer.into(), map: content_tree(&mut inode), limit });
            (below, limit) = (inode.layer.below, limit.min(inode.layer.visible));
        }
        Ok(Chain { layers, ..Chain::default() })
    }

    /// The chain including `top`. The caller holds its guard and has written it back.
    pub(crate) async fn chain_with_top(&self, top: FileId) -> Result<Chain> {
        let below = self.chain(top).await?;
        let mut inode = self.inodes.current(top);
        let first = BackingLayer { id: top, limit: inode.size, map: content_tree(&mut inode) };
        let layers = [first].into_iter().chain(below.layers.iter().cloned()).collect();
        Ok(Chain { layers, ..Chain::default() })
    }

    /// Caches a chain while the lock at `by` is held.
    pub(crate) fn cache_chain(&self, id: FileId, by: BlockNo, chain: &Rc<Chain>) {
        let mut cached = self.cached.borrow_mut();
        if cached.len() >= CHAINS_MAX {
            cached.clear();
        }
        cached.insert(id, (by, chain.clone()));
    }

    /// Moves the cached chain of a newly frozen top to its successor.
    pub(crate) fn push_top(&self, (old, mut frozen): (FileId, Inode), new: FileId) {
        let known = self.cached.borrow_mut().remove(&old);
        // A snapshot's chain includes the layer itself; a top's does not.
        // Equivalent mutation (delete): only the chain just removed is cached under a top's lock.
        self.invalidate_chain(old.addr);
        if let Some(mut chain) = known.and_then(|(_, chain)| Rc::into_inner(chain)) {
            let map = content_tree(&mut frozen);
            chain.layers.insert(0, BackingLayer { id: old, map, limit: frozen.size });
            let chain = Chain { layers: chain.layers, ..Chain::default() };
            self.cache_chain(new, new.addr, &Rc::new(chain));
        }
    }

    /// Drops the chains cached for `addr` or under its lock, when the backing reference changes or
    /// the lock is released.
    pub(crate) fn invalidate_chain(&self, addr: BlockNo) {
        self.cached.borrow_mut().retain(|id, (by, _)| *by != addr && id.addr != addr);
    }

    /// Applies a merge to the cached chains of disks and their snapshots. The caller holds the
    /// guards of `ids`, the disks and their tops, which excludes readers.
    pub(crate) fn update_chains(&self, ids: &[FileId], mut change: impl FnMut(&mut Chain)) {
        self.cached.borrow_mut().retain(|_, (by, chain)| {
            if !ids.iter().any(|id| id.addr == *by) {
                return true;
            }
            Rc::get_mut(chain).map(&mut change).is_some()
        });
    }

    /// The runs that the chain provides for an extent. Resolves the whole region, since the same
    /// leaves cover it.
    pub(crate) async fn backing_runs(&self, chain: &Chain, index: u64) -> Result<Rc<[BlockRun]>> {
        if chain.is_empty() {
            return Ok(Rc::default());
        }
        if let Some(known) = chain.runs.borrow().get(&index) {
            return Ok(known.clone());
        }
        let first = index / REGION * REGION;
        let region = match self.resolve_extents(chain, first..first + REGION).await {
            // The corruption may affect only a neighbouring extent.
            Err(e) if e.kind == Kind::Corrupt => {
                self.resolve_extents(chain, index..index + 1).await?
            }
            region => region?,
        };
        let mut wanted = Ok(Rc::default());
        for extent in region {
            let number = extent.index;
            let found = extent.found().map(|mut runs: Vec<BlockRun>| {
                runs.sort_by_key(|run| run.from);
                Rc::from(runs)
            });
            if let Ok(runs) = &found {
                chain.cache_runs(number, runs);
            }
            if number == index {
                wanted = found;
            }
        }
        wanted
    }

    /// Resolves a range of extents through the chain.
    pub(crate) async fn resolve_extents<N: Collector>(
        &self,
        chain: &Chain,
        extents: Range<u64>,
    ) -> Result<Vec<Resolved<N>>> {
        let [from, to] = [extents.start, extents.end].map(u64::to_be_bytes);
        let mut region: Vec<Resolved<N>> = extents.map(Resolved::new).collect();
        let (mut rest, mut count) = (chain.layers.as_slice(), 1);
        // Most lookups end near the top. The batch doubles, so at most twice the necessary maps are
        // read.
        while !rest.is_empty() && region.iter().any(Resolved::is_missing) {
            let (batch, tail) = rest.split_at(count.min(rest.len()));
            let maps = batch.iter().map(async |lower| {
                let store = FrozenTree { chains: self, chain, id: lower.id };
                tree::between(&store, &lower.map, &from, &to).await
            });
            let above = chain.layers.len() - rest.len();
            for (depth, entries) in (above..).zip(join_all(maps).await) {
                if region.iter().any(Resolved::is_missing) {
                    self.add_layer(&mut region, (depth, &chain.layers[depth]), &entries?);
                }
            }
            (rest, count) = (tail, (2 * count).min(MAPS_MAX));
        }
        Ok(region)
    }

    /// Applies a layer's entries to the blocks that higher layers left undefined.
    fn add_layer<N: Collector>(
        &self,
        region: &mut [Resolved<N>],
        (depth, lower): (usize, &BackingLayer),
        entries: &[Entry],
    ) {
        for extent in region.iter_mut() {
            extent.missing &= blocks_below_limit(extent.index, lower.limit);
        }
        for (key, value) in entries {
            let entry = decode_entry(lower.id, key, value);
            let checked =
                entry.and_then(|(index, entry)| Ok((index, self.store.validate_entry(entry)?)));
            let index = <[u8; 8]>::try_from(key.as_slice()).map_or(u64::MAX, u64::from_be_bytes);
            let Some(extent) = region.iter_mut().find(|extent| extent.index == index) else {
                continue;
            };
            match checked {
                _ if extent.missing == 0 => {}
                Ok((_, entry)) => extent.add(&entry, lower.limit, depth),
                // A corrupt entry fails only the extent that needs it.
                Err(e) => (extent.missing, extent.fault) = (0, Some(e)),
            }
        }
    }

    /// Up to `max` extents at or after `from` that have an entry in any layer, in order.
    pub(crate) async fn backing_extents(
        &self,
        chain: &Chain,
        from: u64,
        max: usize,
    ) -> Result<Vec<u64>> {
        let mut found = BTreeSet::new();
        let mut end = u64::MAX;
        let key = from.to_be_bytes();
        let scans = chain.layers.chunks(MAPS_MAX).map(async |batch| {
            let scans = batch.iter().map(async |lower| {
                let store = FrozenTree { chains: self, chain, id: lower.id };
                tree::scan(&store, &lower.map, Bound::Included(&key[..]), max).await
            });
            join_all(scans).await
        });
        let mut scanned = Vec::new();
        for batch in scans {
            scanned.extend(batch.await);
        }
        for (lower, entries) in chain.layers.iter().zip(scanned) {
            let entries = entries?;
            let mut is_full = entries.len() == max;
            let mut last = from;
            for (key, value) in entries {
                (last, _) = decode_entry(lower.id, &key, &value)?;
                if blocks_below_limit(last, lower.limit) == 0 {
                    // All later entries are beyond the limit too.
                    is_full = false;
                    break;
                }
                found.insert(last);
            }
            if is_full {
                end = end.min(last);
            }
        }
        Ok(found.into_iter().filter(|index| *index <= end).take(max).collect())
    }

    /// Reads a layer that is referenced from an inode this host holds. Another host may hold the
    /// layer's lock, but only to change its reference counts.
    pub(crate) async fn read_layer(&self, layer: LayerRef) -> Result<Inode> {
        let id = FileId::from(layer);
        if self.locks.table.find_exact(id.into()).is_some_and(|entry| entry.held().is_some()) {
            return Ok(self.inodes.current(id));
        }
        let mut attempts = 0;
        let mut seen: Option<(Lock, Instant)> = None;
        loop {
            let (lock, bytes) = self.locks.read_lock_of(id).await?;
            let lock = lock.filter(|lock| lock.generation.birth == layer.birth);
            let gone = || Error::damaged(layer.addr, "a referenced layer is gone");
            let lock = lock.ok_or_else(|| self.locks.blame_lock(id, gone()))?;
            if let Some(inode) = self.decode_layer(layer, &lock, &bytes)? {
                return Ok(inode);
            }
            attempts += 1;
            self.device.count(|c| c.reads_retried += 1);
            if attempts > TORN_READS_MAX {
                // The inode is written at most once per lock image.
                let since = match seen {
                    Some((before, since)) if before == lock => since,
                    _ => self.device.now(),
                };
                seen = Some((lock, since));
                let at = layer.addr.plus(1);
                if self.device.now().since(since) > TORN_MAX {
                    let torn = Error::damaged(at, "a layer's inode remains torn");
                    return Err(self.locks.suspects.blame(inode_of(id), torn));
                }
                if let Some(holder) = lock.holder.filter(|holder| *holder != self.members.me()) {
                    self.members.recover_holder_if_dead(holder).await?;
                }
                self.device.sleep_with_jitter(TORN_PAUSE).await;
            }
        }
    }

    /// Validates a layer's inode against its lock. `None`: the read raced with a write.
    pub(crate) fn decode_layer(
        &self,
        layer: LayerRef,
        lock: &Lock,
        bytes: &[u8],
    ) -> Result<Option<Inode>> {
        let at = layer.addr.plus(1);
        let inode = match Inode::decode(bytes, self.sb.volume, at) {
            Ok(_) if lock.holder.is_none() && !lvb_matches(&lock.lvb, bytes) => {
                return Ok(None);
            }
            Ok(inode) if inode.version < lock.lvb.version => return Ok(None),
            Ok(inode) => inode,
            Err(_) => return Ok(None),
        };
        let matches = inode.kind == FileKind::Layer && inode.version.birth == layer.birth;
        if !matches || inode.owner != layer.addr {
            return Err(Error::damaged(at, "not the referenced layer"));
        }
        Ok(Some(inode))
    }
}

/// Mask of the blocks of an extent that start below `limit`.
pub(crate) fn blocks_below_limit(index: u64, limit: u64) -> u64 {
    let bytes = limit.saturating_sub(index.saturating_mul(EXTENT)).min(EXTENT);
    match bytes.div_ceil(BLOCK_SIZE) {
        64 => u64::MAX,
        count => (1 << count) - 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_includes_blocks_that_start_below_it() {
        assert_eq!(blocks_below_limit(0, 0), 0);
        assert_eq!(blocks_below_limit(0, 1), 1);
        assert_eq!(blocks_below_limit(0, BLOCK_SIZE), 1);
        assert_eq!(blocks_below_limit(0, BLOCK_SIZE + 1), 3);
        assert_eq!(blocks_below_limit(0, EXTENT), u64::MAX);
        assert_eq!(blocks_below_limit(1, EXTENT), 0);
        assert_eq!(blocks_below_limit(1, 2 * EXTENT - 1), u64::MAX);
        assert_eq!(blocks_below_limit(u64::MAX, u64::MAX), 0);
    }

    #[test]
    fn the_cache_of_runs_is_cleared_only_above_its_limit() {
        let mut chain = Chain::default();
        let entry = MapEntry::with_run(BlockNo(9), 64, 0b1_0101);
        let runs: Rc<[BlockRun]> = BlockRun::valid_in(&entry, u64::MAX, 0).collect();
        // Each extent counts once, and once for each run.
        let full = RUNS_MAX as u64 / 4 + 1;
        (0..full).for_each(|index| chain.cache_runs(index, &runs));
        chain.invalidate_extents(&[0]);
        chain.cache_runs(full, &runs);
        assert_eq!(chain.runs.borrow().len() as u64, full);
        (0..2).for_each(|index| chain.cache_runs(index, &runs));
        assert_eq!(chain.runs.borrow().len(), 2);
    }
}
