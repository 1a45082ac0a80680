//! `lunfs export list`: lists the exports of this machine.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_api::reply::{Export, ExportState};
use lunfs_api::{record, request};
use lunfs_client::failure::CouldNotRun;
use lunfs_client::location;
use lunfs_client::terminal::out::{self, errln};
use lunfs_client::terminal::table::Table;
use lunfs_paths::resolve::{self, Mounts};
use lunfs_sys::Mount;
use lunfs_sys::text::{decode, encode};

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Mount point [default: all mounts of this machine]
    dir: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// The exports.
        pub exports: Vec<Served>,
    }

    /// An export of this machine.
    pub struct Served {
        /// The mount that serves it.
        pub mountpoint: String,
        /// The export.
        #[key(flatten)]
        pub export: Export,
    }
}

/// Prints a line for each export.
pub fn run(options: &Options) -> Result<ExitCode> {
    let Mounts { found: mounts, is_complete, is_single } = resolve::mounts(options.dir.as_deref())?;
    let mut exports = Vec::new();
    let mut status = if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    for mount in &mounts {
        match served_by(mount) {
            Ok(found) => exports.extend(found),
            Err(e) if is_single => return Err(e),
            // A dead or hung mount must not hide the others.
            Err(e) => {
                errln!("{e:#}");
                status = ExitCode::FAILURE;
            }
        }
    }
    if options.json {
        out::json(Output { exports });
        return Ok(status);
    }
    let mut table = Table::new(&["protocol", "access", ">clients", "socket", "file"]);
    exports.iter().for_each(|export| add_row(&mut table, export));
    table.print();
    Ok(status)
}

/// The exports of a mount, each with the mount point.
pub fn served_by(mount: &Mount) -> Result<Vec<Served>> {
    Ok(with_mount_point(mount, location::call(mount, request::Exports)?))
}

/// A mount's exports with this serial or socket, and perhaps others. They may lack their states.
pub fn find(mount: &Mount, key: &str) -> Result<Vec<Served>> {
    match location::call(mount, request::FindExports { key: key.into() }) {
        // The group may not send this request. Any other error comes again from the second one.
        Err(error) if !error.is::<CouldNotRun>() => served_by(mount),
        found => Ok(with_mount_point(mount, found?)),
    }
}

fn with_mount_point(mount: &Mount, exports: Vec<Export>) -> Vec<Served> {
    // Their paths begin at the root of the volume.
    let point = encode(location::whole_mount(mount).point);
    let served = |export| Served { mountpoint: point.clone(), export };
    exports.into_iter().map(served).collect()
}

fn add_row(table: &mut Table, served: &Served) {
    let Export { protocol, clients, socket, read_only, state, loop_device, .. } = &served.export;
    let access = if *read_only { "read-only" } else { "read-write" };
    let state = state.as_ref().filter(|state| **state != ExportState::Ok);
    let state = state.map(|state| format!(" ({})", state.as_str().replace('_', " ")));
    let state = state.unwrap_or_default();
    let file = served.file().unwrap_or("(hidden)".into());
    let device = loop_device.as_ref().map(|device| format!(" as {device}")).unwrap_or_default();
    table.add(&[protocol, &access, clients, socket, &format!("{file}{device}{state}")]);
}

impl Served {
    /// The absolute path of the file, unless it is hidden from this user.
    pub fn file(&self) -> Option<String> {
        let path = self.export.path.as_ref()?.trim_start_matches('/');
        Some(encode(Path::new(&decode(&self.mountpoint)).join(decode(path))))
    }
}
