//! Turns the arguments of all commands into files, directories and mounts (docs/pools.md#names).
//!
//! A file of a pool has three spellings: `/@POOL/NAME`, NAME below the mount point of a present or
//! former member, and either of those below the directory of the file exports. All lead to the
//! member that has it.
//!
//! Invariant: a path at which a volume has a file means that very file, and no other volume is
//! asked. So either of two duplicates can be examined and deleted.

mod files;
mod volumes;

use std::fs;
use std::io::ErrorKind as IoKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

pub use self::files::{
    Resolved, as_written, file, file_to_change, is_mount_point, name_on_mount, on_volume,
    trusted_file, without_links,
};
pub use self::volumes::{
    Directory, Mounts, Part, Target, mount, mounts, point, points, pool, target, watched_points,
    whole_mounts,
};
use crate::pool::verdict::LEFT;
use crate::pool::{Located, Member, Named, Pool, Unresolved, record, tree};
use anyhow::Result;
use lunfs_api::transfer::{History, RoleKind};
use lunfs_api::{ErrorKind, request};
use lunfs_client::disk::{Disk, call, volume_of};
use lunfs_client::failure::{
    CouldNotRun, failure_of, is_absent, is_reply, refusal, refuse, refused, require,
};
use lunfs_client::location::{self, look_up, shown};
use lunfs_client::{control, fstab};
use lunfs_sys::text::{decode, encode};
use lunfs_sys::{FILE_EXPORTS, HostError, Mount, file_exports};
use rustix::io::Errno;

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

/// The name of a file, if a path is that of its export; otherwise that path.
pub fn name(path: &Path) -> PathBuf {
    path.strip_prefix(FILE_EXPORTS).map_or_else(|_| path.into(), |rest| Path::new("/").join(rest))
}

/// Only root can read pools. Other users get what a path says.
fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Finds a file of a pool by any of its names, and fails for a duplicate.
pub fn locate(path: &Path) -> Result<Option<Located>> {
    crate::pool::locate(&name(path)).map_err(typed)
}

/// The pool and the name in `/@POOL/NAME`.
pub fn spelled(path: &Path) -> Result<Option<Named>> {
    let path = &name(path);
    let named =
        crate::pool::spelled(path).map(|_| crate::pool::named(path)).transpose().map_err(typed)?;
    Ok(named.flatten().filter(Named::is_spelled))
}

/// The path of an existing file. If none is found outside pools, the caller's access reports that.
pub fn real(path: &Path) -> Result<PathBuf> {
    let is_there = |path: &Path| look_up(path, control::file_on_mount).map(drop);
    find(path, is_there, |path| Ok(crate::pool::locate(path)?.map(|located| located.path)))
}

/// Like [`real`], but a link at the end of the path is not followed.
pub fn entry(path: &Path) -> Result<PathBuf> {
    let is_there = |path: &Path| {
        if look_up(path, control::mount_at)?.is_some() {
            return Ok(());
        }
        look_up(directory_of(path), control::file_on_mount)?;
        match path.symlink_metadata() {
            Err(missing) if missing.kind() == IoKind::NotFound => Err(missing.into()),
            _ => Ok(()),
        }
    };
    find(path, is_there, |path| {
        let found = crate::pool::named(path)?.map(|named| named.find()).transpose()?;
        Ok(found.map(|(located, _)| located.path))
    })
}

/// `is_there` accesses a path as it is. `in_pool` looks it up on all members.
fn find(
    given: &Path,
    is_there: impl Fn(&Path) -> Result<()>,
    in_pool: impl Fn(&Path) -> Result<Option<PathBuf>>,
) -> Result<PathBuf> {
    let path = name(given);
    let real = match crate::pool::spelled(&path) {
        Some(_) => in_pool(&path).map_err(typed)?,
        None if !is_root() || !crate::pool::may_be_in_pool(&path) => None,
        None => match is_there(&path) {
            Ok(()) => None,
            Err(_) if is_reused(&path)? => None,
            Err(error) => elsewhere(&path, in_pool(&path), error)?,
        },
    };
    let real = real.unwrap_or(path);
    ensure_exported_at(given, &real).map(|()| real)
}

/// Whether a path is below the mount point of a former member that has another use now. A job for
/// the files there must not act on those of the pool.
fn is_reused(path: &Path) -> Result<bool> {
    // The lookup that follows reports an error.
    let named = crate::pool::named(path).ok().flatten().filter(Named::is_former);
    let Some(named) = named else { return Ok(false) };
    let Some(mount) = control::containing_mount(path)? else {
        return Ok(fstab::points(fstab::FSTAB)?.contains(&named.root));
    };
    let is_own =
        |(name, found): &(PathBuf, fs::Metadata)| !found.is_dir() && !encode(name).ends_with(LEFT);
    Ok(volume_of(&mount)? != named.owner() || tree::walk(&mount)?.iter().any(is_own))
}

/// The file that a path means, given its lookup in a pool, and the `error` of its own access.
fn elsewhere(
    path: &Path,
    lookup: Result<Option<PathBuf>>,
    error: anyhow::Error,
) -> Result<Option<PathBuf>> {
    match lookup {
        // Work on all its disks must not spread to volumes that its user has not named.
        Ok(Some(real)) if tree::is_directory(&real)? => {
            let whole = crate::pool::named(path)?.map(|named| named.pool.path(&named.name));
            let why = format!(
                "cannot use the directory {} ({error:#}); that of its pool is {}",
                shown(path),
                shown(whole.unwrap_or(real))
            );
            Err(refused(failure_of(&error).kind, why))
        }
        Ok(Some(real)) => Ok(Some(real)),
        // The caller would wait as long again.
        _ if error.is::<CouldNotRun>() => Err(error),
        Err(error) if !crate::pool::is_missing(&error) => Err(typed(error)),
        Ok(None) | Err(_) => Ok(None),
    }
}

/// Fails if a path is that of an export which serves another file than its name leads to.
fn ensure_exported_at(path: &Path, real: &Path) -> Result<()> {
    let is_export = || anyhow::Ok(file_exports()?.iter().any(|export| export.point == path));
    require!(
        !path.starts_with(FILE_EXPORTS) || !is_export()? || is_exported_at(path, real)?,
        Invalid,
        "{} is not the export of {}; nothing was done: see `lunfs export list`",
        shown(path),
        shown(real)
    );
    Ok(())
}

/// Whether the export at a path serves the current state of a file.
pub fn is_exported_at(path: &Path, real: &Path) -> Result<bool> {
    let ((mount, _), inode) = (look_up(real, control::file_on_mount)?, real.metadata()?.ino());
    let exports = call(&mount, request::FindExports { key: encode(path) })?;
    let mut served = exports.into_iter().filter_map(|export| export.settings);
    Ok(served.any(|settings| settings.inode == inode && settings.snapshot.is_none()))
}

/// Like [`entry`], for a file that is to be deleted. A path on a member that lacks the file is
/// refused: its user may mean a duplicate or an old disk, which is gone already.
pub fn entry_to_delete(path: &Path) -> Result<PathBuf> {
    let (real, given) = (entry(path)?, name(path));
    if real != given && crate::pool::spelled(&given).is_none() {
        let why = format!(
            "{} is on another member; nothing was done: to delete it there, give {}",
            shown(path),
            shown(&real)
        );
        refuse!(NotFound, "{why}");
    }
    Ok(real)
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// The disk that an argument leads to.
pub fn disk(path: &Path) -> Result<Disk> {
    Disk::find(&real(path)?)
}

/// Where a name is in its pool, if its volume is in one.
pub fn name_on_member(disk: &Disk) -> Result<Option<NameOnMember>> {
    let name = PathBuf::from(decode(&disk.path()));
    // A volume without that record need not wait for the other mounts. The daemon answers this
    // request even after a long wait for the takeover of a host.
    let path = format!("{}/{}", tree::OWN, record::FILE);
    let probe = || location::call(&disk.mount, request::History { path });
    if !tree::is_name(&name) || !has_label(probe())? {
        return Ok(None);
    }
    let volume = volume_of(&disk.mount)?;
    Ok(crate::pool::all()?.into_iter().find_map(|pool| {
        let member = pool.member(&volume)?.clone();
        Some(NameOnMember { pool, member, name: name.clone() })
    }))
}

/// Whether a volume has the record of a pool, by the reply to a request for the history of that.
fn has_label(reply: Result<History>) -> Result<bool> {
    let Err(error) = reply else { return Ok(true) };
    // `Invalid`: `.lunfs` is a file.
    let absent = [ErrorKind::NotFound, ErrorKind::Invalid];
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
    let Err(error) = lookup else { return lookup.map(Some) };
    let cause = match error.downcast_ref::<HostError>() {
        Some(host) if host.is_timeout() => return Err(CouldNotRun(host.full_message()).into()),
        Some(host) => host.kind(),
        None => error.downcast_ref::<Errno>().map(|errno| errno.kind()),
    };
    match cause {
        None => Ok(None),
        Some(IoKind::PermissionDenied | IoKind::InvalidInput) => Ok(None),
        Some(kind) if is_absent(kind) => Ok(None),
        Some(_) => Err(error),
    }
}

/// A path as a name in a directory of a writable volume, if it is one. The file need not exist.
pub fn writable_name(path: &Path) -> Result<Option<Disk>> {
    if_valid(Disk::named(path))
}

/// The path for a new disk of about this size. Fails if that would duplicate a name of a pool.
pub fn place(path: &Path, size: u64) -> Result<PathBuf> {
    let path = &name(path);
    if let Some(Named { pool, name, .. }) = without_member(path)? {
        return pool.place(&name, size, None).map_err(typed);
    }
    // The caller explains an invalid path, and resumes or refuses an existing one.
    if let Some(new) = writable_name(path)?
        && if_valid(new.exists())? == Some(false)
        && let Some(NameOnMember { pool, member, name }) = name_on_member(&new)?
    {
        pool.place(&name, size, Some(&member.volume)).map_err(typed)?;
    }
    Ok(path.into())
}

/// A path as a name of a pool, if it names no member: it is `/@POOL/NAME`, or below the unused
/// mount point of a former member.
pub fn without_member(path: &Path) -> Result<Option<Named>> {
    if let Some(named) = spelled(path)? {
        return Ok(Some(named));
    }
    if !is_root()
        || crate::pool::remembered().is_empty()
        || control::containing_mount(path)?.is_some()
    {
        return Ok(None);
    }
    let former = crate::pool::named(path).map_err(typed)?.filter(Named::is_former);
    Ok(if former.is_some() && is_reused(path)? { None } else { former })
}

/// Like [`place`], but a path on a volume stays as it is, and the caller checks its name.
pub fn place_unless_on_volume(path: &Path, size: u64) -> Result<PathBuf> {
    let path = name(path);
    if without_member(&path)?.is_some() { place(&path, size) } else { Ok(path) }
}

/// The image that an argument names. That may be a URL, an export, or a file outside all volumes.
pub fn image(path: &Path) -> Result<PathBuf> {
    match crate::pool::spelled(&name(path)) {
        // The caller's access reports a path that cannot be examined.
        _ if !matches!(path.try_exists(), Ok(false)) => Ok(path.into()),
        Some(_) => real(path),
        None => Ok(real(path).unwrap_or_else(|_| path.into())),
    }
}

/// The path of a replica if that exists, and else for a new one.
pub fn replica(path: &Path) -> Result<PathBuf> {
    let real = crate::pool::spelled(&name(path)).map_or_else(|| real(path), |_| Ok(name(path)))?;
    let is_replica = |disk: Disk| {
        let role = disk.find_history()?.and_then(|history| history.role);
        anyhow::Ok(role.is_some_and(|role| role.kind == RoleKind::Replica))
    };
    // A former member may be about to get a replica of the pool's disk.
    let has_moved = real != name(path) && is_replica(Disk::named(&real)?)?;
    place(if has_moved { &real } else { path }, 0)
}

/// The path for a new clone, which is on the volume of its source. Fails if that would duplicate a
/// name of a pool.
pub fn place_on(path: &Path, mount: &Mount) -> Result<PathBuf> {
    let Some(Named { pool, name, .. }) = without_member(&name(path))? else {
        return place(path, 0);
    };
    let member = pool.member(&volume_of(mount)?);
    let member = member.ok_or_else(|| {
        refusal!(Invalid, "its source is not in that pool; use `lunfs disk copy`")
    })?;
    pool.place(&name, 0, Some(&member.volume)).map_err(typed)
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
            (HostError::io("socket", Errno::ACCESS), Some(false)),
            (HostError::io("socket", Errno::NOENT), None),
            (reply(ErrorKind::Io), None),
            (HostError::timeout("silent"), None),
        ] {
            let shown = format!("{error:?}");
            assert_eq!(has_label(Err(error.into())).ok(), wanted, "{shown}");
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
        assert!(writable_name(Path::new("/proc/new")).unwrap().is_none());
    }
}
