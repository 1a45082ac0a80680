//! Sources and mounts as arguments name them, and requests for which a person waits.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_api::reply::Overview;
use lunfs_api::{Call, ErrorKind, request};
use lunfs_sys::text::{decode, encode};
use lunfs_sys::trusted_path::{self, PathHandle};
use lunfs_sys::{HostError, Mount, device_name};

use crate::failure::{CouldNotRun, is_reply, refusal};
use crate::{control, long_waits};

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
        if let Some(mount) = mount {
            return Ok(Location::Mount(mount));
        }
        if let Some(mount) = control::containing_mount(path)? {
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
    long_waits::show_during(mount, || control::call(mount, request)).map_err(map_timeout)
}

/// Runs a lookup, which may wait for a lock of another host.
pub fn look_up<T>(path: &Path, lookup: fn(&Path) -> lunfs_sys::Result<T>) -> Result<T> {
    long_waits::show();
    let what = format!("the mount of {} to find it; `lunfs status` says why", shown(path));
    let _wait = lunfs_sys::waits::begin(what);
    lookup(path).map_err(map_timeout)
}

/// The state of a mount, with the keys as the array lists them now.
pub fn current_info(mount: &Mount) -> Result<Overview> {
    // The group may not send this request.
    match long_waits::show_during(mount, || control::call(mount, request::ForgetKeys)) {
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
pub fn absolute(path: &Path) -> String {
    encode(std::path::absolute(path).unwrap_or_else(|_| path.into()))
}

/// The encoded, canonical path of a source for messages: `/dev/mapper/ds1`, not `/dev/dm-0`.
pub fn source_shown(source: &str) -> String {
    encode(device_name::shown(Path::new(&decode(source))))
}

/// The mount of the whole volume of which `mount` may show a part. If none is found, this is
/// `mount` itself, so a caller that needs the whole volume checks the `root` of the result.
pub fn whole_mount(mount: &Mount) -> Mount {
    let mut all = control::lunfs_mounts().unwrap_or_default().into_iter();
    all.find(|other| other.device == mount.device).unwrap_or_else(|| mount.clone())
}

/// Whether a file is a disk of a mounted volume.
pub fn is_disk(path: &Path) -> Result<bool> {
    let Some(mount) = control::containing_mount(path)? else { return Ok(false) };
    match call(&mount, request::Disk { path: path_on(&mount, path)?, space: false }) {
        Err(why) if is_reply(&why, &ErrorKind::NotADisk) => Ok(false),
        reply => reply.map(|_| true),
    }
}

/// The last component. As for open(2), `new/` and `new/.` name a directory.
pub fn file_name(path: &Path) -> Result<&OsStr> {
    let is_last = |name: &&OsStr| {
        path.as_os_str().as_bytes().rsplit(|byte| *byte == b'/').next() == Some(name.as_bytes())
    };
    let name = path.file_name().filter(is_last);
    name.ok_or_else(|| refusal!(Invalid, "{} is not a file name; nothing was done", shown(path)))
}

/// Resolves a path lexically: the file may be deleted, or its daemon hung.
pub fn path_on(mount: &Mount, path: &Path) -> Result<String> {
    let name = std::path::absolute(path)?;
    Ok(below_root(&mount.root.join(name.strip_prefix(&mount.point)?)))
}

/// A path from the root of a volume, as requests spell it.
pub fn below_root(inside: &Path) -> String {
    encode(inside).trim_start_matches('/').to_owned()
}

/// An absolute path with the directory's symlinks resolved, since the daemon has a different
/// working directory. The last component need not exist.
pub fn free_name(path: &Path) -> Result<PathBuf> {
    let shown = encode(path);
    let name = file_name(path)?;
    let dir = std::path::absolute(path)?;
    let dir = dir.parent().ok_or_else(|| refusal!(Invalid, "{shown} is not a file name"))?;
    Ok(trusted_path::resolve(dir)?.join(name))
}

/// The mount that contains a path.
pub fn mount_around(path: &Path) -> Result<Mount> {
    look_up(path, control::find_mount)
}

/// Opens a source that will be written, so that the checked file is the written one. A user's
/// symlink is followed only to that user's own files.
pub fn source_to_change(path: &Path) -> Result<PathHandle> {
    device_name::remember(path);
    Ok(PathHandle::find(path)?)
}

/// The canonical path of a source, on which hosts and tools must agree.
pub fn source(path: &Path) -> Result<PathBuf> {
    device_name::remember(path);
    fs::canonicalize(path).with_context(|| format!("cannot find {}", shown(path)))
}

/// The mount at `point`, from the mount table.
pub fn mounted_at(point: &Path) -> Result<Mount> {
    let mount = control::containing_mount(point)?.filter(|mount| mount.point == point);
    mount.ok_or_else(|| refusal!(Invalid, "no lunfs volume is mounted at {}", point.display()))
}
