//! `lunfs-sim ha`: runs seeds of the simulation of HA.

use std::process::ExitCode;

use clap::Args;
use lunfs_sim::failover::{self, Counts};

/// Command-line arguments.
#[derive(Debug, Args)]
pub struct Arguments {
    /// How many seeds
    #[arg(long, default_value_t = 1000)]
    seeds: u64,
    /// The first one
    #[arg(long, default_value_t = 0)]
    from: u64,
}

/// Ends at the first finding, with its events.
pub fn run(Arguments { seeds, from }: &Arguments) -> ExitCode {
    let mut counts = Counts::new();
    for seed in *from..from + seeds {
        let outcome = failover::run(seed, false);
        if let Some(finding) = outcome.finding {
            println!("{}\nseed {seed}: {finding}", failover::run(seed, true).story.join("\n"));
            return ExitCode::FAILURE;
        }
        outcome
            .counts
            .into_iter()
            .for_each(|(event, count)| *counts.entry(event).or_default() += count);
    }
    println!("no finding in {seeds} seeds: {counts:?}");
    ExitCode::SUCCESS
}
