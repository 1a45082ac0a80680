//! Keeps a disk that a qcow2 image in its directory needs, on any member of its pool.
//!
//! An image names such a file by a path, so only a running VM's locks show the need in the state of
//! the disk.
//!
//! Invariant: a disk counts as unneeded only if each image beside it was read, and each name in
//! them was looked up.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_api::source::SourceState;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{io_kind_of, refuse, require};
use lunfs_mover::overlay::{identity, needed_by};
use lunfs_mover::reader::{Damage, Reader};
use lunfs_paths::resolve::{self, NameOnMember, typed};
use lunfs_sys::text::encode;
use rustix::fs::OFlags;

/// What is about to happen to a disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// It loses its name, or data.
    Removal,
    /// It moves within its pool, so only the images that do not use an export lose it.
    Move {
        /// Files that cannot be read are skipped.
        is_forced: bool,
    },
}

/// Fails if an image needs the disk, or if that cannot be ruled out.
pub fn ensure_unneeded(disk: &Disk, change: Change) -> Result<()> {
    let shown = disk.shown();
    let twins = match resolve::name_on_member(disk)? {
        Some(NameOnMember { pool, member, name }) if change == Change::Removal => {
            pool.twins(&member.point, &name).map_err(typed).context("an image may need it")?
        }
        _ => Vec::new(),
    };
    let overlay = find_overlay(disk, &twins, change).with_context(|| {
        format!(
            "cannot tell whether an image needs {shown}; nothing was done (`disk delete`, `disk \
             move` and `pool drain` take --force)"
        )
    });
    let Some(overlay) = overlay? else { return Ok(()) };
    let why = format!(
        "{shown} is the backing or data file of {}; nothing was done: delete or rebase that first \
         (`disk delete` and `disk move` take --force)",
        overlay.shown()
    );
    refuse!(Busy, "{why}")
}

fn find_overlay(disk: &Disk, twins: &[PathBuf], change: Change) -> Result<Option<Disk>> {
    // The caller's next step reports a disk that is gone.
    let Some(own) = identity(&disk.entry())? else { return Ok(None) };
    let may_be_image = |name: &[u8]| !name.ends_with(b".raw") && !name.ends_with(b".iso");
    let mut images = disk.siblings(may_be_image)?;
    for path in twins {
        images.extend(Disk::named(path)?.siblings(may_be_image)?);
    }
    for image in images.into_iter().filter(|image| image.path() != disk.path()) {
        let names = match needed_by_sibling(&image, change) {
            // A move may have replaced it by a link since the listing.
            Err(error) if is_gone(&error) || image.entry().is_symlink() => continue,
            Err(_) if change == (Change::Move { is_forced: true }) => continue,
            names => names.with_context(|| image.shown())?,
        };
        for name in names {
            let found = identity_beside(disk, &name, change);
            let unknown = || format!("cannot look up {} beside {}", encode(&name), disk.shown());
            if found.with_context(unknown)? == Some(own) {
                return Ok(Some(image));
            }
        }
    }
    Ok(None)
}

/// The device and inode number of the file that an image beside `disk` means by this name.
fn identity_beside(disk: &Disk, name: &Path, change: Change) -> Result<Option<(u64, u64)>> {
    let path = resolve::name(name);
    if path != name && change != Change::Removal {
        return Ok(None);
    }
    let found = identity(&disk.dir().join(&path))?;
    if found.is_some() || change != Change::Removal || !path.is_absolute() {
        return Ok(found);
    }
    match lunfs_paths::pool::locate(&path) {
        Err(error) if lunfs_paths::pool::is_missing(&error) => Ok(None),
        located => {
            let found = located?.map(|located| located.path.metadata()).transpose()?;
            Ok(found.map(|found| (found.dev(), found.ino())))
        }
    }
}

fn needed_by_sibling(image: &Disk, change: Change) -> Result<Vec<PathBuf>> {
    // The header of a raw disk is its guest's.
    if image.is_raw()? {
        return Ok(Vec::new());
    }
    // A plain file has no source. After any other error, too, the file is read.
    let source = image.source().ok().flatten();
    require!(
        source.is_none_or(|source| source.state == SourceState::Archived),
        Failed,
        "its data has not arrived: wait for that with `lunfs disk fill`"
    );
    match image.open(OFlags::RDONLY | OFlags::DIRECT) {
        // It is a replica or part of a transfer. The move of a chain checks its own order.
        Err(error) if io_kind_of(&error) == Some(io::ErrorKind::ResourceBusy) => {
            let last = image.history()?.versions.pop().filter(|_| change == Change::Removal);
            let needed =
                last.map(|last| Reader::open(image, &last, Damage::Accepted)?.needed_files());
            Ok(needed.transpose()?.unwrap_or_default())
        }
        file => needed_by(&file?),
    }
}

/// Whether a file was deleted or truncated since the listing.
fn is_gone(error: &anyhow::Error) -> bool {
    use io::ErrorKind::{NotFound, StaleNetworkFileHandle, UnexpectedEof};
    matches!(io_kind_of(error), Some(NotFound | StaleNetworkFileHandle | UnexpectedEof))
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    #[test]
    fn an_image_that_cannot_be_read_may_be_an_overlay() {
        let is_skipped = |errno: Errno| is_gone(&anyhow::Error::from(errno).context("a"));
        assert_eq!([Errno::NOENT, Errno::STALE].map(is_skipped), [true; 2]);
        assert!(
            ![Errno::IO, Errno::UCLEAN, Errno::NOTCONN, Errno::BUSY].into_iter().any(is_skipped)
        );
    }
}
