//! What shows from the layers below a top: found from above to below, once for each extent.
//!
//! Invariants:
//! - A frozen layer below a disk that this host holds does not change: it is read
//!   without its lock, and what was read stays right as long as the top's lock is held.
//! - Memory is bounded: what is known of a stack is forgotten when it is too much.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use lunfs_format::{BlockNo, Entry, FileKind, Inode, LayerRef, Lock, MapEntry, Node, Tree};

use super::ancestors::ReadAhead;
use super::{Chains, LAYERS_MAX};
use crate::env::Instant;
use crate::error::{Error, Kind, Result};
use crate::inode::map::{BLOCK_SIZE, EXTENT, ExtentRange, entry_of, mask_of};
use crate::lock::lvb_matches;
use crate::store::cache::{Cached, Meta};
use crate::store::transaction::content_tree;
use crate::store::tree::{self, NodeStore};
use crate::types::FileId;

/// Nodes of frozen layers that are kept for one top: about 5 MiB.
const NODES_MAX: usize = 512;
/// Patches that are kept for one top: about 2 MiB.
const PATCHES_MAX: usize = 1 << 16;
/// Extents whose patches are found together: about what a leaf of a map has.
pub(crate) const REGION: u64 = 64;
/// Maps that are read at once, at most.
const MAPS_MAX: usize = 64;
/// Readings of a body that another host may be writing, before its holder is looked at.
const READINGS: u32 = 3;
/// How long a body may stay half-written under one image of its lock, and between two looks.
const TORN_MAX: Duration = Duration::from_secs(30);
const TORN_PAUSE: Duration = Duration::from_millis(5);
/// Tops and snapshots of which the stacks are kept.
const STACKS_MAX: usize = 128;

/// Some grains of an extent that show from below.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockRun {
    /// The first of them,
    pub from: u64,
    /// and the one behind the last.
    pub to: u64,
    /// Where the first one lies.
    pub block: BlockNo,
    /// Byte of the disk at and above which zeroes are read instead.
    pub limit: u64,
}

impl BlockRun {
    /// The runs of set bits of a mask, in blocks that begin with grain 0 at `start`.
    pub fn runs(mask: u64, start: BlockNo, limit: u64) -> impl Iterator<Item = BlockRun> {
        runs(mask).map(move |(from, to)| BlockRun { from, to, block: start.plus(from), limit })
    }

    /// How many grains.
    pub fn blocks(&self) -> u64 {
        self.to - self.from
    }

    /// Which grains.
    pub fn mask(&self) -> u64 {
        (u64::MAX >> (64 - self.blocks())) << self.from
    }

    /// What is left of it among the grains wanted, without those that are hidden.
    pub fn without(&self, hidden: u64, wanted: &Range<u64>) -> impl Iterator<Item = BlockRun> {
        let wanted = mask_of(wanted.clone());
        let first = BlockNo(self.block.0 - self.from);
        BlockRun::runs(self.mask() & !hidden & wanted, first, self.limit)
    }

    /// Bytes of the extent that it has of a part of it, below its limit.
    pub fn bytes_in(&self, part: &ExtentRange) -> (u64, u64) {
        let end = self.limit.saturating_sub(part.index * EXTENT);
        let to = part.to.min(self.to * BLOCK_SIZE).min(end);
        (part.from.max(self.from * BLOCK_SIZE), to)
    }
}

/// A layer of a stack.
#[derive(Clone)]
pub(crate) struct BackingLayer {
    /// Which one.
    pub id: FileId,
    map: Tree,
    /// Bytes up to which it shows.
    pub limit: u64,
}

/// The layers below one top, from above.
#[derive(Default)]
pub(crate) struct Chain {
    layers: Vec<BackingLayer>,
    /// By the lock of their layer and their address: whatever a damaged map points to, a layer gets
    /// none but its own.
    nodes: Rc<RefCell<BTreeMap<(BlockNo, BlockNo), Rc<Node>>>>,
    patches: RefCell<BTreeMap<u64, Rc<[BlockRun]>>>,
    patches_kept: std::cell::Cell<usize>,
}

impl Chain {
    /// Does nothing show from below?
    pub fn is_empty(&self) -> bool {
        self.layers.is_empty()
    }

    /// All of them, and where each shows.
    pub(crate) fn layers(&self) -> &[BackingLayer] {
        &self.layers
    }

    /// Some of its layers, for themselves. What is read of their maps serves all such parts.
    pub(crate) fn part(&self, layers: &[BackingLayer]) -> Chain {
        Chain { layers: layers.to_vec(), nodes: self.nodes.clone(), ..Chain::default() }
    }

    /// The layers from above.
    pub(crate) fn ids(&self) -> Vec<FileId> {
        self.layers.iter().map(|lower| lower.id).collect()
    }

    /// A merge changed the map of a layer.
    pub(crate) fn set_map(&mut self, id: FileId, map: &Tree) {
        if let Some(lower) = self.layers.iter_mut().find(|lower| lower.id == id) {
            lower.map = map.clone();
        }
        self.nodes.borrow_mut().clear();
    }

    /// A merge moved what some extents have.
    pub(crate) fn invalidate_extents(&mut self, indices: &[u64]) {
        for index in indices {
            if let Some(old) = self.patches.get_mut().remove(index) {
                self.patches_kept.set(self.patches_kept.get() - old.len() - 1);
            }
        }
    }

    /// A merge put one layer in the place of two.
    pub(crate) fn replace(&mut self, gone: FileId, stays: FileId) {
        let Some(at) = self.layers.iter().position(|lower| lower.id == gone) else { return };
        let old = self.layers.remove(at);
        if let Some(next) = self.layers.get_mut(at).filter(|next| next.id == stays) {
            next.limit = old.limit;
        }
    }

    fn keep(&self, index: u64, found: &Rc<[BlockRun]>) {
        let mut patches = self.patches.borrow_mut();
        if self.patches_kept.get() > PATCHES_MAX {
            patches.clear();
            self.patches_kept.set(0);
        }
        self.patches_kept.set(self.patches_kept.get() + found.len() + 1);
        patches.insert(index, found.clone());
    }
}

/// What is remembered of what layers say of an extent.
pub(crate) trait Collector: Default {
    /// A layer, so many below the first one, says of these grains what its entry does.
    fn add(&mut self, grains: u64, entry: &MapEntry, limit: u64, depth: usize);
}

impl Collector for Vec<BlockRun> {
    fn add(&mut self, grains: u64, entry: &MapEntry, limit: u64, _: usize) {
        if let Some(start) = entry.block {
            self.extend(BlockRun::runs(entry.mask & grains, start, limit));
        }
    }
}

/// What was found of one extent so far, from above.
pub(crate) struct Resolved<N> {
    /// Which extent.
    pub index: u64,
    /// Grains that may still show from further below.
    pub missing: u64,
    note: N,
    fault: Option<Error>,
}

impl<N: Collector> Resolved<N> {
    fn new(index: u64) -> Resolved<N> {
        Resolved { index, missing: u64::MAX, note: N::default(), fault: None }
    }

    fn is_missing(&self) -> bool {
        self.missing != 0
    }

    fn add(&mut self, entry: &MapEntry, limit: u64, depth: usize) {
        let said = if entry.zero { self.missing } else { self.missing & entry.mask };
        if said != 0 {
            self.note.add(said, entry, limit, depth);
        }
        self.missing &= !said;
    }

    /// What was remembered, unless an entry that is needed is damaged.
    pub fn found(self) -> Result<N> {
        self.fault.map_or(Ok(self.note), Err)
    }
}

/// The nodes of a frozen layer.
struct Frozen<'s> {
    chains: &'s Chains,
    chain: &'s Chain,
    id: FileId,
}

impl NodeStore for Frozen<'_> {
    async fn node(&self, at: BlockNo) -> Result<Rc<Node>> {
        // Of a layer whose lock is ours a node may be newer than the disk.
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
        let node = Rc::new(self.chains.store.read_node(self.id.addr, at).await?.node);
        let mut nodes = self.chain.nodes.borrow_mut();
        if nodes.len() >= NODES_MAX {
            nodes.clear();
        }
        nodes.insert(key, node.clone());
        Ok(node)
    }
}

impl Chains {
    /// What is below an object whose guard the caller has. Of a plain file that is nothing.
    pub(crate) async fn chain(&self, id: FileId) -> Result<Rc<Chain>> {
        if let Some((_, chain)) = self.cached.borrow().get(&id) {
            return Ok(chain.clone());
        }
        let top = self.inodes.current(id);
        let chain = Rc::new(self.chain_from(id, top.layer.below, top.layer.visible).await?);
        if top.kind == FileKind::Layer {
            self.cache_chain(id, id.addr, &chain);
            if let Some(disk) = top.layer.disk.filter(|_| !chain.is_empty()) {
                self.schedule_merge(disk.into());
            }
        }
        Ok(chain)
    }

    /// The layers from one on, which shows up to `visible`. `of`: who refers to it, whose guard the
    /// caller has.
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
                return Err(Error::damaged(of.addr.plus(1), "its layers have no end"));
            }
            let mut body = ahead.next(self, layer).await?;
            if !body.layer.frozen {
                return Err(Error::damaged(layer.addr.plus(1), "a layer below is not frozen"));
            }
            limit = limit.min(body.size);
            layers.push(BackingLayer { id: layer.into(), map: content_tree(&mut body), limit });
            (below, limit) = (body.layer.below, limit.min(body.layer.visible));
        }
        Ok(Chain { layers, ..Chain::default() })
    }

    /// A top, whose guard the caller has, with what is below it. Nothing of it may be pending.
    pub(crate) async fn chain_with_top(&self, top: FileId) -> Result<Chain> {
        let below = self.chain(top).await?;
        let mut body = self.inodes.current(top);
        let first = BackingLayer { id: top, limit: body.size, map: content_tree(&mut body) };
        let layers = [first].into_iter().chain(below.layers.iter().cloned()).collect();
        Ok(Chain { layers, ..Chain::default() })
    }

    /// Keeps a stack as long as the lock at `by` is held.
    pub(crate) fn cache_chain(&self, id: FileId, by: BlockNo, chain: &Rc<Chain>) {
        let mut cached = self.cached.borrow_mut();
        if cached.len() >= STACKS_MAX {
            cached.clear();
        }
        cached.insert(id, (by, chain.clone()));
    }

    /// What is known to be below a top is, with that, below the one that was put above it.
    pub(crate) fn push_top(&self, (old, mut frozen): (FileId, Inode), new: FileId) {
        let known = self.cached.borrow_mut().remove(&old);
        // What is known of it as a top is not what it is as a snapshot.
        self.invalidate_chain(old.addr);
        if let Some(mut chain) = known.and_then(|(_, chain)| Rc::into_inner(chain)) {
            let map = content_tree(&mut frozen);
            chain.layers.insert(0, BackingLayer { id: old, map, limit: frozen.size });
            let chain = Chain { layers: chain.layers, ..Chain::default() };
            self.cache_chain(new, new.addr, &Rc::new(chain));
        }
    }

    /// Forgets what is below an object: its reference changes, or the lock goes that keeps it.
    pub(crate) fn invalidate_chain(&self, addr: BlockNo) {
        self.cached.borrow_mut().retain(|id, (by, _)| *by != addr && id.addr != addr);
    }

    /// Changes what is known of the stacks of a disk and its snapshots, as a merge did. The caller
    /// has the guards of disk and top: nobody reads through them.
    pub(crate) fn update_chains(&self, ids: [FileId; 2], mut change: impl FnMut(&mut Chain)) {
        self.cached.borrow_mut().retain(|_, (by, chain)| {
            if !ids.iter().any(|id| id.addr == *by) {
                return true;
            }
            Rc::get_mut(chain).map(&mut change).is_some()
        });
    }

    /// What shows of an extent where its own entry has nothing. It is found for its neighbours,
    /// too: a leaf that was read has them all.
    pub(crate) async fn backing_runs(&self, chain: &Chain, index: u64) -> Result<Rc<[BlockRun]>> {
        if chain.is_empty() {
            return Ok(Rc::default());
        }
        if let Some(known) = chain.patches.borrow().get(&index) {
            return Ok(known.clone());
        }
        let first = index / REGION * REGION;
        let region = match self.resolve_extents(chain, first..first + REGION).await {
            // What is damaged may be a neighbour's.
            Err(e) if e.kind == Kind::Corrupt => {
                self.resolve_extents(chain, index..index + 1).await?
            }
            region => region?,
        };
        let mut wanted = Ok(Rc::default());
        for shown in region {
            let number = shown.index;
            let found = shown.found().map(|mut patches: Vec<BlockRun>| {
                patches.sort_by_key(|patch| patch.from);
                Rc::from(patches)
            });
            if let Ok(patches) = &found {
                chain.keep(number, patches);
            }
            if number == index {
                wanted = found;
            }
        }
        wanted
    }

    /// What the layers of a stack say of some extents.
    pub(crate) async fn resolve_extents<N: Collector>(
        &self,
        chain: &Chain,
        blocks: Range<u64>,
    ) -> Result<Vec<Resolved<N>>> {
        let [from, to] = [blocks.start, blocks.end].map(u64::to_be_bytes);
        let mut region: Vec<Resolved<N>> = blocks.map(Resolved::new).collect();
        let (mut rest, mut count) = (chain.layers.as_slice(), 1);
        // Most of what is looked for is near the top. Where it is not, more and more maps are read
        // at once, and never more than twice those that were needed.
        while !rest.is_empty() && region.iter().any(Resolved::is_missing) {
            let (some, behind) = rest.split_at(count.min(rest.len()));
            let maps = some.iter().map(async |lower| {
                let store = Frozen { chains: self, chain, id: lower.id };
                tree::between(&store, &lower.map, &from, &to).await
            });
            let above = chain.layers.len() - rest.len();
            for (depth, entries) in (above..).zip(join_all(maps).await) {
                if region.iter().any(Resolved::is_missing) {
                    self.add_layer(&mut region, (depth, &chain.layers[depth]), &entries?);
                }
            }
            (rest, count) = (behind, (2 * count).min(MAPS_MAX));
        }
        Ok(region)
    }

    /// Adds what a layer has to what those above it have.
    fn add_layer<N: Collector>(
        &self,
        region: &mut [Resolved<N>],
        (depth, lower): (usize, &BackingLayer),
        entries: &[Entry],
    ) {
        for shown in region.iter_mut() {
            shown.missing &= blocks_below_limit(shown.index, lower.limit);
        }
        for (key, value) in entries {
            let entry = entry_of(lower.id, key, value);
            let checked =
                entry.and_then(|(index, entry)| Ok((index, self.store.validate_entry(entry)?)));
            let index = <[u8; 8]>::try_from(key.as_slice()).map_or(u64::MAX, u64::from_be_bytes);
            let Some(shown) = region.iter_mut().find(|shown| shown.index == index) else {
                continue;
            };
            match checked {
                _ if shown.missing == 0 => {}
                Ok((_, entry)) => shown.add(&entry, lower.limit, depth),
                // A damaged entry is the error of who needs it, and of no other.
                Err(e) => (shown.missing, shown.fault) = (0, Some(e)),
            }
        }
    }

    /// Extents at or above `from` of which a layer below says anything, at most `max`, in
    /// order.
    pub(crate) async fn backing_extents(
        &self,
        chain: &Chain,
        from: u64,
        max: usize,
    ) -> Result<Vec<u64>> {
        let mut found = BTreeSet::new();
        let mut end = u64::MAX;
        let key = from.to_be_bytes();
        let scans = chain.layers.chunks(MAPS_MAX).map(async |some| {
            let scans = some.iter().map(async |lower| {
                let store = Frozen { chains: self, chain, id: lower.id };
                tree::scan(&store, &lower.map, Bound::Included(&key[..]), max).await
            });
            join_all(scans).await
        });
        let mut scanned = Vec::new();
        for some in scans {
            scanned.extend(some.await);
        }
        for (lower, entries) in chain.layers.iter().zip(scanned) {
            let entries = entries?;
            let mut is_full = entries.len() == max;
            let mut last = from;
            for (key, value) in entries {
                (last, _) = entry_of(lower.id, &key, &value)?;
                if blocks_below_limit(last, lower.limit) == 0 {
                    // And so is all behind it.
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

    /// The body of a layer that is referred to by what this host holds. Another host may hold its
    /// lock to count who refers to it, which changes nothing else.
    pub(crate) async fn read_layer(&self, layer: LayerRef) -> Result<Inode> {
        let id = FileId::from(layer);
        if self.locks.table.find_exact(id.into()).is_some_and(|entry| entry.held().is_some()) {
            return Ok(self.inodes.current(id));
        }
        let mut readings = 0;
        let mut seen: Option<(Lock, Instant)> = None;
        loop {
            let (lock, bytes) = self.locks.read_inode_lock(layer.addr).await?;
            let lock = lock.filter(|lock| lock.generation.birth == layer.birth);
            let gone = || Error::damaged(layer.addr, "a layer that is referred to is gone");
            let lock = lock.ok_or_else(gone)?;
            if let Some(body) = self.decode_layer(layer, &lock, &bytes)? {
                return Ok(body);
            }
            readings += 1;
            self.device.count(|c| c.reads_retried += 1);
            if readings > READINGS {
                // Under one image of the lock somebody can write the body once.
                let since = match seen {
                    Some((before, since)) if before == lock => since,
                    _ => self.device.now(),
                };
                seen = Some((lock, since));
                let at = layer.addr.plus(1);
                if self.device.now().since(since) > TORN_MAX {
                    return Err(Error::damaged(at, "the body of a layer stays half-written"));
                }
                if let Some(holder) = lock.holder.filter(|holder| *holder != self.members.me()) {
                    self.members.recover_holder_if_dead(holder).await?;
                }
                self.device.sleep_about(TORN_PAUSE).await;
            }
        }
    }

    /// `None`: somebody is just writing it.
    pub(crate) fn decode_layer(
        &self,
        layer: LayerRef,
        lock: &Lock,
        bytes: &[u8],
    ) -> Result<Option<Inode>> {
        let at = layer.addr.plus(1);
        let body = match Inode::decode(bytes, self.sb.volume, at) {
            Ok(_) if lock.holder.is_none() && !lvb_matches(&lock.lvb, bytes) => {
                return Ok(None);
            }
            Ok(body) if body.version < lock.lvb.version => return Ok(None),
            Ok(body) => body,
            Err(_) => return Ok(None),
        };
        let is_it = body.kind == FileKind::Layer && body.version.birth == layer.birth;
        if !is_it || body.owner != layer.addr {
            return Err(Error::damaged(at, "it is not the layer that is referred to"));
        }
        Ok(Some(body))
    }
}

/// Grains of an extent that begin below `limit`.
pub(crate) fn blocks_below_limit(index: u64, limit: u64) -> u64 {
    let bytes = limit.saturating_sub(index.saturating_mul(EXTENT)).min(EXTENT);
    match bytes.div_ceil(BLOCK_SIZE) {
        64 => u64::MAX,
        grains => (1 << grains) - 1,
    }
}

/// Runs of set bits: first, and the one behind the last.
fn runs(mut mask: u64) -> impl Iterator<Item = (u64, u64)> {
    std::iter::from_fn(move || {
        let from = mask.trailing_zeros();
        if from == u64::BITS {
            return None;
        }
        let len = (!(mask >> from)).trailing_zeros();
        let to = from + len;
        mask = if to == u64::BITS { 0 } else { mask >> to << to };
        Some((u64::from(from), u64::from(to)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_shows_the_grains_that_begin_below_it() {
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
    fn runs_are_the_set_bits_in_order() {
        let all = |mask| runs(mask).collect::<Vec<_>>();
        assert_eq!(all(0), []);
        assert_eq!(all(u64::MAX), [(0, 64)]);
        assert_eq!(all(1 | 1 << 63), [(0, 1), (63, 64)]);
        assert_eq!(all(0b0110_1110), [(1, 4), (5, 7)]);
    }
}
