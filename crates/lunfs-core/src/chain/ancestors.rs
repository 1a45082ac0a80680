//! Read-ahead for backing chains. Each layer lists its nearest ancestors, so that a chain is read a
//! hundred inodes at a time.
//!
//! The list is a hint: a listed layer may have been freed or merged. The references between layers
//! define the chain, and a prefetched inode is used only if a reference leads to it.

use std::collections::BTreeMap;

use futures_util::future::{join, join_all};
use lunfs_format::{FileKind, Inode, LayerRef, Node, Tree};

use super::Chains;
use crate::error::Result;
use crate::types::FileId;

/// Maximum length of the list, which shares the inode with the inline map.
const LISTED_MAX: usize = 100;
/// Key of the list among the hints of a layer.
const KEY: &[u8] = b"below";

/// Encodes the ancestor list of a new layer, nearest first.
pub(crate) fn encode_hints(below: impl IntoIterator<Item = LayerRef>) -> Tree {
    let value: Vec<u8> = below.into_iter().take(LISTED_MAX).flat_map(LayerRef::encode).collect();
    if value.is_empty() {
        return Tree::Empty;
    }
    Tree::Inline(Node { level: 0, entries: vec![(KEY.into(), value.into())] })
}

/// Decodes the ancestor list of a layer.
pub(crate) fn listed(inode: &Inode) -> Vec<LayerRef> {
    let Tree::Inline(hints) = &inode.xattrs else { return Vec::new() };
    let list = hints.entries.iter().find(|(key, _)| key.as_slice() == KEY);
    match list {
        Some((_, value)) if inode.kind == FileKind::Layer => LayerRef::decode_all(value),
        Some(_) | None => Vec::new(),
    }
}

/// Prefetched inodes of one chain.
pub(crate) struct ReadAhead {
    /// The ancestors to prefetch on the next miss.
    listed: Vec<LayerRef>,
    read: BTreeMap<LayerRef, Inode>,
}

impl ReadAhead {
    /// Starts at the inode that references the chain.
    pub fn new(above: &Inode) -> ReadAhead {
        ReadAhead { listed: listed(above), read: BTreeMap::new() }
    }

    /// Returns the inode of `layer`, which the previous layer references.
    pub async fn next(&mut self, chains: &Chains, layer: LayerRef) -> Result<Inode> {
        let inode = match self.read.remove(&layer) {
            Some(inode) => inode,
            None => {
                let others = std::mem::take(&mut self.listed);
                let others = others.into_iter().filter(|other| *other != layer);
                let peeks =
                    join_all(others.map(async |other| (other, chains.peek_layer(other).await)));
                let (inode, peeked) = join(chains.read_layer(layer), peeks).await;
                self.read =
                    peeked.into_iter().filter_map(|(id, inode)| Some((id, inode?))).collect();
                inode?
            }
        };
        if inode.layer.below.is_some_and(|below| !self.read.contains_key(&below)) {
            self.listed = listed(&inode);
        }
        Ok(inode)
    }
}

impl Chains {
    /// Reads a layer's inode once, without locking. `None` if it is freed, torn or unreadable.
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
