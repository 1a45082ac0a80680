//! The valid sizes of a disk, and the change of its size.

use std::path::Path;

use anyhow::{Context, Result};
use lunfs_api::request;
use lunfs_client::failure::refuse;
use lunfs_client::location::{self, shown};
use lunfs_client::terminal::size::{Change, Size};
use lunfs_paths::resolve::{self, Resolved};
use lunfs_sys::Mount;

use crate::backing;

/// Each attempt at a resize fails only because another one has succeeded.
const RESIZE_ATTEMPTS: u32 = 1000;
/// Sector size seen by guests.
const SECTOR: u64 = 512;

/// The sizes of a disk before and after a change, in bytes.
pub struct Sizes {
    /// Before the change.
    pub old: u64,
    /// After the change.
    pub new: u64,
}

/// Ensures that `size` is a positive number of whole sectors.
pub fn checked_size(size: u64) -> Result<u64> {
    if size == 0 || !size.is_multiple_of(SECTOR) {
        refuse!(
            Invalid,
            "invalid size {size}: a disk has whole sectors of {SECTOR} bytes; nothing was done"
        );
    }
    Ok(size)
}

/// Changes the size of a disk. It shrinks only with `may_shrink`, and if neither an image nor
/// `admit_shrinking` objects.
pub fn resize(
    disk: &Path,
    change: Change,
    may_shrink: bool,
    admit_shrinking: impl Fn() -> Result<()>,
) -> Result<Sizes> {
    let Resolved { mount, inside: path } = resolve::file_to_change(disk)?;
    let shown = shown(disk);
    for _ in 0..RESIZE_ATTEMPTS {
        let old = location::call(&mount, request::Disk { path: path.clone(), space: false })?.size;
        let new = change.of(old).with_context(|| {
            format!("{shown} has {}: the new size is out of range; nothing was done", Size(old))
        })?;
        checked_size(new)?;
        if new < old && !may_shrink {
            let [old, new] = Size::contrasted(old, new);
            refuse!(
                Invalid,
                "{shown} has {old}: data beyond {new} would be lost; nothing was done. Shrink its \
                 file systems and partitions first, then add --shrink"
            );
        }
        if new < old {
            backing::ensure_unneeded(&resolve::disk(disk)?, backing::Change::Removal)?;
            admit_shrinking()?;
        }
        if resize_from(&mount, &path, old, new)? {
            return Ok(Sizes { old, new });
        }
    }
    refuse!(Busy, "other commands keep resizing {shown}; nothing was done")
}

/// `false`: the disk no longer has the size `from`, on which the decision rests.
fn resize_from(mount: &Mount, path: &str, from: u64, size: u64) -> Result<bool> {
    Ok(location::call(mount, request::ResizeDiskFrom { path: path.into(), from, size })?.is_some())
}
