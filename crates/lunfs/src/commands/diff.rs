//! `lunfs diff`: lists the ranges changed since a snapshot, for incremental backups.

use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_api::reply::ChangedRun;
use lunfs_api::{record, request};
use lunfs_cli::name::{DiskAt, SnapshotAt};
use lunfs_client::failure::refuse;
use lunfs_client::location;
use lunfs_client::terminal::out::outln;
use lunfs_paths::resolve::{self, Resolved};

use crate::runs::{Origin, RunList};

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Base snapshot
    #[arg(value_name = "DISK@NAME")]
    since: SnapshotAt,
    /// Disk or snapshot to compare [default: the current state of the same disk]
    #[arg(value_name = "DISK[@NAME]")]
    disk: Option<DiskAt>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// The disk.
        #[key(flatten)]
        pub origin: Origin,
        /// Ranges that may differ. After a failure the output is cut off.
        pub changes: Vec<ChangedRun>,
    }
}

/// Prints a line per range. The ranges cover all differences and exclude unwritten blocks.
pub fn run(options: &Options) -> Result<ExitCode> {
    let SnapshotAt(old, since) = &options.since;
    let same = DiskAt { disk: old.clone(), snapshot: None };
    let DiskAt { disk, snapshot } = options.disk.as_ref().unwrap_or(&same);
    let Resolved { mount: from, inside: since_path } = resolve::file(old)?;
    let Resolved { mount, inside: path } = resolve::file(disk)?;
    if from.device != mount.device {
        refuse!(Invalid, "{} and {} are on different mounts", old.display(), disk.display());
    }
    let fetch = |from| {
        let (since_path, path) = (since_path.clone(), path.clone());
        let (since, snapshot) = (since.clone(), snapshot.clone());
        location::call(&mount, request::Changes { since_path, since, path, snapshot, from })
    };
    let output = |origin| Output { origin, changes: Vec::new() };
    RunList { head, json: options.json, output, line: &line }.print_all(disk, fetch)?;
    Ok(ExitCode::SUCCESS)
}

fn head() {
    outln!("{:>16}  {:>16}  now", "offset", "length");
}

fn line(run: &ChangedRun) {
    outln!("{:>16}  {:>16}  {}", run.offset, run.length, if run.data { "data" } else { "zero" });
}
