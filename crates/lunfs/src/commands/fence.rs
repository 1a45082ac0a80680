//! `lunfs fence`: takes over another host now, without waiting for its silence.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_api::reply::Fenced;
use lunfs_api::{record, request};
use lunfs_cli::name;
use lunfs_client::failure::refuse;
use lunfs_client::terminal::out::{self, outln};
use lunfs_client::{control, location};
use lunfs_paths::resolve;
use lunfs_sys::Mount;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// The host, as `lunfs hosts` names it. Its mount ends, and its unsynced data is lost
    #[arg(value_parser = name::host)]
    host: String,
    /// A mount of the volume on this machine [default: the only lunfs mount]
    dir: Option<PathBuf>,
    /// Also accept a host that was taken over already, and keep it from rejoining
    #[arg(long)]
    absent: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// The given name.
        pub host: String,
        /// The reply of the daemon.
        #[key(flatten)]
        pub reply: Fenced,
    }
}

/// Returns when the host can no longer write and its journal is replayed.
pub fn run(options: &Options) -> Result<ExitCode> {
    let mount = match &options.dir {
        Some(dir) => resolve::mount(dir)?,
        None => only_mount()?,
    };
    let reply = location::call(
        &mount,
        request::Fence { host: options.host.clone(), absent: options.absent },
    )?;
    if options.json {
        out::json(Output { host: options.host.clone(), reply });
    } else if reply.fenced.is_empty() {
        outln!(
            "no mounted host is called {}, so none was fenced; a host of that name will not \
             rejoin. `lunfs hosts` lists the mounted ones",
            options.host
        );
    } else {
        outln!("{} is fenced and recovered; it stays out until `mount` is run there", options.host);
    }
    Ok(ExitCode::SUCCESS)
}

fn only_mount() -> Result<Mount> {
    let mut mounts = control::lunfs_mounts()?;
    // Bind mounts share their daemon.
    mounts.sort_by_key(|mount| mount.device);
    mounts.dedup_by_key(|mount| mount.device);
    if mounts.len() > 1 {
        let points: Vec<String> =
            mounts.iter().map(|mount| location::shown(&mount.point)).collect();
        refuse!(
            Invalid,
            "this machine has several mounts; nothing was done. Add one of them to the command: {}",
            points.join(", ")
        );
    }
    match mounts.pop() {
        Some(mount) => Ok(mount),
        None => {
            refuse!(NotFound, "no volume is mounted here; run this on another host of the volume")
        }
    }
}
