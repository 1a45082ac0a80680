//! Whether a volume has known damage, which a clone would spread and a deletion would hide.

use std::path::Path;

use anyhow::Result;
use lunfs_api::{Call, ErrorKind, request};
use lunfs_client::disk::Disk;
use lunfs_client::failure::failure_of;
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
    of_reply(location::call(mount, request::Watch { since: None }))
}

fn of_reply(reply: Result<<request::Watch as Call>::Reply>) -> Result<Findings> {
    let status = match reply {
        // An older daemon knows no scrubs. A user who may not ask may not clone or delete either,
        // and the refusal of that has the right advice.
        Err(error)
            if matches!(failure_of(&error).kind, ErrorKind::UnknownRequest | ErrorKind::Denied) =>
        {
            return Ok(Findings::default());
        }
        status => status?,
    };
    Ok(Findings {
        has_damaged_ranges: status.scrub.is_some_and(|scrub| scrub.damaged_ranges > 0),
        has_losses: status.repaired_ms.is_some(),
    })
}

/// Fails if a disk or its snapshot is damaged. A finding belongs to the snapshots of one disk, so a
/// clone would carry the damage into backups.
pub fn ensure_cloneable(mount: &Mount, disk: &Path, snapshot: Option<&str>) -> Result<()> {
    if of_volume(mount)? == Findings::default() {
        return Ok(());
    }
    let disk = Disk::find(disk)?;
    // The current state may share data with any snapshot.
    let mut versions = disk.history()?.versions;
    versions.retain(|version| snapshot.is_none_or(|name| name == version.name));
    scrub::ensure_sound(&disk, &versions)
}

#[cfg(test)]
mod tests {
    use lunfs_api::Failure;
    use lunfs_sys::HostError;

    use super::*;

    /// A daemon with too many clients made `snapshot delete` and `clone` skip their check.
    #[test]
    fn a_failed_request_does_not_make_a_volume_sound() {
        let after =
            |kind| of_reply(Err(HostError::of_daemon(Failure::new(kind, "why")).into())).ok();
        assert_eq!(after(ErrorKind::UnknownRequest), Some(Findings::default()));
        assert_eq!([ErrorKind::Failed, ErrorKind::Io].map(after), [None, None]);
    }
}
