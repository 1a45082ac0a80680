//! Where each blob is, and reading one.
//!
//! Invariants:
//! - A blob counts as stored only in a pack that exists, is long enough, and is not known to be
//!   damaged. So the next backup replaces what the others held.
//! - A blob is returned only if it has the hash that was asked for. Every copy is tried.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use anyhow::{Context, Result, ensure};

use crate::backend::{File, Kind};
use crate::format::{Blob, BlobKind, IndexFile, Node, Pack, Tree, expanded, unescaped};
use crate::id::Id;
use crate::repository::{Damage, Repository, is_damage};

const REPAIR: &str = "`restic check --read-data` lists all damage";

/// Finds a blob outside a repository.
pub type Elsewhere = fn(&Repository, BlobKind, Id) -> Option<Vec<u8>>;

/// The blobs of a repository.
pub struct Index<'r> {
    /// The repository.
    pub repository: &'r Repository,
    /// The last resort of a read.
    pub elsewhere: Elsewhere,
    places: RwLock<Places>,
}

#[derive(Default)]
struct Places {
    packs: Vec<Id>,
    blobs: HashMap<(BlobKind, Id), Place>,
    /// Further copies, which few blobs have.
    copies: HashMap<(BlobKind, Id), Vec<Place>>,
    /// The listed packs that are missing, short or wrong.
    damaged: BTreeSet<Id>,
}

impl Places {
    fn of(&self, kind: BlobKind, id: Id) -> impl Iterator<Item = (Id, Place)> {
        let further = self.copies.get(&(kind, id)).into_iter().flatten();
        let all = self.blobs.get(&(kind, id)).into_iter().chain(further);
        all.map(|place| (self.packs[place.pack as usize], *place))
    }
}

#[derive(Clone, Copy)]
struct Place {
    pack: u32,
    offset: u32,
    length: u32,
    /// 0 if it is not compressed.
    expanded: u32,
}

impl<'r> Index<'r> {
    /// Reads all index files. The caller has a lock, and has listed the snapshots before.
    pub fn load(repository: &'r Repository) -> Result<Index<'r>> {
        let files = repository.list(Kind::Index)?;
        // Afterwards, since a pack is written before its index.
        let sizes: HashMap<Id, u64> = repository.backend.list(Kind::Pack)?.into_iter().collect();
        let index = Index { repository, elsewhere: |_, _, _| None, places: RwLock::default() };
        let end_of = |blob: &Blob| u64::from(blob.offset) + u64::from(blob.length);
        repository.load_all(Kind::Index, &files, |_, file: Result<IndexFile>| {
            let file = file.inspect_err(|why| {
                (repository.notify)(&format!("{why:#}; `restic repair index` builds a new one"));
            });
            for pack in file.ok().and_then(|file| file.packs).unwrap_or_default() {
                let is_short = sizes.get(&pack.id).copied() <= pack.blobs.iter().map(end_of).max();
                index.change().damaged.extend(is_short.then_some(pack.id));
                index.add(&pack);
            }
        })?;
        Ok(index)
    }

    fn places(&self) -> RwLockReadGuard<'_, Places> {
        self.places.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn change(&self) -> RwLockWriteGuard<'_, Places> {
        self.places.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn add(&self, pack: &Pack) {
        let Places { packs, blobs, copies, .. } = &mut *self.change();
        let number = u32::try_from(packs.len()).expect("memory has room for fewer");
        packs.push(pack.id);
        for &Blob { id, kind, offset, length, uncompressed_length } in &pack.blobs {
            let place =
                Place { pack: number, offset, length, expanded: uncompressed_length.unwrap_or(0) };
            match blobs.entry((kind, id)) {
                Entry::Occupied(_) => copies.entry((kind, id)).or_default().push(place),
                Entry::Vacant(entry) => drop(entry.insert_entry(place)),
            }
        }
    }

    /// The listed packs that are known to be missing, short or wrong.
    pub fn damaged_packs(&self) -> BTreeSet<Id> {
        self.places().damaged.clone()
    }

    /// Reads a pack that was damaged once. Returns whether it is listed, and still is.
    pub fn examine(&self, pack: Id) -> Result<bool> {
        if !self.places().packs.contains(&pack) {
            return Ok(false);
        }
        let is_damaged = match self.repository.backend.read(File::Of(Kind::Pack, pack), None) {
            Err(why) if is_damage(&why) => true,
            bytes => bytes?.is_none_or(|bytes| Id::of(&bytes) != pack),
        };
        self.change().damaged.extend(is_damaged.then_some(pack));
        Ok(is_damaged)
    }

    /// Whether a blob is stored.
    pub fn has(&self, kind: BlobKind, id: Id) -> bool {
        let places = self.places();
        places.of(kind, id).any(|(pack, _)| !places.damaged.contains(&pack))
    }

    /// The contents of a blob.
    pub fn read(&self, kind: BlobKind, id: Id) -> Result<Vec<u8>> {
        let (all, mut errors) = (Vec::from_iter(self.places().of(kind, id)), Vec::new());
        for (pack, place) in all {
            let why = match self.read_copy(id, pack, place) {
                Ok(bytes) => return Ok(bytes),
                Err(why) => why,
            };
            self.change().damaged.extend(is_damage(&why).then_some(pack));
            errors.push(why);
        }
        let missing = || Damage(format!("the blob {} is missing; {REPAIR}", id.short())).into();
        // A copy that was out of reach is not lost.
        let error = || errors.into_iter().min_by_key(is_damage).unwrap_or_else(missing);
        (self.elsewhere)(self.repository, kind, id).ok_or_else(error)
    }

    fn read_copy(&self, id: Id, pack: Id, place: Place) -> Result<Vec<u8>> {
        let (file, start) = (File::Of(Kind::Pack, pack), u64::from(place.offset));
        let is = |what| Damage(format!("{} is {what}; {REPAIR}", file.path()));
        let sealed =
            self.repository.backend.read(file, Some(start..start + u64::from(place.length)))?;
        let sealed = sealed.ok_or_else(|| is("missing"))?;
        let mut bytes = self.repository.key.open(&sealed).ok_or_else(|| is("damaged"))?;
        if place.expanded > 0 {
            bytes = expanded(&bytes, place.expanded.into()).with_context(|| is("damaged"))?;
        }
        ensure!(Id::of(&bytes) == id, is("damaged"));
        Ok(bytes)
    }

    fn entries(&self, tree: Id) -> Result<Vec<Node>> {
        let tree = serde_json::from_slice::<Tree>(&self.read(BlobKind::Tree, tree)?);
        Ok(tree.context("a directory is invalid")?.nodes.unwrap_or_default())
    }

    /// The file at an absolute path below a tree.
    pub fn node(&self, root: Id, path: &[u8]) -> Result<Node> {
        let mut node = Node { subtree: Some(root), ..Node::default() };
        for name in path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
            let lacks = || Damage(format!("the backup has no {}", String::from_utf8_lossy(path)));
            let has_name = |entry: &Node| unescaped(&entry.name).as_deref() == Some(name);
            let all = self.entries(node.subtree.ok_or_else(lacks)?)?;
            node = all.into_iter().find(has_name).ok_or_else(lacks)?;
        }
        Ok(node)
    }

    /// Whether all blobs below a tree are listed. A snapshot of another would stop `restic prune`.
    pub fn lists_all(&self, root: Id) -> Result<bool> {
        let (mut trees, is_listed) =
            (vec![root], |id: &Id| self.places().blobs.contains_key(&(BlobKind::Data, *id)));
        while let Some(tree) = trees.pop() {
            let nodes = self.entries(tree)?;
            if !nodes.iter().flat_map(|node| node.content.iter().flatten()).all(is_listed) {
                return Ok(false);
            }
            trees.extend(nodes.iter().filter_map(|node| node.subtree));
        }
        Ok(true)
    }

    /// The contents of a small file.
    pub fn contents(&self, node: &Node) -> Result<Vec<u8>> {
        let parts = node.content.iter().flatten().map(|id| self.read(BlobKind::Data, *id));
        Ok(parts.collect::<Result<Vec<_>>>()?.concat())
    }
}
