//! The *originals* of a clone: the snapshots of other disks with which it may share data.
//!
//! Those are its ancestors, and their relatives, which still have that data when an ancestor is
//! deleted.

use std::cmp::Reverse;
use std::path::PathBuf;

use anyhow::Result;
use lunfs_api::request;
use lunfs_api::transfer::{Role, RoleKind, Version};
use lunfs_client::disk::Disk;
use lunfs_client::failure::is_too_old;
use lunfs_sys::text::decode;

use super::store::{Snapshot, Store, ancestry, are_lost, each_disk, snapshots_at, with_ids};

/// The most originals with which a clone is compared. All clones of a template are relatives.
const COMPARED_MAX: usize = 8;

/// The disks among which originals are looked for.
#[derive(Clone, Copy)]
pub(super) enum Among {
    /// Those to which the backing chain leads, which are few. A daemon of 0.6.0 cannot name them.
    Origins,
    /// All of the volume.
    All,
}

impl Store {
    /// The nearest originals of a version that have checksums, nearest first.
    pub fn originals(&self, disk: &Disk, version: &Version) -> Result<Vec<Snapshot>> {
        let all = self.originals_where(disk, version, Among::Origins, Store::has)?;
        let mut found = Vec::new();
        for original in all.into_iter().take(COMPARED_MAX) {
            match self.load(&original) {
                // That says nothing about the clone.
                Err(error) if are_lost(&error) => {}
                sums => found.extend(sums?.map(|_| original)),
            }
        }
        Ok(found)
    }

    /// The wanted originals of a version, nearest first. It has none if its lowest layer is a
    /// snapshot of its own disk.
    pub fn originals_where(
        &self,
        disk: &Disk,
        version: &Version,
        among: Among,
        is_wanted: impl Fn(&Store, &Snapshot) -> Result<bool>,
    ) -> Result<Vec<Snapshot>> {
        if !ancestry(disk, disk, version)?.has_other_base {
            return Ok(Vec::new());
        }
        let own = disk.history()?.inode;
        let mut ancestors = Vec::new();
        let mut relatives = Vec::new();
        let mut visit = |all: Result<Vec<Snapshot>>| {
            let mut wanted = Vec::new();
            // A disk that cannot be listed must not stop the backups of all others.
            for other in all.into_iter().flatten().filter(|other| other.inode != own) {
                wanted.extend(is_wanted(self, &other)?.then_some(other));
            }
            let Some(other) = wanted.first().map(|first| &first.disk) else { return Ok(()) };
            match ancestry(other, disk, version) {
                // It may have been deleted, moved or pruned meanwhile.
                Err(_) if has_left(other) || wanted.iter().any(Snapshot::is_gone) => {}
                Err(error) => return Err(error),
                Ok(found)
                    if found.ancestors.len() + found.relatives.len() == 0 || has_left(other) => {}
                Ok(found) => {
                    ancestors.extend(with_ids(&wanted, &found.ancestors));
                    relatives.extend(with_ids(&wanted, &found.relatives));
                }
            }
            Ok(())
        };
        match origins(disk, version, among)? {
            Some(paths) => paths.iter().try_for_each(|path| visit(snapshots_at(&self.mount, path))),
            None => each_disk(&self.mount, visit),
        }?;
        ancestors.sort_by_key(|ancestor| Reverse(ancestor.version.created));
        relatives.sort_by_key(|relative| relative.version.created);
        Ok([ancestors, relatives].concat())
    }
}

/// `None`: all disks must be asked.
fn origins(disk: &Disk, version: &Version, among: Among) -> Result<Option<Vec<PathBuf>>> {
    let Among::Origins = among else { return Ok(None) };
    match disk.call(request::Origins { path: disk.path(), snapshot: version.name.clone() }) {
        Err(error) if is_too_old(&error) => Ok(None),
        paths => Ok(Some(paths?.iter().map(|path| decode(path).into()).collect())),
    }
}

/// A disk that has moved away admits no reader, and is about to be deleted.
fn has_left(disk: &Disk) -> bool {
    let has_moved = |role: Role| role.kind == RoleKind::Moved;
    disk.history().is_ok_and(|history| history.role.is_some_and(has_moved))
}
