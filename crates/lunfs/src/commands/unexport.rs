//! `lunfs unexport`: ends the export at a socket, or all exports of a file.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use lunfs_api::reply::Unexported;
use lunfs_api::{record, request};
use lunfs_cli::name::DiskAt;
use lunfs_client::failure::CouldNotRun;
use lunfs_client::{control, location};
use lunfs_host::export::abort_file_export;
use lunfs_pool::resolve;
use lunfs_sys::text::encode;
use lunfs_sys::{Mount, file_exports};
use lunfs_terminal::out::{self, outln};

use crate::commands::exports;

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
    if let Ok((mount, socket)) = at_socket(&file.point) {
        return end(&mount, Some(socket), None, force);
    }
    let (shown, mountpoint) = (file.point.display(), file.source.clone());
    ensure!(
        force,
        "no daemon serves {shown}; nothing was done. Its clients continue once the volume is \
         mounted at {mountpoint} again; --force gives them I/O errors instead"
    );
    abort_file_export(file).with_context(|| format!("cannot unmount {shown}"))?;
    Ok(Output { mountpoint, reply: Unexported { ended: 1 } })
}

/// Resolves a file or a snapshot as `export` does, or else by its name: it may have been deleted.
fn of_file(target: &Path) -> Result<Option<(Mount, String)>> {
    let of_snapshot = || {
        let DiskAt { disk, snapshot } = target.to_str()?.parse().ok()?;
        let (mount, path) = resolve::file(&disk).ok()?;
        Some((mount, snapshot.map_or(path.clone(), |name| format!("{path}@{name}"))))
    };
    let found = match resolve::file(target) {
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
        match exports::find(&mount, &socket) {
            Ok(found) if found.iter().any(|it| it.export.socket == socket) => {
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
