//! `lunfs disk delete`.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_client::location::{self, shown};
use lunfs_client::terminal::out::{self, outln};
use lunfs_disks::delete::{self, Deletion};
use lunfs_operations::upkeep::ensure_unused;
use lunfs_paths::resolve;

/// Arguments of `disk delete`.
#[derive(Args)]
pub struct Delete {
    /// Disk on a mounted volume
    disk: PathBuf,
    /// Refuse to delete a disk that has snapshots
    #[arg(long)]
    if_no_snapshots: bool,
    /// Even if a stopped VM, an instant copy or a qcow2 image still needs it, which loses its data
    /// then. Also if it is so damaged that a VM on another host could be using it unnoticed
    #[arg(long)]
    force: bool,
    /// Even if a stopped VM uses the disk
    #[arg(long)]
    ignore_vm: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Deletes a disk with its snapshots.
pub fn delete(options: &Delete) -> Result<ExitCode> {
    let Delete { disk, if_no_snapshots, force, ignore_vm, json } = options;
    if !force && !ignore_vm {
        ensure_unused(&resolve::entry_to_delete(disk)?)?;
    }
    let deletion = Deletion { if_no_snapshots: *if_no_snapshots, is_forced: *force };
    let mut reply = delete::disk(disk, deletion)?;
    let shown = shown(disk);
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
