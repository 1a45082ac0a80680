//! The *originals* of a clone: the snapshots of other disks with which it may share data.
//!
//! Those are its ancestors, and their relatives, which still have that data when an ancestor is
//! deleted.

use std::cmp::Reverse;

use anyhow::Result;
use lunfs_api::transfer::{Role, RoleKind, Version};
use lunfs_client::disk::Disk;

use super::store::{Snapshot, Store, ancestry, are_lost, each_disk, with_ids};

/// The most originals with which a clone is compared. All clones of a template are relatives.
const COMPARED_MAX: usize = 8;

impl Store {
    /// The nearest originals of a version that have checksums, nearest first.
    pub fn originals(&self, disk: &Disk, version: &Version) -> Result<Vec<Snapshot>> {
        let (all, mut found) = (self.originals_where(disk, version, Store::has)?, Vec::new());
        for original in all.into_iter().take(COMPARED_MAX) {
            match self.load(&original) {
                // That says nothing about the clone.
                Err(error) if are_lost(&error) => {}
                sums => found.extend(sums?.map(|_| original)),
            }
        }
        Ok(found)
    }

    /// The wanted originals of a version, nearest first. The disks of the volume are searched only
    /// if its lowest layer is no snapshot of its own disk.
    pub fn originals_where(
        &self,
        disk: &Disk,
        version: &Version,
        is_wanted: impl Fn(&Store, &Snapshot) -> Result<bool>,
    ) -> Result<Vec<Snapshot>> {
        if !ancestry(disk, disk, version)?.has_other_base {
            return Ok(Vec::new());
        }
        let (own, mut ancestors, mut relatives) = (disk.history()?.inode, Vec::new(), Vec::new());
        each_disk(&self.mount, |all| {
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
        })?;
        ancestors.sort_by_key(|ancestor| Reverse(ancestor.version.created));
        relatives.sort_by_key(|relative| relative.version.created);
        Ok([ancestors, relatives].concat())
    }
}

/// A disk that has moved away admits no reader, and is about to be deleted.
fn has_left(disk: &Disk) -> bool {
    let has_moved = |role: Role| role.kind == RoleKind::Moved;
    disk.history().is_ok_and(|history| history.role.is_some_and(has_moved))
}
