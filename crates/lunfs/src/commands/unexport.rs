//! `lunfs unexport`: ends the export at a socket, or all exports of a file.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::Args;
use lunfs_api::reply::Unexported;
use lunfs_api::{record, request};
use lunfs_host::Mount;
use lunfs_host::control;
use lunfs_host::sys::text::encode;

use crate::client::location;
use crate::error::CouldNotRun;
use crate::output::name::DiskAt;
use crate::output::out::{self, outln};

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Socket of an export, or an exported file
    target: PathBuf,
    /// Disconnect any clients
    #[arg(long)]
    force: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// The mount that served it.
        pub mountpoint: String,
        /// The reply of the daemon.
        #[key(flatten)]
        pub reply: Unexported,
    }
}

/// Stops the export and returns when no client request is in flight.
pub fn run(options: &Options) -> Result<ExitCode> {
    let force = options.force;
    let (mount, request) = match of_file(&options.target)? {
        Some((mount, path)) => (mount, request::Unexport { socket: None, path: Some(path), force }),
        None => {
            let (mount, socket) = at_socket(&options.target)?;
            (mount, request::Unexport { socket: Some(socket), path: None, force })
        }
    };
    let reply = location::call(&mount, request)?;
    match options.json {
        true => out::json(Output { mountpoint: encode(&mount.point), reply }),
        false => outln!("{} is not exported any more", options.target.display()),
    }
    Ok(ExitCode::SUCCESS)
}

/// Resolves a file or a snapshot as `export` does, or else by its name: it may have been deleted.
fn of_file(target: &Path) -> Result<Option<(Mount, String)>> {
    let of_snapshot = || {
        let DiskAt { disk, snapshot } = target.to_str()?.parse().ok()?;
        let (mount, path) = location::file(&disk).ok()?;
        Some((mount, snapshot.map_or(path.clone(), |name| format!("{path}@{name}"))))
    };
    let found = match location::file(target) {
        Err(e) if e.is::<CouldNotRun>() => None,
        found => found.ok().or_else(of_snapshot),
    };
    match (found, control::containing_mount(target)?) {
        (None, Some(mount)) => {
            Ok(Some(location::path_on(&mount, target).map(|path| (mount, path))?))
        }
        (found, _) => Ok(found),
    }
}

/// Finds the mount that exports at a socket.
fn at_socket(path: &Path) -> Result<(Mount, String)> {
    // Its directory may have been removed.
    let socket = location::free_name(path).or_else(|_| std::path::absolute(path))?;
    let socket = encode(socket);
    let mut errors = Vec::new();
    for mount in control::lunfs_mounts()? {
        match location::call(&mount, request::Exports) {
            Ok(found) if found.iter().any(|export| export.socket == socket) => {
                return Ok((mount, socket));
            }
            Ok(_) => {}
            Err(e) => errors.push(format!("; one mount could not be queried: {e:#}")),
        }
    }
    bail!(
        "{} is neither an export nor on a mounted lunfs volume{}",
        path.display(),
        errors.concat()
    )
}
