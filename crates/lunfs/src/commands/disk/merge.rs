//! `lunfs disk merge`: returns the space of deleted snapshots now, instead of in the background.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_api::request;
use lunfs_cli::waiting::Waiting;
use lunfs_client::location;
use lunfs_client::terminal::out::{self, outln};
use lunfs_paths::resolve::{self, Resolved};

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Disk on a mounted volume that no other host uses
    disk: PathBuf,
    #[command(flatten)]
    waiting: Waiting,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Starts the job, and waits for it.
pub fn run(Options { disk, waiting, json }: &Options) -> Result<ExitCode> {
    let Resolved { mount, inside: path } = resolve::file_to_change(disk)?;
    match waiting.run(&mount, request::StartMerge { path }, *json)? {
        Some(job) if *json => out::json(job),
        Some(_) => outln!("{} has nothing left to merge", location::shown(disk)),
        None => {}
    }
    Ok(ExitCode::SUCCESS)
}
