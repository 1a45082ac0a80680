//! The backups among the snapshots of a repository (docs/format.md#backups).
//!
//! A disk is an ordinary file there, cut at fixed offsets, so that any chunk can be replaced or
//! read alone.

use std::os::unix::ffi::OsStrExt as _;

use anyhow::{Context, Result, bail, ensure};
use jiff::Timestamp;
use lunfs_api::transfer::Traits;
use lunfs_host::sys::text::decode;
use lunfs_restic::backend::Kind;
use lunfs_restic::format::{Node, Snapshot};
use lunfs_restic::id::Id;
use lunfs_restic::index::Index;
use lunfs_restic::repository::Repository;
use serde::{Deserialize, Serialize};

use crate::output::warn;

/// The host of all backups, whichever machine has made them.
pub const HOST: &str = "lunfs";
/// Precedes the name in a tag.
pub const TAG: &str = "lunfs:";
/// The same in a pin.
pub const PIN_OF: &str = "lunfs-pin-of:";
/// The files beside the disks.
pub const MANIFEST: &str = "/lunfs-backup/manifest.json";
/// The definition of a domain.
pub const DEFINITION: &str = "/lunfs-backup/domain.xml";
/// Its UEFI variables.
pub const NVRAM: &str = "/lunfs-backup/nvram";
/// `restic restore --sparse` leaves holes only in a file that has a blob of this many zeroes.
pub const SPARSE: usize = 512 << 10;
/// The sizes of chunks. A disk has the smallest of which it needs at most `CHUNKS_MAX`.
const CHUNKS: [u64; 3] = [1 << 20, 4 << 20, 16 << 20];
const CHUNKS_MAX: u64 = 1 << 21;

/// What lunfs needs beyond the files.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Manifest {
    /// 1.
    pub version: u32,
    /// Counts the backups that build on each other.
    pub round: u64,
    /// The guest's file systems were frozen.
    pub is_frozen: bool,
    /// The name of its domain.
    pub domain: Option<String>,
    /// Where the UEFI variables were.
    pub nvram: Option<String>,
    /// Its disks.
    pub disks: Vec<Stored>,
}

/// A disk in a backup.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Stored {
    /// Its absolute path, also in the backup.
    pub path: String,
    /// The ID of the snapshot that was read.
    pub version: String,
    /// Bytes of a chunk.
    pub chunk: u64,
    /// Its serial.
    pub serial: String,
    /// It holds a guest's bytes, whatever they resemble.
    pub is_raw: bool,
    /// Its path in the definition of its domain; none if that names a socket.
    pub named: Option<String>,
    /// The MiB that its guest reads while it boots.
    pub boot_trace: Vec<u32>,
    /// Its lineage, by which its replicas accept the restored disk. 0.4.0 stores none.
    pub lineage: Option<String>,
    /// Likewise.
    pub traits: Option<Traits>,
    /// For a replica: the time of its snapshot, in seconds since 1970.
    pub as_of: Option<i64>,
}

impl Stored {
    /// Only a disk that takes the place of the original may feed its replicas, and not a trial.
    pub fn lineage_for(&self, path: &str) -> Option<&str> {
        self.lineage.as_deref().filter(|_| path == self.path)
    }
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

/// A backup.
pub struct Backup {
    /// The ID of its snapshot.
    pub id: Id,
    /// Its name.
    pub name: String,
    /// Its time.
    pub time: Timestamp,
    /// Its snapshot.
    pub snapshot: Snapshot,
}

/// All backups, oldest first. A damaged one must not hide the others, so it is only reported. A pin
/// counts once its backup is forgotten, since it may have the only copy of an archived disk.
pub fn list(repository: &Repository) -> Result<(Vec<Backup>, usize)> {
    let (mut all, mut unread) = (Vec::new(), 0);
    for id in repository.list(Kind::Snapshot)? {
        let backup = |snapshot: Snapshot| {
            let mut tags = snapshot.tags.iter().flatten();
            let name =
                tags.find_map(|tag| tag.strip_prefix(TAG).or(tag.strip_prefix(PIN_OF)))?.into();
            Some(Backup { id, name, time: snapshot.time.parse().ok()?, snapshot })
        };
        match repository.load(Kind::Snapshot, id) {
            Ok(snapshot) => all.extend(snapshot.and_then(backup)),
            Err(why) => {
                warn(&format!("{why:#}"));
                unread += 1;
            }
        }
    }
    let is_pin = |it: &Backup| it.snapshot.tags.iter().flatten().any(|tag| tag.starts_with(PIN_OF));
    all.sort_by_key(is_pin);
    let mut trees = std::collections::BTreeSet::new();
    all.retain(|it| trees.insert(it.snapshot.tree) || !is_pin(it));
    all.sort_by_key(|backup| backup.time);
    Ok((all, unread))
}

/// The last backup of a name, or the one whose ID begins so.
pub fn find<'a>((all, unread): &'a (Vec<Backup>, usize), key: &str) -> Result<&'a Backup> {
    if let Some(last) = all.iter().rfind(|backup| backup.name == key) {
        ensure!(
            *unread == 0,
            "a snapshot that cannot be read may be newer: give an ID, such as {}",
            last.id.short()
        );
        return Ok(last);
    }
    match *all.iter().filter(|it| it.id.to_string().starts_with(key)).collect::<Vec<_>>() {
        [only] if key.len() >= 4 => Ok(only),
        _ => {
            let why = format!("no backup has the name or the ID {key}; see `lunfs backup list`");
            bail!(lunfs_mover::failure::refused(lunfs_api::ErrorKind::NotFound, why))
        }
    }
}

impl Backup {
    /// The entry of one of its files.
    pub fn node(&self, index: &Index<'_>, path: &str) -> Result<Node> {
        index.node(self.snapshot.tree, decode(path).as_bytes())
    }

    /// The contents of a small file.
    pub fn file(&self, index: &Index<'_>, path: &str) -> Result<Vec<u8>> {
        index.contents(&self.node(index, path)?)
    }

    /// Its manifest.
    pub fn manifest(&self, index: &Index<'_>) -> Result<Manifest> {
        let manifest: Manifest = serde_json::from_slice(&self.file(index, MANIFEST)?)?;
        ensure!(manifest.version == 1, "this backup needs a later version of lunfs, or restic");
        Ok(manifest)
    }

    /// The entry of a disk, and the hash of each of its chunks.
    pub fn chunks(&self, index: &Index<'_>, disk: &Stored) -> Result<(Node, Vec<Id>)> {
        chunks(index, self.snapshot.tree, (&disk.path, disk.chunk))
    }
}

/// The same for the disk at a path below a tree.
pub fn chunks(index: &Index<'_>, tree: Id, (path, chunk): (&str, u64)) -> Result<(Node, Vec<Id>)> {
    let mut node = index.node(tree, decode(path).as_bytes())?;
    ensure!(CHUNKS.contains(&chunk), "{path} has chunks of an unknown size");
    let mut ids = node.content.take().unwrap_or_default();
    let (count, parts) = (node.size.div_ceil(chunk), chunk as usize / SPARSE);
    if ids.len() as u64 != count {
        let part = zeroes(SPARSE as u64);
        let at = ids.windows(parts).position(|run| run.iter().all(|id| *id == part));
        at.into_iter().for_each(|at| drop(ids.splice(at..at + parts, [zeroes(chunk)])));
    }
    ensure!(ids.len() as u64 == count, "{path} was not stored by lunfs: use restic");
    Ok((node, ids))
}
