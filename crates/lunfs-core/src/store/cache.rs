//! Metadata in memory: decoded blocks with their version and the lock that covers them.
//!
//! Invariants:
//! - A cached block is believed only while its covering lock is held (locks/release.rs drops the
//!   blocks of a lock when it gives the lock away).
//! - Headers and bodies stay as long as their locks. Nodes may go before that, since the map of a
//!   disk in use may be larger than the memory of its host: where the disk has them as they are,
//!   and nobody is changing their object.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use lunfs_format::{Block, BlockNo, Group, Inode, Node, NodeBlock, Version, VolumeId};
use tokio::sync::Notify;

/// Nodes in memory above which some are forgotten. They take about 400 MiB, and have the maps of
/// disks of about 1 TiB.
const NODES_MAX: usize = 32_000;
/// Nodes are forgotten in parts, of which there are so many.
pub(super) const PARTS: u64 = 16;

/// A decoded metadata block.
#[derive(Clone, Debug)]
pub enum Meta {
    /// Header of a group.
    Group(Rc<Group>),
    /// Body of an inode.
    Inode(Rc<Inode>),
    /// Node of a tree.
    Node(Rc<Node>),
}

/// A cached block.
#[derive(Clone, Debug)]
pub struct Cached {
    /// What it holds.
    pub meta: Meta,
    /// The lock that covers it.
    pub lock: BlockNo,
    /// Version of its last image; the next image gets the next one.
    pub version: Version,
}

impl Cached {
    /// The image of this block as it goes to disk.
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
    /// How many of them are bodies, and nodes.
    bodies: usize,
    nodes: usize,
    pub(super) nodes_max: usize,
    /// There are more nodes than that.
    pub(super) crowded: Rc<Notify>,
}

impl Default for Cache {
    fn default() -> Cache {
        Cache {
            blocks: BTreeMap::new(),
            by_lock: BTreeMap::new(),
            bodies: 0,
            nodes: 0,
            nodes_max: NODES_MAX,
            crowded: Rc::default(),
        }
    }
}

impl Cache {
    /// The block at this address.
    pub fn get(&self, at: BlockNo) -> Option<&Cached> {
        self.blocks.get(&at)
    }

    /// Puts a block in place of what was cached there.
    pub fn put(&mut self, at: BlockNo, cached: Cached) {
        self.forget(at);
        self.by_lock.entry(cached.lock).or_default().insert(at);
        match cached.meta {
            Meta::Group(_) => {}
            Meta::Inode(_) => self.bodies += 1,
            Meta::Node(_) => self.nodes += 1,
        }
        self.blocks.insert(at, cached);
        if self.is_crowded() {
            self.crowded.notify_one();
        }
    }

    /// Raises the version of a block for its next image and returns that image's version.
    pub fn next_version(&mut self, at: BlockNo) -> Option<&Cached> {
        let cached = self.blocks.get_mut(&at)?;
        cached.version = cached.version.next();
        Some(cached)
    }

    /// Forgets one block.
    pub fn forget(&mut self, at: BlockNo) {
        if let Some(old) = self.take(at)
            && let Some(set) = self.by_lock.get_mut(&old.lock)
        {
            set.remove(&at);
        }
    }

    /// Forgets everything that this lock covers.
    pub fn forget_lock(&mut self, lock: BlockNo) {
        for at in self.by_lock.remove(&lock).unwrap_or_default() {
            self.take(at);
        }
    }

    fn take(&mut self, at: BlockNo) -> Option<Cached> {
        let old = self.blocks.remove(&at)?;
        match old.meta {
            Meta::Group(_) => {}
            Meta::Inode(_) => self.bodies -= 1,
            Meta::Node(_) => self.nodes -= 1,
        }
        Some(old)
    }

    pub(super) fn locks_with_nodes(&self) -> Vec<BlockNo> {
        // Each covers a body or a header first.
        let large = self.by_lock.iter().filter(|(_, covered)| covered.len() > 1);
        large.map(|(lock, _)| *lock).collect()
    }

    /// Forgets those nodes of a lock that may go; returns how many.
    pub(super) fn forget_nodes(&mut self, lock: BlockNo, may_go: impl Fn(BlockNo) -> bool) -> u64 {
        let Some(covered) = self.by_lock.get(&lock) else { return 0 };
        let is_node = |at: &BlockNo| matches!(self.blocks[at].meta, Meta::Node(_));
        let gone: Vec<BlockNo> =
            covered.iter().copied().filter(|at| may_go(*at) && is_node(at)).collect();
        gone.iter().for_each(|at| self.forget(*at));
        gone.len() as u64
    }

    /// The first cached block of a range.
    pub fn first_in(&self, range: std::ops::Range<BlockNo>) -> Option<BlockNo> {
        self.blocks.range(range).next().map(|(at, _)| *at)
    }

    /// Cached bodies of inodes.
    pub fn bodies(&self) -> usize {
        self.bodies
    }

    pub(super) fn is_crowded(&self) -> bool {
        self.nodes > self.nodes_max
    }

    /// How many parts of the nodes are too much.
    pub(super) fn excess(&self) -> u64 {
        let excess = self.nodes.saturating_sub(self.nodes_max) as u64;
        (excess * PARTS).div_ceil(self.nodes.max(1) as u64)
    }
}
