//! `cargo xtask soak`: runs the long searches in sequence and stops at the first that fails.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};

use crate::prove::{world, writer};
use crate::{TaskResult, fuzz, shell};

/// Each search with its share of the time in percent. The enumeration always runs to completion,
/// and the swarm gets the time that is left.
const SEARCHES: [(Search, u32); 4] =
    [(Search::Enumeration, 0), (Search::Fuzz, 20), (Search::Torture, 15), (Search::Swarm, 100)];

/// Options of `cargo xtask soak`.
#[derive(Args)]
pub struct Options {
    /// Approximate duration, e.g. 8 or 0.5; the enumeration always runs to completion
    #[arg(long, value_parser = parse_hours)]
    hours: Duration,
    /// Simulator seeds to run in parallel
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    jobs: u32,
    /// Spend all the time on one search
    #[arg(long)]
    only: Option<Search>,
    /// First simulator seed [default: derived from the clock]
    #[arg(long)]
    from: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Search {
    Enumeration,
    Fuzz,
    Torture,
    Swarm,
}

/// Runs the selected searches. One that cannot run on this machine counts as failed.
pub fn run(options: &Options) -> Result<TaskResult> {
    let started = Instant::now();
    for (search, percent) in SEARCHES {
        let share = match options.only {
            None => options.hours * percent / 100,
            Some(only) if only == search => options.hours,
            Some(_) => continue,
        };
        let left = options.hours.saturating_sub(started.elapsed());
        shell::run(&mut command(search, share.min(left), options)?)?;
    }
    Ok(TaskResult::Passed)
}

fn command(search: Search, time: Duration, options: &Options) -> Result<Command> {
    // Not by path: a build may have replaced this binary since it started.
    let xtask = "/proc/self/exe";
    let simulator = || world::build("lunfs-sim", false);
    let minutes = format!("--minutes={}", (time.as_secs() / 60).max(1));
    Ok(match search {
        Search::Enumeration => shell::command(simulator()?, ["enumerate"]),
        Search::Fuzz => {
            let seconds = time.as_secs() / fuzz::targets()?.len().max(1) as u64;
            shell::command(xtask, ["fuzz", &format!("--seconds={}", seconds.max(1))])
        }
        Search::Torture => shell::command(xtask, ["torture", &minutes]),
        Search::Swarm => {
            // Spaced so that successive runs do not repeat each other's seeds.
            let from = options.from.unwrap_or_else(|| writer::seed_from_clock() * 1_000_000);
            let (from, jobs) = (format!("--from={from}"), format!("--jobs={}", options.jobs));
            shell::command(simulator()?, [minutes, from, jobs])
        }
    })
}

fn parse_hours(text: &str) -> Result<Duration> {
    let hours: f64 = text.parse().context("expected a number of hours, e.g. 8 or 0.5")?;
    ensure!((0.01..=1000.0).contains(&hours), "must be between 0.01 and 1000 hours");
    Ok(Duration::from_secs_f64(hours * 3600.0))
}
