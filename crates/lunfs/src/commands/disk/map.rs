//! `lunfs disk map`: prints the block map of a disk, like `qemu-img map`.

use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_host::control::Request;
use serde_json::Value;

use crate::client::location;
use crate::client::runs::RunPrinter;
use crate::output::name::DiskAt;
use crate::output::out::outln;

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

/// Prints a line per range. The text output omits ranges without data.
pub fn run(Options { disk: DiskAt { disk, snapshot }, json }: &Options) -> Result<ExitCode> {
    let (mount, path) = location::file(disk)?;
    let fetch = |from| {
        let (path, snapshot) = (path.clone(), snapshot.clone());
        location::call(&mount, &Request::Map { path, snapshot, from })
    };
    let json = json.then_some("map");
    RunPrinter { start: "start", physical: "offset", head, json, line }.print_all(disk, fetch)?;
    Ok(ExitCode::SUCCESS)
}

fn head() {
    outln!("{:>16}  {:>16}  {:>5}  {:>16}", "offset", "length", "depth", "on the volume");
}

fn line(run: &Value) {
    let text = |key: &str| run[key].to_string();
    if run["data"] == true {
        let (start, length, depth, physical) =
            (text("start"), text("length"), text("depth"), text("offset"));
        outln!("{start:>16}  {length:>16}  {depth:>5}  {physical:>16}");
    }
}
