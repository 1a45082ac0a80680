//! `lunfs disk fill` and `lunfs supply`: for disks that are usable before their data has arrived.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Args;
use lunfs_api::request;
use lunfs_api::source::Description;
use lunfs_cli::waiting::Waiting;
use lunfs_client::disk::Disk;
use lunfs_client::failure::require;
use lunfs_client::terminal::out::{self, outln};
use lunfs_client::terminal::size::Size;
use lunfs_image::detect::driver_of;
use lunfs_import::image::ImportOptions;
use lunfs_import::instant;
use lunfs_mover::lost;
use lunfs_mover::supply::Daemon;
use lunfs_paths::resolve;
use lunfs_rules::advice;

use crate::commands::backup;

/// The arguments of `disk fill`.
#[derive(Args)]
pub struct Fill {
    /// An instant, archived or mounted disk that no other host uses
    disk: PathBuf,
    /// Take the rest from this image instead. It must have the same contents; its size, all that
    /// has arrived and the content IDs of a VMDK are compared. After `lunfs import`, this can be a
    /// SOURCE of that command; repeat it for each LUN
    #[arg(long, value_name = "FILE|URL")]
    from: Vec<PathBuf>,
    /// Format of that image, instead of detecting it
    #[arg(long, value_name = "NAME", requires = "from")]
    from_format: Option<String>,
    /// Take that VMDK although a later link of its chain exists, its links differ in size, or
    /// it differs from its manifest. Take an image of another format in place of a VMDK
    #[arg(long, requires = "from")]
    from_as_is: bool,
    /// With --from: nothing writes this source until the disk is complete, even if it is a device,
    /// is NBD, or has the lock files of a VM
    #[arg(long, requires = "from")]
    source_is_frozen: bool,
    /// Drop the --rate of the copy or restore that has made the disk
    #[arg(long, conflicts_with = "from")]
    full_speed: bool,
    /// The source is lost for good: list all that has not arrived, and make it zeroes. If the
    /// source answers, the disk is filled from it instead, and the command fails
    #[arg(long, conflicts_with_all = ["from", "full_speed", "no_wait", "json"])]
    give_up: bool,
    /// With --give-up: do not try the source first
    #[arg(long, requires = "give_up")]
    force: bool,
    #[command(flatten)]
    waiting: Waiting,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The arguments of `lunfs supply`.
#[derive(Args)]
pub struct Supply {
    /// Delete what was kept for the source
    #[arg(long)]
    release: bool,
    /// The mount of its disk
    point: PathBuf,
    /// The source, as JSON
    description: String,
}

/// What a new disk with a source means for its administrator.
pub fn advice(disk: &str) -> String {
    format!(
        "keep its source until all data has arrived; {fill} waits for that",
        fill = advice!("lunfs disk fill {}", disk)
    )
}

/// Has this host fetch the rest, and waits for that.
pub fn fill(options: &Fill) -> Result<ExitCode> {
    let disk = resolve::disk(&options.disk)?;
    if options.give_up {
        if !options.force {
            lost::ensure_lost(&disk)?;
        }
        return give_up(&disk);
    }
    let mut source = None;
    // With a format it is an image, which may well have VMFS.
    let places = if options.from_format.is_none() { &options.from[..] } else { &[] };
    if let Some(moved) = instant::moved_vm(&disk, places, options.source_is_frozen)? {
        source = Some(Box::new(moved));
    } else if let [from, more @ ..] = &options.from[..] {
        require!(more.is_empty(), Invalid, "a disk has only one image; nothing was done");
        let from = &resolve::image(from)?;
        let format = options.from_format.as_deref().map(driver_of).transpose()?;
        let declared = ImportOptions {
            format,
            member: None,
            is_trusted: false,
            is_attached: false,
            is_alone: options.from_as_is,
        };
        source =
            Some(Box::new(instant::other_image(&disk, from, &declared, options.source_is_frozen)?));
    }
    let start = request::StartFill { path: disk.path(), source, lifts_rate: options.full_speed };
    match options.waiting.run(&disk.mount, start, options.json)? {
        Some(job) if options.json => out::json(job),
        Some(_) => outln!("all data of {} is on the volume", disk.shown()),
        None => {}
    }
    Ok(ExitCode::SUCCESS)
}

fn give_up(disk: &Disk) -> Result<ExitCode> {
    let total = Size(lost::give_up(disk, |snapshot, range| {
        let of = snapshot.map_or(String::new(), |name| format!(" of the snapshot {name:?}"));
        outln!("lost: {} bytes at offset {}{of}", range.end - range.start, range.start);
    })?);
    outln!("{} needs no source any more; {total} of it read as zeroes now", disk.shown());
    Ok(ExitCode::SUCCESS)
}

/// Serves a source to the daemon at stdin, or releases it.
pub fn supply(options: &Supply) -> Result<ExitCode> {
    let source = serde_json::from_str(&options.description);
    let source: Description =
        source.context("the source was given up, or is of a later version")?;
    let daemon = Daemon::of(&source)?;
    let supply_backup = || backup::run().map(drop);
    daemon.conclude(&instant::supply(
        &daemon,
        &source,
        &options.point,
        options.release,
        supply_backup,
    ));
    Ok(ExitCode::SUCCESS)
}
