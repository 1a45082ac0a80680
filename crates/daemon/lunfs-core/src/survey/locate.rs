//! Finds the paths of damaged objects, within the bounds of a survey. A layer has the paths of the
//! disks that need it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use lunfs_format::xattr::SCRUB_XATTR;
use lunfs_format::{
    Content, Damage, Entry, EntryValue, FileKind, Inode, LayerRef, LockObject, REPAIRED, Snapshot,
};

use super::{ENTRIES, HASH_LEN, Nodes, Reader, SurveyedDirectory};
use crate::error::Result;
use crate::file::attributes::read_value;
use crate::lock::suspects::{inode_of, lock_of, node_of};
use crate::store::tree;
use crate::types::FileId;
use crate::volume::Volume;

/// The most paths that are kept for one object.
const PATHS_MAX: usize = 16;

/// What scrubs and repairs have noted on the root directory.
#[derive(Clone, Debug, Default)]
pub struct Notes {
    /// The value of [`SCRUB_XATTR`].
    pub scrub: Option<Vec<u8>>,
    /// When a repair has lost data, in seconds since 1970.
    pub repaired: Option<u64>,
}

/// A name of a damaged file, or of a disk with a damaged layer.
#[derive(Clone, Debug, Default)]
pub struct DamagedPath {
    /// The directories from the root down; none for the root itself.
    pub directories: Vec<SurveyedDirectory>,
    /// The name in the last of them.
    pub name: Vec<u8>,
    /// Whether it names a directory.
    pub is_directory: bool,
}

/// The result of a search.
#[derive(Default)]
pub(crate) struct Located {
    pub paths: BTreeMap<LayerRef, Vec<DamagedPath>>,
    /// Something could not be read, so objects without a path may have one.
    pub is_partial: bool,
}

impl Volume {
    /// Reads the damage list and the notes without their lock. `None`: they are unreadable now.
    pub(crate) async fn peek_damage_list(&self) -> Result<Option<(Vec<Damage>, Notes)>> {
        let (root, reader, suspects) = (self.root(), Reader::new(self), &self.locks.suspects);
        let (lock, block) = self.locks.read_lock(root.addr).await?;
        if lock.is_none_or(|lock| lock.object != LockObject::Inode) {
            suspects.add(lock_of(root));
        }
        let inode = match self.locks.is_held(root.into()) {
            true => reader.inode(root).await,
            false => Inode::decode(&block, self.sb.volume, root.addr.plus(1)).ok(),
        };
        let Some(inode) = inode else {
            suspects.add(inode_of(root));
            return Ok(None);
        };
        let nodes = Nodes(&reader, root.addr);
        let read = |name| read_value(&nodes, &inode.xattrs, name);
        let values = [read(Damage::XATTR).await, read(SCRUB_XATTR).await, read(REPAIRED).await];
        if let Some(at) = reader.invalid_node.get() {
            suspects.add(node_of(root.addr, at));
        }
        let [Ok(list), Ok(scrub), Ok(repaired)] = values else { return Ok(None) };
        let repaired = repaired.map(|value| value.try_into().map_or(0, u64::from_le_bytes));
        Ok(Some((Damage::decode_all(&list.unwrap_or_default()), Notes { scrub, repaired })))
    }

    /// Searches the directories. The disks are read only if that leaves objects without a path.
    pub(crate) async fn locate(&self, wanted: &BTreeSet<LayerRef>) -> Located {
        let mut search = Search::new(self, wanted);
        if !wanted.is_empty() {
            search.visit_directories().await;
        }
        if search.found.paths.len() < wanted.len() {
            search.visit_disks().await;
        }
        search.found
    }
}

struct Search<'v> {
    reader: Reader<'v>,
    wanted: &'v BTreeSet<LayerRef>,
    found: Located,
    directories: Vec<SurveyedDirectory>,
    /// The regular files, each with the index of its directory and its name.
    files: Vec<(FileId, usize, Vec<u8>)>,
    /// The backing layer of each layer that was read.
    below: BTreeMap<LayerRef, Option<LayerRef>>,
}

impl<'v> Search<'v> {
    fn new(volume: &'v Volume, wanted: &'v BTreeSet<LayerRef>) -> Search<'v> {
        Search {
            reader: Reader::new(volume),
            wanted,
            found: Located::default(),
            directories: Vec::new(),
            files: Vec::new(),
            below: BTreeMap::new(),
        }
    }

    fn note(&mut self, object: LayerRef, mut parent: Option<usize>, name: &[u8], kind: FileKind) {
        if !self.wanted.contains(&object) {
            return;
        }
        let paths = self.found.paths.entry(object).or_default();
        if paths.len() >= PATHS_MAX {
            return;
        }
        let mut directories = Vec::new();
        // Terminates because a directory comes after its parent.
        while let Some(directory) = parent.map(|index| &self.directories[index]) {
            directories.push(directory.clone());
            parent = directory.parent;
        }
        directories.reverse();
        let is_directory = kind == FileKind::Directory;
        paths.push(DamagedPath { directories, name: name.to_vec(), is_directory });
    }

    async fn visit_directories(&mut self) {
        let root = self.reader.volume.root();
        self.note(root.into(), None, b"", FileKind::Directory);
        let mut queue = VecDeque::from([(None, Vec::new(), root)]);
        // Stale blocks may form a cycle, which the reader's bound ends.
        while let Some((parent, name, id)) = queue.pop_front() {
            let Some(inode) = self.reader.inode(id).await else {
                self.found.is_partial = true;
                continue;
            };
            let (index, Inode { uid, gid, mode, .. }) = (self.directories.len(), &inode);
            let (uid, gid, mode) = (*uid, *gid, *mode);
            self.directories.push(SurveyedDirectory { parent, name, uid, gid, mode });
            for (key, value) in self.entries(id, &inode).await {
                let (Some(name), Ok(entry)) = (key.get(HASH_LEN..), EntryValue::decode(&value))
                else {
                    continue;
                };
                let child = FileId { addr: entry.addr, birth: entry.birth };
                self.note(child.into(), Some(index), name, entry.kind);
                match entry.kind {
                    FileKind::Directory => queue.push_back((Some(index), name.to_vec(), child)),
                    FileKind::File => self.files.push((child, index, name.to_vec())),
                    _ => {}
                }
            }
        }
    }

    /// The entries of a directory or the snapshots of a disk, up to the first unreadable node.
    async fn entries(&mut self, id: FileId, inode: &Inode) -> Vec<Entry> {
        let mut all: Vec<Entry> = Vec::new();
        let Content::Tree(tree) = &inode.content else { return all };
        loop {
            let from = all.last().map_or(Bound::Unbounded, |(key, _)| Bound::Excluded(&key[..]));
            let found = tree::scan(&Nodes(&self.reader, id.addr), tree, from, ENTRIES).await;
            self.found.is_partial |= found.is_err();
            let found = found.unwrap_or_default();
            let is_last = found.len() < ENTRIES;
            all.extend(found);
            if is_last {
                return all;
            }
        }
    }

    async fn visit_disks(&mut self) {
        for (id, directory, name) in std::mem::take(&mut self.files) {
            for layer in self.layers_of(id).await {
                self.note(layer, Some(directory), &name, FileKind::File);
            }
        }
    }

    async fn layers_of(&mut self, disk: FileId) -> BTreeSet<LayerRef> {
        let mut layers = BTreeSet::new();
        let Some(inode) = self.inode(disk.into()).await else { return layers };
        let Some(top) = inode.top else { return layers };
        let snapshots = self.entries(disk, &inode).await;
        let snapshots = snapshots.iter().filter_map(|(_, value)| Snapshot::decode(value).ok());
        let mut queue: Vec<LayerRef> = snapshots.map(|it| it.layer).chain([top]).collect();
        while let Some(layer) = queue.pop() {
            if !self.below.contains_key(&layer) {
                let below = self.inode(layer).await.and_then(|inode| inode.layer.below);
                self.below.insert(layer, below);
            }
            if layers.insert(layer) {
                queue.extend(self.below[&layer]);
            }
        }
        layers
    }

    async fn inode(&mut self, object: LayerRef) -> Option<Inode> {
        let inode = self.reader.inode(object.into()).await;
        self.found.is_partial |= inode.is_none() && !self.wanted.contains(&object);
        inode
    }
}
