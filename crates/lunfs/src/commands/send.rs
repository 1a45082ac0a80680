//! `lunfs send`: writes snapshots to a stream.

use std::fs::File;
use std::io::{self, BufWriter, IsTerminal as _};
use std::os::fd::AsFd as _;
use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::Args;
use lunfs_mover::disk::Disk;
use lunfs_mover::plan::State;
use lunfs_mover::send::{Order, send};

use super::transfer::Rate;
use crate::output::name::DiskAt;
use crate::output::out::errln;

/// Small changes share one write.
const BUFFER: usize = 64 << 10;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Snapshot; or a disk, for its current state, on which no later stream can build
    #[arg(value_name = "DISK[@NAME]")]
    source: DiskAt,
    /// Send only what the receiver lacks, and resume an interrupted stream. STATE is the output of
    /// `lunfs receive --state` there
    #[arg(long = "for", value_name = "STATE")]
    state: Option<State>,
    /// Send only the changes since this snapshot, which the receiver has
    #[arg(short = 'i', long, value_name = "NAME", conflicts_with = "state")]
    since: Option<String>,
    /// Send the snapshots in between too
    #[arg(long)]
    snapshots: bool,
    #[command(flatten)]
    rate: Rate,
}

/// Writes the stream to stdout.
pub fn run(Options { source, state, since, snapshots, rate }: &Options) -> Result<ExitCode> {
    ensure!(
        !io::stdout().is_terminal(),
        "the stream is binary: pipe it to `lunfs receive` or a file"
    );
    let order = Order {
        source: &Disk::find(&source.disk)?,
        snapshot: source.snapshot.as_deref(),
        since: since.as_deref().map(|name| name.trim_start_matches('@')),
        state: state.clone().unwrap_or_default(),
        with_snapshots: *snapshots,
    };
    let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let options = rate.options("--for resumes the stream")?;
    if let Some(warning) = send(&order, BufWriter::with_capacity(BUFFER, stdout), &options)?.warning
    {
        errln!("{warning}");
    }
    Ok(ExitCode::SUCCESS)
}
