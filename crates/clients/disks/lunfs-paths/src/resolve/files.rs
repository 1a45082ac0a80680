//! The mount, the volume and the path inside it for one file.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context, Result};
use lunfs_api::request;
use lunfs_client::control;
use lunfs_client::disk::volume_of;
use lunfs_client::failure::{CouldNotRun, if_found, require};
use lunfs_client::location::{self, below_root, file_name, look_up, path_on, shown};
use lunfs_sys::Mount;
use lunfs_sys::text::decode;

use super::{directory_of, is_root, real};

/// A name on a mounted volume.
#[derive(Clone)]
pub struct Resolved {
    /// The mount through which it was reached.
    pub mount: Mount,
    /// Its path below the root of the volume, as requests spell it.
    pub inside: String,
}

impl Resolved {
    /// The identity of its volume. This asks the daemon.
    pub fn volume(&self) -> Result<String> {
        volume_of(&self.mount)
    }
}

/// Resolves a path by the mount table alone, so a daemon that hangs does not hold the caller.
pub fn as_written(path: &Path) -> Result<Option<Resolved>> {
    let Some(mount) = control::containing_mount(path)? else { return Ok(None) };
    Ok(Some(Resolved { inside: path_on(&mount, path)?, mount }))
}

/// Whether the mount table has a volume at exactly this path.
pub fn is_mount_point(path: &Path) -> Result<bool> {
    Ok(as_written(path)?.is_some_and(|found| found.mount.point == path))
}

/// An absolute path without links, as far as its files exist.
pub fn without_links(path: &Path) -> io::Result<PathBuf> {
    let path = std::path::absolute(path)?;
    for start in path.ancestors() {
        if let Some(real) = if_found(start.canonicalize())? {
            let rest = path.strip_prefix(start).expect("it is an ancestor");
            return Ok(real.join(rest).components().collect());
        }
    }
    Ok(path)
}

/// Resolves the place that a path leads to, where no file need be. `None`: that is on no volume.
pub fn on_volume(path: &Path) -> Result<Option<Resolved>> {
    match without_links(path) {
        // An NFS server may deny root, which a volume never does.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied && is_root() => Ok(None),
        real => as_written(&real.with_context(|| format!("cannot access {}", shown(path)))?),
    }
}

/// Resolves a file that exists, by any of its names.
pub fn file(path: &Path) -> Result<Resolved> {
    resolve(path, control::file_on_mount)
}

/// Like `file`, but follows a user's symlink only to that user's own files.
pub fn trusted_file(path: &Path) -> Result<Resolved> {
    resolve(path, control::file_to_change)
}

/// Like `trusted_file`, but refuses a path through a read-only mount. The daemon does not learn
/// through which of its mounts a file was named.
pub fn file_to_change(path: &Path) -> Result<Resolved> {
    let found = trusted_file(path)?;
    require!(
        !found.mount.is_read_only(),
        ReadOnly,
        "{} is mounted read-only; nothing was done",
        shown(&found.mount.point)
    );
    Ok(found)
}

fn resolve(
    path: &Path,
    lookup: fn(&Path) -> lunfs_sys::Result<(Mount, PathBuf)>,
) -> Result<Resolved> {
    let path = &real(path)?;
    let (mount, inside) = look_up(path, lookup).or_else(|error| {
        let may_help = path.is_relative() && !error.is::<CouldNotRun>();
        match may_help.then(renamed_working_directory).flatten() {
            Some(dir) => look_up(&dir.join(path), lookup),
            None => Err(error),
        }
    })?;
    Ok(Resolved { mount, inside: below_root(&inside) })
}

/// The name of the working directory, if another host has renamed it or a directory above it. The
/// kernel keeps the old one.
fn renamed_working_directory() -> Option<PathBuf> {
    let old = fs::read_link("/proc/self/cwd").ok()?;
    let mount = control::containing_mount(&old).ok()??;
    let inode = fs::metadata(".").ok()?.ino();
    let inside = Path::new("/")
        .join(decode(&location::call(&mount, request::DirectoryPath { inode }).ok()?));
    Some(mount.point.join(inside.strip_prefix(&mount.root).ok()?)).filter(|new| *new != old)
}

/// Resolves a result of [`super::entry`] or [`super::place`]. The last component is not followed;
/// the directory is resolved as by `file_to_change`.
pub fn name_on_mount(path: &Path) -> Result<Resolved> {
    let is_point = look_up(path, control::mount_at)?.is_some();
    require!(!is_point, Invalid, "{} is a mount point; nothing was done", shown(path));
    let name = file_name(path)?;
    let Resolved { mount, inside } = file_to_change(directory_of(path))?;
    let inside = Path::new("/").join(decode(&inside)).join(name);
    let here = mount.point.join(inside.strip_prefix(&mount.root)?);
    let is_covered = control::containing_mount(&here)?.is_none_or(|top| top.id != mount.id);
    require!(!is_covered, Invalid, "{} is a mount point; nothing was done", shown(path));
    Ok(Resolved { mount, inside: below_root(&inside) })
}

#[cfg(test)]
mod tests {
    use lunfs_harness::Scratch;

    use super::*;

    /// After an error, `archive` accepted a repository on the disk's own volume, and the backup of
    /// a moved disk joined another series, so that a restore gave the one before.
    #[test]
    fn a_path_that_cannot_be_resolved_is_not_taken_for_one_outside_all_volumes() {
        let scratch = Scratch::dir("paths");
        let dir = scratch.path();
        fs::write(dir.join("plain"), "").unwrap();
        std::os::unix::fs::symlink("loop", dir.join("loop")).unwrap();
        for name in ["plain", "gone", "gone/disk", "plain/disk", &"long".repeat(99)] {
            assert!(on_volume(&dir.join(name)).unwrap().is_none(), "{name}");
        }
        assert!(on_volume(&dir.join("loop/disk")).is_err());
    }
}
