//! `lunfs disk provision`: makes an existing disk thick or thin.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::{Args, ValueEnum};
use lunfs_api::request;

use crate::client::job::{self, Waiting};
use crate::client::location;
use crate::output::out::{self, outln};

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Provisioning {
    /// Allocate all of it now, and keep it so when it grows or is trimmed
    Thick,
    /// Let trims free its space from now on
    Thin,
}

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Disk on a mounted volume that no other host uses
    disk: PathBuf,
    /// What it is to be
    provisioning: Provisioning,
    #[command(flatten)]
    waiting: Waiting,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Starts the job, and waits for it.
pub fn run(Options { disk, provisioning, waiting, json }: &Options) -> Result<ExitCode> {
    let (mount, path) = location::file_to_change(disk)?;
    let thick = *provisioning == Provisioning::Thick;
    let ended = waiting.run(&mount, request::StartProvision { path, thick }, *json);
    match ended.map_err(|e| job::explain_if_too_old(&mount, e))? {
        Some(job) if *json => out::json(job),
        Some(_) => outln!("{} is {}", location::shown(disk), if thick { "thick" } else { "thin" }),
        None => {}
    }
    Ok(ExitCode::SUCCESS)
}
