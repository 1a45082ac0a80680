//! Adds blobs from many threads, and at last a snapshot.
//!
//! Invariant: a pack is durable before an index names it, and that index before a snapshot needs
//! it. A crash leaves at most packs that `prune` removes, and blobs that the next backup reuses.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use zstd::bulk::Compressor;

use crate::backend::{File, Kind};
use crate::format::{
    Blob, BlobKind, DIRECTORY, IndexFile, Node, Pack, Snapshot, Tree, escaped, pack_header,
};
use crate::id::Id;
use crate::index::Index;
use crate::lock::Held;

const PACK_SIZE: usize = 16 << 20;
const PACK_BLOBS_MAX: usize = 10_000;
/// The most uploads that a crash repeats.
const INDEX_INTERVAL: Duration = Duration::from_secs(10);
/// The compression level of zstd.
const LEVEL: i32 = 1;

/// The blobs of one snapshot. After any error, it writes none.
pub struct Writer<'i> {
    index: &'i Index<'i>,
    state: Mutex<State>,
}

struct State {
    /// The blobs that this writer is to store.
    taken: HashSet<(BlobKind, Id)>,
    /// For data, and for trees.
    open: [OpenPack; 2],
    unlisted: Vec<Pack>,
    listed: Instant,
    stored: u64,
}

#[derive(Default)]
struct OpenPack {
    bytes: Vec<u8>,
    blobs: Vec<Blob>,
}

/// Files by their absolute paths.
pub type Files = BTreeMap<Vec<u8>, Node>;

fn compressed(plain: &[u8]) -> Result<Vec<u8>> {
    thread_local!(static CONTEXT: RefCell<Option<Compressor<'static>>> = RefCell::default());
    CONTEXT.with_borrow_mut(|context| {
        let ready = context.take().map_or_else(|| Compressor::new(LEVEL), Ok)?;
        Ok(context.insert(ready).compress(plain)?)
    })
}

impl<'i> Writer<'i> {
    /// It has no blobs yet.
    pub fn new(index: &'i Index<'i>) -> Writer<'i> {
        let (taken, open, unlisted) = Default::default();
        let state = State { taken, open, unlisted, listed: Instant::now(), stored: 0 };
        Writer { index, state: Mutex::new(state) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stores a blob, unless the repository has it.
    pub fn add(&self, kind: BlobKind, plain: &[u8]) -> Result<Id> {
        let (id, repository) = (Id::of(plain), self.index.repository);
        if self.index.has(kind, id) || !self.state().taken.insert((kind, id)) {
            return Ok(id);
        }
        let packed = repository.compresses().then(|| compressed(plain)).transpose()?;
        let packed = packed.filter(|packed| packed.len() < plain.len());
        let sealed = repository.key.seal(packed.as_deref().unwrap_or(plain));
        let uncompressed_length = packed.map(|_| u32::try_from(plain.len())).transpose()?;
        let mut state = self.state();
        let open = &mut state.open[kind as usize];
        let (offset, length) = (open.bytes.len().try_into()?, sealed.len().try_into()?);
        open.blobs.push(Blob { id, kind, offset, length, uncompressed_length });
        open.bytes.extend_from_slice(&sealed);
        let is_full = open.bytes.len() >= PACK_SIZE || open.blobs.len() >= PACK_BLOBS_MAX;
        let full = is_full.then(|| std::mem::take(open));
        drop(state);
        full.map_or(Ok(()), |full| self.upload(full)).map(|()| id)
    }

    fn upload(&self, OpenPack { mut bytes, blobs }: OpenPack) -> Result<()> {
        let repository = self.index.repository;
        let header = repository.key.seal(&pack_header(&blobs));
        bytes.extend(header.iter().chain(&u32::try_from(header.len())?.to_le_bytes()));
        let id = Id::of(&bytes);
        repository.backend.write(File::Of(Kind::Pack, id), &bytes)?;
        let mut state = self.state();
        state.stored += bytes.len() as u64;
        state.unlisted.push(Pack { id, blobs });
        let is_due = state.listed.elapsed() > INDEX_INTERVAL;
        drop(state);
        if is_due { self.list() } else { Ok(()) }
    }

    /// Writes an index of the packs so far, so that no later run uploads their blobs again.
    pub fn list(&self) -> Result<()> {
        let mut state = self.state();
        let file = IndexFile {
            packs: Some(std::mem::take(&mut state.unlisted)).filter(|packs| !packs.is_empty()),
        };
        state.listed = Instant::now();
        drop(state);
        let Some(packs) = &file.packs else { return Ok(()) };
        self.index.repository.save(Kind::Index, &file)?;
        for pack in packs {
            self.index.add(pack);
        }
        Ok(())
    }

    /// Stores the directories that lead to `files`, and returns the root. They get this time.
    pub fn tree(&self, files: Files, time: &str) -> Result<Id> {
        let mut entries: BTreeMap<Vec<u8>, Files> = BTreeMap::new();
        for (path, node) in files {
            let path = path.strip_prefix(b"/").context("a path is not absolute")?;
            let (name, rest) =
                path.split_at(path.iter().position(|byte| *byte == b'/').unwrap_or(path.len()));
            entries.entry(name.into()).or_default().insert(rest.into(), node);
        }
        let node = |(name, mut below): (Vec<u8>, Files)| {
            let node = match below.remove(&b""[..]) {
                Some(file) if below.is_empty() => Node { kind: "file".into(), ..file },
                Some(_) => anyhow::bail!("{} is a file and a directory", escaped(&name)),
                None => {
                    let subtree = Some(self.tree(below, time)?);
                    Node { kind: "dir".into(), mode: DIRECTORY | 0o755, subtree, ..Node::default() }
                }
            };
            Ok(Node {
                name: escaped(&name),
                mtime: time.into(),
                atime: time.into(),
                ctime: time.into(),
                ..node
            })
        };
        let tree = Tree { nodes: Some(entries.into_iter().map(node).collect::<Result<_>>()?) };
        let json = tree.encode()?;
        drop(tree);
        self.add(BlobKind::Tree, &json)
    }

    /// Makes everything durable, and adds the snapshot. Returns its ID, and the bytes of new packs.
    pub fn finish(&self, snapshot: &Snapshot, lock: &Held<'_>) -> Result<(Id, u64)> {
        let open = std::mem::take(&mut self.state().open);
        open.into_iter()
            .filter(|pack| !pack.blobs.is_empty())
            .try_for_each(|pack| self.upload(pack))?;
        self.list()?;
        let is_complete = self.state().taken.iter().all(|(kind, id)| self.index.has(*kind, *id));
        ensure!(is_complete, "a blob was not stored");
        lock.ensure_held()?;
        let id = self.index.repository.save(Kind::Snapshot, snapshot)?;
        // A prune that has begun meanwhile does not know the snapshot.
        lock.ensure_held().map(|()| (id, self.state().stored))
    }
}
