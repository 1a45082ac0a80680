//! `package`: the life of the Debian package on Debian 12 and 13, under their systemd and QEMU.
//!
//! ```text
//!  install -> mount by hand -> fstab, boot -> upgrade, crash, hang under a VM
//!          -> shutdown under VMs -> boot, verify -> remove, purge
//! ```
//!
//! iSCSI, multipath and libvirt are stand-ins with the order of the release's own units. Each notes
//! whether the volume was mounted when it started and stopped.
//!
//! Further systems of each release are upgraded from the last release of lunfs, and under the
//! workloads of HA.

pub mod apparmor;
mod container;
pub mod first_cluster;
mod guest;
mod install;
mod running;
pub mod tree;
pub mod tutorial;
mod upgrades;
mod workloads;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use lunfs_harness::LoopDevice;
use xtask::{package, root, shell};

use super::{Measurement, Params};
use crate::released::LAST;
use container::Container;

const RELEASES: [&str; 2] = ["bookworm", "trixie"];
const STALL_MAX: Duration = Duration::from_secs(2);

/// How long guests stalled in upgrades, by protocol.
type Stalls = Vec<(&'static str, Duration)>;

/// One release with its storage.
struct Bed {
    tree: PathBuf,
    dir: PathBuf,
    shared: PathBuf,
    device: LoopDevice,
    seed: u64,
}

impl Bed {
    fn new(release: &str, dir: &Path, seed: u64) -> Result<Bed> {
        let shared = dir.join("shared");
        fs::create_dir_all(&shared)?;
        let image = dir.join("device.img");
        fs::File::create(&image)?.set_len(2 << 30)?;
        let device = LoopDevice::over(&image)?;
        Ok(Bed { tree: tree::get(release)?, dir: dir.to_owned(), shared, device, seed })
    }

    fn boot(&self) -> Result<Container> {
        Container::boot(&self.tree, &self.dir, self.device.path())
    }

    /// Mounts a new file system for images at `dir`.
    fn mount_device(&self, system: &Container, dir: &str) -> Result<()> {
        shell::output(
            shell::command("mke2fs", ["-q", "-F", "-t", "ext4"]).arg(self.device.path()),
        )?;
        system.run(&format!("mount {} {dir}", self.device.path().display())).map(drop)
    }
}

/// Runs each part on each release, or those whose names contain `--only`, such as `trixie-life`.
pub fn run(params: &Params) -> Result<Measurement> {
    let binary = package::binary(params.binary.as_deref())?;
    let scratch = new_scratch("package")?;
    let today = |revision| package::build(&root(), &binary, revision, &scratch);
    let (same, new) = (today(1)?, today(2)?);
    let last = package::build(&LAST.source(), &LAST.program(), 1, &scratch)?;
    let parts: [(_, _, fn(&Bed) -> Result<Stalls>); 4] = [
        ("life", &same, life_cycle),
        ("from-last", &last, upgrades::from_last),
        ("workloads-today", &same, workloads::upgrade),
        ("workloads-last", &last, workloads::upgrade),
    ];
    let (mut figures, mut passed) = (Vec::new(), true);
    for (release, (part, old, run)) in RELEASES.iter().flat_map(|it| parts.map(|part| (it, part))) {
        let name = format!("{release}-{part}");
        if !name.contains(params.only.as_deref().unwrap_or("")) {
            continue;
        }
        println!("== {name}");
        let bed = Bed::new(release, &scratch.join(&name), params.seed)?;
        fs::copy(old, bed.shared.join("old.deb"))?;
        fs::copy(&new, bed.shared.join("new.deb"))?;
        guest::prepare(&bed.shared)?;
        let stalls = run(&bed)?;
        passed &= stalls.iter().all(|(_, stall)| *stall < STALL_MAX);
        let shown = stalls.iter().map(|(of, stall)| format!(", {of} {:.2} s", stall.as_secs_f64()));
        figures.push(name + &shown.collect::<String>());
    }
    ensure!(!figures.is_empty(), "the parts are {:?} of {RELEASES:?}", parts.map(|part| part.0));
    fs::remove_dir_all(scratch)?;
    Ok(Measurement {
        measured: format!("no I/O error in a guest; parts and stalls: {}", figures.join("; ")),
        bound: format!("stall below {} s", STALL_MAX.as_secs()),
        passed,
    })
}

/// The path for the files of `scenario`, without those of an earlier run.
fn new_scratch(scenario: &str) -> Result<PathBuf> {
    let scratch = crate::work_dir("prove")?.join(scenario);
    if scratch.exists() {
        fs::remove_dir_all(&scratch)?;
    }
    Ok(scratch)
}

/// Returns the stalls in upgrades.
fn life_cycle(bed: &Bed) -> Result<Stalls> {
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
    running::ensure_records(&system, bed, "vhost", durable)?;
    install::remove(&system)?;
    system.power_off()?;
    Ok(vec![("vhost-user-blk", vhost), ("NBD", nbd)])
}
