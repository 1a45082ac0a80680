//! Each layer lists some of those below it, the nearest first: so a stack is read a hundred bodies
//! at a time, and not one after the other.
//!
//! The list is a hint. What it names may be gone or merged by now; a stack is what the references
//! from layer to layer say, and a body that was read ahead serves only where one leads to it.

use std::collections::BTreeMap;

use futures_util::future::{join, join_all};
use lunfs_format::{FileKind, Inode, LayerRef, Node, Tree};

use super::Chains;
use crate::error::Result;
use crate::types::FileId;

/// Layers that one lists at most: what fits beside the map in its body.
const LISTED_MAX: usize = 100;
/// Key of the list among the hints of a layer.
const KEY: &[u8] = b"below";

/// The list of a layer that is to lie above these.
pub(crate) fn encode_hints(below: impl IntoIterator<Item = LayerRef>) -> Tree {
    let value: Vec<u8> = below.into_iter().take(LISTED_MAX).flat_map(LayerRef::encode).collect();
    if value.is_empty() {
        return Tree::Empty;
    }
    Tree::Inline(Node { level: 0, entries: vec![(KEY.into(), value.into())] })
}

/// The layers that one lists.
pub(crate) fn listed(body: &Inode) -> Vec<LayerRef> {
    let Tree::Inline(hints) = &body.xattrs else { return Vec::new() };
    let list = hints.entries.iter().find(|(key, _)| key.as_slice() == KEY);
    match list {
        Some((_, value)) if body.kind == FileKind::Layer => LayerRef::decode_all(value),
        Some(_) | None => Vec::new(),
    }
}

/// Bodies of the layers of one stack that were read ahead.
pub(crate) struct ReadAhead {
    /// What the last one lists.
    listed: Vec<LayerRef>,
    read: BTreeMap<LayerRef, Inode>,
}

impl ReadAhead {
    /// Begins above a stack.
    pub fn new(above: &Inode) -> ReadAhead {
        ReadAhead { listed: listed(above), read: BTreeMap::new() }
    }

    /// The body of the next layer, to which the last one refers.
    pub async fn next(&mut self, chains: &Chains, layer: LayerRef) -> Result<Inode> {
        let body = match self.read.remove(&layer) {
            Some(body) => body,
            None => {
                let others = std::mem::take(&mut self.listed);
                let others = others.into_iter().filter(|other| *other != layer);
                let peeks =
                    join_all(others.map(async |other| (other, chains.peek_layer(other).await)));
                let (body, peeked) = join(chains.read_layer(layer), peeks).await;
                self.read = peeked.into_iter().filter_map(|(id, body)| Some((id, body?))).collect();
                body?
            }
        };
        if body.layer.below.is_some_and(|below| !self.read.contains_key(&below)) {
            self.listed = listed(&body);
        }
        Ok(body)
    }
}

impl Chains {
    /// The body of a layer that may be gone, or being written.
    pub(crate) async fn peek_layer(&self, layer: LayerRef) -> Option<Inode> {
        let held = self.locks.table.find_exact(FileId::from(layer).into());
        if held.is_some_and(|entry| entry.held().is_some()) {
            return Some(self.inodes.current(layer.into()));
        }
        let (lock, bytes) = self.locks.read_inode_lock(layer.addr).await.ok()?;
        let lock = lock.filter(|lock| lock.generation.birth == layer.birth)?;
        self.decode_layer(layer, &lock, &bytes).ok()?
    }
}
