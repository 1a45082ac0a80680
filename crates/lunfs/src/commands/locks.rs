//! `lunfs locks`: lists a host's on-disk locks and the byte-range locks of processes.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_host::Mount;
use lunfs_host::control::Request;
use lunfs_host::sys::text::encode;
use serde_json::{Value, json};

use crate::client::location;
use crate::output::out::{self, outln};

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Mount point
    dir: PathBuf,
    /// Show only this file, with its byte-range locks on all hosts: a path below the mount point
    path: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Prints the host's locks, then the byte-range locks.
pub fn run(options: &Options) -> Result<ExitCode> {
    let mount = location::mount_around(&options.dir)?;
    let path = options.path.as_deref().map(|path| volume_path(path, &mount)).transpose()?;
    let locks = location::call(&mount, &Request::Locks { path: path.clone() })?;
    let range_locks = location::call(&mount, &Request::RangeLocks { path })?;
    if options.json {
        out::json(json!({ "locks": locks, "range_locks": range_locks }));
        return Ok(ExitCode::SUCCESS);
    }
    outln!("{:>12}  {:14} {:>10}  generation", "block", "mode", "holder");
    let rows = locks.as_array().into_iter().flatten();
    for lock in rows.clone() {
        let [block, mode, holder, generation] =
            ["address", "mode", "holder", "generation"].map(|key| text(&lock[key]));
        outln!("{block:>12}  {mode:14} {holder:>10}  {generation}");
    }
    if rows.count() == 0 {
        outln!("this host holds no lock there");
    }
    let rows = range_locks.as_array().into_iter().flatten();
    if rows.clone().count() > 0 {
        outln!("");
        outln!(
            "{:>12}  {:20} {:>8}  {:5}  {:5}  {:7}  bytes",
            "file",
            "host",
            "process",
            "call",
            "mode",
            "state"
        );
    }
    for lock in rows {
        let [file, host, pid, call, mode, state, first, last] =
            ["file", "host", "pid", "call", "mode", "state", "first", "last"]
                .map(|key| text(&lock[key]));
        let last = if last == "-" { "end".to_owned() } else { last };
        outln!("{file:>12}  {host:20} {pid:>8}  {call:5}  {mode:5}  {state:7}  {first} to {last}");
    }
    Ok(ExitCode::SUCCESS)
}

fn text(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Accepts an ordinary path or one relative to the mount point.
fn volume_path(path: &Path, mount: &Mount) -> Result<String> {
    location::path_on(mount, path).or_else(|_| Ok(encode(path)))
}
