//! `lunfs disk share` and `lunfs disk mark`.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_api::{record, request};
use lunfs_client::location::{self, shown};
use lunfs_pool::{disks, resolve};
use lunfs_terminal::out::{self, outln};

#[derive(Args)]
pub struct Share {
    /// Disk on a mounted volume
    disk: PathBuf,
    /// Allow one writing host at a time again
    #[arg(long, alias = "off")]
    undo: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
pub struct Mark {
    /// Directory on a mounted volume
    dir: PathBuf,
    /// Remove the mark; disks stay disks
    #[arg(long, alias = "off")]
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
    }

    /// The output of `disk mark --json`.
    pub struct Marked {
        /// Absolute path of the directory.
        pub path: String,
        /// Its new files are disks.
        pub marked: bool,
    }
}

pub fn share(Share { disk, undo, json }: &Share) -> Result<ExitCode> {
    let (mount, path) = resolve::file_to_change(disk)?;
    location::call(&mount, request::ShareDisk { path, shared: !undo })?;
    match (json, undo) {
        (true, _) => out::json(Shared { path: location::absolute(disk), multi_writer: !undo }),
        (false, true) => outln!("one host at a time may write {}", shown(disk)),
        (false, false) => outln!("several hosts may write {} at once", shown(disk)),
    }
    Ok(ExitCode::SUCCESS)
}

pub fn mark(Mark { dir, undo, show, json }: &Mark) -> Result<ExitCode> {
    let marked = if *show {
        let (mount, path) = resolve::file(dir)?;
        location::call(&mount, request::MarkDirectory { path, marked: None })?
    } else {
        disks::mark_directory(dir, !undo)?
    };
    match json {
        true => out::json(Marked { path: location::absolute(dir), marked }),
        false if marked => outln!("new files in {} are disks", shown(dir)),
        false => outln!("new files in {} are plain files", shown(dir)),
    }
    Ok(ExitCode::SUCCESS)
}
