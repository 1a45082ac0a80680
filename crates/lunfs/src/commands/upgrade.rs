//! `lunfs upgrade`: gives a volume the features of this version, mounted or not.

use std::fs;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use lunfs_api::reply::Upgraded;
use lunfs_api::{ErrorKind, request};
use lunfs_core::{read_superblock, upgrade_unmounted};
use lunfs_host::control::{self, describe};
use lunfs_host::lun::{Access, UringLun};
use lunfs_host::machine::format_guard;
use lunfs_host::sys::text::encode;
use lunfs_host::{Mount, identity};

use crate::client::location::{self, shown};
use crate::output::out::{self, outln};
use crate::runtime;
use crate::source::sharing;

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
    let upgraded = match mount_of(&options.path)? {
        Some(mount) => through_mount(&mount),
        None => unmounted(options),
    };
    let upgraded = upgraded.with_context(|| format!("cannot upgrade {shown}"))?;
    if options.json {
        out::json(upgraded);
    } else if upgraded.changed {
        outln!("{shown} is upgraded: it now has the feature subextents");
        outln!("this cannot be undone: lunfs 0.3.0 and older no longer mount the volume");
    } else {
        outln!("{shown} is up to date; nothing was changed");
    }
    Ok(ExitCode::SUCCESS)
}

/// The mount at this path, or of this source. A path on a mount does not stand for that mount, as
/// it does for other commands: it may be the image of another volume.
fn mount_of(path: &Path) -> Result<Option<Mount>> {
    if let Some(mount) = control::mount_at(path)? {
        return Ok(Some(mount));
    }
    let found = fs::metadata(path).with_context(|| format!("cannot find {}", shown(path)))?;
    ensure!(
        found.is_file() || found.file_type().is_block_device(),
        "{} is not a lunfs mount point, an image or a block device; nothing was changed",
        shown(path)
    );
    Ok(control::mounts_from(path)?.into_iter().min_by_key(Mount::is_read_only))
}

fn through_mount(mount: &Mount) -> Result<Upgraded> {
    let point = shown(&mount.point);
    ensure!(!mount.is_read_only(), "{point} is mounted read-only; nothing was changed");
    match location::call(mount, request::Upgrade) {
        Err(e) if location::is_reply(&e, &ErrorKind::UnknownRequest) => bail!(
            "host {:?} on {point} runs an older version; nothing was changed. Run `lunfs restart` \
             on every machine first",
            location::call(mount, request::Info)?.mount.name
        ),
        reply => reply,
    }
}

fn unmounted(options: &Options) -> Result<Upgraded> {
    crate::logging::waits::show_with_core();
    let source = location::source_to_change(&options.path)?;
    if let Some(user) = format_guard::in_use(&source)? {
        bail!("it is in use: {user}; nothing was changed. Name a mount point of the volume");
    }
    let (lun, identity) = (UringLun::open(&source, Access::ReadWrite)?, identity(false)?);
    runtime::block_on(async {
        let array = sharing::array_for(&lun.source(), None).await?;
        let env = runtime::offline_env(lun, &identity, array.as_ref().ok());
        let changed = upgrade_unmounted(&env, &identity, options.others_are_gone).await?;
        let properties = describe::properties(encode(source.name()), &read_superblock(&env).await?);
        Ok(Upgraded { changed, properties })
    })
}
