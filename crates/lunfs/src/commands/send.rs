//! `lunfs send`: writes snapshots to a stream.

use std::fs::File;
use std::io::{self, BufWriter, IsTerminal as _};
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_api::reply::JobKind;
use lunfs_cli::name::DiskAt;
use lunfs_cli::transfer::Rate;
use lunfs_cli::waiting::Waiting;
use lunfs_client::failure::require;
use lunfs_client::terminal::out::errln;
use lunfs_mover::plan::State;
use lunfs_mover::send::{SendRequest, send};
use lunfs_mover::{job, new_file};
use lunfs_paths::resolve;
use lunfs_sys::text::encode;

use super::transfer::{self, report};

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
    /// Write a new file instead of stdout. It is called FILE.partial until it is complete
    #[arg(short, long, value_name = "FILE", required_if_eq("no_wait", "true"))]
    output: Option<PathBuf>,
    /// Send damaged data too. The replica gets the findings of the snapshots
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    rate: Rate,
    #[command(flatten)]
    waiting: Waiting,
    /// With --output: print JSON
    #[arg(long, requires = "output")]
    json: bool,
}

/// Writes the stream to stdout or a file.
pub fn run(options: &Options) -> Result<ExitCode> {
    let Options { source, state, since, snapshots, output, force, rate, waiting, json } = options;
    if let Some(code) = waiting.detach(JobKind::Send, *json)? {
        return Ok(code);
    }
    require!(
        output.is_some() || !io::stdout().is_terminal(),
        Invalid,
        "the stream is binary: pipe it to `lunfs receive` or a file"
    );
    let order = SendRequest {
        source: &resolve::disk(&source.disk)?,
        snapshot: source.snapshot.as_deref(),
        since: since.as_deref().map(|name| name.trim_start_matches('@')),
        state: state.clone().unwrap_or_default(),
        with_snapshots: *snapshots,
    };
    let mover = |advice| {
        transfer::options(*rate, advice)
            .map(|usual| job::Options { accepts_damage: *force, ..usual })
    };
    if let Some(path) = output {
        let options = mover("delete the file that ends in .partial")?;
        let path = std::path::absolute(resolve::place(path, 0)?)?;
        let write = |file: &File| send(&order, BufWriter::with_capacity(BUFFER, file), &options);
        report(encode(&path), "is written", *json, || new_file::create(&path, write))?;
        return Ok(ExitCode::SUCCESS);
    }
    let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let options = mover("--for resumes the stream")?;
    if let Some(warning) = send(&order, BufWriter::with_capacity(BUFFER, stdout), &options)?.warning
    {
        errln!("{warning}");
    }
    Ok(ExitCode::SUCCESS)
}
