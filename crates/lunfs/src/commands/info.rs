//! `lunfs info`: shows the properties of a volume and the state of a mount.

use crate::source::properties::of_superblock;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_format::BLOCK;
use lunfs_host::Mount;
use lunfs_host::control::Request;
use lunfs_host::lun::IoEngine;
use serde_json::{Value, json};

use crate::client::location::{self, Location};
use crate::client::version;
use crate::output::out::{self, outln};
use crate::output::size::Size;
use crate::source::reader::Reader;
use crate::source::sharing;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Image file, block device, or mount point
    path: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Prints the properties.
pub fn run(options: &Options) -> Result<ExitCode> {
    let mut info = match Location::of(&options.path)? {
        Location::Source(source) => of_source(&source)?,
        Location::Mount(mount) => of_mount(&mount)?,
    };
    version::add_to(&mut info);
    if options.json {
        out::json(info);
    } else {
        print(&info);
    }
    Ok(ExitCode::SUCCESS)
}

fn of_mount(mount: &Mount) -> Result<Value> {
    let mut info = location::current_info(mount)?;
    info["counters"] = location::call(mount, &Request::Counters)?;
    Ok(info)
}

/// The properties that can be read without mounting.
fn of_source(source: &Path) -> Result<Value> {
    crate::logging::waits::show();
    let reader = Reader::open(source)?;
    let (superblock, slots) = (reader.superblock(), reader.heartbeats()?);
    let (fence, reservation) = sharing::fence_of(&reader, &slots);
    let mut info = of_superblock(source, superblock);
    info["slots_in_use"] = slots.len().into();
    info["fence"] = fence.into();
    info["reservation"] = json!(reservation);
    Ok(info)
}

fn print(info: &Value) {
    line("label", &info["label"]);
    line("volume", &info["volume"]);
    line("source", &info["source"].as_str().map(location::source_shown).into());
    for (title, key) in [
        ("mounted on", "mountpoint"),
        ("host", "name"),
        ("slot", "slot"),
        ("slots in use", "slots_in_use"),
        ("daemon", "pid"),
        ("stopped", "stopped"),
        ("fence", "fence"),
    ] {
        line(title, &info[key]);
    }
    if info["lease_expired"] == true {
        outln!("{:14}expired: I/O waits for the storage", "lease");
    }
    version::print(info);
    if let Some(report) = sharing::report_in(info) {
        sharing::print_report(&report);
    }
    for (title, key) in [
        ("size", "volume_blocks"),
        ("free", "blocks_free"),
        ("available", "blocks_available"),
        ("to root", "blocks_available_to_root"),
    ] {
        if let Some(blocks) = info[key].as_u64() {
            outln!("{title:14}{}", Size(blocks.saturating_mul(BLOCK as u64)));
        }
    }
    if info["io"] == IoEngine::Threads.name() {
        outln!("{:14}through threads, which is slower: the kernel refuses io_uring", "I/O");
    }
    if let Some(fullness @ ("low" | "critical")) = info["fullness"].as_str() {
        outln!("{:14}{fullness}: delete disks or snapshots to free space", "space");
    }
    outln!(
        "{:14}pulse {} ms, lease {} ms, claim {} ms",
        "timing",
        info["pulse_ms"],
        info["lease_ms"],
        info["claim_ms"]
    );
    let Some(counters) = info["counters"].as_object() else { return };
    outln!("since the mount:");
    for (name, count) in counters.iter().filter(|(_, count)| **count != json!(0)) {
        outln!("{:>12}  {}", count.to_string(), name.replace('_', " "));
    }
}

fn line(title: &str, value: &Value) {
    match value {
        Value::Null => {}
        Value::String(text) => outln!("{title:14}{text}"),
        other => outln!("{title:14}{other}"),
    }
}
