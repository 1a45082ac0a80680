//! `lunfs disk share` and `lunfs disk mark`.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_api::{record, request};
use lunfs_cli::waiting::Waiting;
use lunfs_client::location::{self, shown};
use lunfs_client::terminal::out::{self, errln, outln};
use lunfs_format::SECTOR;
use lunfs_paths::resolve::{self, Resolved};
use lunfs_sys::Mount;

#[derive(Args)]
pub struct Share {
    /// Disk on a mounted volume
    disk: PathBuf,
    /// Allocate all of it and fix its blocks, so that the guests of a cluster write at full speed
    /// and never wait for each other's hosts. It can then have no snapshots, and cannot move
    #[arg(long, conflicts_with = "undo")]
    anchor: bool,
    /// Allow one writing host at a time again, and remove the anchor
    // The plugin of 0.7.0 for Proxmox VE says `--off`.
    #[arg(long, alias = "off")]
    undo: bool,
    /// With --anchor: print the ID of the job and return once it has begun; see `lunfs job`
    #[arg(long, requires = "anchor")]
    no_wait: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
pub struct Mark {
    /// Directory on a mounted volume
    dir: PathBuf,
    /// Remove the mark; disks stay disks
    #[arg(long)]
    undo: bool,
    /// Only say whether it is marked
    #[arg(long, conflicts_with = "undo")]
    pub show: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

record! {
    /// The output of `disk share --json`.
    pub struct Shared {
        /// Absolute path of the disk.
        pub path: String,
        /// Several hosts may write it.
        pub multi_writer: bool,
        /// Its writers need no lock.
        pub anchored: bool,
    }

    /// The output of `disk mark --json`.
    pub struct Marked {
        /// Absolute path of the directory.
        pub path: String,
        /// Its new files are disks.
        pub marked: bool,
    }
}

pub fn share(Share { disk, anchor, undo, no_wait, json }: &Share) -> Result<ExitCode> {
    let Resolved { mount, inside: path } = resolve::file_to_change(disk)?;
    if *anchor {
        let (start, waiting) = (request::StartAnchor { path: path.clone() }, Waiting::of(*no_wait));
        if waiting.run(&mount, start, *json)?.is_none() {
            return Ok(ExitCode::SUCCESS);
        }
        warn_of_large_sectors(&mount)?;
    } else {
        location::call(&mount, request::ShareDisk { path: path.clone(), shared: !undo })?;
    }
    let anchored = location::call(&mount, request::Disk { path, space: false })?.anchored;
    let path = location::absolute(disk);
    match (json, undo) {
        (true, _) => out::json(Shared { path, multi_writer: !undo, anchored }),
        (false, true) => outln!("one host at a time may write {}", shown(disk)),
        _ if anchored => {
            outln!("{} is anchored: several hosts write it without locks", shown(disk));
        }
        (false, false) => outln!("several hosts may write {} at once", shown(disk)),
    }
    Ok(ExitCode::SUCCESS)
}

fn warn_of_large_sectors(mount: &Mount) -> Result<()> {
    let sector = location::call(mount, request::Info)?.properties.logical_block;
    if sector as usize > SECTOR {
        errln!(
            "the volume has sectors of {sector} bytes, so each guest needs that logical block \
             size, which `lunfs vm add` gives it. Partitions and file systems that were made for \
             smaller sectors then do not open"
        );
    }
    Ok(())
}

pub fn mark(Mark { dir, undo, show, json }: &Mark) -> Result<ExitCode> {
    let marked = if *show {
        let Resolved { mount, inside: path } = resolve::file(dir)?;
        location::call(&mount, request::MarkDirectory { path, marked: None })?
    } else {
        lunfs_disks::mark_directory(dir, !undo)?
    };
    match json {
        true => out::json(Marked { path: location::absolute(dir), marked }),
        false if marked => outln!("new files in {} are disks", shown(dir)),
        false => outln!("new files in {} are plain files", shown(dir)),
    }
    Ok(ExitCode::SUCCESS)
}
