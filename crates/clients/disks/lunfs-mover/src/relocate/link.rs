//! The symbolic link that a move leaves at the old name of a VM's disk. The manager of that VM, and
//! the destination of its next migration, still use that name.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, symlink};

use anyhow::{Context, Result};
use lunfs_api::request;
use lunfs_client::disk::Disk;
use lunfs_format::xattr::LINKED_XATTR;
use lunfs_rules::disk_state::Operation;
use lunfs_sys::text::decode;

use crate::plan::digest;
use crate::traits::set_flag;

pub(super) fn is_linked(disk: &Disk) -> Result<bool> {
    Ok(disk.xattr(LINKED_XATTR)?.is_some())
}

/// Makes the next move of a disk leave a link at its old name.
pub fn note_linked(disk: &Disk) -> Result<()> {
    set_flag(disk, LINKED_XATTR, true)?;
    disk.call(request::Sync).map(drop)
}

/// After an error, the name counts as taken, and is not replaced.
fn leads_to(name: &Disk, disk: &Disk) -> bool {
    let identity = |of: &Disk| of.entry().metadata().ok().map(|found| (found.dev(), found.ino()));
    name.entry().is_symlink() && identity(name).is_some_and(|found| Some(found) == identity(disk))
}

/// Fails if a name is taken, other than by a link to the disk that is to return there.
pub(super) fn ensure_free(to: &Disk, source: &Disk) -> Result<()> {
    if leads_to(to, source) { Ok(()) } else { to.ensure_free() }
}

/// Gives the target its name, which is free or a link to the source.
pub(super) fn rename(partial: &Disk, to: &Disk, source: &Disk) -> Result<()> {
    if !leads_to(to, source) {
        return partial.rename(to);
    }
    fs::rename(partial.entry(), to.entry())
        .with_context(|| format!("cannot replace {}", to.shown()))
}

/// Deletes the old disk, whose name is never missing meanwhile.
pub(super) fn replace(source: &Disk, to: &Disk) -> Result<()> {
    source.check(Operation::Delete)?;
    let link = source.sibling(format!(".lunfs-link-{}", &digest(&source.path())[..16])).entry();
    // It exists if a command was killed here.
    drop(fs::remove_file(&link));
    let replaced =
        symlink(decode(&to.shown()), &link).and_then(|()| fs::rename(&link, source.entry()));
    replaced.with_context(|| format!("cannot replace {} by a link", source.shown()))?;
    source.call(request::Sync).map(drop)
}
