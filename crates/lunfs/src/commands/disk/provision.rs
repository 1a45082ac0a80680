//! `lunfs disk provision`: makes an existing disk thick or thin.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::{Args, ValueEnum};
use lunfs_api::request;
use lunfs_cli::waiting::Waiting;
use lunfs_client::failure::CouldNotRun;
use lunfs_client::location;
use lunfs_client::terminal::out::{self, outln};
use lunfs_paths::resolve::{self, Resolved};

/// When the space of a disk is allocated.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Provisioning {
    /// When a guest writes; a guest's trim frees it again
    Thin,
    /// All of it now, and it stays allocated when the disk grows or is trimmed
    #[value(alias = "lazy")]
    Thick,
    /// Like thick, and zeroes are written to all of it; only for a new disk
    Eager,
}

impl From<Provisioning> for request::Provisioning {
    fn from(provisioning: Provisioning) -> Self {
        match provisioning {
            Provisioning::Thin => Self::Thin,
            Provisioning::Thick => Self::Lazy,
            Provisioning::Eager => Self::Eager,
        }
    }
}

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Disk on a mounted volume that no other host uses
    disk: PathBuf,
    /// When its space is allocated
    provisioning: Provisioning,
    #[command(flatten)]
    waiting: Waiting,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Starts the job, and waits for it.
pub fn run(Options { disk, provisioning, waiting, json }: &Options) -> Result<ExitCode> {
    if *provisioning == Provisioning::Eager {
        let why = "only `disk create` writes zeroes; nothing was done. `thick` allocates the same \
                   space, which reads as zeroes too";
        return Err(CouldNotRun(why.into()).into());
    }
    let Resolved { mount, inside: path } = resolve::file_to_change(disk)?;
    let thick = *provisioning == Provisioning::Thick;
    match waiting.run(&mount, request::StartProvision { path, thick }, *json)? {
        Some(job) if *json => out::json(job),
        Some(_) => outln!("{} is {}", location::shown(disk), if thick { "thick" } else { "thin" }),
        None => {}
    }
    Ok(ExitCode::SUCCESS)
}
