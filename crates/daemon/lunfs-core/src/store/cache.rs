//! The metadata cache: decoded blocks with their version and covering lock.
//!
//! Invariants:
//! - A block is valid only while its lock is held; a release drops the lock's blocks.
//! - Group headers and inodes stay cached as long as their locks are held.
//! - Tree nodes may be evicted earlier, because a disk's map can exceed the host's memory, but only
//!   if they are checkpointed and no task is changing their object.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use lunfs_format::{Block, BlockNo, Group, Inode, Node, NodeBlock, Version, VolumeId};
use tokio::sync::Notify;

/// The eviction threshold. This many nodes take about 400 MiB and map about 1 TiB.
const NODES_MAX: usize = 32_000;
/// Nodes are partitioned by address into this many parts for eviction.
pub(super) const PARTS: u64 = 16;

/// A decoded metadata block.
#[derive(Clone, Debug)]
pub enum Meta {
    /// Header of a group.
    Group(Rc<Group>),
    /// An inode.
    Inode(Rc<Inode>),
    /// Node of a tree.
    Node(Rc<Node>),
}

/// A cached block.
#[derive(Clone, Debug)]
pub struct Cached {
    /// The decoded contents.
    pub meta: Meta,
    /// The lock that covers it.
    pub lock: BlockNo,
    /// Version of its last image; the next image gets the next one.
    pub version: Version,
}

impl Cached {
    /// Encodes the block's on-disk image.
    pub fn encode(&self, volume: VolumeId, at: BlockNo) -> Box<Block> {
        match &self.meta {
            Meta::Group(group) => {
                let mut image = Group::clone(group);
                (image.version, image.owner) = (self.version, self.lock);
                image.encode(volume, at)
            }
            Meta::Inode(inode) => {
                let mut image = Inode::clone(inode);
                (image.version, image.owner) = (self.version, self.lock);
                image.encode(volume, at)
            }
            Meta::Node(node) => {
                NodeBlock { version: self.version, owner: self.lock, node: Node::clone(node) }
                    .encode(volume, at)
            }
        }
    }
}

/// The cached blocks of all locks held.
pub struct Cache {
    blocks: BTreeMap<BlockNo, Cached>,
    by_lock: BTreeMap<BlockNo, BTreeSet<BlockNo>>,
    /// Numbers of cached inodes and nodes.
    inodes: usize,
    nodes: usize,
    pub(super) nodes_max: usize,
    /// Notified when `nodes_max` is exceeded.
    pub(super) over_limit: Rc<Notify>,
}

impl Default for Cache {
    fn default() -> Cache {
        Cache {
            blocks: BTreeMap::new(),
            by_lock: BTreeMap::new(),
            inodes: 0,
            nodes: 0,
            nodes_max: NODES_MAX,
            over_limit: Rc::default(),
        }
    }
}

impl Cache {
    /// The block at this address.
    pub fn get(&self, at: BlockNo) -> Option<&Cached> {
        self.blocks.get(&at)
    }

    /// Inserts or replaces a block.
    pub fn put(&mut self, at: BlockNo, cached: Cached) {
        self.forget(at);
        self.by_lock.entry(cached.lock).or_default().insert(at);
        match cached.meta {
            Meta::Group(_) => {}
            Meta::Inode(_) => self.inodes += 1,
            Meta::Node(_) => self.nodes += 1,
        }
        self.blocks.insert(at, cached);
        if self.is_over_limit() {
            self.over_limit.notify_one();
        }
    }

    /// Raises the version of a block for its next image and returns the block.
    pub fn next_version(&mut self, at: BlockNo) -> Option<&Cached> {
        let cached = self.blocks.get_mut(&at)?;
        cached.version = cached.version.next();
        Some(cached)
    }

    /// Drops one block.
    pub fn forget(&mut self, at: BlockNo) {
        if let Some(old) = self.take(at)
            && let Some(set) = self.by_lock.get_mut(&old.lock)
        {
            set.remove(&at);
        }
    }

    /// Drops all blocks under a lock.
    pub fn forget_lock(&mut self, lock: BlockNo) {
        for at in self.by_lock.remove(&lock).unwrap_or_default() {
            self.take(at);
        }
    }

    fn take(&mut self, at: BlockNo) -> Option<Cached> {
        let old = self.blocks.remove(&at)?;
        match old.meta {
            Meta::Group(_) => {}
            Meta::Inode(_) => self.inodes -= 1,
            Meta::Node(_) => self.nodes -= 1,
        }
        Some(old)
    }

    pub(super) fn locks_with_nodes(&self) -> Vec<BlockNo> {
        // Every lock covers one inode or group header; any further block is a node.
        let large = self.by_lock.iter().filter(|(_, covered)| covered.len() > 1);
        large.map(|(lock, _)| *lock).collect()
    }

    /// The number of blocks under a lock.
    pub(super) fn count_under(&self, lock: BlockNo) -> usize {
        self.by_lock.get(&lock).map_or(0, BTreeSet::len)
    }

    /// Evicts the nodes under `lock` that the predicate selects; returns how many.
    pub(super) fn evict_nodes(
        &mut self,
        lock: BlockNo,
        is_evictable: impl Fn(BlockNo) -> bool,
    ) -> u64 {
        let Some(covered) = self.by_lock.get(&lock) else { return 0 };
        let is_node = |at: &BlockNo| matches!(self.blocks[at].meta, Meta::Node(_));
        let victims: Vec<BlockNo> =
            covered.iter().copied().filter(|at| is_evictable(*at) && is_node(at)).collect();
        victims.iter().for_each(|at| self.forget(*at));
        victims.len() as u64
    }

    /// The first cached block of a range.
    pub fn first_in(&self, range: std::ops::Range<BlockNo>) -> Option<BlockNo> {
        self.blocks.range(range).next().map(|(at, _)| *at)
    }

    /// The number of cached inodes.
    pub fn inodes(&self) -> usize {
        self.inodes
    }

    pub(super) fn is_over_limit(&self) -> bool {
        self.nodes > self.nodes_max
    }

    /// The number of parts to evict.
    pub(super) fn excess(&self) -> u64 {
        let excess = self.nodes.saturating_sub(self.nodes_max) as u64;
        (excess * PARTS).div_ceil(self.nodes.max(1) as u64)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn eviction_is_woken_only_above_the_limit() {
        let mut cache = Cache { nodes_max: 2, ..Cache::default() };
        let (lock, version) = (BlockNo(1), Version::default());
        for (at, is_over) in [(10, false), (11, false), (11, false), (12, true)] {
            cache.put(BlockNo(at), Cached { meta: Meta::Node(Rc::default()), lock, version });
            assert_eq!(cache.over_limit.notified().now_or_never().is_some(), is_over, "{at}");
        }
        assert_eq!(cache.evict_nodes(lock, |at| at == BlockNo(11)), 1);
        assert!(!cache.is_over_limit());
    }

    #[test]
    fn the_parts_to_evict_cover_the_excess() {
        for (nodes, parts) in [(0, 0), (100, 0), (101, 1), (200, PARTS / 2), (10_000, PARTS)] {
            assert_eq!(Cache { nodes, nodes_max: 100, ..Cache::default() }.excess(), parts);
        }
    }
}
