//! The symbolic link that a move leaves at the old name of a VM's disk. The manager of that VM, and
//! the destination of its next migration, still use that name.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_api::request;
use lunfs_client::disk::Disk;
use lunfs_format::xattr::LINKED_XATTR;
use lunfs_rules::disk_state::Operation;
use lunfs_sys::text::decode;

use crate::plan::digest;
use crate::traits::set_flag;

const LINKS_MAX: usize = 16;

pub(super) fn is_linked(disk: &Disk) -> Result<bool> {
    Ok(disk.xattr(LINKED_XATTR)?.is_some())
}

pub(super) fn note_linked(disk: &Disk) -> Result<()> {
    set_flag(disk, LINKED_XATTR, true)?;
    disk.call(request::Sync).map(drop)
}

/// The old name of a disk, if `path` leads to it through such a link.
pub fn old_name(path: &Path, disk: &Disk) -> Option<String> {
    let next = |link: &PathBuf| Some(link.with_file_name(link.read_link().ok()?));
    let links = std::iter::successors(Some(path.into()), next).take(LINKS_MAX);
    let mut absolute = links.filter(|it| it.read_link().is_ok_and(|to| to.is_absolute()));
    absolute
        .find_map(|it| Disk::named(&it).ok())
        .filter(|_| is_linked(disk).unwrap_or(false))
        .map(|it| it.shown())
}

fn leads_to(name: &Disk, disk: &Disk) -> bool {
    let identity = |it: &Disk| it.entry().metadata().ok().map(|it| (it.dev(), it.ino()));
    name.entry().is_symlink() && identity(name).is_some_and(|it| Some(it) == identity(disk))
}

/// Fails if a name is taken, other than by a link to the disk that is to return there.
pub(super) fn ensure_free(to: &Disk, source: &Disk) -> Result<()> {
    if leads_to(to, source) { Ok(()) } else { to.ensure_free() }
}

/// Gives the target such a name.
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
