//! A family: disks that share layers, with the tree of those layers, as read without their locks.
//!
//! | file | contents |
//! |---|---|
//! | `peek` | reading an inode or a tree without its lock |
//! | `read` | adding disks with their layers |
//! | `search` | finding the other disks above a fork |
//! | `maps` | scanning the maps of many layers side by side |
//! | `needs` | which blocks of a layer can still be read |
//!
//! ```text
//!   disk --> T --> 3 --+--> 2 --> 1        2 is a fork. It is *closed* if the family has both
//!   clone -----> T ----+                   disks, which are its *readers*
//! ```
//!
//! Invariant: a family is a hint, unless it was read under the guards of its disks.

pub(super) mod maps;
pub(super) mod needs;
pub(super) mod peek;
mod read;
pub(super) mod search;

use std::collections::{BTreeMap, BTreeSet};

use lunfs_format::{Inode, Layer, Tree};

use super::snapshot::SnapshotStatus;
use crate::error::Error;
use crate::types::FileId;

/// A layer of a family.
pub(super) struct Member {
    /// As stored: the counts include references from outside the family.
    pub layer: Layer,
    pub size: u64,
    pub blocks: u64,
    /// The blocks that `stat` shows for its backing layers.
    pub inherited: u64,
    pub map: Tree,
    /// No other host had changes to it that were not checkpointed.
    pub is_current: bool,
    /// Its children within the family.
    pub children: BTreeSet<FileId>,
}

/// The disk whose top a layer is, or whose snapshot.
#[derive(Clone)]
pub(super) struct Owner {
    pub disk: FileId,
    pub snapshot: Option<Vec<u8>>,
}

/// A disk of a family.
pub(super) struct Relative {
    pub inode: Inode,
    pub top: FileId,
    /// In the order of their names.
    pub snapshots: Vec<SnapshotStatus>,
    pub is_thick: bool,
}

#[derive(Default)]
pub(super) struct Family {
    pub disks: BTreeMap<FileId, Relative>,
    pub layers: BTreeMap<FileId, Member>,
    pub owners: BTreeMap<FileId, Owner>,
    /// The inodes that were looked for.
    visited: BTreeSet<FileId>,
    /// The first failure to read a referenced layer. `Stale`: the tree has changed meanwhile.
    pub fault: Option<Error>,
}

impl Member {
    pub fn below(&self) -> Option<FileId> {
        self.layer.below.map(FileId::from)
    }

    /// Whether only layers refer to it, so that others may hide its data completely.
    pub fn is_unnamed(&self) -> bool {
        self.layer.names == 0 && self.layer.children > 0
    }

    /// Its counts without the children within the family. `None`: they contradict those.
    pub fn unknown_children(&self) -> Option<Layer> {
        let known = u32::try_from(self.children.len()).ok()?;
        let mut rest = Layer { children: self.layer.children.checked_sub(known)?, ..self.layer };
        self.children.iter().for_each(|child| rest.toggle_child((*child).into()));
        Some(rest)
    }

    pub fn has_all_children(&self) -> bool {
        let counts = |it: Layer| (it.children, it.children_addresses, it.children_births);
        self.unknown_children().map(counts) == Some((0, 0, 0))
    }
}

impl Family {
    /// All layers, each after its children. A damaged chain without an end is left out.
    pub fn top_down(&self) -> Vec<FileId> {
        let counts = self.layers.iter().map(|(id, member)| (*id, member.children.len()));
        let mut waiting: BTreeMap<FileId, usize> = counts.collect();
        let mut ready: Vec<FileId> =
            waiting.keys().copied().filter(|id| waiting[id] == 0).collect();
        let mut order = Vec::with_capacity(waiting.len());
        while let Some(id) = ready.pop() {
            order.push(id);
            let below = self.layers[&id].below();
            if let Some((below, count)) = below.and_then(|id| Some((id, waiting.get_mut(&id)?))) {
                *count -= 1;
                ready.extend((*count == 0).then_some(below));
            }
        }
        order
    }

    /// A layer and those above it, as far as `is_passed` lets the walk continue above a layer.
    pub fn above(&self, layer: FileId, is_passed: impl Fn(&Member) -> bool) -> BTreeSet<FileId> {
        let (mut found, mut next) = (BTreeSet::new(), vec![layer]);
        while let Some(id) = next.pop() {
            if let Some(member) = self.layers.get(&id)
                && found.insert(id)
                && is_passed(member)
            {
                next.extend(&member.children);
            }
        }
        found
    }

    /// The disks that reach a layer through their top or a snapshot. `None`: there may be more.
    pub fn readers(&self, layer: FileId) -> Option<Vec<FileId>> {
        self.readers_if(layer, |id| self.has_all_referrers(id))
    }

    /// Like `readers`, but without the disks that were looked for in vain, such as deleted ones
    /// that are still open. No search would find those either.
    pub fn listed_readers(&self, layer: FileId) -> Option<Vec<FileId>> {
        self.readers_if(layer, |id| {
            let member = &self.layers[&id];
            let made_for = member.layer.disk.map(FileId::from);
            let is_missing = |disk| self.visited.contains(&disk) && !self.disks.contains_key(&disk);
            self.has_all_referrers(id)
                || (member.has_all_children() && made_for.is_some_and(is_missing))
        })
    }

    fn readers_if(&self, layer: FileId, is_known: impl Fn(FileId) -> bool) -> Option<Vec<FileId>> {
        let above = self.above(layer, |_| true);
        let is_closed = !above.is_empty() && above.iter().all(|id| is_known(*id));
        let disks: BTreeSet<_> =
            above.iter().filter_map(|id| Some(self.owners.get(id)?.disk)).collect();
        is_closed.then(|| disks.into_iter().collect())
    }

    /// Whether the family has every reference to a layer, and there is one.
    pub fn has_all_referrers(&self, id: FileId) -> bool {
        let (member, is_named) = (&self.layers[&id], self.owners.contains_key(&id));
        member.has_all_children()
            && member.layer.names == u32::from(is_named)
            && (is_named || member.layer.children > 0)
    }

    /// Whether a layer was made for a thick disk of the family.
    pub fn is_thick(&self, layer: &Layer) -> bool {
        layer.disk.and_then(|disk| self.disks.get(&disk.into())).is_some_and(|disk| disk.is_thick)
    }

    /// Follows a merge of `lower` and its only child `upper` into `survivor`, one of the two.
    pub fn merge(&mut self, upper: FileId, lower: FileId, survivor: FileId) {
        let Some((mut above, below)) = self.layers.remove(&upper).zip(self.layers.remove(&lower))
        else {
            return;
        };
        above.layer.below = below.layer.below;
        if let Some(parent) = above.below().and_then(|id| self.layers.get_mut(&id)) {
            parent.children.remove(&lower);
            parent.children.insert(survivor);
            [lower, survivor].iter().for_each(|id| parent.layer.toggle_child((*id).into()));
        }
        for child in &above.children {
            self.layers.entry(*child).and_modify(|it| it.layer.below = Some(survivor.into()));
        }
        if let Some(owner) = self.owners.remove(&upper) {
            self.owners.insert(survivor, owner);
        }
        self.layers.insert(survivor, above);
    }
}
