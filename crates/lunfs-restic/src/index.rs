//! Where each blob is, and reading one.
//!
//! Invariants:
//! - A blob counts as stored only if its pack exists and is long enough. So the next backup
//!   replaces what a lost pack held.
//! - A blob is returned only if it has the hash that was asked for.

use std::collections::HashMap;
use std::sync::{PoisonError, RwLock};

use anyhow::{Context, Result, ensure};

use crate::backend::{File, Kind};
use crate::format::{Blob, BlobKind, IndexFile, Node, Pack, Tree, escaped, expanded};
use crate::id::Id;
use crate::repository::Repository;

const REPAIR: &str = "`restic check --read-data` lists all damage";

/// The blobs of a repository.
pub struct Index<'r> {
    /// The repository.
    pub repository: &'r Repository,
    /// How many packs are listed, but missing or short.
    pub lost_packs: usize,
    places: RwLock<Places>,
}

#[derive(Default)]
struct Places {
    packs: Vec<Id>,
    blobs: HashMap<(BlobKind, Id), Place>,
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
        let mut index = Index { repository, lost_packs: 0, places: RwLock::default() };
        for id in files {
            let file = repository.load::<IndexFile>(Kind::Index, id);
            let file =
                file.context("cannot read the index; `restic repair index` builds a new one")?;
            for pack in file.and_then(|file| file.packs).unwrap_or_default() {
                let end =
                    pack.blobs.iter().map(|it| u64::from(it.offset) + u64::from(it.length)).max();
                match sizes.get(&pack.id).copied() > end {
                    true => index.add(&pack),
                    false => index.lost_packs += 1,
                }
            }
        }
        Ok(index)
    }

    pub(crate) fn add(&self, pack: &Pack) {
        let mut places = self.places.write().unwrap_or_else(PoisonError::into_inner);
        let number = u32::try_from(places.packs.len()).expect("memory has room for fewer");
        places.packs.push(pack.id);
        for &Blob { id, kind, offset, length, uncompressed_length } in &pack.blobs {
            let expanded = uncompressed_length.unwrap_or(0);
            places.blobs.insert((kind, id), Place { pack: number, offset, length, expanded });
        }
    }

    fn find(&self, kind: BlobKind, id: Id) -> Option<(Id, Place)> {
        let places = self.places.read().unwrap_or_else(PoisonError::into_inner);
        places.blobs.get(&(kind, id)).map(|place| (places.packs[place.pack as usize], *place))
    }

    /// Whether a blob is stored.
    pub fn has(&self, kind: BlobKind, id: Id) -> bool {
        self.find(kind, id).is_some()
    }

    /// The contents of a blob.
    pub fn read(&self, kind: BlobKind, id: Id) -> Result<Vec<u8>> {
        let missing = || format!("the pack with the blob {} is missing; {REPAIR}", id.short());
        let (pack, place) = self.find(kind, id).with_context(missing)?;
        let (file, start) = (File::Of(Kind::Pack, pack), u64::from(place.offset));
        let sealed =
            self.repository.backend.read(file, Some(start..start + u64::from(place.length)))?;
        let damaged = || format!("{} is damaged; {REPAIR}", file.path());
        let mut bytes =
            self.repository.key.open(&sealed.with_context(missing)?).with_context(damaged)?;
        if place.expanded > 0 {
            bytes = expanded(&bytes, place.expanded.into()).with_context(damaged)?;
        }
        ensure!(Id::of(&bytes) == id, damaged());
        Ok(bytes)
    }

    /// The file at an absolute path below a tree.
    pub fn node(&self, root: Id, path: &[u8]) -> Result<Node> {
        let mut node = Node { subtree: Some(root), ..Node::default() };
        for name in path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()).map(escaped) {
            let lacks = || format!("the backup has no {}", String::from_utf8_lossy(path));
            let bytes = self.read(BlobKind::Tree, node.subtree.with_context(lacks)?)?;
            let tree: Tree = serde_json::from_slice(&bytes).context("a directory is invalid")?;
            node =
                tree.nodes.into_iter().flatten().find(|it| it.name == name).with_context(lacks)?;
        }
        Ok(node)
    }

    /// The contents of a small file.
    pub fn contents(&self, node: &Node) -> Result<Vec<u8>> {
        let parts = node.content.iter().flatten().map(|id| self.read(BlobKind::Data, *id));
        Ok(parts.collect::<Result<Vec<_>>>()?.concat())
    }
}
