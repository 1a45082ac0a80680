//! Deletes disks and snapshots.
//!
//! A daemon refuses a deletion by the state of the disk. This module makes the checks that need
//! other files: a qcow2 image may need the disk, and a scrub may have found the snapshot damaged.

use std::io;
use std::path::Path;

use anyhow::{Result, bail};
use lunfs_api::reply::{DeletedDisk, Snapshot};
use lunfs_api::{ErrorKind, request};
use lunfs_client::disk::Disk;
use lunfs_client::failure::{is_reply, refused};
use lunfs_client::location::{self, shown};
use lunfs_format::xattr::NEEDED_BY_XATTR;
use lunfs_mover::{copy, findings, reader, scrub};
use lunfs_rules::disk_state::Operation;
use lunfs_sys::Mount;
use rustix::io::Errno;

use crate::resolve;

/// How a disk is deleted.
#[derive(Clone, Copy)]
pub struct Deletion {
    /// A disk with snapshots is refused.
    pub if_no_snapshots: bool,
    /// Even if an instant copy or a qcow2 image still needs it.
    pub is_forced: bool,
}

/// Deletes a disk with its snapshots, and then what transfers have left for it.
pub fn disk(name: &Path, Deletion { if_no_snapshots, is_forced }: Deletion) -> Result<DeletedDisk> {
    // A symlink is not followed: it would be left dangling.
    let real = &resolve::entry(name)?;
    let (mount, path) = resolve::name_on_mount(real)?;
    ensure_exists(name, real)?;
    let disk = &Disk::named(real)?;
    let delete = || match if_no_snapshots {
        true => location::call(&mount, request::DeleteDiskIfNoSnapshots { path: path.clone() }),
        false => location::call(&mount, request::DeleteDisk { path: path.clone() }),
    };
    // A damaged disk is deleted too, and the daemon explains what is none.
    let Ok(history) = disk.history() else { return delete() };
    let deleted = if is_forced {
        without_mark(disk, delete)?
    } else {
        resolve::ensure_no_overlay(disk)?;
        delete()?
    };
    reader::sweep(disk);
    // Its source may be gone, or out of reach.
    drop(copy::forget(&history));
    Ok(deleted)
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
    bail!(refused(kind, format!("cannot access {}: {error}; nothing was done{hint}", shown(name))))
}

/// Runs `delete` without the mark of an instant copy, which returns if that fails.
fn without_mark(disk: &Disk, delete: impl Fn() -> Result<DeletedDisk>) -> Result<DeletedDisk> {
    let Some(mark) = disk.xattr(NEEDED_BY_XATTR)? else { return delete() };
    disk.set_xattr(NEEDED_BY_XATTR, None)?;
    delete().inspect_err(|_| drop(disk.set_xattr(NEEDED_BY_XATTR, Some(&mark))))
}

/// Deletes a snapshot. With `is_forced`, also a damaged one, or one that a replica needs.
pub fn snapshot(disk: &Path, name: &str, is_forced: bool) -> Result<()> {
    let (mount, path) = resolve::file_to_change(disk)?;
    if is_forced {
        return location::call(&mount, request::DiscardSnapshot { path, name: name.into() })
            .map(drop);
    }
    ensure_no_finding(&mount, disk, name)?;
    location::call(&mount, request::DeleteSnapshot { path, name: name.into() }).map(drop)
}

/// Asks the daemon first: a path below a mount that hangs has no timeout.
fn ensure_no_finding(mount: &Mount, disk: &Path, name: &str) -> Result<()> {
    if findings::of_volume(mount)?.has_damaged_ranges {
        scrub::ensure_no_finding(&resolve::disk(disk)?, name)?;
    }
    Ok(())
}

/// Passes the checksums of a disk on to its newest snapshot, before older ones expire.
pub fn pass_checksums_on(disk: &Path) -> Result<()> {
    // A full volume must still be pruned. The next scrub then makes new checksums.
    let passed = resolve::disk(disk).and_then(|disk| scrub::pass_on(&disk));
    passed.err().filter(scrub::is_damage).map_or(Ok(()), Err)
}

/// Deletes an expired snapshot by its ID, so that one that has taken its name meanwhile stays.
pub fn expired_snapshot(disk: &Path, Snapshot { name, id, .. }: &Snapshot) -> Result<()> {
    let (mount, path) = resolve::file_to_change(disk)?;
    ensure_no_finding(&mount, disk, name)?;
    let request = request::DeleteSnapshotWithId { path, name: name.clone(), id: id.clone() };
    match location::call(&mount, request) {
        // Another command has deleted it meanwhile.
        Err(e) if is_reply(&e, &ErrorKind::NotFound) => Ok(()),
        Err(e) if is_reply(&e, &ErrorKind::UnknownRequest) => {
            bail!("the daemon is too old; `lunfs restart {}` replaces it", shown(&mount.point))
        }
        reply => reply.map(drop),
    }
}

/// For a dry run: fails if the role of a disk would keep its snapshot.
pub fn check_snapshot(disk: &Path, name: &str) -> Result<()> {
    let (mount, path) = resolve::file(disk)?;
    // A disk without a role may have a guest, which a dry run must not pause.
    if location::call(&mount, request::Disk { path: path.clone(), space: false })?.role.is_some() {
        let operation = Operation::DeleteSnapshot.name().into();
        location::call(&mount, request::Check { path, operation, snapshot: Some(name.into()) })?;
    }
    Ok(())
}
