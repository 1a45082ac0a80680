//! `lunfs upgrade`: gives a volume the features of this version, mounted or not.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Args;
use lunfs_api::reply::Upgraded;
use lunfs_api::request;
use lunfs_client::location::shown;
use lunfs_client::terminal::out::{self, outln};
use lunfs_client::volume;
use lunfs_core::upgrade_unmounted;
use lunfs_paths::resolve;

use crate::source::unmounted;

/// What a mount or a restart says after it has migrated a volume.
pub const MIGRATED: &str =
    "the volume now has the features of 0.7.0, and earlier versions no longer mount it";

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Mount point on any host; or image file or block device, if no other machine has it mounted
    #[arg(value_name = "MOUNTPOINT|DEVICE")]
    path: PathBuf,
    /// For an unmounted volume: confirm that the machines of silent hosts were powered off or
    /// rebooted. Also takes the LUN from any other software that has reserved it
    #[arg(long)]
    others_are_gone: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Upgrades the volume unless it is up to date. It can be repeated after an interruption.
pub fn run(options: &Options) -> Result<ExitCode> {
    let shown = shown(&options.path);
    let upgraded = match volume::mount_of(&resolve::point(&options.path)?)? {
        Some(mount) => volume::change(&mount, request::Upgrade),
        None => unmounted(options),
    };
    let upgraded = upgraded.with_context(|| format!("cannot upgrade {shown}"))?;
    if options.json {
        out::json(upgraded);
    } else if upgraded.changed {
        let features = upgraded.properties.features;
        outln!("{shown} is upgraded: it now has the features {}", features.join(", "));
        outln!("this cannot be undone: versions that lack one of them no longer mount the volume");
    } else {
        outln!("{shown} is up to date; nothing was changed");
    }
    Ok(ExitCode::SUCCESS)
}

fn unmounted(options: &Options) -> Result<Upgraded> {
    let (changed, properties) =
        unmounted::change(&resolve::point(&options.path)?, async |env, identity| {
            upgrade_unmounted(env, identity, options.others_are_gone).await
        })?;
    Ok(Upgraded { changed, properties })
}
