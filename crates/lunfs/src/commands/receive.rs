//! `lunfs receive`: applies a stream of `lunfs send` to a replica.

use std::io::{self, IsTerminal as _};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use lunfs_api::reply::JobKind;
use lunfs_cli::transfer::Rate;
use lunfs_cli::waiting::Waiting;
use lunfs_client::disk::Disk;
use lunfs_client::failure::require;
use lunfs_client::terminal::out::outln;
use lunfs_client::terminal::time;
use lunfs_mover::receive;
use lunfs_paths::resolve;
use rustix::fs::{FileType, fstat};

use super::transfer::{self, report};

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// The replica. A full stream creates it
    disk: PathBuf,
    /// Only print what it has, for `lunfs send --for`
    #[arg(long, conflicts_with_all = ["promote", "json", "rate", "no_wait"])]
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
    /// `lunfs status` warns once its newest snapshot is older [default: as before; at first 7d]
    #[arg(long, value_name = "AGE", value_parser = time::age)]
    #[arg(conflicts_with_all = ["state", "promote"])]
    monitor: Option<Duration>,
    #[command(flatten)]
    rate: Rate,
    #[command(flatten)]
    waiting: Waiting,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Reads the stream from stdin.
pub fn run(
    Options { disk, state, promote, new_source, force, monitor, rate, waiting, json }: &Options,
) -> Result<ExitCode> {
    let disk = Disk::named(&resolve::replica(disk)?)?;
    if *state {
        outln!("{}", receive::state(&disk)?);
        return Ok(ExitCode::SUCCESS);
    }
    require!(
        !io::stdin().is_terminal(),
        Invalid,
        "pipe the output of `lunfs send` to this command"
    );
    // A pipe would break as soon as this command returns, and with it ssh.
    require!(
        !waiting.no_wait || FileType::from_raw_mode(fstat(io::stdin())?.st_mode).is_file(),
        Invalid,
        "--no-wait needs the stream in a file, as in `< db.stream`; nothing was done"
    );
    if let Some(code) = waiting.detach(JobKind::Receive, *json)? {
        return Ok(code);
    }
    let mut options = transfer::options(*rate, "`lunfs send --for` resumes the stream")?;
    options.is_forced = *force;
    let order = receive::ReceiveRequest {
        to: &disk,
        promotes: *promote,
        has_new_source: *new_source,
        awaits_point: false,
    };
    // A user's pipe may pause for any time, as for the next tape.
    let input = receive::Input::stdin(None)?;
    let receive = || receive::receive(&order, input, &options);
    report(disk.shown(), "is received", *json, || {
        lunfs_disks::expected::receiving(&disk, *monitor, receive)
    })?;
    Ok(ExitCode::SUCCESS)
}
