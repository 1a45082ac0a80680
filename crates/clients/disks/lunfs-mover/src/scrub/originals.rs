//! The *originals* of a clone: the snapshots of other disks with which it may share data.
//!
//! Those are its ancestors, and their relatives, which still have that data when an ancestor is
//! deleted.

use std::cmp::Reverse;

use anyhow::Result;
use lunfs_api::request;
use lunfs_api::transfer::{Role, RoleKind, Version};
use lunfs_client::disk::Disk;
use lunfs_sys::text::decode;

use super::store::{Snapshot, Store, ancestry, are_lost, each_disk, snapshots_at, with_ids};

/// The most originals with which a clone is compared. All clones of a template are relatives.
const COMPARED_MAX: usize = 8;

/// The disks among which originals are looked for.
#[derive(Clone, Copy)]
pub(super) enum Among {
    /// Those to which the backing chain leads, which are few.
    Origins,
    /// All of the volume.
    All,
}

impl Store {
    /// The nearest originals of a version that have checksums, nearest first.
    pub fn originals(&self, disk: &Disk, version: &Version) -> Result<Vec<Snapshot>> {
        let mut found = Vec::new();
        for among in [Among::Origins, Among::All] {
            let mut has_lost_some = false;
            found.clear();
            let all = self.originals_where(disk, version, among, Store::has)?;
            for original in all.into_iter().take(COMPARED_MAX) {
                match self.load(&original) {
                    // That says nothing about the clone.
                    Err(error) if are_lost(&error) => has_lost_some = true,
                    sums => found.extend(sums?.map(|_| original)),
                }
            }
            // The daemon has counted on those checksums, and named no stand-in for them.
            if !has_lost_some {
                break;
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
        let visit = |all: Result<Vec<Snapshot>>| {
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
        match self.origins(disk, version, among) {
            Some(origins) => origins.into_iter().map(Ok).try_for_each(visit),
            None => each_disk(&self.mount, visit),
        }?;
        ancestors.sort_by_key(|ancestor| Reverse(ancestor.version.created));
        relatives.sort_by_key(|relative| relative.version.created);
        Ok([ancestors, relatives].concat())
    }

    /// The snapshots of each origin. `None`: all disks must be asked, because the daemon is too
    /// old, or an origin is of no use. That search passes over the disks that are damaged.
    fn origins(&self, disk: &Disk, version: &Version, among: Among) -> Option<Vec<Vec<Snapshot>>> {
        let Among::Origins = among else { return None };
        let request = request::Origins { path: disk.path(), snapshot: version.name.clone() };
        let usable = |path: &String| {
            let all = snapshots_at(&self.mount, decode(path).as_ref()).ok()?;
            all.first().is_none_or(|first| !has_left(&first.disk)).then_some(all)
        };
        disk.call(request).ok()?.iter().map(usable).collect()
    }
}

/// A disk that has moved away admits no reader, and is about to be deleted.
fn has_left(disk: &Disk) -> bool {
    let has_moved = |role: Role| role.kind == RoleKind::Moved;
    disk.history().is_ok_and(|history| history.role.is_some_and(has_moved))
}
