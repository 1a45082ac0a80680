//! Resolves extents through a backing chain, top down, and caches the result.
//!
//! Invariants:
//! - A frozen layer below a disk that this host holds does not change. It is read without its
//!   lock, and the result stays valid while the top's lock is held.
//! - Memory is bounded: nodes and resolved regions count against the host's budget.

use std::collections::BTreeSet;
use std::ops::{Bound, Range};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lunfs_format::{BlockNo, Entry, FileKind, Inode, LayerRef, Lock, MapEntry, Node, Tree};

use super::ancestors::ReadAhead;
use super::runs::Regions;
use super::{Chains, LAYERS_MAX};
use crate::budget::Cache;
use crate::env::Instant;
use crate::error::{Error, Result};
use crate::inode::map::{BLOCK_SIZE, EXTENT, decode_entry};
use crate::lock::lvb_matches;
use crate::lock::suspects::inode_of;
use crate::store::cache::{Cached, Meta};
use crate::store::transaction::content_tree;
use crate::store::tree::{self, NodeStore};
use crate::types::FileId;

/// The memory of an entry of a decoded node, besides its value.
const ENTRY_BYTES: usize = 96;
/// Maximum number of maps read concurrently.
const MAPS_MAX: usize = 64;
/// Torn reads of an inode before its lock holder is checked for liveness.
const TORN_READS_MAX: u32 = 3;
/// How long an inode may stay torn under one lock image, and the pause between retries.
const TORN_MAX: Duration = Duration::from_secs(30);
const TORN_PAUSE: Duration = Duration::from_millis(5);
/// Maximum number of cached chains, of tops and snapshots.
const CHAINS_MAX: usize = 8192;

/// One layer of a backing chain.
#[derive(Clone)]
pub(crate) struct BackingLayer {
    pub id: FileId,
    map: Tree,
    /// Disk offset up to which the layer is visible.
    pub limit: u64,
    pub incomplete: Option<Incomplete>,
}

/// A base layer whose data has not all arrived.
#[derive(Clone, Copy)]
pub(crate) struct Incomplete {
    /// The only disk above it.
    pub disk: FileId,
    /// An extent from this one on is absent unless it has an entry.
    pub filled: u64,
}

impl BackingLayer {
    pub(crate) fn of(id: FileId, mut inode: Inode, limit: u64) -> BackingLayer {
        let incomplete = inode.layer.disk.zip(inode.layer.filled);
        let incomplete = incomplete.map(|(disk, filled)| Incomplete { disk: disk.into(), filled });
        BackingLayer { id, map: content_tree(&mut inode), limit, incomplete }
    }

    /// The visible extents that are absent unless they have an entry.
    fn unfilled(&self) -> Range<u64> {
        self.incomplete.map_or(0..0, |it| it.filled..self.limit.div_ceil(EXTENT))
    }
}

/// The layers below one top, nearest first.
#[derive(Default)]
pub(crate) struct Chain {
    layers: Vec<BackingLayer>,
    /// Keyed by layer lock and node address, so that a corrupt map cannot hit another layer's node.
    nodes: Arc<Cache<(BlockNo, BlockNo), Rc<Node>>>,
    pub(super) regions: Regions,
}

impl Chain {
    pub fn is_empty(&self) -> bool {
        self.layers.is_empty()
    }

    pub(crate) fn layers(&self) -> &[BackingLayer] {
        &self.layers
    }

    /// Its base layer, if that is incomplete.
    pub(crate) fn incomplete(&self) -> Option<(&BackingLayer, Incomplete)> {
        self.layers.last().and_then(|base| Some((base, base.incomplete?)))
    }

    /// Follows a change of its incomplete layer.
    pub(crate) fn set_filled(&mut self, id: FileId, inode: &Inode) {
        if let Some(base) = self.layers.last_mut().filter(|base| base.id == id) {
            *base = BackingLayer::of(id, inode.clone(), base.limit);
            self.nodes.clear();
            self.regions.forget_absent();
        }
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
        self.nodes.clear();
    }

    /// Removes the layer `gone` after its merge into `stays`.
    pub(crate) fn replace(&mut self, gone: FileId, stays: FileId) {
        let Some(at) = self.layers.iter().position(|lower| lower.id == gone) else { return };
        let old = self.layers.remove(at);
        if let Some(next) = self.layers.get_mut(at).filter(|next| next.id == stays) {
            next.limit = old.limit;
        }
    }
}

/// Accumulates the result of resolving one extent.
pub(crate) trait Collector: Default {
    /// Reports that `entry`, of the layer at `depth`, defines the blocks in `mask`.
    fn add(&mut self, mask: u64, entry: &MapEntry, limit: u64, depth: usize);
    /// Reports that the blocks in `mask` have not arrived in the layer at `depth`.
    fn add_absent(&mut self, mask: u64, depth: usize);
}

/// The state of one extent during top-down resolution.
pub(crate) struct Resolved<N> {
    /// Extent number.
    pub index: u64,
    /// Blocks that a lower layer may still define.
    pub missing: u64,
    collector: N,
    fault: Option<Error>,
    /// The depth of the last layer that has an entry for it.
    seen: Option<usize>,
}

impl<N: Collector> Resolved<N> {
    fn new(index: u64) -> Resolved<N> {
        Resolved { index, missing: u64::MAX, collector: N::default(), fault: None, seen: None }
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
        self.seen = Some(depth);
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
        if let Some(node) = self.chain.nodes.with(key, |node| node.clone()) {
            return Ok(node);
        }
        let node = Rc::new(self.chains.store.read_needed_node(self.id.addr, at).await?.node);
        let bytes = node.entries.iter().map(|(_, value)| ENTRY_BYTES + value.len()).sum();
        self.chain.nodes.put(&self.chains.budget, key, |_| (node.clone(), bytes));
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
            let inode = ahead.next(self, layer).await?;
            if !inode.layer.frozen {
                return Err(Error::damaged(layer.addr.plus(1), "a layer below is not frozen"));
            }
            limit = limit.min(inode.size);
            let next = (inode.layer.below, limit.min(inode.layer.visible));
            layers.push(BackingLayer::of(layer.into(), inode, limit));
            (below, limit) = next;
        }
        Ok(Chain { layers, ..Chain::default() })
    }

    /// The chain including `top`. The caller holds its guard and has written it back.
    pub(crate) async fn chain_with_top(&self, top: FileId) -> Result<Chain> {
        self.locks.assert_guarded(top);
        let below = self.chain(top).await?;
        let first =
            BackingLayer::of(top, self.inodes.current(top), self.inodes.current_ref(top).size);
        let layers = [first].into_iter().chain(below.layers.iter().cloned()).collect();
        Ok(Chain { layers, ..Chain::default() })
    }

    /// Caches a chain while the lock at `by` is held.
    pub(crate) fn cache_chain(&self, id: FileId, by: BlockNo, chain: &Rc<Chain>) {
        let mut cached = self.cached.borrow_mut();
        if cached.len() >= CHAINS_MAX {
            cached.pop_first();
        }
        cached.insert(id, (by, chain.clone()));
    }

    /// Moves the cached chain of a newly frozen top to its successor.
    pub(crate) fn push_top(&self, old: FileId, frozen: Inode, new: FileId) {
        let known = self.cached.borrow_mut().remove(&old);
        // A snapshot's chain includes the layer itself; a top's does not.
        // Equivalent mutation (delete): only the chain just removed is cached under a top's lock.
        self.invalidate_chain(old.addr);
        if let Some(mut chain) = known.and_then(|(_, chain)| Rc::into_inner(chain)) {
            let size = frozen.size;
            chain.layers.insert(0, BackingLayer::of(old, frozen, size));
            let chain = Chain { regions: Regions::default(), ..chain };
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
                    self.add_layer(&mut region, depth, &chain.layers[depth], &entries?);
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
        depth: usize,
        lower: &BackingLayer,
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
        let unfilled = lower.unfilled();
        for extent in region.iter_mut().filter(|it| unfilled.contains(&it.index)) {
            if extent.seen != Some(depth) {
                extent.collector.add_absent(std::mem::take(&mut extent.missing), depth);
            }
        }
    }

    /// Up to `max` extents at or after `from` that have an entry in any layer or are absent,
    /// in order.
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
            found.extend((lower.unfilled().start.max(from)..lower.unfilled().end).take(max));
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
}
