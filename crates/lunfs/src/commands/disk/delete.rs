//! `lunfs disk delete`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::Args;
use lunfs_api::reply::DeletedDisk;
use lunfs_api::{ErrorKind, request};
use lunfs_client::disk::Disk;
use lunfs_client::failure::refused;
use lunfs_client::location::{self, shown};
use lunfs_format::xattr::NEEDED_BY_XATTR;
use lunfs_mover::{copy, reader};
use lunfs_pool::resolve;
use lunfs_terminal::out::{self, outln};

/// Arguments of `disk delete`.
#[derive(Args)]
pub struct Delete {
    /// Disk on a mounted volume
    disk: PathBuf,
    /// Refuse to delete a disk that has snapshots
    #[arg(long)]
    if_no_snapshots: bool,
    /// Even if an instant copy or a qcow2 image still needs it, which loses its data then
    #[arg(long)]
    force: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Deletes a disk with its snapshots.
pub fn delete(Delete { disk, if_no_snapshots, force, json }: &Delete) -> Result<ExitCode> {
    // A symlink is not followed: it would be left dangling.
    let real = &resolve::entry(disk)?;
    let (mount, path) = resolve::name_on_mount(real)?;
    let shown = shown(disk);
    if let Err(e) = std::fs::symlink_metadata(real)
        && rustix::io::Errno::from_io_error(&e) != Some(rustix::io::Errno::UCLEAN)
    {
        let hint = match disk.to_str().and_then(|text| text.rsplit_once('@')) {
            Some((of, _)) if Path::new(of).exists() => {
                ". `lunfs snapshot delete` deletes a snapshot"
            }
            _ => "",
        };
        let kind = if e.kind() == std::io::ErrorKind::NotFound {
            ErrorKind::NotFound
        } else {
            ErrorKind::Failed
        };
        bail!(refused(kind, format!("cannot access {shown}: {e}; nothing was done{hint}")));
    }
    let delete = || match if_no_snapshots {
        true => location::call(&mount, request::DeleteDiskIfNoSnapshots { path: path.clone() }),
        false => location::call(&mount, request::DeleteDisk { path: path.clone() }),
    };
    let mut reply = with_relatives(&Disk::named(real)?, *force, delete)?;
    if *json {
        reply.path = location::absolute(disk);
        out::json(reply);
        return Ok(ExitCode::SUCCESS);
    }
    if reply.names_left > 0 {
        outln!("{shown} is deleted; the disk has another name and stays");
        return Ok(ExitCode::SUCCESS);
    }
    let names = reply.deleted_snapshots;
    match names.len() {
        0 => outln!("{shown} is deleted"),
        1 => outln!("{shown} is deleted, with its snapshot {}", names[0]),
        all => outln!("{shown} is deleted, with its {all} snapshots: {}", names.join(", ")),
    }
    Ok(ExitCode::SUCCESS)
}

/// Deletes a disk unless an image needs it, and then what transfers have left for it.
fn with_relatives(
    disk: &Disk,
    force: bool,
    delete: impl Fn() -> Result<DeletedDisk>,
) -> Result<DeletedDisk> {
    // A damaged disk is deleted too, and the daemon explains what is none.
    let Ok(history) = disk.history() else { return delete() };
    let mark = if force { disk.xattr(NEEDED_BY_XATTR)? } else { None };
    match mark {
        Some(_) => disk.set_xattr(NEEDED_BY_XATTR, None)?,
        None if force => {}
        None => lunfs_pool::resolve::ensure_no_overlay(disk)?,
    }
    let deleted = delete().inspect_err(|_| {
        mark.iter().for_each(|mark| drop(disk.set_xattr(NEEDED_BY_XATTR, Some(mark))));
    })?;
    reader::sweep(disk);
    // Its source may be gone, or out of reach.
    drop(copy::forget(&history));
    Ok(deleted)
}
