//! `mount.lunfs`, which mount(8) runs for the types `lunfs` and `fuse.lunfs`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Parser;
use lunfs_client::failure::require;
use lunfs_client::terminal::out::outln;
use lunfs_client::{control, force, location};

use super::{MountOptions, point};
use crate::systemd::request::MountRequest;
use crate::systemd::service;
use crate::version;

/// The type of autofs in statfs(2).
const AUTOFS_MAGIC: rustix::fs::FsWord = 0x0187;

/// Mount a lunfs volume; run by mount(8)
///
/// Use it as `mount -t lunfs SOURCE DIR`, or by a line in /etc/fstab, such as:
///
/// /dev/mapper/ds1 /mnt/ds1 lunfs _netdev,nofail 0 0
///
/// Under systemd, the daemon runs as the service lunfs@NAME, where NAME is the escaped mount point.
/// It logs to the journal and is restarted after a crash. At shutdown the volume is unmounted after
/// libvirt and Proxmox VE have stopped their VMs, and before iSCSI and multipath stop.
#[derive(Parser)]
#[command(name = "mount.lunfs", version = version::BOTH)]
pub struct Options {
    /// Image file or block device with a volume
    source: PathBuf,
    /// Mount point
    dir: PathBuf,
    /// Options of mount(8), such as ro, noexec and remount, and those of lunfs-mount(8):
    /// host=NAME, log=FILE, nonempty, copy, gone=SLOT/INCARNATION
    #[arg(short = 'o', value_name = "LIST")]
    options: Vec<String>,
    /// Only check the options
    #[arg(short = 'f')]
    fake: bool,
    /// Report the mount
    #[arg(short = 'v')]
    verbose: bool,
    /// Ignored
    #[arg(short = 'n', short_alias = 's')]
    _ignored: bool,
    /// Ignored
    #[arg(short = 't', value_name = "TYPE")]
    _kind: Option<String>,
}

/// Mounts the volume and returns when it is ready.
pub fn run(options: &Options) -> Result<ExitCode> {
    let wanted = MountOptions::parse(&options.options)?;
    // `mount -a` does not recognise our mounts, whose type and source may be spelt differently.
    if options.fake || (!wanted.is_remount && is_mounted(options)?) {
        return Ok(ExitCode::SUCCESS);
    }
    let plain = super::Options::of_helper(&options.source, &options.dir, &options.options);
    if wanted.is_remount {
        return super::run(&plain);
    }
    super::check_requirements()?;
    ensure_no_automount(&options.dir)?;
    point::ensure_free(&options.dir, &location::source(&options.source)?, wanted.nonempty)?;
    let dir = std::fs::canonicalize(&options.dir).context("cannot resolve the mount point")?;
    let status_line = if service::is_available(&dir) {
        service::start(&MountRequest {
            source: std::path::absolute(&options.source)?,
            dir,
            options: options.options.join(","),
            is_by_hand: !service::is_in_mount_unit(),
        })?;
        format!("mounted {} on {}", options.source.display(), options.dir.display())
    } else {
        match super::start_detached(&plain)? {
            Ok(line) => line,
            Err(_) => return Ok(ExitCode::FAILURE),
        }
    };
    if options.verbose {
        outln!("{status_line}");
    }
    Ok(ExitCode::SUCCESS)
}

fn is_mounted(options: &Options) -> Result<bool> {
    let Some(mount) = control::mount_at(&options.dir)? else { return Ok(false) };
    Ok(mount.source_path() == location::source(&options.source)? && force::has_listener(&mount))
}

/// Only the automounter's process group may pass a pending mount point, so the daemon would hang.
fn ensure_no_automount(dir: &Path) -> Result<()> {
    let is_ours = control::mount_at(dir)?.is_some();
    require!(
        is_ours || !rustix::fs::statfs(dir).is_ok_and(|stats| stats.f_type == AUTOFS_MAGIC),
        Unsupported,
        "lunfs cannot be automounted; nothing was done: remove x-systemd.automount"
    );
    Ok(())
}
