//! Whether a volume has known damage, which a clone would spread and a deletion would hide.

use std::path::Path;

use anyhow::Result;
use lunfs_api::request;
use lunfs_client::disk::Disk;
use lunfs_client::failure::CouldNotRun;
use lunfs_client::location;
use lunfs_sys::Mount;

use crate::scrub;

/// The known damage of a volume.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// A scrub has found snapshots damaged.
    pub has_damaged_ranges: bool,
    /// A repair has lost data, and that is not accepted yet.
    pub has_losses: bool,
}

/// Asks the daemon of a mount.
pub fn of_volume(mount: &Mount) -> Result<Findings> {
    let status = match location::call(mount, request::Watch { since: None }) {
        Err(error) if error.is::<CouldNotRun>() => return Err(error),
        status => status.unwrap_or_default(),
    };
    Ok(Findings {
        has_damaged_ranges: status.scrub.is_some_and(|scrub| scrub.damaged_ranges > 0),
        has_losses: status.repaired_ms.is_some(),
    })
}

/// Fails if a disk or its snapshot is damaged. A finding belongs to the snapshots of one disk, so a
/// clone would carry the damage into backups.
pub fn ensure_clonable(mount: &Mount, disk: &Path, snapshot: Option<&str>) -> Result<()> {
    if of_volume(mount)? == Findings::default() {
        return Ok(());
    }
    let disk = Disk::find(disk)?;
    // The current state may share data with any snapshot.
    let mut versions = disk.history()?.versions;
    versions.retain(|version| snapshot.is_none_or(|name| name == version.name));
    scrub::ensure_sound(&disk, &versions)
}
