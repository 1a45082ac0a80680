//! Turns the arguments of commands into mounts and files, and names of pools into paths on members.
//!
//! Only `/@POOL/NAME` is looked up here. A path on a member means that very file to a command, so
//! that either of two duplicates can be examined and deleted.

use std::fs;
use std::io::ErrorKind as IoKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use lunfs_api::transfer::History;
use lunfs_api::{ErrorKind, request};
use lunfs_client::control;
use lunfs_client::disk::{Disk, call};
use lunfs_client::failure::{CouldNotRun, failure_of, is_reply, refused};
use lunfs_client::location::{self, below_root, file_name, look_up, shown};
use lunfs_sys::text::decode;
use lunfs_sys::{HostError, Mount};
use rustix::io::Errno;

use crate::{Located, Member, Named, Pool, Unresolved, tree};

/// A name on a member, through whichever mount.
pub struct NameOnMember {
    /// Its pool.
    pub pool: Pool,
    /// The member that has it.
    pub member: Member,
    /// Its path below the root of that member.
    pub name: PathBuf,
}

/// Gives the error of a lookup its kind, for scripts.
pub fn typed(error: anyhow::Error) -> anyhow::Error {
    let kind = match error.downcast_ref() {
        Some(Unresolved::Missing(_)) => ErrorKind::NotFound,
        Some(Unresolved::Unreachable(_)) => "unreachable".into(),
        Some(Unresolved::Duplicate(_)) => "duplicate".into(),
        None => return error,
    };
    refused(kind, format!("{error:#}"))
}

/// Finds a file by any of its names.
pub fn locate(path: &Path) -> Result<Option<Located>> {
    crate::locate(path).map_err(typed)
}

/// The pool and the name in `/@POOL/NAME`.
pub fn spelled(path: &Path) -> Result<Option<Named>> {
    let named = crate::spelled(path).map(|_| crate::named(path)).transpose().map_err(typed)?;
    Ok(named.flatten().filter(Named::is_spelled))
}

/// The path of an existing file.
pub fn real(path: &Path) -> Result<PathBuf> {
    let found = crate::spelled(path).map(|_| locate(path)).transpose()?;
    Ok(found.flatten().map_or_else(|| path.into(), |located| located.path))
}

/// The path of an existing entry of a directory. A link at its end is not followed.
pub fn entry(path: &Path) -> Result<PathBuf> {
    let Some(named) = spelled(path)? else { return Ok(path.into()) };
    let (located, _) = named.find().map_err(typed)?;
    Ok(located.path)
}

/// The disk that an argument leads to.
pub fn disk(path: &Path) -> Result<Disk> {
    Disk::find(&real(path)?)
}

fn volume_of(mount: &Mount) -> Result<String> {
    Ok(call(mount, request::Lease { holds: None })?.volume)
}

/// Where a name is in its pool, if its volume is in one.
pub fn name_on_member(disk: &Disk) -> Result<Option<NameOnMember>> {
    let name = PathBuf::from(decode(&disk.path()));
    // A volume without that directory need not wait for the other mounts. The daemon answers this
    // request even after a long wait for the takeover of a host.
    let probe = || location::call(&disk.mount, request::History { path: tree::OWN.into() });
    if !tree::is_name(&name) || !has_pool_directory(probe())? {
        return Ok(None);
    }
    let volume = volume_of(&disk.mount)?;
    Ok(crate::all()?.into_iter().find_map(|pool| {
        let member = pool.member(&volume)?.clone();
        Some(NameOnMember { pool, member, name: name.clone() })
    }))
}

/// Whether a volume has [`tree::OWN`], by the reply to a request for the history of that.
fn has_pool_directory(reply: Result<History>) -> Result<bool> {
    let Err(error) = reply else { return Ok(true) };
    // `Invalid`: `.lunfs` is a file. A daemon that lacks the request is older than pools.
    let absent = [ErrorKind::NotFound, ErrorKind::Invalid, ErrorKind::UnknownRequest];
    // Only root can read pools. Other users create files as they would with `cp`.
    let is_denied = failure_of(&error).kind == ErrorKind::Denied;
    if is_denied || absent.iter().any(|kind| is_reply(&error, kind)) {
        return Ok(false);
    }
    if is_reply(&error, &ErrorKind::NotADisk) { Ok(true) } else { Err(error) }
}

/// The result of a lookup, or `None` if the path itself is at fault: it is invalid, forbidden, or
/// on no writable volume. A timeout or an I/O error says nothing about the path.
fn if_valid<T>(lookup: Result<T>) -> Result<Option<T>> {
    use IoKind::{InvalidFilename, InvalidInput, NotADirectory, NotFound, PermissionDenied};
    let Err(error) = lookup else { return lookup.map(Some) };
    let cause = match error.downcast_ref::<HostError>() {
        Some(host) if host.is_timeout() => return Err(CouldNotRun(host.full_message()).into()),
        Some(host) => host.kind(),
        None => error.downcast_ref::<Errno>().map(|errno| errno.kind()),
    };
    match cause {
        None => Ok(None),
        Some(NotFound | NotADirectory | PermissionDenied | InvalidFilename | InvalidInput) => {
            Ok(None)
        }
        Some(_) => Err(error),
    }
}

/// A path as a name in a directory of a writable volume, if it is one. The file need not exist.
pub fn on_volume(path: &Path) -> Result<Option<Disk>> {
    if_valid(Disk::named(path))
}

/// The path for a new disk of about this size. Fails if that would duplicate a name of a pool.
pub fn place(path: &Path, size: u64) -> Result<PathBuf> {
    if let Some(Named { pool, name, .. }) = spelled(path)? {
        return pool.place(&name, size, None).map_err(typed);
    }
    // The caller explains an invalid path, and resumes or refuses an existing one.
    if let Some(new) = on_volume(path)?
        && if_valid(new.exists())? == Some(false)
        && let Some(NameOnMember { pool, member, name }) = name_on_member(&new)?
    {
        pool.place(&name, size, Some(&member.volume)).map_err(typed)?;
    }
    Ok(path.into())
}

/// The path for a new clone, which is on the volume of its source. Fails if that would duplicate a
/// name of a pool.
pub fn place_on(path: &Path, mount: &Mount) -> Result<PathBuf> {
    let Some(Named { pool, name, .. }) = spelled(path)? else { return place(path, 0) };
    let member = pool.member(&volume_of(mount)?);
    let member = member.context("its source is not in that pool; use `lunfs disk copy`")?;
    pool.place(&name, 0, Some(&member.volume)).map_err(typed)
}

/// Fails if an image in the directory of a disk needs it, on any member of its pool.
pub fn ensure_no_overlay(disk: &Disk) -> Result<()> {
    let twins = match name_on_member(disk)? {
        Some(NameOnMember { pool, member, name }) => {
            pool.twins(&member.point, &name).map_err(typed).context("an image may need it")?
        }
        None => Vec::new(),
    };
    lunfs_mover::overlay::ensure_no_overlay(disk, &twins)
}

/// Resolves a file to its mount and its path relative to the volume root.
pub fn file(path: &Path) -> Result<(Mount, String)> {
    resolve(path, control::file_on_mount)
}

/// Like `file`, but follows a user's symlink only to that user's own files.
pub fn trusted_file(path: &Path) -> Result<(Mount, String)> {
    resolve(path, control::file_to_change)
}

/// Like `trusted_file`, but refuses a path through a read-only mount. The daemon does not learn
/// through which of its mounts a file was named.
pub fn file_to_change(path: &Path) -> Result<(Mount, String)> {
    let (mount, inside) = trusted_file(path)?;
    ensure!(
        !mount.is_read_only(),
        "{} is mounted read-only; nothing was done",
        shown(&mount.point)
    );
    Ok((mount, inside))
}

fn resolve(
    path: &Path,
    lookup: fn(&Path) -> lunfs_sys::Result<(Mount, PathBuf)>,
) -> Result<(Mount, String)> {
    let path = &real(path)?;
    let (mount, inside) = look_up(path, lookup).or_else(|error| {
        let may_help = path.is_relative() && !error.is::<CouldNotRun>();
        match may_help.then(renamed_working_directory).flatten() {
            Some(dir) => look_up(&dir.join(path), lookup),
            None => Err(error),
        }
    })?;
    Ok((mount, below_root(&inside)))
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

/// Resolves a name that need not exist, in a directory that does. The last component is not
/// followed; the directory is resolved as by `file_to_change`.
pub fn name_on_mount(path: &Path) -> Result<(Mount, String)> {
    let path = &entry(path)?;
    let name = file_name(path)?;
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let (mount, inside) = file_to_change(dir)?;
    let inside = Path::new("/").join(decode(&inside)).join(name);
    let here = mount.point.join(inside.strip_prefix(&mount.root)?);
    let is_covered = control::containing_mount(&here)?.is_none_or(|top| top.id != mount.id);
    ensure!(!is_covered, "{} is a mount point; nothing was done", shown(path));
    Ok((mount, below_root(&inside)))
}

#[cfg(test)]
mod tests {
    use lunfs_api::Failure;

    use super::*;

    /// Such a volume counted as one outside pools, so a name could be duplicated, or a backing file
    /// deleted.
    #[test]
    fn a_volume_that_fails_to_answer_may_be_a_member() {
        let reply = |kind| HostError::of_daemon(Failure::new(kind, String::new()));
        for (error, wanted) in [
            (reply(ErrorKind::NotADisk), Some(true)),
            (reply(ErrorKind::NotFound), Some(false)),
            (reply(ErrorKind::Invalid), Some(false)),
            (reply(ErrorKind::UnknownRequest), Some(false)),
            (HostError::io("socket", Errno::ACCESS), Some(false)),
            (HostError::io("socket", Errno::NOENT), None),
            (reply(ErrorKind::Io), None),
            (HostError::timeout("silent"), None),
        ] {
            let shown = format!("{error:?}");
            assert_eq!(has_pool_directory(Err(error.into())).ok(), wanted, "{shown}");
        }
    }

    /// The caller's own lookup then succeeded, and it created a name that another member had.
    #[test]
    fn a_failed_lookup_does_not_make_a_path_invalid() {
        let check = |error: anyhow::Error| if_valid::<()>(Err(error));
        assert!(check(HostError::timeout("silent").into()).unwrap_err().is::<CouldNotRun>());
        assert!(check(HostError::io("directory", Errno::IO).into()).is_err());
        assert!(check(anyhow::Error::from(Errno::IO).context("file")).is_err());
        assert!(check(anyhow::Error::from(Errno::NAMETOOLONG).context("file")).is_ok());
        assert!(check(HostError::io("directory", Errno::NOENT).into()).is_ok());
        assert!(on_volume(Path::new("/proc/new")).unwrap().is_none());
    }
}
