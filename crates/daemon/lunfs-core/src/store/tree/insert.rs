//! Insertion: adds the entry to its leaf and splits overflowing nodes, up to a new root.

use std::mem;
use std::rc::Rc;

use lunfs_format::{BlockNo, EntryBytes, NODE_CAPACITY, Node, Tree};

use super::walk::{self, PathNode};
use super::{DEPTH_MAX, ENTRY_MAX, Edits, Entry, NodeStoreMut, Planned, entry_len, find};
use crate::error::{Error, Kind, Result};

/// Plans an insertion.
pub(super) async fn plan(
    edits: &mut Edits<'_, impl NodeStoreMut>,
    tree: &Tree,
    inline_max: usize,
    key: &[u8],
    value: &[u8],
) -> Result<Planned> {
    let mut leaf = match tree {
        Tree::Empty => Node::default(),
        Tree::Inline(root) => {
            walk::check_inline(root)?;
            root.clone()
        }
        Tree::Root(root) => {
            let (steps, leaf) = walk::descend(edits.store, *root, Some(key)).await?;
            // Only a split can fail.
            if leaf.node.encoded_len() + entry_len(key, value) <= NODE_CAPACITY {
                edits.store.release_for_put(leaf.at);
            }
            let mut node = Rc::unwrap_or_clone(leaf.node);
            let (index, old) = set(&mut node, key, value);
            return Ok((put_or_split(edits, steps, leaf.at, node, index).await?, old));
        }
    };
    let (index, old) = set(&mut leaf, key, value);
    if leaf.encoded_len() <= inline_max.min(NODE_CAPACITY) {
        return Ok((Some(Tree::Inline(leaf)), old));
    }
    let at = edits.allocate().await?;
    let grown = put_or_split(edits, Vec::new(), at, leaf, index).await?;
    Ok((grown.or(Some(Tree::Root(at))), old))
}

/// Inserts as many of the first `entries` as fit between two keys of a leaf without a split.
/// Returns their number.
pub(super) async fn insert_into_leaf(
    store: &mut impl NodeStoreMut,
    tree: &Tree,
    entries: &[Entry],
) -> Result<usize> {
    let (Tree::Root(root), [(first, _), ..]) = (tree, entries) else { return Ok(0) };
    let (steps, leaf) = walk::descend(store, *root, Some(first)).await?;
    let Err(index) = find(&leaf.node, first) else { return Ok(0) };
    let next = leaf.node.entries.get(index).map(|(key, _)| key.as_slice());
    let next = next.or_else(|| walk::next_key(&steps));
    let mut len = leaf.node.encoded_len();
    let fits = |(key, value): &&Entry| {
        assert!(entry_len(key, value) <= ENTRY_MAX, "an entry must fit twice in a node");
        len += entry_len(key, value);
        len <= NODE_CAPACITY && next.is_none_or(|next| key.as_slice() < next)
    };
    let count = entries.iter().take_while(fits).count();
    if count > 0 {
        let (before, after) = leaf.node.entries.split_at(index);
        let entries = [before, &entries[..count], after].concat();
        store.put(leaf.at, Node { level: 0, entries });
    }
    Ok(count)
}

/// Puts a node that got a new entry at `index`. As long as one is too long, it splits and its
/// parent gets a new entry. Returns the new root if the root split.
async fn put_or_split(
    edits: &mut Edits<'_, impl NodeStoreMut>,
    mut steps: Vec<PathNode>,
    mut at: BlockNo,
    mut node: Node,
    mut index: usize,
) -> Result<Option<Tree>> {
    while let Some((separator, right)) = split(&mut node, index) {
        let level = node.level;
        let right_at = edits.allocate().await?;
        edits.put(at, node);
        edits.put(right_at, right);
        let Some(step) = steps.pop() else {
            let children = vec![child(EntryBytes::new(), at), child(separator, right_at)];
            return grow(edits, Node { level: level + 1, entries: children }).await.map(Some);
        };
        at = step.visit.at;
        node = Rc::unwrap_or_clone(step.visit.node);
        index = step.index + 1;
        node.entries.insert(index, child(separator, right_at));
    }
    edits.put(at, node);
    Ok(None)
}

/// Puts a new root above the one that split.
async fn grow(edits: &mut Edits<'_, impl NodeStoreMut>, root: Node) -> Result<Tree> {
    if root.level >= DEPTH_MAX {
        return Err(Error::new(Kind::NoSpace, "a tree has reached its maximum depth"));
    }
    let at = edits.allocate().await?;
    edits.put(at, root);
    Ok(Tree::Root(at))
}

/// Inserts or replaces an entry of a leaf; returns where it is and the old value.
fn set(leaf: &mut Node, key: &[u8], value: &[u8]) -> (usize, Option<EntryBytes>) {
    match find(leaf, key) {
        Ok(index) => {
            let old = mem::replace(&mut leaf.entries[index].1, value.into());
            (index, Some(old))
        }
        Err(index) => {
            leaf.entries.insert(index, (key.into(), value.into()));
            (index, None)
        }
    }
}

/// An entry of an inner node.
fn child(key: EntryBytes, at: BlockNo) -> Entry {
    (key, at.0.to_le_bytes()[..].into())
}

/// Splits a node if its new entry at `index` overflows it. Returns the separator and the right
/// half.
fn split(node: &mut Node, index: usize) -> Option<(EntryBytes, Node)> {
    if node.encoded_len() <= NODE_CAPACITY {
        return None;
    }
    // An append moves only the new entry, so sequential insertion fills its nodes.
    let at_end = index + 1 == node.entries.len();
    let cut = if at_end { index } else { balanced_cut(node) };
    let mut right = Node { level: node.level, entries: node.entries.split_off(cut) };
    let first = &mut right.entries[0].0;
    let separator =
        if node.level == 0 { separator(&node.entries[cut - 1].0, first) } else { mem::take(first) };
    Some((separator, right))
}

/// The split index that minimises the larger half.
fn balanced_cut(node: &Node) -> usize {
    let total = node.encoded_len();
    let mut left = 0;
    for (index, (key, value)) in node.entries.iter().enumerate() {
        let with = left + 4 + key.len() + value.len();
        if with * 2 >= total {
            // This entry straddles the middle: cut before or after it.
            let shorter_without = total - left <= with;
            return if shorter_without && index > 0 { index } else { index + 1 };
        }
        left = with;
    }
    unreachable!("the middle of a node lies in one of its entries");
}

/// The shortest key above `left` and not above `right`.
fn separator(left: &[u8], right: &[u8]) -> EntryBytes {
    let common = left.iter().zip(right).take_while(|(a, b)| a == b).count();
    right[..=common].into()
}
