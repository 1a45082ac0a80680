//! `lunfs receive`: applies a stream of `lunfs send` to a replica.

use std::io::{self, IsTerminal as _};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::Args;
use lunfs_mover::disk::Disk;
use lunfs_mover::receive;

use super::transfer::{Rate, report};
use crate::output::out::outln;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// The replica. A full stream creates it
    disk: PathBuf,
    /// Only print what it has, for `lunfs send --for`
    #[arg(long, conflicts_with_all = ["promote", "json", "rate"])]
    state: bool,
    /// Make it an ordinary disk afterwards
    #[arg(long)]
    promote: bool,
    /// Accept a full stream of another disk, which has replaced the original. The snapshots stay
    #[arg(long)]
    new_source: bool,
    /// Begin although the data may not fit
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    rate: Rate,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Reads the stream from stdin.
pub fn run(
    Options { disk, state, promote, new_source, force, rate, json }: &Options,
) -> Result<ExitCode> {
    let disk = Disk::named(disk)?;
    if *state {
        outln!("{}", receive::state(&disk)?);
        return Ok(ExitCode::SUCCESS);
    }
    ensure!(!io::stdin().is_terminal(), "pipe the output of `lunfs send` to this command");
    let mut options = rate.options("`lunfs send --for` resumes the stream")?;
    options.is_forced = *force;
    let order = receive::Order { to: &disk, promotes: *promote, has_new_source: *new_source };
    let receive = || receive::receive(&order, io::stdin().lock(), &options);
    report(&disk, ("is received", *json), receive)?;
    Ok(ExitCode::SUCCESS)
}
