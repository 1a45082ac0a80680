//! Resolves path arguments to sources, mounts and paths within a volume.

use std::fs;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_api::reply::Overview;
use lunfs_api::{Call, ErrorKind, request};
use lunfs_host::control;
use lunfs_host::sys::device_name;
use lunfs_host::sys::text::{decode, encode};
use lunfs_host::sys::trusted_path::{self, PinnedPath};
use lunfs_host::{HostError, Mount};

use crate::error::CouldNotRun;
use crate::logging::waits;

/// A source that may or may not be mounted, or a mount.
pub enum Location {
    /// An image file or a block device.
    Source(PathBuf),
    /// A mounted volume.
    Mount(Mount),
}

impl Location {
    /// Files and block devices are sources, everything else must be a mount.
    pub fn of(path: &Path) -> Result<Location> {
        // Consult the mount table first: `stat` blocks on a hung mount.
        let mount = control::mount_at(path).map_err(map_timeout)?;
        if let Some(mount) =
            mount.map_or_else(|| control::containing_mount(path), |it| Ok(Some(it)))?
        {
            return Ok(Location::Mount(mount));
        }
        let is_source = fs::metadata(path)
            .is_ok_and(|metadata| metadata.is_file() || metadata.file_type().is_block_device());
        if is_source {
            return Ok(Location::Source(source(path)?));
        }
        Ok(Location::Mount(mount_around(path)?))
    }
}

/// Sends a request to the mount's daemon. A hung one yields exit code 2: the outcome is unknown.
pub fn call<C: Call>(mount: &Mount, request: C) -> Result<C::Reply> {
    waits::show_during(mount, || control::call(mount, request)).map_err(map_timeout)
}

/// Whether `call` has failed because the daemon responded with this kind of error.
pub fn is_reply(error: &anyhow::Error, kind: &ErrorKind) -> bool {
    error.downcast_ref::<HostError>().is_some_and(|error| error.is_reply(kind))
}

/// Runs a lookup, which may wait for a lock of another host.
fn look_up<T>(path: &Path, lookup: fn(&Path) -> lunfs_host::Result<T>) -> Result<T> {
    waits::show();
    let what = format!("the mount of {} to find it; `lunfs status` says why", shown(path));
    let _wait = lunfs_host::sys::waits::begin(what);
    lookup(path).map_err(map_timeout)
}

/// The state of a mount, with the keys as the array lists them now.
pub fn current_info(mount: &Mount) -> Result<Overview> {
    // An older daemon does not know this request, and the group may not send it.
    match waits::show_during(mount, || control::call(mount, request::ForgetKeys)) {
        Err(e) if e.is_timeout() => Err(map_timeout(e)),
        _ => call(mount, request::Info),
    }
}

fn map_timeout(error: HostError) -> anyhow::Error {
    match error.is_timeout() {
        true => CouldNotRun(error.full_message()).into(),
        false => error.into(),
    }
}

/// A path for messages: output shows bytes that are not UTF-8 as `\xe9`.
pub fn shown(path: impl AsRef<Path>) -> String {
    encode(path.as_ref())
}

/// An absolute path for JSON output. Links are not resolved.
pub fn absolute(path: &Path) -> Result<String> {
    Ok(encode(std::path::absolute(path)?))
}

/// The encoded, canonical path of a source for messages: `/dev/mapper/ds1`, not `/dev/dm-0`.
pub fn source_shown(source: &str) -> String {
    encode(device_name::shown(Path::new(&decode(source))))
}

/// Resolves a file to its mount and its path relative to the volume root.
pub fn file(path: &Path) -> Result<(Mount, String)> {
    let (mount, inside) = look_up(path, control::file_on_mount)?;
    Ok((mount, below_root(&inside)))
}

/// Like `file`, but follows a user's symlink only to that user's own files.
pub fn file_to_change(path: &Path) -> Result<(Mount, String)> {
    let (mount, inside) = look_up(path, control::file_to_change)?;
    Ok((mount, below_root(&inside)))
}

/// Whether a file is a disk of a mounted volume.
pub fn is_disk(path: &Path) -> Result<bool> {
    let Some(mount) = control::containing_mount(path)? else { return Ok(false) };
    match call(&mount, request::Disk { path: path_on(&mount, path)? }) {
        Err(why) if is_reply(&why, &ErrorKind::NotADisk) => Ok(false),
        reply => reply.map(|_| true),
    }
}

/// Resolves a name that need not exist, in a directory that does. The last component is not
/// followed; the directory is resolved as by `file_to_change`.
pub fn name_on_mount(path: &Path) -> Result<(Mount, String)> {
    let shown = encode(path);
    let name = path.file_name().with_context(|| format!("{shown} is not a file name"))?;
    let name = encode(name);
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let (mount, inside) = file_to_change(dir)?;
    let is_in_root = inside.is_empty();
    Ok((mount, if is_in_root { name } else { format!("{inside}/{name}") }))
}

/// Resolves a path lexically: the file may be deleted, or its daemon hung.
pub fn path_on(mount: &Mount, path: &Path) -> Result<String> {
    let name = std::path::absolute(path)?;
    Ok(below_root(&mount.root.join(name.strip_prefix(&mount.point)?)))
}

fn below_root(inside: &Path) -> String {
    encode(inside).trim_start_matches('/').to_owned()
}

/// An absolute path with the directory's symlinks resolved, since the daemon has a different
/// working directory. The last component need not exist.
pub fn free_name(path: &Path) -> Result<PathBuf> {
    let shown = encode(path);
    let name = path.file_name().with_context(|| format!("{shown} is not a file name"))?;
    let dir = std::path::absolute(path)?;
    let dir = dir.parent().with_context(|| format!("{shown} is not a file name"))?;
    Ok(trusted_path::resolve(dir)?.join(name))
}

/// The mount that contains a path.
pub fn mount_around(path: &Path) -> Result<Mount> {
    look_up(path, control::find_mount)
}

/// Opens a source that will be written, so that the checked file is the written one. A user's
/// symlink is followed only to that user's own files.
pub fn source_to_change(path: &Path) -> Result<PinnedPath> {
    device_name::remember(path);
    Ok(PinnedPath::find(path)?)
}

/// The canonical path of a source, on which hosts and tools must agree.
pub fn source(path: &Path) -> Result<PathBuf> {
    device_name::remember(path);
    fs::canonicalize(path).with_context(|| format!("cannot find {}", shown(path)))
}
