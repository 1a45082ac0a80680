//! `lunfs start-waiting`: starts what should have started at boot, and has lacked a volume.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_api::request;
use lunfs_client::location::mounted_at;
use lunfs_client::terminal::out::outln;
use lunfs_client::{control, fstab};
use lunfs_ha::{markers, mount_points};
use lunfs_sys::text::decode;
use lunfs_vm::autostart::{Failures, LateVolume};
use lunfs_vm::{libvirt, proxmox};

use crate::systemd::{self, units};

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Mount point of a volume that was mounted late in this boot
    dir: PathBuf,
}

/// Starts units, and the guests of libvirt and Proxmox VE. A failure does not stop the others.
pub fn run(options: &Options) -> Result<ExitCode> {
    let point = mount_points::containing(&options.dir)?;
    if systemd::is_stopping() {
        return Ok(ExitCode::SUCCESS);
    }
    let mut failures = Failures::default();
    let exports = control::call(&mounted_at(&point)?, request::Exports).map_err(Into::into);
    let exports = failures.note("the domains on sockets", exports).unwrap_or_default();
    let sockets = exports.iter().map(|export| decode(&export.socket).into()).collect();
    let volume = LateVolume { point, sockets };
    let has_systemd = systemd::manages_mounts();
    if has_systemd {
        failures.note("the units", start_units(&volume));
    }
    libvirt::autostart::start(&volume, markers::is_marked, &mut failures);
    let has_started_all = !has_systemd || units::has_run("pve-guests.service");
    let started = proxmox::autostart::start(&volume, has_started_all, &mut failures);
    failures.note("the guests of Proxmox VE", started);
    Ok(if failures.0 == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn start_units(volume: &LateVolume) -> Result<()> {
    let mounted = control::lunfs_mounts()?;
    let mut missing = fstab::points(fstab::FSTAB)?;
    // systemd resolves the links in fstab. A mounted volume may hang, and is not accessed.
    missing.retain(|point| mounted.iter().all(|mount| mount.point != *point));
    missing = missing.into_iter().map(|point| point.canonicalize().unwrap_or(point)).collect();
    missing.retain(|point| mounted.iter().all(|mount| mount.point != *point));
    let mut results = Vec::new();
    for unit in units::waiting_for(&volume.point, &missing)? {
        results.push(units::start(&unit).inspect(|()| outln!("starting {unit}")));
    }
    results.into_iter().collect()
}
