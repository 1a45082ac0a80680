//! Deletes disks and snapshots.
//!
//! A daemon refuses a deletion by the state of the disk. This module makes the checks that need
//! other files: a qcow2 image may need the disk, and a scrub may have found the snapshot damaged.

use std::io;
use std::path::Path;

use anyhow::Result;
use lunfs_api::reply::DeletedDisk;
use lunfs_api::transfer::{History, RoleKind};
use lunfs_api::{ErrorKind, request};
use lunfs_client::disk::Disk;
use lunfs_client::failure::{CouldNotRun, failure_of, refused, require};
use lunfs_client::location::{self, shown};
use lunfs_client::long_waits;
use lunfs_format::xattr::NEEDED_BY_XATTR;
use lunfs_mover::snapshots::{self, Leaving, Mode};
use lunfs_mover::{copy, reader, scrub};
use lunfs_paths::resolve::{self, Resolved};
use lunfs_rules::disk_state::Operation;
use lunfs_sys::HostError;
use lunfs_sys::text::decode;
use rustix::io::Errno;

use crate::backing::{self, Change};

/// How a disk is deleted.
#[derive(Clone, Copy)]
pub struct Deletion {
    /// A disk with snapshots is refused.
    pub if_no_snapshots: bool,
    /// Even if an instant copy or a qcow2 image still needs it, or damage hides its users.
    pub is_forced: bool,
}

/// Deletes a disk with its snapshots, and then what transfers have left for it.
pub fn disk(name: &Path, Deletion { if_no_snapshots, is_forced }: Deletion) -> Result<DeletedDisk> {
    // A symlink is not followed: it would be left dangling.
    let real = &resolve::entry_to_delete(name)?;
    let resolved = resolve::name_on_mount(real)?;
    ensure_exists(name, real)?;
    let disk = &Disk::named(real)?;
    // The checks use `disk`, and the request uses `path`.
    ensure_same(name, disk, &resolved)?;
    let Resolved { mount, inside: path } = resolved;
    let delete = || match if_no_snapshots {
        true => location::call(&mount, request::DeleteDiskIfNoSnapshots { path: path.clone() }),
        false => location::call(&mount, request::DeleteDisk { path: path.clone(), is_forced }),
    };
    let reply = location::call(&mount, request::History { path: path.clone() });
    let Some(history) = history_for_checks(name, reply, is_forced)? else { return delete() };
    let deleted = if is_forced {
        without_mark(disk, delete)?
    } else {
        backing::ensure_unneeded(disk, Change::Removal)?;
        delete()?
    };
    reader::sweep(disk);
    if deleted.names_left == 0 {
        scrub::forget(&mount, &history);
    }
    if history.role.as_ref().is_some_and(|role| role.kind == RoleKind::Replica) {
        crate::expected::forget_replica(disk);
    }
    // Its source may be gone, or out of reach.
    drop(copy::forget(&history));
    Ok(deleted)
}

/// `None`: the disk is deleted without checks, since it is damaged.
fn history_for_checks(
    name: &Path,
    reply: Result<History>,
    is_forced: bool,
) -> Result<Option<History>> {
    let error = match reply {
        Ok(history) => return Ok(Some(history)),
        Err(error) => error,
    };
    match failure_of(&error).kind {
        _ if is_forced => Ok(None),
        ErrorKind::Corrupt => Ok(None),
        // The deletion would fail with the same message.
        ErrorKind::NotADisk | ErrorKind::NotFound | ErrorKind::Denied => Err(error),
        _ => Err(error.context(format!(
            "cannot tell whether an image needs {}; nothing was done (--force deletes it anyway)",
            shown(name)
        ))),
    }
}

/// A damaged disk exists, although it has no attributes.
fn ensure_exists(name: &Path, real: &Path) -> Result<()> {
    let error = match real.symlink_metadata() {
        Err(error) if Errno::from_io_error(&error) != Some(Errno::UCLEAN) => error,
        _ => return Ok(()),
    };
    let hint = match name.to_str().and_then(|text| text.rsplit_once('@')) {
        Some((disk, _)) if Path::new(disk).exists() => {
            ". `lunfs snapshot delete` deletes a snapshot"
        }
        _ => "",
    };
    let is_missing = error.kind() == io::ErrorKind::NotFound;
    let kind = if is_missing { ErrorKind::NotFound } else { ErrorKind::Failed };
    Err(refused(kind, format!("cannot access {}: {error}; nothing was done{hint}", shown(name))))
}

/// Runs `delete` without the mark of an instant copy, which returns if that fails.
fn without_mark(disk: &Disk, delete: impl Fn() -> Result<DeletedDisk>) -> Result<DeletedDisk> {
    let Some(mark) = disk.xattr(NEEDED_BY_XATTR)? else { return delete() };
    disk.set_xattr(NEEDED_BY_XATTR, None)?;
    delete().inspect_err(|_| drop(disk.set_xattr(NEEDED_BY_XATTR, Some(&mark))))
}

/// Deletes a snapshot. With `is_forced`, also a damaged one, or one that a replica needs.
pub fn snapshot(disk: &Path, name: &str, is_forced: bool) -> Result<()> {
    let mode = if is_forced { Mode::Forced } else { Mode::Guarded };
    snapshots(disk, &[Leaving { name, id: None }], mode, |_, deleted| deleted)
}

/// Runs [`snapshots::delete`] for a user who has named the disk.
pub fn snapshots(
    name: &Path,
    leaving: &[Leaving<'_>],
    mode: Mode,
    mut ended: impl FnMut(usize, Result<()>) -> Result<()>,
) -> Result<()> {
    let trusted = match resolve::file_to_change(name) {
        Err(error) if failure_of(&error).kind == ErrorKind::ReadOnly => {
            let refusal = || Err(refused(ErrorKind::ReadOnly, format!("{error:#}")));
            return (0..leaving.len()).try_for_each(|index| ended(index, refusal()));
        }
        trusted => trusted?,
    };
    // Not by the name again, which may be relative to a directory that another host has renamed.
    let inside = Path::new("/").join(decode(&trusted.inside));
    let path = trusted.mount.point.join(inside.strip_prefix(&trusted.mount.root)?);
    let disk = Disk::named(&path).map_err(map_timeout)?;
    ensure_same(name, &disk, &trusted)?;
    let ended = |index, deleted: Result<()>| ended(index, deleted.map_err(map_timeout));
    long_waits::show_during(&disk.mount, || snapshots::delete(&disk, leaving, mode, ended))
        .map_err(map_timeout)
}

fn map_timeout(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref().is_some_and(HostError::is_timeout) {
        true => CouldNotRun(format!("{error:#}")).into(),
        false => error,
    }
}

/// Fails unless two lookups of a name have found the same file.
fn ensure_same(name: &Path, disk: &Disk, Resolved { mount, inside }: &Resolved) -> Result<()> {
    require!(
        disk.mount.is(mount) && disk.path() == *inside,
        Failed,
        "the directory of {} was just renamed or unmounted; nothing was done",
        shown(name)
    );
    Ok(())
}

/// For a dry run: fails if the role of a disk would keep its snapshot.
pub fn check_snapshot(disk: &Path, name: &str) -> Result<()> {
    let Resolved { mount, inside: path } = resolve::file(disk)?;
    // A disk without a role may have a guest, which a dry run must not pause.
    if location::call(&mount, request::Disk { path: path.clone(), space: false })?.role.is_some() {
        let operation = Operation::DeleteSnapshot.name().into();
        location::call(&mount, request::Check { path, operation, snapshot: Some(name.into()) })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use lunfs_api::Failure;

    use super::*;

    fn reply(kind: ErrorKind) -> anyhow::Error {
        HostError::of_daemon(Failure::new(kind, "why")).into()
    }

    fn failures_to_look() -> [anyhow::Error; 4] {
        let timeout = HostError::timeout("no response").into();
        [timeout, reply(ErrorKind::Io), reply(ErrorKind::Failed), Errno::IO.into()]
    }

    /// One failed request let `disk delete` remove the backing file of an image.
    #[test]
    fn only_a_damaged_disk_is_deleted_without_checks_or_force() {
        let is_deleted =
            |error, is_forced| history_for_checks("d".as_ref(), Err(error), is_forced).is_ok();
        assert!(is_deleted(reply(ErrorKind::Corrupt), false));
        assert!(!is_deleted(reply(ErrorKind::NotADisk), false));
        assert!(failures_to_look().into_iter().all(|error| !is_deleted(error, false)));
        assert!(failures_to_look().into_iter().all(|error| is_deleted(error, true)));
    }
}
