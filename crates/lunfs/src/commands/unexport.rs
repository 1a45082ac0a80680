//! `lunfs unexport`: ends the export at a socket, or all exports of a file.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Args;
use lunfs_api::reply::Unexported;
use lunfs_api::{record, request};
use lunfs_cli::name::DiskAt;
use lunfs_client::failure::{CouldNotRun, refuse, require};
use lunfs_client::terminal::out::{self, outln};
use lunfs_client::{control, location};
use lunfs_host::export::abort_file_export;
use lunfs_paths::resolve::{self, Resolved};
use lunfs_sys::text::encode;
use lunfs_sys::{Mount, file_exports};

use crate::commands::{daemon, exports};

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Socket or file of an export, or an exported file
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
    let output = match file_export_at(&options.target)? {
        Some(file) => end_file_export(&file, options.force)?,
        None => match of_file(&options.target)? {
            Some((mount, path)) => end(&mount, None, Some(path), options.force)?,
            None => {
                let (mount, socket) = at_socket(&options.target)?;
                end(&mount, Some(socket), None, options.force)?
            }
        },
    };
    match options.json {
        true => out::json(output),
        false => outln!("{} is not exported any more", options.target.display()),
    }
    Ok(ExitCode::SUCCESS)
}

fn end(mount: &Mount, socket: Option<String>, path: Option<String>, force: bool) -> Result<Output> {
    let reply = location::call(mount, request::Unexport { socket, path, force })?;
    Ok(Output { mountpoint: encode(&mount.point), reply })
}

/// Does not access the file, which waits while its daemon is dead.
fn file_export_at(path: &Path) -> Result<Option<Mount>> {
    if control::containing_mount(path)?.is_some() {
        return Ok(None);
    }
    let Ok(path) = location::free_name(path) else { return Ok(None) };
    Ok(file_exports()?.into_iter().rfind(|mount| mount.point == path))
}

fn end_file_export(file: &Mount, force: bool) -> Result<Output> {
    let Search { socket, server, errors } = Search::at(&file.point)?;
    if let Some(mount) = server {
        return end(&mount, Some(socket), None, force);
    }
    let (shown, mountpoint) = (file.point.display(), file.source.clone());
    let is_dead = |error: &anyhow::Error| error.downcast_ref().is_some_and(daemon::is_gone);
    // --force also cuts the clients off from a daemon that hangs.
    if !force && let Some(error) = errors.iter().find(|error| !is_dead(error)) {
        refuse!(Failed, "cannot tell whether a daemon serves {shown}; nothing was done: {error:#}");
    }
    require!(
        force,
        Failed,
        "no daemon serves {shown}; nothing was done. Its clients continue once the volume is \
         mounted at {mountpoint} again; --force gives them I/O errors instead"
    );
    abort_file_export(file).with_context(|| format!("cannot unmount {shown}"))?;
    Ok(Output { mountpoint, reply: Unexported { ended: 1 } })
}

/// Resolves a file or a snapshot as `export` does, or else by its name: it may have been deleted.
fn of_file(target: &Path) -> Result<Option<(Mount, String)>> {
    // The path of a file export that has ended must not stand for the other exports of its disk.
    if resolve::name(target) != target {
        return Ok(None);
    }
    let of_snapshot = || {
        let DiskAt { disk, snapshot } = target.to_str()?.parse().ok()?;
        let Resolved { mount, inside: path } = resolve::file(&disk).ok()?;
        Some((mount, snapshot.map_or(path.clone(), |name| format!("{path}@{name}"))))
    };
    let found = match resolve::file(target) {
        Err(e) if e.is::<CouldNotRun>() => None,
        found => found.ok().map(|found| (found.mount, found.inside)).or_else(of_snapshot),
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
    let Search { socket, server, errors } = Search::at(path)?;
    let Some(mount) = server else {
        let errors = errors.iter().map(|e| format!("; one mount could not be queried: {e:#}"));
        let (shown, errors) = (path.display(), String::from_iter(errors));
        refuse!(Invalid, "{shown} is neither an export nor on a mounted lunfs volume{errors}")
    };
    Ok((mount, socket))
}

/// What the daemons of this machine say about a socket, or about the file of a file export.
struct Search {
    /// Its path, as daemons list it.
    socket: String,
    /// The mount that exports there.
    server: Option<Mount>,
    /// Why mounts could not be asked.
    errors: Vec<anyhow::Error>,
}

impl Search {
    fn at(path: &Path) -> Result<Search> {
        // Its directory may have been removed.
        let socket = encode(location::free_name(path).or_else(|_| std::path::absolute(path))?);
        let mut errors = Vec::new();
        for mount in control::lunfs_mounts()? {
            match exports::find(&mount, &socket) {
                Ok(found) if found.iter().any(|served| served.export.socket == socket) => {
                    return Ok(Search { socket, server: Some(mount), errors });
                }
                Ok(_) => {}
                Err(error) => errors.push(error),
            }
        }
        Ok(Search { socket, server: None, errors })
    }
}
