//! `lunfs exports`: lists the exports of this server.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_host::Mount;
use lunfs_host::control::{self, Request};
use lunfs_host::sys::text::{decode, encode};
use serde_json::{Value, json};

use crate::client::location;
use crate::output::out::{self, errln, outln};

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Mount point [default: all mounts of this server]
    dir: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Prints a line for each export.
pub fn run(options: &Options) -> Result<ExitCode> {
    let mounts = match &options.dir {
        Some(dir) => vec![location::mount_around(dir)?],
        None => control::lunfs_mounts()?,
    };
    let (mut exports, mut status) = (Vec::new(), ExitCode::SUCCESS);
    for mount in &mounts {
        match of_mount(mount) {
            Ok(found) => exports.extend(found),
            Err(e) if options.dir.is_some() => return Err(e),
            // A dead or hung mount must not hide the others.
            Err(e) => {
                errln!("{e:#}");
                status = ExitCode::FAILURE;
            }
        }
    }
    if options.json {
        out::json(json!({ "exports": exports }));
        return Ok(status);
    }
    outln!("{:14} {:10} {:>7}  {:40} file", "protocol", "access", "clients", "socket");
    for export in &exports {
        print(export);
    }
    Ok(status)
}

/// The exports of a mount, each with the mount point.
pub fn of_mount(mount: &Mount) -> Result<Vec<Value>> {
    let reply = location::call(mount, &Request::Exports)?;
    let mut exports = reply.as_array().cloned().unwrap_or_default();
    for export in &mut exports {
        export["mountpoint"] = encode(&mount.point).into();
    }
    Ok(exports)
}

fn print(export: &Value) {
    let text = |key: &str| export[key].as_str().unwrap_or("-").to_owned();
    let access = if export["read_only"] == true { "read-only" } else { "read-write" };
    let state = export["state"].as_str().filter(|state| *state != "ok");
    let state = state.map(|state| format!(" ({})", state.replace('_', " "))).unwrap_or_default();
    outln!(
        "{:14} {access:10} {:>7}  {:40} {}{state}",
        text("protocol"),
        export["clients"].to_string(),
        text("socket"),
        if export["path"].is_null() { "(hidden)".into() } else { encode(file(export)) }
    );
}

/// The absolute path of an exported file.
pub fn file(export: &Value) -> PathBuf {
    let text = |key: &str| export[key].as_str().unwrap_or("-");
    Path::new(&decode(text("mountpoint"))).join(decode(text("path").trim_start_matches('/')))
}
