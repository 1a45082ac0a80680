//! Encodes the objects and groups that have changed.
//!
//! A changed tree is built anew from full nodes, so it fits the blocks that it gives up. Only the
//! intact leaves of maps stay where they are.

use std::ops::Range;

use lunfs_core::env::Rng;
use lunfs_core::offline::{free_lock, lock_block};
use lunfs_core::{Error, Result};
use lunfs_format::{
    BLOCK, BlockNo, Content, Entry, EntryBytes, Group, INLINE_AREA, INLINE_HEADER, LockObject, Lvb,
    NODE_CAPACITY, Node, NodeBlock, Tree, Version, is_blank, stored_checksum,
};

use super::Model;
use super::object::{Leaf, Object, block, pair};
use crate::content::EXTENT;
use crate::groups::RESERVED_BLOCKS;
use crate::report::Repair;

/// Hosts keep trees of this size in the inode, whatever else it has.
const INLINE_MAX: usize = 900;

/// A node of a new tree.
enum Piece {
    /// A leaf that stays, after its first key.
    Kept(EntryBytes, BlockNo),
    New(Vec<Entry>),
}

impl Model<'_> {
    pub(super) async fn encode(&mut self, rng: &dyn Rng) -> Result<()> {
        assert!(self.result.blocks.is_empty(), "no block is encoded before all claims are decided");
        assert!(self.unproven.is_empty(), "unproven entries get a disk before space is freed");
        let logs = self.objects.values().filter_map(Object::flush_log_blocks);
        let used = self.objects.values().flat_map(kept).chain(logs);
        self.space.spare = self.space.all.clone().without(used);
        // A stale reference must not find a valid inode in free space.
        for at in self.erased.iter().flat_map(|at| pair(*at)).map(BlockNo) {
            if self.space.spare.covers(&block(at)) {
                self.result.blocks.insert(at, vec![0; BLOCK]);
            }
        }
        for at in self.objects.keys().copied().collect::<Vec<_>>() {
            self.encode_object(at, rng).await?;
        }
        for blocks in self.space.all.clone().iter() {
            self.encode_group(&blocks, rng);
        }
        Ok(())
    }

    async fn encode_object(&mut self, at: BlockNo, rng: &dyn Rng) -> Result<()> {
        let object = &self.objects[&at];
        assert_eq!(object.inode.owner, at, "an inode is written behind its own lock");
        assert!(!self.space.spare.overlaps(&pair(at)), "R12: an inode lies in no free block");
        let mut inode = object.inode.clone();
        inode.blocks = kept(object).skip(1).map(|run| run.end - run.start).sum();
        let xattrs = object.xattrs.is_changed.then(|| split(object.xattrs.list()));
        let content = self.new_content(object).await?;
        if xattrs.is_none() && content.is_none() && object.stored.as_ref() == Some(&inode) {
            return Ok(());
        }
        let name = match inode.layer.disk.filter(|disk| self.file(*disk).is_some()) {
            Some(disk) => format!("the layer {at} of {}", self.path(disk.addr)),
            None if object.is_layer() => format!("the layer {at}"),
            None if object.is_orphan_list => format!("the orphan list {at}"),
            None => self.path(at),
        };
        if inode.version.birth != self.source.new_version() {
            self.result.repairs.push(Repair::Object { name });
        }
        // Room for the address of a root, in place of each tree that is built.
        inode.xattrs = if xattrs.is_some() { Tree::Root(at) } else { inode.xattrs };
        if let Some(leaves) = content {
            inode.content = Content::Empty;
            let room = INLINE_AREA.saturating_sub(inode.area_used());
            inode.content = Content::Tree(self.build(at, leaves, room, &mut inode.blocks)?);
        }
        if let Some(leaves) = xattrs {
            let room = INLINE_AREA.saturating_sub(inode.area_used());
            inode.xattrs = self.build(at, leaves, room, &mut inode.blocks)?;
        }
        if !inode.fits() {
            return Err(Error::damaged(at.plus(1), "its trees do not fit"));
        }
        inode.version.count = self.source.new_version();
        let bytes = inode.encode(self.media.volume(), at.plus(1));
        self.put_locked(at, LockObject::Inode, inode.version, &bytes[..], rng);
        Ok(())
    }

    /// The leaves of its content, if that has changed.
    async fn new_content(&self, object: &Object) -> Result<Option<Vec<Piece>>> {
        if matches!(object.inode.content, Content::Bytes(_)) && object.map.leaves.is_empty() {
            return Ok(None);
        }
        if !object.has_map() {
            return Ok(object.table.is_changed.then(|| split(object.table.list())));
        }
        let mut leaves: Vec<_> =
            object.map.leaves.iter().filter(|_| object.map.is_changed).collect();
        leaves.sort_by_key(|leaf| leaf.keys.start);
        let mut pieces = Vec::new();
        for leaf in leaves {
            let first = (leaf.keys.start / EXTENT).to_be_bytes();
            match leaf.at().filter(|_| !object.map.is_moved) {
                Some(at) => pieces.push(Piece::Kept(first[..].into(), at)),
                None => pieces.extend(split(self.source.entries(leaf).await?)),
            }
        }
        Ok(object.map.is_changed.then_some(pieces))
    }

    /// Builds a tree over sorted leaves, and adds its new nodes to `blocks`.
    fn build(
        &mut self,
        owner: BlockNo,
        mut row: Vec<Piece>,
        room: usize,
        blocks: &mut u64,
    ) -> Result<Tree> {
        if let [Piece::New(entries)] = &row[..] {
            let leaf = Node { level: 0, entries: entries.clone() };
            if INLINE_HEADER + leaf.encoded_len() <= room.min(INLINE_MAX) {
                return Ok(Tree::Inline(leaf));
            }
        }
        let mut level = 0;
        // Each node takes two entries at least, so the rows shrink.
        loop {
            let mut above = Vec::new();
            for piece in row {
                above.push(match piece {
                    Piece::Kept(first, at) => (first, at),
                    Piece::New(entries) => {
                        *blocks += 1;
                        let (first, _) = &entries[0];
                        (first.clone(), self.put_node(owner, Node { level, entries })?)
                    }
                });
            }
            if above.len() <= 1 {
                return Ok(above.first().map_or(Tree::Empty, |(_, at)| Tree::Root(*at)));
            }
            let entries = above.into_iter().map(|(key, at)| (key, at.0.to_le_bytes()[..].into()));
            (row, level) = (split(entries.collect()), level + 1);
        }
    }

    fn put_node(&mut self, owner: BlockNo, mut node: Node) -> Result<BlockNo> {
        if node.level > 0 {
            let (first, _) = &mut node.entries[0];
            *first = EntryBytes::new();
        }
        let at = self.allocate(1)?;
        let version = Version { birth: self.source.new_version(), count: 1 };
        let bytes = NodeBlock { version, owner, node }.encode(self.media.volume(), at);
        let replaced = self.result.blocks.insert(at, bytes.to_vec());
        assert!(replaced.is_none_or(|old| is_blank(&old)), "R12: a new node has its own block");
        Ok(at)
    }

    /// `blocks` are the allocatable ones of a group.
    fn encode_group(&mut self, blocks: &Range<u64>, rng: &dyn Rng) {
        let (group, geometry) = (self.group_of(blocks.start), self.media.geometry);
        let space = &self.space;
        let at = geometry.group_start(group);
        let whole = at.0 + RESERVED_BLOCKS..geometry.group_start(group + 1).0;
        assert_eq!(*blocks, whole, "a bitmap covers its group, and frees neither lock nor header");
        let is_same = space.spare.within(blocks).eq(space.free.within(blocks));
        let is_right = is_same && self.is_trusted(blocks.start);
        if is_right && !space.touched.contains(&group) {
            return;
        }
        let version = Version { birth: 0, count: self.source.new_version() };
        let mut header = Group { version, owner: at, ..Group::new(group, geometry.group_blocks) };
        header.bitmap.set_run(0, geometry.group_blocks, true);
        for run in space.spare.within(blocks) {
            header.bitmap.set_run((run.start - at.0) as u32, (run.end - run.start) as u32, false);
        }
        let before = space.free.within(blocks).map(|run| (run.end - run.start) as u32).sum();
        let before = self.is_trusted(blocks.start).then_some(before);
        let free = header.bitmap.count_free();
        self.result.repairs.push(Repair::Space { group, before, free });
        let bytes = header.encode(self.media.volume(), at.plus(1));
        self.put_locked(at, LockObject::Group, version, &bytes[..], rng);
    }

    /// Adds a protected block, and a free lock for it.
    fn put_locked(
        &mut self,
        at: BlockNo,
        object: LockObject,
        version: Version,
        bytes: &[u8],
        rng: &dyn Rng,
    ) {
        assert_eq!(bytes.len(), BLOCK, "a lock protects one block");
        let is_new = version.count == self.source.new_version();
        assert!(is_new, "R7: no journal has an image that replay would put over a repaired block");
        let lvb = Lvb { version, checksum: stored_checksum(bytes) };
        let mut lock = free_lock(object, version.birth, lvb, 0, rng.next());
        lock.generation = version;
        self.result.blocks.insert(at, lock_block(self.media.volume(), at, &lock));
        self.result.blocks.insert(at.plus(1), bytes.to_vec());
    }
}

/// The blocks that an object keeps, beginning with its own.
fn kept(object: &Object) -> impl Iterator<Item = Range<u64>> {
    let tables = [&object.table, &object.xattrs].into_iter().filter(|table| !table.is_changed);
    let nodes = tables.flat_map(|table| table.nodes.iter().copied());
    let inner = object.map.inner.iter().copied().filter(|_| !object.map.is_changed);
    let leaves = object.map.leaves.iter().filter_map(Leaf::at).filter(|_| !object.map.is_moved);
    let nodes = nodes.chain(inner).chain(leaves);
    [pair(object.inode.owner)].into_iter().chain(nodes.map(block)).chain(object.map.runs())
}

/// Divides a row into full nodes.
fn split(entries: Vec<Entry>) -> Vec<Piece> {
    let (mut nodes, mut room): (Vec<Vec<Entry>>, _) = (Vec::new(), 0);
    for entry in entries {
        let (key, value) = &entry;
        let len = 4 + key.len() + value.len();
        match nodes.last_mut().filter(|_| len <= room) {
            Some(node) => node.push(entry),
            None => {
                nodes.push(vec![entry]);
                room = NODE_CAPACITY;
            }
        }
        room -= len;
    }
    nodes.into_iter().map(Piece::New).collect()
}
