//! The contents of a backup, and their proof (docs/reference/format.md#backups).
//!
//! A disk is an ordinary file there, cut at fixed offsets, so that any chunk can be replaced or
//! read alone. restic repairs a file by leaving out its lost blobs, which shifts all later ones. So
//! a tree is believed only as far as the manifest confirms it.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt as _;

use anyhow::{Context, Result};
use lunfs_client::failure::require;
use lunfs_operations::stored::{DEFINITION, NVRAM, Stored};
use lunfs_restic::format::{BlobKind, Node};
use lunfs_restic::id::Id;
use lunfs_restic::index::Index;
use lunfs_restic::repository::{Damage, is_damage};
use lunfs_restic::writer::Writer;
use lunfs_sys::text::decode;
use serde::{Deserialize, Serialize};

/// The path of the [`Manifest`].
pub const MANIFEST: &str = "/lunfs-backup/manifest.json";
/// `restic restore --sparse` leaves holes only in a file that has a blob of this many zeroes.
pub const SPARSE: usize = 512 << 10;
/// The sizes of chunks. A disk has the smallest of which it needs at most `CHUNKS_MAX`.
const CHUNKS: [u64; 3] = [1 << 20, 4 << 20, 16 << 20];
const CHUNKS_MAX: u64 = 1 << 21;

/// What lunfs needs beyond the files.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Manifest {
    /// The version of this format: 1.
    pub version: u32,
    /// Counts the backups that build on each other.
    pub round: u64,
    /// The guest's file systems were frozen.
    pub is_frozen: bool,
    /// The name of its domain.
    pub domain: Option<String>,
    /// The ID of its VM of Proxmox VE.
    pub vmid: Option<u32>,
    /// Where the UEFI variables were.
    pub nvram: Option<String>,
    /// Its disks.
    pub disks: Vec<Stored>,
    /// The hashes of the files that define its VM, by path. 0.4.0 stores none.
    pub files: BTreeMap<String, Id>,
    /// The tags for a new pin. 0.4.0 stores none.
    pub tags: Vec<String>,
    /// The drives that its VM wrote, and that it lacks although no person has excluded them.
    pub lacks: Vec<String>,
}

impl Manifest {
    /// The paths of the files that define its VM.
    pub fn small_files(&self) -> BTreeSet<&str> {
        let unhashed = [(&self.domain, DEFINITION), (&self.nvram, NVRAM)];
        let unhashed = unhashed.into_iter().filter_map(|(has, path)| has.as_ref().map(|_| path));
        self.files.keys().map(String::as_str).chain(unhashed).collect()
    }
}

/// The hash of a disk's [`map_of`], unless 0.4.0 has stored it.
pub fn order_of(stored: &Stored) -> Result<Option<Id>> {
    let Some(text) = &stored.order else { return Ok(None) };
    Id::parse(text).map(Some).with_context(|| format!("the order of {} is invalid", stored.path))
}

/// The size of a disk's chunks.
pub fn chunk_for(size: u64) -> Result<u64> {
    let chunk = CHUNKS.into_iter().find(|chunk| size.div_ceil(*chunk) <= CHUNKS_MAX);
    chunk.context("disks of more than 32 TiB cannot be backed up")
}

/// The hash of this many zeroes.
pub fn zeroes(len: u64) -> Id {
    Id::of(&vec![0; len as usize])
}

/// The blobs of a disk's file: its chunks, of which the first one of zeroes is split.
pub fn content(writer: &Writer<'_>, chunk: u64, mut ids: Vec<Id>) -> Result<Vec<Id>> {
    let zero = zeroes(chunk);
    let bytes = vec![0; chunk as usize];
    if let Some(at) = ids.iter().position(|id| *id == zero) {
        let part = writer.add(BlobKind::Data, &bytes[..SPARSE])?;
        ids.splice(at..=at, vec![part; bytes.len() / SPARSE]);
    }
    if ids.contains(&zero) {
        writer.add(BlobKind::Data, &bytes)?;
    }
    Ok(ids)
}

/// The hashes of a disk's chunks as the contents of a file.
pub fn map_of(ids: &[Id]) -> Vec<u8> {
    ids.iter().flat_map(|id| id.0).collect()
}

/// The path of the file that [`map_of`] fills, by its hash.
pub fn map_path(order: Id) -> String {
    format!("/lunfs-backup/chunks-{order}")
}

/// A part of a backup. `None`: it is missing or damaged, and not merely out of reach.
pub fn unless_lost<T>(read: Result<T>) -> Result<Option<T>> {
    match read {
        Err(why) if is_damage(&why) => Ok(None),
        read => read.map(Some),
    }
}

/// How a tree relates to what lunfs has stored of a disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Proof {
    /// It is the same.
    Whole,
    /// restic has left chunks out, whose places are known.
    Cut,
    /// restic may have left chunks out.
    Unknown,
    /// 0.4.0 has taken its chunks over from a backup out of which restic may have left some.
    Inherited,
}

/// A disk, chunk by chunk.
pub struct Layout {
    /// Its entry, with its true size, and the blobs that restic sees.
    pub node: Node,
    /// The hash of each chunk.
    pub ids: Vec<Id>,
    /// Bytes of a chunk.
    pub chunk: u64,
    /// How far the order of the chunks is certain.
    pub proof: Proof,
}

impl Layout {
    /// Fails unless the tree has the disk as lunfs has stored it.
    pub fn ensure_whole(&self) -> Result<()> {
        let why = match self.proof {
            Proof::Whole => return Ok(()),
            Proof::Cut => "restic has cut lost chunks out of it",
            Proof::Inherited => {
                "0.4.0 has built it on a repaired backup, so its data may be shifted"
            }
            Proof::Unknown => {
                "restic may have cut lost chunks out of it, and no size is recorded: its data is \
                 right only if its size is"
            }
        };
        Err(Damage(why.into()).into())
    }

    /// The chunks that are not zeroes, with their offsets.
    pub fn data(&self) -> impl Iterator<Item = (u64, Id)> {
        let (zero, offsets) = (zeroes(self.chunk), (0..).map(|number| number * self.chunk));
        offsets.zip(self.ids.iter().copied()).filter(move |(_, id)| *id != zero)
    }

    /// Fails if a chunk is known to be lost. Reads only those in doubt.
    pub fn ensure_present(&self, index: &Index<'_>) -> Result<()> {
        let mut doubtful = self.data().filter(|(_, id)| !index.has(BlobKind::Data, *id));
        doubtful.try_for_each(|(_, id)| index.read(BlobKind::Data, id).map(drop))
    }
}

/// The tree of a backup.
#[derive(Clone, Copy)]
pub struct Contents<'a> {
    /// Its repository.
    pub index: &'a Index<'a>,
    /// Its root.
    pub tree: Id,
    /// It descends from a backup that restic has repaired.
    pub follows_repair: bool,
}

impl Contents<'_> {
    /// The entry of a file.
    pub fn node(self, path: &str) -> Result<Node> {
        self.index.node(self.tree, decode(path).as_bytes())
    }

    /// A small file, which must have this hash.
    pub fn file(self, path: &str, hash: Option<&Id>) -> Result<Vec<u8>> {
        let bytes = self.index.contents(&self.node(path)?)?;
        let is_whole = hash.map_or(!bytes.is_empty(), |hash| *hash == Id::of(&bytes));
        if !is_whole {
            return Err(Damage(format!("restic has cut lost parts out of {path}")).into());
        }
        Ok(bytes)
    }

    /// Its manifest.
    pub fn manifest(self) -> Result<Manifest> {
        let parsed = serde_json::from_slice::<Manifest>(&self.file(MANIFEST, None)?);
        let manifest = parsed.with_context(|| Damage(format!("{MANIFEST} is damaged")))?;
        require!(
            manifest.version == 1,
            Unsupported,
            "this backup needs a later version of lunfs, or restic"
        );
        Ok(manifest)
    }

    /// A disk of its manifest.
    pub fn layout(self, stored: &Stored) -> Result<Layout> {
        let mut layout = self.listed(&stored.path, stored.chunk)?;
        let Some((size, order)) = stored.size.zip(order_of(stored)?) else {
            // Only 0.4.0 gives a directory a size, and restic drops that when it changes a tree.
            let root = self.index.read(BlobKind::Tree, self.tree)?;
            let is_original = String::from_utf8_lossy(&root).contains("\"size\":0,");
            layout.proof = match (self.follows_repair, is_original) {
                (true, _) => Proof::Inherited,
                (_, true) => Proof::Whole,
                (_, false) => Proof::Unknown,
            };
            return counted(layout);
        };
        if (layout.node.size, Id::of(&map_of(&layout.ids))) != (size, order) {
            let map = self.file(&map_path(order), Some(&order));
            let map = map.context("restic has cut lost chunks out of it, at unknown places")?;
            let (hashes, _) = map.as_chunks();
            layout.ids = hashes.iter().copied().map(Id).collect();
            (layout.node.size, layout.proof) = (size, Proof::Cut);
        }
        counted(layout)
    }

    /// A disk in a tree that was found whole before.
    pub fn trusted(self, path: &str, chunk: u64) -> Result<Layout> {
        counted(self.listed(path, chunk)?)
    }

    fn listed(self, path: &str, chunk: u64) -> Result<Layout> {
        let node = self.node(path)?;
        require!(CHUNKS.contains(&chunk), Unsupported, "{path} has chunks of an unknown size");
        let mut ids = node.content.clone().unwrap_or_default();
        let parts = chunk as usize / SPARSE;
        if ids.len() as u64 != node.size.div_ceil(chunk) {
            let part = zeroes(SPARSE as u64);
            let at = ids.windows(parts).position(|run| run.iter().all(|id| *id == part));
            at.into_iter().for_each(|at| drop(ids.splice(at..at + parts, [zeroes(chunk)])));
        }
        Ok(Layout { node, ids, chunk, proof: Proof::Whole })
    }
}

fn counted(layout: Layout) -> Result<Layout> {
    let is_right = layout.ids.len() as u64 == layout.node.size.div_ceil(layout.chunk);
    if !is_right {
        return Err(Damage("it was not stored by lunfs: use restic".into()).into());
    }
    Ok(layout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_is_not_lost_because_its_server_fails() {
        assert_eq!(unless_lost::<()>(Err(Damage("it is missing".into()).into())).unwrap(), None);
        assert!(unless_lost::<()>(Err(anyhow::anyhow!("503 Busy"))).is_err());
    }
}
