//! A file, directory or layer in memory. No I/O.
//!
//! A map can have millions of entries, so only the runs of its leaves are kept.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use lunfs_core::offline::new_inode;
use lunfs_format::{
    BLOCK, BlockNo, Entry, EntryBytes, FileKind, Inode, LayerRef, Lock, MapEntry, SIZE_MAX,
    Timestamp, ranges_of,
};

use super::ranges::Ranges;
use crate::content::{EXTENT, PIECE, is_piece};
use crate::loss::Lost;

/// All bytes of a file.
pub(super) const WHOLE: Range<u64> = 0..SIZE_MAX;

/// How far an image of a block can be trusted, from most to least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Trust {
    /// A lock or a journal proves that it is the last.
    Proven,
    /// It is valid, and nothing newer is known.
    Plausible,
    /// A newer one may have existed.
    Outdated,
    /// There is none.
    Lost,
}

/// A tree other than a map.
#[derive(Default)]
pub(super) struct Table {
    pub entries: BTreeMap<EntryBytes, EntryBytes>,
    /// Its blocks on the LUN.
    pub nodes: Vec<BlockNo>,
    /// Entries may be missing or outdated.
    pub is_partial: bool,
    pub is_changed: bool,
}

impl Table {
    pub fn list(&self) -> Vec<Entry> {
        self.entries.clone().into_iter().collect()
    }

    pub fn replace(&mut self, entries: impl IntoIterator<Item = Entry>) {
        let entries = entries.into_iter().collect();
        self.is_changed |= self.entries != entries;
        self.entries = entries;
    }

    pub fn insert(&mut self, key: &[u8], value: &[u8]) {
        self.entries.insert(key.into(), value.into());
        self.is_changed = true;
    }

    pub fn retain(&mut self, keeps: impl Fn(&[u8]) -> bool) {
        self.replace(self.list().into_iter().filter(|(key, _)| keeps(key)));
    }

    /// The value of an extended attribute; empty if there is none.
    pub fn attribute(&self, name: &[u8]) -> Vec<u8> {
        let pieces = self.entries.iter().filter(|(key, _)| is_piece(key, name));
        pieces.flat_map(|(_, piece)| piece.to_vec()).collect()
    }

    /// Replaces an extended attribute. An empty value removes it.
    pub fn set_attribute(&mut self, name: &[u8], value: &[u8]) {
        self.retain(|key| !is_piece(key, name));
        for (number, piece) in (0..=u8::MAX).zip(value.chunks(PIECE)) {
            self.insert(&[name, &[0, number]].concat(), piece);
        }
    }
}

/// A decoded entry of a map.
pub(super) struct Extent {
    /// Its offset in the file.
    pub at: u64,
    pub entry: MapEntry,
}

impl Extent {
    pub fn of(entry: &Entry) -> Option<Extent> {
        let (key, value) = entry;
        let index = u64::from_be_bytes(key.as_slice().try_into().ok()?);
        let at = index.checked_mul(EXTENT).filter(|at| *at < SIZE_MAX)?;
        Some(Extent { at, entry: MapEntry::decode(value).ok()? })
    }

    /// The blocks of the volume behind those of `mask`.
    pub fn blocks(&self, mask: u64) -> impl Iterator<Item = Range<u64>> {
        self.entry.parts(mask).map(|run| run.start.0..run.start.0 + run.len)
    }

    /// The bytes of the file in the blocks of `mask`.
    pub fn bytes(&self, mask: u64) -> impl Iterator<Item = Range<u64>> + use<> {
        let (at, size) = (self.at, BLOCK as u64);
        ranges_of(mask).map(move |blocks| at + blocks.start * size..at + blocks.end * size)
    }
}

/// Where the entries of a leaf are.
#[derive(Clone)]
pub(super) enum Home {
    Block(BlockNo),
    Memory(Vec<Entry>),
}

/// A leaf of a map.
#[derive(Clone)]
pub(super) struct Leaf {
    pub home: Home,
    pub trust: Trust,
    /// The bytes that its parent assigns to it.
    pub span: Range<u64>,
    /// The bytes from its first entry to its last.
    pub keys: Range<u64>,
    /// The end of its data in the file.
    pub end: u64,
    pub runs: Vec<Range<u64>>,
}

impl Leaf {
    /// Skips invalid entries. `at`: the block that has exactly these.
    pub fn new(entries: Vec<Entry>, at: Option<BlockNo>, trust: Trust) -> Leaf {
        let extents: Vec<Extent> = entries.iter().filter_map(Extent::of).collect();
        let keys = extents.first().zip(extents.last()).map_or(0..0, |(a, b)| a.at..b.at + EXTENT);
        let data = extents.iter().flat_map(|extent| extent.bytes(extent.entry.mask));
        let end = data.last().map_or(0, |bytes| bytes.end);
        let mut runs: Vec<_> = extents.iter().flat_map(|extent| extent.blocks(u64::MAX)).collect();
        runs.dedup_by(|next, last| {
            let follows = last.end == next.start;
            last.end = if follows { next.end } else { last.end };
            follows
        });
        runs.shrink_to_fit();
        let home = at.map_or(Home::Memory(entries), Home::Block);
        Leaf { home, trust, span: keys.clone(), keys, end, runs }
    }

    pub fn at(&self) -> Option<BlockNo> {
        match self.home {
            Home::Block(at) => Some(at),
            Home::Memory(_) => None,
        }
    }

    /// Its own block and its runs.
    pub fn claims(&self) -> impl Iterator<Item = Range<u64>> {
        self.at().map(block).into_iter().chain(self.runs.iter().cloned())
    }
}

pub(super) fn block(at: BlockNo) -> Range<u64> {
    at.0..at.plus(1).0
}

/// The blocks of a lock and its inode.
pub(super) fn pair(at: BlockNo) -> Range<u64> {
    at.0..at.plus(2).0
}

/// The map of a plain file or a layer.
#[derive(Default)]
pub(super) struct Map {
    pub leaves: Vec<Leaf>,
    pub inner: Vec<BlockNo>,
    /// Bytes whose leaves may exist, although no usable node leads to them.
    pub gaps: Ranges,
    /// Bytes whose entries are lost.
    pub lost: Ranges,
    /// Bytes whose entries may be outdated.
    pub doubts: Ranges,
    /// All its nodes are valid, but the inode counts other blocks.
    pub is_miscounted: bool,
    /// It needs new inner nodes.
    pub is_changed: bool,
    /// Its leaves need other blocks too.
    pub is_moved: bool,
}

impl Map {
    pub fn nodes(&self) -> impl Iterator<Item = BlockNo> {
        self.inner.iter().copied().chain(self.leaves.iter().filter_map(Leaf::at))
    }

    pub fn runs(&self) -> impl Iterator<Item = Range<u64>> {
        self.leaves.iter().flat_map(|leaf| leaf.runs.iter().cloned())
    }
}

pub(super) struct Object {
    pub inode: Inode,
    pub trust: Trust,
    /// The inode on the LUN, if it and its lock can stay.
    pub stored: Option<Inode>,
    /// The lock on the LUN, if it is of this birth.
    pub lock: Option<Lock>,
    /// Lock or inode is on the LUN, so its blocks have not been reused.
    pub is_present: bool,
    pub is_orphan_list: bool,
    /// Names, snapshots, orphans or a link target.
    pub table: Table,
    pub xattrs: Table,
    pub map: Map,
    /// Blocks that its trees refer to, but that lack the right node.
    pub bad: BTreeSet<BlockNo>,
    pub lost: BTreeSet<Lost>,
    /// Its directory and first name.
    pub name: Option<(BlockNo, Vec<u8>)>,
}

impl Object {
    /// An empty object for root alone.
    pub fn new(id: LayerRef, kind: FileKind, now: Timestamp, trust: Trust) -> Object {
        let (mode, nlink) = match kind {
            FileKind::Directory => (0o700, 2),
            FileKind::Layer => (0, 0),
            _ => (0o600, 1),
        };
        Object {
            inode: Inode { mode, nlink, ..new_inode(id, kind, now) },
            trust,
            stored: None,
            lock: None,
            is_present: true,
            is_orphan_list: false,
            table: Table::default(),
            xattrs: Table::default(),
            map: Map::default(),
            bad: BTreeSet::new(),
            lost: BTreeSet::new(),
            name: None,
        }
    }

    pub fn id(&self) -> LayerRef {
        LayerRef { addr: self.inode.owner, birth: self.inode.version.birth }
    }

    pub fn is_layer(&self) -> bool {
        self.inode.kind == FileKind::Layer
    }

    pub fn is_directory(&self) -> bool {
        self.inode.kind == FileKind::Directory && !self.is_orphan_list
    }

    pub fn has_map(&self) -> bool {
        self.is_layer() || self.inode.kind == FileKind::File && self.inode.top.is_none()
    }

    pub fn nodes(&self) -> impl Iterator<Item = BlockNo> {
        self.table.nodes.iter().chain(&self.xattrs.nodes).copied().chain(self.map.nodes())
    }

    /// All blocks that it refers to, with its own.
    pub fn claims(&self) -> impl Iterator<Item = Range<u64>> {
        self.tree_claims().chain(self.flush_log_blocks())
    }

    pub fn flush_log_blocks(&self) -> Option<Range<u64>> {
        self.inode.layer.flush_log.map(|log| log.at.0..log.at.0 + u64::from(log.blocks))
    }

    /// All blocks that it refers to, but for its flush log.
    pub fn tree_claims(&self) -> impl Iterator<Item = Range<u64>> {
        let own = self.is_present.then(|| pair(self.inode.owner));
        own.into_iter().chain(self.nodes().map(block)).chain(self.map.runs())
    }

    /// What its inode should count.
    pub fn blocks(&self) -> u64 {
        let data: u64 = self.map.runs().map(|run| run.end - run.start).sum();
        data + (self.nodes().count() + self.bad.len()) as u64
    }

    /// Moves its trees to other blocks.
    pub fn rewrite(&mut self) {
        (self.table.is_changed, self.xattrs.is_changed, self.map.is_changed) = (true, true, true);
        self.map.is_moved = true;
    }
}
