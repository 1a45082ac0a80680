//! `lunfs locks`: lists a host's on-disk locks and the byte-range locks of processes.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_api::reply::{Lock, RangeLock};
use lunfs_api::{record, request};
use lunfs_host::Mount;
use lunfs_host::sys::text::encode;

use crate::client::location;
use crate::output::out::{self, or_dash, outln};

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

record! {
    /// The output of `--json`.
    pub struct Output {
        /// The locks on the volume that this host holds.
        pub locks: Vec<Lock>,
        /// fcntl and flock locks of this host; with PATH, those of all hosts.
        pub range_locks: Vec<RangeLock>,
    }
}

/// Prints the host's locks, then the byte-range locks.
pub fn run(options: &Options) -> Result<ExitCode> {
    let mount = location::mount_around(&options.dir)?;
    let path = options.path.as_deref().map(|path| volume_path(path, &mount)).transpose()?;
    let locks = location::call(&mount, request::Locks { path: path.clone() })?;
    let range_locks = location::call(&mount, request::RangeLocks { path })?;
    if options.json {
        out::json(Output { locks, range_locks });
        return Ok(ExitCode::SUCCESS);
    }
    outln!("{:>12}  {:14} {:>10}  generation", "block", "mode", "holder");
    for Lock { address, mode, holder, generation, .. } in &locks {
        outln!("{address:>12}  {mode:14} {:>10}  {generation}", or_dash(holder.as_ref()));
    }
    if locks.is_empty() {
        outln!("this host holds no lock there");
    }
    if !range_locks.is_empty() {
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
    for RangeLock { file, host, pid, call, mode, state, first, last, .. } in range_locks {
        let (host, last) = (or_dash(host), last.map_or("end".into(), |last| last.to_string()));
        outln!("{file:>12}  {host:20} {pid:>8}  {call:5}  {mode:5}  {state:7}  {first} to {last}");
    }
    Ok(ExitCode::SUCCESS)
}

/// Accepts an ordinary path or one relative to the mount point.
fn volume_path(path: &Path, mount: &Mount) -> Result<String> {
    location::path_on(mount, path).or_else(|_| Ok(encode(path)))
}
