//! `lunfs ha move-records`: the workloads of a volume move to another, without a restart.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use lunfs_client::terminal::out::{self, outln};
use lunfs_client::terminal::time;
use lunfs_ha::admin::records;
use lunfs_ha::site::Site;
use lunfs_ha::{rehoming, view};

use crate::commands::guard;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Mount point of the other volume, which must be the same on all machines
    #[arg(value_name = "DIR", required_unless_present = "abort")]
    to: Option<PathBuf>,
    /// Let the workloads stay that the other volume has not got yet
    #[arg(long)]
    abort: bool,
    /// Stop waiting when no workload has moved for this long; the order stands
    #[arg(long, value_name = "TIME", default_value = "1min", value_parser = time::parse)]
    timeout: Duration,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Orders the move, does this machine's share, and waits for the others.
pub fn run(old: &Site, options: &Options) -> Result<()> {
    let new = options.to.as_deref().filter(|_| !options.abort).map(guard::site_of).transpose()?;
    new.as_ref().map_or_else(|| rehoming::abort(old), |new| rehoming::begin(old, new))?;
    records::wait(old, options.timeout)?;
    match new {
        _ if options.json => out::json(view::summary(&view::read(new.as_ref().unwrap_or(old))?)),
        Some(new) => outln!("the workloads now belong to {}", new.point.display()),
        None => outln!("the remaining workloads stay on {}", old.point.display()),
    }
    Ok(())
}
