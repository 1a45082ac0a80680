//! Benchmarks: lunfs beside a baseline in one run, as ratios of medians. They never fail on speed.

mod files;
mod one_host;
mod table;
mod two_hosts;

use anyhow::Result;
use clap::{Args, Subcommand};

use crate::TaskResult;

/// Options of `cargo xtask bench`.
#[derive(Args)]
pub struct Options {
    #[command(subcommand)]
    benchmark: Benchmark,
}

#[derive(Subcommand)]
enum Benchmark {
    /// File operations on one and two hosts, beside bindfs over the file system of `target`
    Files(files::Options),
}

/// Runs a benchmark and prints its table.
pub fn run(options: &Options) -> Result<TaskResult> {
    match &options.benchmark {
        Benchmark::Files(options) => files::run(options)?,
    }
    Ok(TaskResult::Passed)
}
