//! Helpers for tests of virtual disks and their random histories.

use std::collections::BTreeMap;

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

/// A seeded linear congruential generator.
pub struct Lcg(pub u64);

impl Lcg {
    /// The next number below `end`.
    pub fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963);
        (self.0 >> 33) % end
    }

    /// An offset and a length, often aligned to blocks or extents.
    pub fn range(&mut self, size: u64) -> (u64, u64) {
        let unit = [1, 512, BLOCK_SIZE, EXTENT][self.below(4) as usize];
        let at = (self.below(size + 1) / unit * unit).min(size);
        let most = [100, BLOCK_SIZE, 3 * BLOCK_SIZE, 2 * EXTENT][self.below(4) as usize];
        let len = 1 + self.below(most);
        let len = if self.below(2) == 0 { len.next_multiple_of(unit) } else { len };
        (at, len.min(size - at))
    }
}

/// Rolls a disk back to a random snapshot.
pub async fn roll_back(v: &Volume, rng: &mut Lcg, model: &mut Model) {
    let some = rng.below(model.snapshots.len().max(1) as u64) as usize;
    if let Some((snapshot, bytes)) = model.snapshots.iter().nth(some) {
        v.disks.rollback(model.id, snapshot.as_bytes()).await.expect("rollback");
        model.bytes.clone_from(bytes);
    }
}
