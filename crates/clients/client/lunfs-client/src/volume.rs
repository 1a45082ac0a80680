//! Changes a volume as a whole: through a mount if this machine has one, and else on its source.

use std::fs;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

use anyhow::{Context, Result};
use lunfs_api::Call;
use lunfs_sys::Mount;

use crate::control;
use crate::failure::require;
use crate::location::{self, shown};

/// The mount at this path, or of this source. A path on a mount does not stand for that mount, as
/// it does for other commands: it may be the image of another volume.
pub fn mount_of(path: &Path) -> Result<Option<Mount>> {
    if let Some(mount) = control::mount_at(path)? {
        return Ok(Some(mount));
    }
    let found = fs::metadata(path).with_context(|| format!("cannot find {}", shown(path)))?;
    require!(
        found.is_file() || found.file_type().is_block_device(),
        Invalid,
        "{} is not a lunfs mount point, an image or a block device; nothing was changed",
        shown(path)
    );
    Ok(control::mounts_from(path)?.into_iter().min_by_key(Mount::is_read_only))
}

/// Sends a request that changes the volume.
pub fn change<C: Call>(mount: &Mount, request: C) -> Result<C::Reply> {
    let point = shown(&mount.point);
    require!(!mount.is_read_only(), ReadOnly, "{point} is mounted read-only; nothing was changed");
    location::call(mount, request)
}
