//! `lunfs pool drain`, `lunfs pool balance` and `lunfs pool work`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use lunfs_cli::transfer::Rate;
use lunfs_client::failure::refusal;
use lunfs_client::location::shown;
use lunfs_client::terminal::out::{self, outln};
use lunfs_client::terminal::size::Size;
use lunfs_client::terminal::time;
use lunfs_drain::plan::{MoveRow, Orders};
use lunfs_drain::queue::Limits;
use lunfs_drain::remains::Obstacle;
use lunfs_drain::run::{Mode, Run};
use lunfs_drain::worker::{RETRY_MS, Worker};
use lunfs_mover::job::Options;
use lunfs_paths::pool::Pool;
use lunfs_paths::resolve;
use lunfs_sys::now_ms;

use crate::commands::transfer;
pub use lunfs_drain::run::Report as Output;

const LEFT: &str = "the workers go on, unless the command is repeated with --undo";

/// The arguments of `pool drain`.
#[derive(Args)]
pub struct Drain {
    /// Mount points of the members
    #[arg(required = true)]
    dirs: Vec<PathBuf>,
    /// Also move the files below this directory that belong to no VM, although their users will
    /// not find them; may be repeated
    #[arg(long, value_name = "DIR")]
    include: Vec<PathBuf>,
    /// Even if a domain names a file there without an export, a host has not mounted the target, or
    /// an image that may need a disk cannot be read
    #[arg(long)]
    force: bool,
    /// Move the files that this domain names without an export, although it will not find them;
    /// may be repeated
    #[arg(long, value_name = "NAME")]
    force_domain: Vec<String>,
    #[command(flatten)]
    how: How,
}

/// The arguments of `pool balance`.
#[derive(Args)]
pub struct Balance {
    /// Name of the pool, or any path in it
    pool: String,
    #[command(flatten)]
    how: How,
}

#[derive(Args)]
struct How {
    /// Only print the plan
    #[arg(long, conflicts_with_all = ["undo", "no_wait"])]
    dry_run: bool,
    /// Call it off. Moves that are running go on, and moved files stay where they are
    #[arg(long)]
    undo: bool,
    /// Leave all moves to the workers of the machines
    #[arg(long)]
    no_wait: bool,
    /// Stop waiting when no other machine has worked for this long
    #[arg(long, value_name = "TIME", default_value = "5min")]
    #[arg(value_parser = time::within(0..=86400))]
    timeout: Duration,
    #[command(flatten)]
    rate: Rate,
    /// Give up on a disk whose guest writes so fast that it would have to wait for longer
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = time::within(1..=240))]
    max_pause: Duration,
    /// Treat all clients of exports as able to reconnect
    #[arg(long)]
    assume_reconnect: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The arguments of `pool work`.
#[derive(Args)]
pub struct Work {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl How {
    fn run<'a>(
        &self,
        pool: Pool,
        options: &'a Options,
        report: &'a dyn Fn(&MoveRow),
    ) -> Result<Run<'a>> {
        let mode = match self {
            How { dry_run: true, .. } => Mode::DryRun,
            How { no_wait: true, .. } => Mode::NoWait,
            _ => Mode::Wait(self.timeout),
        };
        let worker =
            Worker { options, tenants: lunfs_ha::pools::obstacles, since_ms: now_ms(), report };
        Run::new(pool, worker, mode)
    }

    fn limits(&self, is_forced: bool) -> Limits {
        Limits {
            rate: self.rate.limit,
            pause_max_ms: time::ms(self.max_pause),
            assume_reconnect: self.assume_reconnect,
            is_forced,
        }
    }

    /// Prints the result. Pending moves are a failure only for a command that has waited for them.
    fn conclude(&self, output: &Output, done: &str) -> ExitCode {
        print(output, self.json, done);
        let may_be_pending = self.dry_run || self.no_wait;
        let is_good = output.obstacles.is_empty() && (output.pending.is_empty() || may_be_pending);
        if is_good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }
}

/// Prints what is left, or else `done`.
fn print(output: &Output, json: bool, done: &str) {
    if json {
        return out::json(output);
    }
    let Output { pending, obstacles, still_read, .. } = output;
    pending.iter().for_each(|row| outln!("to move: {}", row.text()));
    if !pending.is_empty() {
        let size = Size(pending.iter().map(|row| row.size).sum());
        let growth = Size(pending.iter().map(|row| row.growth).sum());
        outln!("in all: {size}, which may take up to {growth} more after the move");
    }
    obstacles.iter().for_each(|Obstacle { path, why }| outln!("cannot move: {path}: {why}"));
    for path in still_read {
        outln!(
            "still read: {path}: before you unmount, eject it or migrate its VMs, or if it \
             has none, end its export"
        );
    }
    if pending.is_empty() && obstacles.is_empty() && !done.is_empty() {
        outln!("{done}");
    }
}

fn print_moved(row: &MoveRow, json: bool) {
    if !json {
        outln!("moved {}", row.text());
    }
}

/// Moves all files off members.
pub fn drain(Drain { dirs, include, force, force_domain, how }: &Drain) -> Result<ExitCode> {
    let points = super::points(dirs)?;
    let listed = Vec::from_iter(points.iter().map(shown)).join(" ");
    let has_all = |pool: &Pool| {
        points.iter().all(|point| pool.members.iter().any(|member| member.point == *point))
    };
    let pool = lunfs_paths::pool::all()?.into_iter().find(has_all);
    let pool = pool.ok_or_else(|| {
        refusal!(Invalid, "no pool has members at {listed}; see `lunfs pool list`")
    })?;
    let included = include.iter().map(|dir| directory_in(&pool, dir)).collect::<Result<_>>()?;
    let options = transfer::options_of_moves(how.rate, LEFT)?;
    let report = |row: &MoveRow| print_moved(row, how.json);
    let run = how.run(pool, &options, &report)?;
    if how.undo {
        return Ok(
            how.conclude(&run.undo_drain(&points)?, &format!("no longer draining: {listed}"))
        );
    }
    let forced_domains = force_domain.iter().cloned().collect();
    let orders = Orders { limits: how.limits(*force), included, forced_domains };
    let output = run.drain(&points, &orders)?;
    Ok(how.conclude(&output, &format!("no file is left; next: lunfs pool remove {listed}")))
}

/// The name of a directory in a pool.
fn directory_in(pool: &Pool, dir: &Path) -> Result<String> {
    let found = resolve::locate(&dir.canonicalize().unwrap_or_else(|_| dir.into()))?;
    let found =
        found.filter(|found| found.named.pool.record.id == pool.record.id && found.path.is_dir());
    let none = || format!("{} is no directory of the pool {}", shown(dir), pool.record.name);
    Ok(shown(found.with_context(none)?.named.name))
}

/// Evens out the used space, or resumes the moves that are queued.
pub fn balance(Balance { pool, how }: &Balance) -> Result<ExitCode> {
    let pool = resolve::pool(pool)?;
    let options = transfer::options_of_moves(how.rate, LEFT)?;
    let report = |row: &MoveRow| print_moved(row, how.json);
    let run = how.run(pool, &options, &report)?;
    let output = if how.undo { run.undo_balance()? } else { run.balance(how.limits(false))? };
    Ok(how.conclude(&output, "nothing is left to move"))
}

/// Makes this machine's share of the queued moves of all volumes.
pub fn work(Work { json }: &Work) -> Result<ExitCode> {
    let options = &transfer::options_of_moves(Rate::default(), "the next pass resumes")?;
    let since_ms = now_ms().saturating_sub(RETRY_MS);
    let report = &|row: &MoveRow| print_moved(row, *json);
    let worker = Worker { options, tenants: lunfs_ha::pools::obstacles, since_ms, report };
    let mut output = Output::default();
    let is_complete = lunfs_drain::periodic::work(&worker, &mut output)?;
    // The timer would log them every minute.
    output.still_read.retain(|_| *json);
    print(&output, *json, "");
    Ok(if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
