//! `lunfs clone`: creates a copy-on-write clone of a disk or snapshot.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_api::request;
use lunfs_cli::name::DiskAt;
use lunfs_client::failure::refuse;
use lunfs_client::location;
use lunfs_client::terminal::out::{self, outln};
use lunfs_paths::resolve::{self, Resolved};

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Disk or snapshot to clone. If the disk's own name contains @, append another @
    #[arg(value_name = "DISK[@NAME]")]
    source: DiskAt,
    /// Name of the new disk, on the same mount
    path: PathBuf,
    /// Clone it although a scrub or a repair has found it damaged. The clone has no such warning
    #[arg(long)]
    force: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Creates the clone. Source and clone share their blocks until either is written.
pub fn run(options: &Options) -> Result<ExitCode> {
    let DiskAt { disk, snapshot } = &options.source;
    // Restrict symlinks in the source too: the owner of the clone's directory could read it.
    let Resolved { mount: from, inside: source } = resolve::trusted_file(disk)?;
    let Resolved { mount, inside: path } =
        resolve::name_on_mount(&resolve::place_on(&options.path, &from)?)?;
    if from.device != mount.device {
        refuse!(
            Invalid,
            "{} and {} are on different mounts; nothing was done: create the clone on the mount of \
             its source, where all hosts see it, or use `lunfs disk copy` to reach another volume",
            disk.display(),
            options.path.display()
        );
    }
    let accepts_damage = options.force;
    let request = request::CloneDisk { source, snapshot: snapshot.clone(), path, accepts_damage };
    let mut reply = location::call(&mount, request)?;
    if options.json {
        reply.path = location::absolute(&options.path);
        out::json(reply);
        return Ok(ExitCode::SUCCESS);
    }
    let (path, disk) = (options.path.display(), disk.display());
    match snapshot {
        Some(name) => outln!("{path} is a clone of {disk}@{name}"),
        None => outln!("{path} is a clone of {disk}"),
    }
    Ok(ExitCode::SUCCESS)
}
