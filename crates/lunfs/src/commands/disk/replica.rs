//! `lunfs disk promote` and `lunfs disk demote`.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_api::record;
use lunfs_cli::name::DiskAt;
use lunfs_mover::{receive, traits};
use lunfs_pool::resolve;
use lunfs_terminal::out::{self, errln, outln};

/// The arguments of `disk promote`.
#[derive(Args)]
pub struct Promote {
    /// Replica, and the snapshot that it is to start from [default: the one received last]
    #[arg(value_name = "DISK[@NAME]")]
    disk: DiskAt,
    /// Use either disk of an unfinished move whose other disk is lost, which may lack later
    /// writes; a replica without snapshots, which may hold half of an interrupted stream; or a
    /// damaged one
    #[arg(long)]
    force: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The arguments of `disk demote`.
#[derive(Args)]
pub struct Demote {
    /// Disk that no VM uses
    disk: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

record! {
    /// The output of `disk promote` and `disk demote` with `--json`.
    pub struct Output {
        /// Absolute path of the disk.
        pub path: String,
        /// The snapshot with its contents at this moment; null after --force.
        pub snapshot: Option<String>,
    }
}

/// Makes a replica an ordinary disk.
pub fn promote(
    Promote { disk: DiskAt { disk, snapshot }, force, json }: &Promote,
) -> Result<ExitCode> {
    let disk = resolve::disk(disk)?;
    let snapshot =
        receive::promote(&disk, snapshot.as_deref(), *force)?.map(|version| version.name);
    if let Some(warning) = traits::allocate(&disk, false) {
        errln!("{warning}");
    }
    if *force && disk.source()?.is_some() {
        errln!("deleting the other disk may release its source: run `lunfs disk fill` first");
    }
    match (json, disk.shown(), snapshot) {
        (true, path, snapshot) => out::json(Output { path, snapshot }),
        (false, path, Some(name)) => outln!("{path} is writable, with the contents of {name}"),
        (false, path, None) => outln!("{path} is writable"),
    }
    Ok(ExitCode::SUCCESS)
}

/// Makes a disk a replica.
pub fn demote(Demote { disk, json }: &Demote) -> Result<ExitCode> {
    let disk = resolve::disk(disk)?;
    let (path, name) = (disk.shown(), receive::demote(&disk)?.name);
    match json {
        true => out::json(Output { path, snapshot: Some(name) }),
        false => outln!("{path} is a replica; its snapshot {name} has its last state"),
    }
    Ok(ExitCode::SUCCESS)
}
