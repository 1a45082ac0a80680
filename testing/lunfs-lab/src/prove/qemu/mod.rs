//! `qemu`: QEMU's tools behave the same on a mount as on a local file system.
//!
//! This matches Proxmox VE's *directory* storage: raw and qcow2 files opened with O_DIRECT. Each
//! command runs on the mount and locally and must give the same output. The images must then be
//! equal, also through another host. The image of a running VM must be locked on every host.

mod dir_pair;
mod images;
mod locks;

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};

use super::world::World;
use super::{Measurement, Params, format_duration};
use dir_pair::DirPair;

/// From the death of a host until the images of its VMs are unlocked.
const FREE_PLANNED: Duration = Duration::from_secs(2);

/// Runs all commands on both sides, then the lock checks.
pub fn run(params: &Params) -> Result<Measurement> {
    let mut world = World::new("qemu", params.is_slice)?;
    world.format_image("8G")?;
    let a = world.mount("a")?;
    let b = world.mount("b")?;
    let (local, on_mount) = (world.path("local"), a.point.join("images"));
    fs::create_dir(&local)?;
    fs::create_dir(&on_mount).context("a directory on the mount")?;
    let mut dir_pair = DirPair::new(local, on_mount, b.point.join("images"));

    images::commands(&mut dir_pair)?;
    images::preallocation(&mut dir_pair)?;
    images::across(&mut dir_pair)?;
    images::same_contents(&mut dir_pair)?;
    images::zeroing(&dir_pair)?;
    let locks = locks::check(&world, &a, &b)?;

    let DirPair { commands, differences, times, .. } = dir_pair;
    let longest = times.iter().map(|(_, mount, _)| *mount).max().unwrap_or_default();
    world.unmount(a)?;
    world.unmount(b)?;
    world.check()?;
    world.done();
    Ok(Measurement {
        measured: format!(
            "{commands} commands, {} differences, longest {:.1} s; images of VMs are refused \
             on both hosts, and free {} after their host died",
            differences.len(),
            longest.as_secs_f64(),
            format_duration(locks, FREE_PLANNED)
        ),
        bound: "0 differences; images are refused, and free when their VM is dead".into(),
        passed: differences.is_empty(),
    })
}
