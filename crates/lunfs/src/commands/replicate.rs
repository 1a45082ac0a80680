//! `lunfs replicate`: keeps replicas up to date at another site.

use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_cli::replicate::Replicate;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    #[command(flatten)]
    replicate: Replicate,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Sends the changes, or answers a sender.
pub fn run(options: &Options) -> Result<ExitCode> {
    lunfs_operations::run_replicate(&options.replicate, options.json).map(|()| ExitCode::SUCCESS)
}
