//! Removal: frees empty nodes and merges small ones with a sibling, up to the root.

use std::rc::Rc;

use lunfs_format::{BlockNo, EntryBytes, NODE_CAPACITY, Node, Tree};

use super::walk::{self, PathNode};
use super::{Edits, NodeStoreMut, Planned, find};
use crate::error::Result;

/// A smaller node merges with a sibling if both fit in one block. A quarter, so that the halves of
/// a split do not merge again at once.
const MERGE_BELOW: usize = NODE_CAPACITY / 4;

/// Plans the removal of `key` and the entries that follow in its leaf, `count` in all.
pub(super) async fn plan(
    edits: &mut Edits<'_, impl NodeStoreMut>,
    tree: &Tree,
    inline_max: usize,
    key: &[u8],
    count: usize,
) -> Result<Planned> {
    let root = match tree {
        Tree::Empty => return Ok((None, None)),
        Tree::Inline(root) => return plan_inline(root, key, count),
        Tree::Root(root) => *root,
    };
    let (mut steps, leaf) = walk::descend(edits.store, root, Some(key)).await?;
    let Ok(index) = find(&leaf.node, key) else { return Ok((None, None)) };
    let mut at = leaf.at;
    let mut node = Rc::unwrap_or_clone(leaf.node);
    let old = take(&mut node, index, count);
    while let Some(step) = steps.pop() {
        at = step.visit.at;
        match rebalance(edits, node, step).await? {
            Some(parent) => node = parent,
            None => return Ok((None, Some(old))),
        }
    }
    let root = collapse_root(edits, at, node, inline_max).await?;
    Ok((Some(root), Some(old)))
}

/// Removes entries of a leaf, and returns the value of the first.
fn take(leaf: &mut Node, index: usize, count: usize) -> EntryBytes {
    leaf.entries.drain(index..index + count).next().expect("at least one entry").1
}

fn plan_inline(root: &Node, key: &[u8], count: usize) -> Result<Planned> {
    walk::check_inline(root)?;
    let Ok(index) = find(root, key) else { return Ok((None, None)) };
    let mut root = root.clone();
    let old = take(&mut root, index, count);
    let tree = if root.entries.is_empty() { Tree::Empty } else { Tree::Inline(root) };
    Ok((Some(tree), Some(old)))
}

/// Stores `node`, the changed child at `step`. If it is freed or merged instead, returns the
/// changed parent.
async fn rebalance(
    edits: &mut Edits<'_, impl NodeStoreMut>,
    node: Node,
    mut step: PathNode,
) -> Result<Option<Node>> {
    let index = step.index;
    let at = walk::child_address(&step.visit.node, index);
    if node.entries.is_empty() {
        edits.free(at);
        return Ok(Some(without_child(step, index)));
    }
    if node.encoded_len() >= MERGE_BELOW {
        edits.put(at, node);
        return Ok(None);
    }
    let count = step.visit.node.entries.len();
    let siblings = [index.checked_sub(1), Some(index + 1).filter(|right| *right < count)];
    for sibling in siblings.into_iter().flatten() {
        step.index = sibling;
        let visit = walk::visit_child(edits.store, &step).await?;
        let right = index.max(sibling);
        let separator = &step.visit.node.entries[right].0;
        let merged = if sibling < index {
            merge(&visit.node, separator, &node)
        } else {
            merge(&node, separator, &visit.node)
        };
        if let Some(merged) = merged {
            let (left_at, right_at) = if sibling < index { (visit.at, at) } else { (at, visit.at) };
            edits.put(left_at, merged);
            edits.free(right_at);
            return Ok(Some(without_child(step, right)));
        }
    }
    edits.put(at, node);
    Ok(None)
}

/// Stores the changed root, collapsing levels that have a single child.
async fn collapse_root(
    edits: &mut Edits<'_, impl NodeStoreMut>,
    mut at: BlockNo,
    mut node: Node,
    inline_max: usize,
) -> Result<Tree> {
    let mut is_changed = true;
    while node.level > 0 && node.entries.len() == 1 {
        let child_at = walk::child_address(&node, 0);
        let merged = edits.take(child_at);
        is_changed = merged.is_some();
        let child = match merged {
            Some(child) => child,
            None => {
                let visit = walk::visit_only_child(edits.store, at, &node).await?;
                Rc::unwrap_or_clone(visit.node)
            }
        };
        edits.free(at);
        (at, node) = (child_at, child);
    }
    let is_small = node.level == 0 && node.encoded_len() <= inline_max / 2;
    if node.entries.is_empty() {
        edits.free(at);
        Ok(Tree::Empty)
    } else if is_small {
        edits.free(at);
        Ok(Tree::Inline(node))
    } else {
        if is_changed {
            edits.put(at, node);
        }
        Ok(Tree::Root(at))
    }
}

/// The node of `step` without child `index`. The range of a first child passes to the next.
fn without_child(step: PathNode, index: usize) -> Node {
    let mut node = Rc::unwrap_or_clone(step.visit.node);
    node.entries.remove(index);
    if let Some((first, _)) = node.entries.first_mut() {
        *first = EntryBytes::new();
    }
    node
}

/// Merges two siblings if they fit. `separator` is the key of the right one.
fn merge(left: &Node, separator: &[u8], right: &Node) -> Option<Node> {
    let separator = if left.level == 0 { b"" } else { separator };
    if left.encoded_len() + separator.len() + right.encoded_len() > NODE_CAPACITY {
        return None;
    }
    let mut merged = left.clone();
    merged.entries.extend(right.entries.iter().cloned());
    if left.level > 0 {
        // The right node's first key was empty; its lower bound was in the parent.
        merged.entries[left.entries.len()].0 = separator.into();
    }
    Some(merged)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn siblings_merge_up_to_the_exact_capacity() {
        // Only inner nodes take over the separator.
        for (level, spare, merges) in [(0, 0, true), (1, 3, true), (1, 2, false)] {
            let node = |len: usize| Node {
                level,
                entries: vec![(Default::default(), vec![0; len - 4].into())],
            };
            let merged = merge(&node(2000), b"key", &node(NODE_CAPACITY - 2000 - spare));
            assert_eq!(merged.map(|node| node.encoded_len()), merges.then_some(NODE_CAPACITY));
        }
    }
}
