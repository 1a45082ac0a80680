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
use std::time::Duration;

use futures_util::future::{join_all, select};
use lunfs_format::{Block, BlockNo, Group, Inode, Node, NodeBlock, Version, VolumeId};
use tokio::sync::Notify;

use crate::error::Result;
use crate::volume::Volume;

/// Nodes in memory above which some are forgotten. They take about 400 MiB, and have the maps of
/// disks of about 1 TiB.
const NODES_MAX: usize = 32_000;
/// Nodes are forgotten in parts, of which there are so many.
const PARTS: u64 = 16;
/// Pause between two times, and how long one waits for those who change objects.
const FORGET_PAUSE: Duration = Duration::from_millis(20);
const FORGET_WAIT: Duration = Duration::from_secs(1);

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
    nodes_max: usize,
    /// There are more nodes than that.
    crowded: Rc<Notify>,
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

    fn locks_with_nodes(&self) -> Vec<BlockNo> {
        // Each covers a body or a header first.
        let large = self.by_lock.iter().filter(|(_, covered)| covered.len() > 1);
        large.map(|(lock, _)| *lock).collect()
    }

    /// Forgets those nodes of a lock that may go; returns how many.
    fn forget_nodes(&mut self, lock: BlockNo, may_go: impl Fn(BlockNo) -> bool) -> u64 {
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

    fn is_crowded(&self) -> bool {
        self.nodes > self.nodes_max
    }

    /// How many parts of the nodes are too much.
    fn excess(&self) -> u64 {
        let excess = self.nodes.saturating_sub(self.nodes_max) as u64;
        (excess * PARTS).div_ceil(self.nodes.max(1) as u64)
    }
}

impl Volume {
    /// Keeps fewer nodes of trees in memory: for who looks for what may happen when they are read
    /// again, which takes disks of many TiB otherwise.
    pub fn limit_nodes(&self, max: usize) {
        self.cache.borrow_mut().nodes_max = max;
    }

    /// Forgets nodes while there are too many.
    pub(crate) async fn forget_loop(&self) -> Result<()> {
        let crowded = self.cache.borrow().crowded.clone();
        let mut first = 0;
        loop {
            while !self.cache.borrow().is_crowded() {
                crowded.notified().await;
            }
            // Which ones does not matter much: what is used often comes back with one read.
            let count = self.cache.borrow().excess();
            let is_due = |at: BlockNo| (at.0 + first) % PARTS < count;
            let all = self.cache.borrow().locks_with_nodes();
            let all = all.into_iter().map(|lock| self.forget_some(lock, is_due));
            // One object that is changed for long does not keep the nodes of the others here.
            select(join_all(all), self.device.sleep(FORGET_WAIT)).await;
            self.device.sleep(FORGET_PAUSE).await;
            first = (first + PARTS - count) % PARTS;
        }
    }

    /// Forgets some of the nodes that a lock covers.
    async fn forget_some(&self, lock: BlockNo, is_due: impl Fn(BlockNo) -> bool) {
        let Some(entry) = self.locks.get(lock) else { return };
        // Who changes an object has its write guard until the journal has the change, and needs
        // until then what he has read of it.
        let Some(_guard) = entry.read().await else { return };
        // Of what is not in place yet the disk has an older image.
        let journal = self.journal();
        let may_go = |at: BlockNo| is_due(at) && journal.is_in_place(at);
        let gone = self.cache.borrow_mut().forget_nodes(lock, may_go);
        self.device.count(|c| c.nodes_forgotten += gone);
    }
}
