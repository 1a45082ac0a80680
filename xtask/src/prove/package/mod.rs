//! `package`: the life of the Debian package on Debian 12 and 13, under their systemd and QEMU.
//!
//! ```text
//!  install -> mount by hand -> fstab, boot -> upgrade, crash, hang under a VM
//!          -> shutdown under VMs -> boot, verify -> remove, purge
//! ```
//!
//! iSCSI, multipath and libvirt are stand-ins with the order of the release's own units. Each notes
//! whether the volume was mounted when it started and stopped.

mod container;
mod guest;
mod install;
mod running;
mod tree;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use lunfs_harness::LoopDevice;

use super::{Measurement, Params};
use crate::{package, target_dir};
use container::Container;

const RELEASES: [&str; 2] = ["bookworm", "trixie"];
const STALL_MAX: Duration = Duration::from_secs(2);

/// One release with its storage.
struct Bed {
    tree: PathBuf,
    dir: PathBuf,
    shared: PathBuf,
    device: LoopDevice,
    seed: u64,
}

impl Bed {
    fn boot(&self) -> Result<Container> {
        Container::boot(&self.tree, &self.dir, self.device.path())
    }
}

/// Runs the scenario on each release, or on the one that `--only` names.
pub fn run(params: &Params) -> Result<Measurement> {
    let binary = package::binary(params.binary.as_deref())?;
    let scratch = target_dir().join("prove/package");
    if scratch.exists() {
        fs::remove_dir_all(&scratch)?;
    }
    let packages = [package::build(&binary, 1, &scratch)?, package::build(&binary, 2, &scratch)?];
    let (mut figures, mut passed) = (Vec::new(), true);
    for release in RELEASES.iter().filter(|it| it.contains(params.only.as_deref().unwrap_or(""))) {
        println!("== {release}");
        let bed = prepare(release, &scratch.join(release), &packages, params.seed)?;
        let stalls = run_on(&bed)?;
        passed &= stalls.iter().all(|(_, stall)| *stall < STALL_MAX);
        let shown = stalls.map(|(name, stall)| format!("{name} {:.2} s", stall.as_secs_f64()));
        figures.push(format!("{release} {}", shown.join(", ")));
    }
    ensure!(!figures.is_empty(), "the releases are {RELEASES:?}");
    fs::remove_dir_all(scratch)?;
    Ok(Measurement {
        measured: format!("no I/O error in a guest; stall in an upgrade: {}", figures.join("; ")),
        bound: format!("stall below {} s", STALL_MAX.as_secs()),
        passed,
    })
}

fn prepare(release: &str, dir: &Path, packages: &[PathBuf; 2], seed: u64) -> Result<Bed> {
    let shared = dir.join("shared");
    fs::create_dir_all(&shared)?;
    fs::copy(&packages[0], shared.join("old.deb"))?;
    fs::copy(&packages[1], shared.join("new.deb"))?;
    guest::prepare(&shared)?;
    let image = dir.join("device.img");
    fs::File::create(&image)?.set_len(2 << 30)?;
    let device = LoopDevice::over(&image)?;
    Ok(Bed { tree: tree::get(release)?, dir: dir.to_owned(), shared, device, seed })
}

/// Returns the stalls in upgrades.
fn run_on(bed: &Bed) -> Result<[(&'static str, Duration); 2]> {
    let system = bed.boot()?;
    install::install(&system)?;
    install::mount_by_hand(&system, bed)?;
    install::configure(&system, bed)?;
    system.power_off()?;
    running::ensure_order(bed, &[])?;

    let system = bed.boot()?;
    running::ensure_booted(&system)?;
    let nbd = running::upgrade_under_nbd(&system, bed)?;
    let (on_export, vhost) = running::upgrade_under_vhost(&system, bed)?;
    running::crash_and_hang(&system, &on_export)?;
    let on_file = running::defer_under_file(&system, bed, &on_export)?;
    system.power_off()?;
    running::ensure_order(bed, &["stop guest-vhost wrote", "stop guest-file wrote"])?;
    on_file.durable()?;
    let durable = on_export.durable()?;

    let system = bed.boot()?;
    running::ensure_booted(&system)?;
    running::ensure_records(&system, bed, durable)?;
    install::remove(&system)?;
    system.power_off()?;
    Ok([("vhost-user-blk", vhost), ("NBD", nbd)])
}
