//! Helpers for tests of virtual disks and their random histories.

use std::collections::BTreeMap;

use fastrand::Rng;
use lunfs_core::{DiskStatus, DiskVersion, Figures, FileId, SetAttr, Volume};

use super::file;

pub const MIB: u64 = 1 << 20;
pub const BLOCK_SIZE: u64 = 4096;
pub const EXTENT: u64 = 64 * BLOCK_SIZE;

/// Creates an empty disk in the root directory.
pub async fn disk(v: &Volume, name: &str, size: u64) -> FileId {
    v.disks.create_disk(v.root(), name.as_bytes(), file(), size).await.expect("create_disk").id
}

/// Clones a disk or one of its snapshots.
pub async fn clone(v: &Volume, source: FileId, snapshot: Option<&str>, name: &str) -> FileId {
    v.disks
        .clone_disk(
            DiskVersion { disk: source, snapshot: snapshot.map(str::as_bytes) },
            v.root(),
            name.as_bytes(),
            file(),
        )
        .await
        .expect("clone_disk")
        .id
}

/// Reads a whole file.
pub async fn bytes(v: &Volume, id: FileId) -> Vec<u8> {
    let size = v.files.getattr(id).await.expect("getattr").size;
    v.data.read(id, 0, usize::try_from(size).expect("fits")).await.expect("read")
}

pub async fn put(v: &Volume, id: FileId, at: u64, data: &[u8]) {
    v.data.write(id, at, data.to_vec()).await.expect("write");
}

pub async fn resize(v: &Volume, id: FileId, size: u64) {
    let set = SetAttr { size: Some(size), ..SetAttr::default() };
    v.files.setattr(id, set).await.expect("setattr");
}

/// Describes a disk with all figures.
pub async fn status(v: &Volume, id: FileId) -> DiskStatus {
    v.disks.disk_status(id, Figures::All, &[]).await.expect("disk_status").expect("a disk")
}

/// The expected state of a disk.
#[derive(Clone)]
pub struct Model {
    pub id: FileId,
    pub bytes: Vec<u8>,
    pub snapshots: BTreeMap<String, Vec<u8>>,
}

/// An offset and a length, often aligned to blocks or extents.
pub fn random_range(rng: &mut Rng, size: u64) -> (u64, u64) {
    let unit = [1, 512, BLOCK_SIZE, EXTENT][rng.usize(..4)];
    let at = (rng.u64(..size + 1) / unit * unit).min(size);
    let most = [100, BLOCK_SIZE, 3 * BLOCK_SIZE, 2 * EXTENT][rng.usize(..4)];
    let len = 1 + rng.u64(..most);
    let len = if rng.u64(..2) == 0 { len.next_multiple_of(unit) } else { len };
    (at, len.min(size - at))
}

/// Rolls a disk back to a random snapshot.
pub async fn roll_back(v: &Volume, rng: &mut Rng, model: &mut Model) {
    let some = rng.usize(..model.snapshots.len().max(1));
    if let Some((snapshot, bytes)) = model.snapshots.iter().nth(some) {
        v.disks.rollback(model.id, snapshot.as_bytes()).await.expect("rollback");
        model.bytes.clone_from(bytes);
    }
}
