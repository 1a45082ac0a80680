//! `lunfs trim`: gives all free space of a volume back to its array or image's file system.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_api::request;
use lunfs_cli::waiting::Waiting;
use lunfs_client::location::{self, shown};
use lunfs_client::terminal::out::{self, errln, outln};
use lunfs_paths::resolve::{self, Mounts};
use lunfs_sys::Mount;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Mount point, or /@POOL for each member
    #[arg(required_unless_present = "all", conflicts_with = "all")]
    dir: Option<PathBuf>,
    /// Trim each writable mount of this machine whose storage takes space back, unless it has the
    /// option nodiscard
    #[arg(long, conflicts_with_all = ["json", "no_wait"])]
    all: bool,
    #[command(flatten)]
    waiting: Waiting,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Starts the job, and waits for it.
pub fn run(options: &Options) -> Result<ExitCode> {
    let Mounts { found, is_complete, is_single } = resolve::whole_mounts(options.dir.as_deref())?;
    if is_single {
        return trim(&found[0], options).map(|()| ExitCode::SUCCESS);
    }
    options.waiting.ensure_plain(options.json)?;
    let mut code = if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    for mount in found.iter().filter(|mount| !mount.is_read_only()) {
        let trimmed =
            location::call(mount, request::Info).and_then(|info| match info.mount.unmap_unit {
                Some(_) => trim(mount, options),
                None => Ok(()),
            });
        // One mount must not keep the others from being trimmed.
        if let Err(e) = trimmed {
            errln!("{}: {e:#}", shown(&mount.point));
            code = ExitCode::FAILURE;
        }
    }
    Ok(code)
}

fn trim(mount: &Mount, Options { waiting, json, .. }: &Options) -> Result<()> {
    match waiting.run(mount, request::StartTrim, *json)? {
        Some(job) if *json => out::json(job),
        Some(job) => outln!("{}: {}", shown(&mount.point), job.result.unwrap_or_default()),
        None => {}
    }
    Ok(())
}
