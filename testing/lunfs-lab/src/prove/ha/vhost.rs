//! `ha-vhost`: a guest on vhost-user-blk appends records to an ext4, under Debian's libvirt, while
//! all that lunfs can do happens to it. Each boot verifies all earlier records.
//!
//! The first machine has QEMU 10 and libvirt 11, and the second QEMU 11.1 and libvirt 12. Neither
//! runs QEMU as root.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use rustix::process::Signal;
use xtask::shell;

use super::libvirt::{self, console, wait_for_records};
use super::machine::Machine;
use super::{PAUSE, wait_for_all_of};
use crate::prove::guest::vm;
use crate::prove::world::World;
use crate::prove::{Measurement, Params, wait_until};

/// The volume with the records of HA, to which the disks are drained.
const SECOND: &str = "/run/ds2";
const SWITCH: &str = "lunfs libvirt-xml --attachment vhost-user-blk";
const USER: &str =
    "<seclabel type='static' model='dac' relabel='no'><label>+64055:+64055</label></seclabel>";

const PLUG: &str = r#"lunfs disk create /run/ds1/more --size 8M
echo "<disk type='file'><source file='/run/ds1/more'/><target dev='vdb'/></disk>" |
    lunfs libvirt-xml --attachment vhost --start --owner libvirt-qemu |
    virsh attach-device db /dev/stdin --persistent"#;

/// This libvirt gives no file to the user of a domain, so that runs as root from then on.
const SWITCH_BACK: &str = "virsh dumpxml --inactive db | sed '/<seclabel/,/<.seclabel>/d' |
    lunfs libvirt-xml --attachment file | virsh define /dev/stdin
lunfs ha stop --force db; lunfs ha start db";

const COPY: &str = "export RESTIC_REPOSITORY=repo RESTIC_PASSWORD=x
lunfs backup init; lunfs backup create --domain db
mkdir /run/ds3/replica; lunfs replicate --domain db --to /run/ds3/replica
lunfs backup restore db --to /run/ds3/restored/
for disk in db more; do lunfs disk promote /run/ds3/replica/$disk; done";

/// The guest's kernel reports new disks and sizes, and nothing limits its requests.
fn domain(world: &World, seed: u64) -> Result<String> {
    let xml = libvirt::domain(world, &vm::boot_images(world, &[])?, "db", seed);
    let xml = xml.replace("<iotune><total_iops_sec>40</total_iops_sec></iotune>", "");
    let xml = xml.replace("--layout raw", "--layout ext4").replace(" quiet ", " loglevel=6 ");
    Ok(xml.replace("</domain>", &format!("{USER}</domain>")))
}

fn boot_machines(world: &World) -> Result<[Machine; 2]> {
    let first = libvirt::boot(world, "m1", &libvirt::packages()?)?.with_further_volumes()?;
    let second = libvirt::boot(world, "m2", &libvirt::newer_packages()?)?.with_further_volumes()?;
    first.run("virsh version | grep 'QEMU 10\\.'")?;
    second.run("virsh version | grep 'QEMU 11\\.[1-9]'")?;
    Ok([first, second])
}

/// Waits until the guest has written further records after an event.
fn goes_on(world: &World, after: &str) -> Result<u64> {
    let [durable] = wait_for_records(world, ["db"]).map_err(|why| why.context(after.to_owned()))?;
    println!("after {after}: record {durable}");
    Ok(durable)
}

pub(super) fn wait_for_script(machine: &Machine, script: &str) -> Result<Duration> {
    wait_until(script, || {
        std::thread::sleep(10 * PAUSE);
        Ok(machine.run(script).is_ok())
    })
}

/// The disks grow and are plugged in, and the daemon is replaced in both ways.
fn change_under_guest(world: &World, machine: &Machine) -> Result<()> {
    machine.run("lunfs disk resize /run/ds1/db 1G")?;
    wait_for_script(machine, "grep -a 'vda.*new size: 2097152 ' logs/db.console")?;
    machine.run(PLUG)?;
    wait_for_script(machine, "grep -a 'vdb.* 16384 ' logs/db.console")?;
    machine.run("lunfs restart /run/ds1")?;
    goes_on(world, "a resize, a hot-plug and a restart")?;
    ensure!(machine.signal("volume.img", Signal::KILL) > 0, "no daemon was killed");
    wait_for_script(machine, "lunfs status --json | grep socket_unserved")?;
    machine.mount()?;
    machine.run("! lunfs status --json | grep socket_unserved")?;
    goes_on(world, "a crash").map(drop)
}

/// The guest waits while its volume is full, and HA says so.
fn fill_volume(world: &World, machine: &Machine) -> Result<()> {
    machine.run(
        "size=$(df -B1 --output=avail /run/ds1 | tail -n 1)
        fallocate -l $((size - 8000000)) /run/ds1/full; ! cat /dev/zero >/run/ds1/rest",
    )?;
    wait_for_script(machine, "lunfs ha status --json | grep disk_waits")?;
    machine.run("rm /run/ds1/full /run/ds1/rest")?;
    goes_on(world, "a full volume").map(drop)
}

/// Boots a copy of the guest from its definition. It must find at least this record.
fn verify_copy(world: &World, machine: &Machine, dir: &str, durable: u64) -> Result<()> {
    machine.run(&format!(
        "sed '/<uuid>/d; s/<name>db/<name>{dir}/; s/db.console/{dir}.console/' \
         /run/ds3/restored/db.xml | sed s,/restored/,/{dir}/, | virsh create /dev/stdin
        [ $(virsh dumpxml {dir} | grep -c /run/lunfs-vhost/run/ds3/{dir}/) = 2 ]"
    ))?;
    let find = format!("grep -ao 'writes after [0-9]*.$' logs/{dir}.console | tr -dc 0-9 | grep .");
    wait_for_script(machine, &find)?;
    let found: u64 =
        machine.run(&format!("virsh destroy {dir} >/dev/null; {find}"))?.trim().parse()?;
    println!("the {dir} guest has found record {found}");
    ensure!(found >= durable && console(world, dir).1 == 1, "it lacks record {durable}");
    Ok(())
}

/// Runs the scenario.
pub fn run(params: &Params) -> Result<Measurement> {
    let mut world = World::new("ha-vhost", params.is_slice)?;
    fs::write(world.path("domain.xml"), domain(&world, params.seed)?)?;
    world.format_image("1G")?;
    for image in ["ds2.img", "ds3.img"] {
        shell::output(world.lunfs(["format", "--size", "2G"]).arg(world.path(image)))?;
    }
    let [mut first, second] = boot_machines(&world)?;
    first.run(&format!(
        "lunfs disk create /run/ds1/db --size 512M; mke2fs -q -t ext4 /run/ds1/db
        {SWITCH} <domain.xml >switched.xml; virsh define switched.xml; virsh start db
        lunfs export list | grep vhost-user-blk"
    ))?;
    goes_on(&world, "the start")?;
    let refused = second.run("! virsh create switched.xml 2>&1")?;
    ensure!(refused.contains(r#"host "m1""#), "a second start: {refused}");
    change_under_guest(&world, &first)?;
    for (from, to) in [(&first, &second), (&second, &first)] {
        from.run(&format!("virsh migrate --live --persistent --undefinesource db '{}'", to.uri()))?;
        from.run("! lunfs export list | grep vhost-user-blk")?;
        goes_on(&world, &format!("a migration to {}", to.name))?;
    }

    first.run(&format!("lunfs ha add --volume {SECOND} db"))?;
    fill_volume(&world, &first)?;
    let copied = goes_on(&world, "that")?;
    first.run(COPY)?;
    first.run(&format!("lunfs pool create p /run/ds1 {SECOND}; lunfs pool drain /run/ds1"))?;
    first.run(&format!("[ -f {SECOND}/db ]; [ -f {SECOND}/more ]; [ ! -e /run/ds1/db ]"))?;
    goes_on(&world, "a backup, a replication and a drain")?;
    first.kill()?;
    wait_for_all_of(&second, SECOND, |host| host == "m2")?;
    goes_on(&world, "a failover")?;
    second.run(SWITCH_BACK)?;
    let durable = goes_on(&world, "the switch back")?;
    second.run("! virsh dumpxml db | grep -e vhostuser -e memfd; lunfs ha stop --force db")?;
    let (_, boots, lost) = console(&world, "db");
    ensure!(boots == 3 && lost == 0, "{boots} boots, {lost} records lost");

    for dir in ["restored", "replica"] {
        verify_copy(&world, &second, dir, copied)?;
    }
    wait_for_script(&second, "for n in 1 2 3; do lunfs check /run/ds$n; done")?;
    drop(second);
    world.done();
    Ok(Measurement {
        measured: format!("{durable} durable records, all there; so are those of both copies"),
        bound: "all durable records, and no boot but after the failover and the switch".into(),
        passed: true,
    })
}
