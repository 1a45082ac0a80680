//! `lunfs disk map`: prints the block map of a disk, like `qemu-img map`.

use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_api::reply::MappedRun;
use lunfs_api::{record, request};
use lunfs_cli::name::DiskAt;
use lunfs_client::location;
use lunfs_client::terminal::out::outln;
use lunfs_paths::resolve::{self, Resolved};

use crate::runs::{Origin, RunList};

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Disk or snapshot on a mounted volume
    #[arg(value_name = "DISK[@NAME]")]
    disk: DiskAt,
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
        /// Ranges that cover the disk, as `qemu-img map` prints them. After a failure the output is
        /// cut off.
        pub map: Vec<MappedRun>,
    }
}

/// Prints a line per range. The text output omits ranges without data.
pub fn run(Options { disk: DiskAt { disk, snapshot }, json }: &Options) -> Result<ExitCode> {
    let Resolved { mount, inside: path } = resolve::file(disk)?;
    let fetch = |from| {
        let (path, snapshot) = (path.clone(), snapshot.clone());
        location::call(&mount, request::Map { path, snapshot, from })
    };
    let output = |origin| Output { origin, map: Vec::new() };
    RunList { head, json: *json, output, line: &line }.print_all(disk, fetch)?;
    Ok(ExitCode::SUCCESS)
}

fn head() {
    outln!("{:>16}  {:>16}  {:>5}  {:>16}", "offset", "length", "depth", "on the volume");
}

fn line(MappedRun { start, length, depth, data, offset, .. }: &MappedRun) {
    if *data {
        let place = offset.map_or_else(|| "absent".into(), |offset| offset.to_string());
        outln!("{start:>16}  {length:>16}  {depth:>5}  {place:>16}");
    }
}
