//! Walks a B+tree breadth first.
//!
//! Invariant: each block is read once per tree, so the walk terminates on any input.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use lunfs_core::Result;
use lunfs_format::{BlockNo, EntryBytes, NODE_CAPACITY, Node, NodeBlock, Tree};

use super::media::{Media, PARALLEL};

/// Maximum height of a tree.
const LEVELS_MAX: u16 = 12;
/// Bytes that an entry may take, so that two fit in each node.
const ENTRY_MAX: usize = NODE_CAPACITY / 2;

/// A key and its value.
pub(super) use lunfs_format::Entry;

/// The result of walking a tree.
#[derive(Default)]
pub(super) struct TreeScan {
    /// Blocks of its nodes.
    pub nodes: Vec<BlockNo>,
    /// The leaf entries in order, unless they were streamed.
    pub entries: Vec<Entry>,
    /// Faults and their blocks.
    pub faults: Vec<(BlockNo, String)>,
    /// Nodes were skipped, so entries are missing.
    pub is_partial: bool,
}

/// The address, level and key range that a parent specifies for a node.
pub(super) struct NodeSpec {
    pub at: BlockNo,
    /// `None`: the root, which has any level.
    pub level: Option<u16>,
    /// Inclusive lower bound of the keys.
    pub lower: EntryBytes,
    /// Exclusive upper bound.
    pub upper: Option<EntryBytes>,
}

/// Reads all of a tree whose object has its lock at `owner`.
pub(super) async fn read(media: &Media<'_>, owner: BlockNo, tree: &Tree) -> Result<TreeScan> {
    let mut entries = Vec::new();
    let found = read_leaves(media, owner, tree, |leaf| entries.extend(leaf)).await?;
    Ok(TreeScan { entries, ..found })
}

/// Like [`read`], but streams the entries of each leaf to `each`.
pub(super) async fn read_leaves(
    media: &Media<'_>,
    owner: BlockNo,
    tree: &Tree,
    mut each: impl FnMut(Vec<Entry>),
) -> Result<TreeScan> {
    let mut found = TreeScan::default();
    let inode = owner.plus(1);
    match tree {
        Tree::Empty => {}
        Tree::Inline(root) if root.level > 0 => {
            found.skip_subtree(inode, "the tree's root lies in the inode and is not a leaf");
        }
        Tree::Inline(root) => {
            found.validate(root, &NodeSpec::of_root(inode));
            each(root.entries.clone());
        }
        Tree::Root(root) => found.walk_levels(media, owner, *root, each).await?,
    }
    Ok(found)
}

impl NodeSpec {
    pub fn of_root(at: BlockNo) -> NodeSpec {
        NodeSpec { at, level: None, lower: EntryBytes::new(), upper: None }
    }

    /// Where the children of a node are expected.
    pub fn children<'a>(&'a self, node: &'a Node) -> impl Iterator<Item = NodeSpec> + 'a {
        node.entries.iter().enumerate().map(|(index, (key, value))| NodeSpec {
            // Decoding proved the length.
            at: BlockNo(value.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))),
            level: node.level.checked_sub(1),
            lower: if index == 0 { self.lower.clone() } else { key.clone() },
            upper: node
                .entries
                .get(index + 1)
                .map_or_else(|| self.upper.clone(), |(next, _)| Some(next.clone())),
        })
    }
}

impl TreeScan {
    fn skip_subtree(&mut self, at: BlockNo, why: &str) {
        self.faults.push((at, format!("{why}; its subtree is lost")));
        self.is_partial = true;
    }

    async fn walk_levels(
        &mut self,
        media: &Media<'_>,
        owner: BlockNo,
        root: BlockNo,
        mut each: impl FnMut(Vec<Entry>),
    ) -> Result<()> {
        let mut seen = BTreeSet::new();
        let mut row = vec![NodeSpec::of_root(root)];
        while !row.is_empty() {
            let row_now = std::mem::take(&mut row);
            let specs: Vec<NodeSpec> =
                row_now.into_iter().filter(|spec| self.accept(media, spec, &mut seen)).collect();
            for specs in specs.chunks(PARALLEL) {
                let reads = specs.iter().map(|spec| media.blocks(spec.at, 1));
                for (spec, bytes) in specs.iter().zip(join_all(reads).await) {
                    let block = NodeBlock::decode(&bytes?, media.volume(), spec.at);
                    let block =
                        block.map_err(|why| format!("a node of its tree is damaged: {why}"));
                    match block.and_then(|block| spec.validate(block, owner)) {
                        Err(why) => self.skip_subtree(spec.at, &why),
                        Ok(node) => {
                            self.validate(&node, spec);
                            if node.level > 0 {
                                row.extend(spec.children(&node));
                            } else {
                                each(node.entries);
                            }
                        }
                    }
                }
            }
        }
        Ok(())
    }

    /// Accepts a node address that lies within a group and has not been visited.
    fn accept(&mut self, media: &Media<'_>, spec: &NodeSpec, seen: &mut BTreeSet<BlockNo>) -> bool {
        if media.geometry.group_of(spec.at).is_none() {
            self.skip_subtree(spec.at, "a node of its tree lies outside of all groups");
            return false;
        }
        if !seen.insert(spec.at) {
            self.skip_subtree(spec.at, "its tree leads to one node twice");
            return false;
        }
        self.nodes.push(spec.at);
        true
    }

    /// Reports faults that leave a node usable.
    fn validate(&mut self, node: &Node, spec: &NodeSpec) {
        let faults = spec.faults(node).into_iter();
        self.faults.extend(faults.map(|why| (spec.at, format!("a node of its tree {why}"))));
    }
}

pub(super) fn is_too_long(entry: &Entry) -> bool {
    let (key, value) = entry;
    4 + key.len() + value.len().max(8) > ENTRY_MAX
}

impl NodeSpec {
    /// The faults that leave a node usable.
    pub fn faults(&self, node: &Node) -> Vec<&'static str> {
        let mut faults = Vec::new();
        if node.entries.iter().any(is_too_long) {
            faults.push("has an entry that is too long");
        }
        // The first key of an inner node is empty and stands for the lower bound.
        let keys = node.entries.iter().skip(usize::from(node.level > 0)).map(|(key, _)| key);
        let is_below = |key: &EntryBytes| match node.level {
            0 => *key < self.lower,
            _ => *key <= self.lower,
        };
        if keys.clone().any(is_below) {
            faults.push("has a key below its range: it cannot be found");
        }
        if keys.clone().any(|key| self.upper.as_ref().is_some_and(|upper| key >= upper)) {
            faults.push("has a key above its range: it cannot be found");
        }
        faults
    }

    /// Checks the owner and level of a node, and that it is not empty.
    pub fn validate(&self, block: NodeBlock, owner: BlockNo) -> std::result::Result<Node, String> {
        if block.owner != owner {
            return Err(format!("a node of its tree belongs to the lock in block {}", block.owner));
        }
        let level = block.node.level;
        if block.node.entries.is_empty() {
            return Err("a node of its tree has no entries".into());
        }
        match self.level {
            None if level >= LEVELS_MAX => Err(format!("the root of its tree is at level {level}")),
            Some(expected) if level != expected => {
                Err(format!("a node of its tree is at level {level}, not {expected}"))
            }
            None | Some(_) => Ok(block.node),
        }
    }
}
