//! Read-ahead for backing chains. Each layer lists its nearest ancestors, so that a chain is read a
//! hundred inodes at a time.
//!
//! The list is a hint: a listed layer may have been freed or merged. The references between layers
//! define the chain, and a prefetched inode is used only if a reference leads to it.
//!
//! A second hint has the blocks below the layer, so that `stat` need not read the chain.

use std::collections::BTreeMap;

use futures_util::future::{join, join_all};
use lunfs_format::{EXTENT_BLOCKS, Inode, LayerRef, Node, Tree};

use super::Chains;
use crate::error::Result;
use crate::inode::map::EXTENT;
use crate::types::FileId;

/// Maximum length of the list, which shares the inode with the inline map.
const LISTED_MAX: usize = 100;
/// A map of whole extents has a node for this many blocks at least.
const MAP_PART: u64 = 1024;
/// Key of the list among the hints of a layer.
const KEY: &[u8] = b"below";

/// Key of the blocks below.
const INHERITED_KEY: &[u8] = b"blocks";

/// Encodes the hints of a layer: its ancestors, nearest first, and their blocks.
pub(crate) fn encode_hints(below: impl IntoIterator<Item = LayerRef>, inherited: u64) -> Tree {
    let list: Vec<u8> = below.into_iter().take(LISTED_MAX).flat_map(LayerRef::encode).collect();
    let blocks = (INHERITED_KEY.into(), inherited.to_le_bytes()[..].into());
    Tree::Inline(Node { level: 0, entries: vec![(KEY.into(), list.into()), blocks] })
}

fn hint<'i>(inode: &'i Inode, key: &[u8]) -> Option<&'i [u8]> {
    let Tree::Inline(hints) = &inode.xattrs else { return None };
    let (_, value) = hints.entries.iter().find(|(other, _)| other.as_slice() == key)?;
    inode.layer.below.map(|_| value.as_slice())
}

/// Decodes the ancestor list of a layer.
pub(crate) fn listed(inode: &Inode) -> Vec<LayerRef> {
    hint(inode, KEY).map_or(Vec::new(), LayerRef::decode_all)
}

/// An upper bound of the blocks that a layer shows of its backing layers; zero if it is unknown.
pub(crate) fn inherited(inode: &Inode) -> u64 {
    hint(inode, INHERITED_KEY).and_then(|it| it.try_into().ok()).map_or(0, u64::from_le_bytes)
}

/// The blocks that `stat` adds to a layer's `own`: those below it, as far as its size has room.
pub(crate) fn shown_below(inode: &Inode, own: u64) -> u64 {
    let data = inode.size.div_ceil(EXTENT) * u64::from(EXTENT_BLOCKS);
    inherited(inode).min((data + data / MAP_PART + 1).saturating_sub(own))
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
    async fn peek_layer(&self, layer: LayerRef) -> Option<Inode> {
        let held = self.locks.table.find_exact(FileId::from(layer).into());
        if held.is_some_and(|entry| entry.held().is_some()) {
            return Some(self.inodes.current(layer.into()));
        }
        let (lock, bytes) = self.locks.read_inode_lock(layer.addr).await.ok()?;
        let lock = lock.filter(|lock| lock.generation.birth == layer.birth)?;
        self.decode_layer(layer, &lock, &bytes).ok()?
    }
}
