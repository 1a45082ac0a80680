//! `ha-pool`: four guests run under libvirt and HA on two machines. Their volume, which also has
//! the records of HA, joins a pool of three and is drained, while one machine is killed. Once it is
//! removed and unmounted, the guests still migrate and fail over with their old paths.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use xtask::shell;

use super::libvirt::{self, console, domain, wait_for_records};
use super::machine::{DIR, Machine};
use super::{PAUSE, wait_for_all, wait_for_all_of};
use crate::prove::guest::vm;
use crate::prove::world::World;
use crate::prove::{Measurement, Params, wait_until};

/// They start on the two machines in turn.
const VMS: [&str; 4] = ["db", "web", "mail", "proxy"];
/// The volume that gets the records of HA.
const NEW: &str = "/run/ds2";
const IS_ACTIVE: &str = "lunfs ha status --volume /run/ds2 | grep '^m2 .*active'";

/// Runs the scenario.
pub fn run(params: &Params) -> Result<Measurement> {
    let tree = libvirt::packages()?;
    let mut world = World::new("ha-pool", params.is_slice)?;
    let images = vm::boot_images(&world, &[])?;
    world.format_image("2G")?;
    for image in ["ds2.img", "ds3.img"] {
        shell::output(world.lunfs(["format", "--size", "2G"]).arg(world.path(image)))?;
    }
    let (mut first, mut second) = (boot(&world, "m1", &tree)?, boot(&world, "m2", &tree)?);
    for (name, machine) in VMS.into_iter().zip([&first, &second].repeat(2)) {
        fs::write(world.path("domain.xml"), domain(&world, &images, name, params.seed))?;
        machine.run(&format!(
            "lunfs disk create {DIR}/{name} --size 64M
            lunfs libvirt-xml <domain.xml | virsh define /dev/stdin
            virsh start {name}; lunfs ha add --volume {DIR} {name}"
        ))?;
    }
    wait_for_records(&world, VMS)?;
    first.run(&format!("lunfs pool create p {DIR} {NEW} /run/ds3"))?;
    drain_with_a_kill(&world, &first, &mut second)?;

    let second = boot(&world, "m2", &tree)?;
    wait_until("the agents", || Ok(second.run(&format!("sleep 1; {IS_ACTIVE}")).is_ok()))?;
    print!("{}", second.run(&format!("lunfs ha move-records --volume {DIR} {NEW}"))?);
    print!("{}", second.run(&format!("lunfs pool drain {DIR}; lunfs pool remove {DIR}"))?);
    [&first, &second]
        .into_iter()
        .try_for_each(|it| it.run(&format!("lunfs unmount {DIR}")).map(drop))?;
    wait_for_records(&world, VMS)?;

    first.run(&format!("virsh migrate --live --persistent web '{}'", second.uri()))?;
    first.kill()?;
    ensure!(wait_for_all_of(&second, NEW, |host| host == "m2")?.len() == 4, "a workload is lost");
    let durable: u64 = wait_for_records(&world, VMS)?.iter().sum();
    for (name, expected) in VMS.into_iter().zip([2, 2, 2, 3]) {
        let (_, boots, lost) = console(&world, name);
        ensure!(boots == expected && lost == 0, "{name}: {boots} boots, {lost} records lost");
        second.run(&format!("lunfs ha stop --volume {NEW} --force {name}"))?;
    }
    second.run("for n in 2 3; do lunfs unmount /run/ds$n; lunfs check ds$n.img; done")?;
    drop(second);
    world.done();
    Ok(Measurement {
        measured: format!("{durable} durable records of 4 guests, all there"),
        bound: "all durable records, one boot for each kill, clean".into(),
        passed: true,
    })
}

fn boot(world: &World, name: &'static str, tree: &Path) -> Result<Machine> {
    libvirt::boot(world, name, tree)?.with_further_volumes()
}

/// The victim dies when it has moved one of its two disks, and is moving the other.
fn drain_with_a_kill(world: &World, survivor: &Machine, victim: &mut Machine) -> Result<()> {
    survivor.run(&format!("(lunfs pool drain {DIR} || :; touch drained) >logs/drain 2>&1 &"))?;
    victim.run("while sleep 1; do lunfs pool work || :; done >logs/work 2>&1 &")?;
    victim.run(
        "timeout 99 sh -c 'until [ $(ls /run/ds[23] | grep -cE \"web|proxy\") = 2 ]; do :; done'",
    )?;
    victim.kill()?;
    println!("at the kill: {}", survivor.run("echo /run/ds?/*")?.trim());
    wait_for_all(survivor, |host| host == survivor.name)?;
    wait_for_records(world, VMS)?;
    wait_until("the drain", || {
        std::thread::sleep(PAUSE);
        Ok(world.path("drained").exists())
    })?;
    let left = survivor.run(&format!("ls {DIR}"))?;
    ensure!(left.trim().is_empty(), "the drain has left {left}");
    Ok(())
}
