//! `two-sites`: a UEFI guest with a TPM and two disks is replicated under Debian's libvirt. It is
//! under HA, is tested at the second site, fails over to it, and returns. Each boot verifies the
//! earlier records, and counts itself in the TPM.
//!
//! Each site has its own volume and its own libvirt, and an agent.

use std::fs;

use anyhow::{Context, Result, ensure};
use xtask::{shell, tools};

use super::libvirt::{self, console, wait_for_records};
use super::machine::Machine;
use super::vhost::wait_for_script;
use crate::prove::guest::vm;
use crate::prove::world::World;
use crate::prove::{Measurement, Params};

const FIRMWARE: &str =
    "<loader readonly='yes' type='pflash'>/usr/share/OVMF/OVMF_CODE_4M.fd</loader>
    <nvram template='/usr/share/OVMF/OVMF_VARS_4M.fd'/></os>";
const DEVICES: &str = "<disk type='file'><driver name='qemu' type='raw' cache='none'/>
    <source file='/run/ds1/data'/><target dev='vdb' bus='virtio'/></disk>
    <disk type='file' device='cdrom'><source file='/run/ds1/seed.iso'/><target dev='sda'/></disk>
    <tpm model='tpm-tis'><backend type='emulator' version='2.0'/></tpm></devices>";

/// Stands for ssh: runs a command on the machine whose process the file `HOST.pid` names.
const SSH: &str = r#"#!/bin/sh
while [ "$1" != -- ]; do shift; done
dir=$(dirname "$(readlink "$0")")
exec nsenter --mount --uts --target "$(cat "$dir/$2.pid")" sh -c "cd '$dir'; $3""#;

/// The end of the UEFI variables is unused.
const VARIABLES: &str =
    r"file=$(virsh dumpxml db | sed -n 's,.*<nvram.*>/run/lunfs-disks\(.*\)</nvram>,\1,p')";

/// The guest `db`, with the disks `db` and `data`.
pub(super) fn domain(world: &World, seed: u64) -> Result<String> {
    let xml = libvirt::domain(world, &vm::boot_images(world, &[])?, "db", seed);
    let xml = xml
        .replace("machine='pc'", "machine='q35'")
        .replace(" write<", " count-boot write --ignore<");
    Ok(xml.replace("</os>", FIRMWARE).replace("</devices>", DEVICES))
}

/// Boots the machine of a site, which has only the volume at `/run/VOLUME`.
fn boot(world: &World, name: &'static str, setup: &str) -> Result<Machine> {
    let machine = libvirt::boot_without_agent(world, name, &libvirt::packages()?, "root", ":")?;
    fs::write(world.path(&format!("{name}.pid")), machine.pid().to_string())?;
    machine.run(&format!("chmod +x ssh; ln -s $PWD/ssh /run/bin\n{setup}"))?;
    machine.start_agent().map(|()| machine)
}

/// Starts a guest with a line of shell. It must find at least this record, and this many earlier
/// boots in its TPM. Returns a later record.
pub(super) fn verify_boot(
    world: &World,
    machine: &Machine,
    line: &str,
    wanted: [u64; 2],
) -> Result<u64> {
    fs::write(world.path("logs/db.console"), "")?;
    print!("{}", machine.run(line)?);
    let [durable] = wait_for_records(world, ["db"]).context(line.to_owned())?;
    let text = String::from_utf8_lossy(&fs::read(world.path("logs/db.console"))?).into_owned();
    let number = |prefix| {
        let mut numbers = text.lines().filter_map(|line| line.rsplit_once(prefix));
        numbers.find_map(|(_, rest)| rest.trim().parse::<u64>().ok()).context(prefix)
    };
    let [record, boots] = wanted;
    let found = [number("guest: writes after ")?, number("guest: tpm ")?];
    println!("the guest has found the record and the boots {found:?}");
    ensure!(found[0] >= record && found[1] == boots, "it needs {wanted:?}");
    Ok(durable)
}

/// Runs the scenario.
pub fn run(params: &Params) -> Result<Measurement> {
    tools::install_uefi_and_tpm()?;
    let mut world = World::new("two-sites", params.is_slice)?;
    fs::write(world.path("domain.xml"), domain(&world, params.seed)?)?;
    fs::write(world.path("ssh"), SSH)?;
    world.format_image("1G")?;
    shell::output(world.lunfs(["format", "--size", "1G"]).arg(world.path("ds9.img")))?;
    let mut first = boot(&world, "m1", "")?;
    let second = boot(
        &world,
        "m2",
        "lunfs unmount /run/ds1; mkdir /run/ds9
        lunfs mount ds9.img /run/ds9 --host m2 --log logs/m2-9.jsonl",
    )?;
    first.run(
        "for disk in db data; do lunfs disk create /run/ds1/$disk --size 64M; done
        echo first 1<>/run/ds1/data; truncate -s 1M /run/ds1/seed.iso
        virsh define domain.xml; lunfs vm add db --attachment file",
    )?;
    let sent =
        verify_boot(&world, &first, "lunfs ha add db --priority 7; lunfs ha start db", [0, 0])?;
    // HA warns of a site with one machine.
    print!(
        "{}",
        first.run("lunfs replicate --all-vms --to m2:/run/ds9; lunfs status || [ $? = 1 ]")?
    );
    first.kill()?;

    verify_boot(&world, &second, "lunfs vm failover db --test --start | tee said", [sent, 1])?;
    second.run(r#"eval "$(sed -n 's/.*to end the test, run: //p' said)""#)?;
    verify_boot(&world, &second, "lunfs vm failover --all --start", [sent, 1])?;
    second.run("lunfs ha status --json | grep '\"priority\": *7'")?;

    // Its agent is to start the outdated guest.
    let first = boot(&world, "m1", "")?;
    wait_for_script(&first, "lunfs vm list | grep '^db  *elsewhere  *m2:/run/ds9'")?;
    print!("{}", second.run("lunfs replicate --back; lunfs ha status | grep '^db .*running'")?);
    first.run("[ -z \"$(virsh list --name)\" ]; lunfs disk info /run/ds1/db | grep demoted-")?;
    // This guest knows no power button.
    second.run(&format!(
        "lunfs ha stop --force db; grep -q first /run/ds9/data; echo second 1<>/run/ds9/data
        {VARIABLES}
        printf kept | dd of=$file bs=1 seek=$(($(stat -c %s $file) - 4)) conv=notrunc status=none"
    ))?;
    let (written, ..) = console(&world, "db");

    print!("{}", second.run("lunfs vm switch db --to m1:/run/ds1; ! lunfs ha start db 2>&1")?);
    let durable = verify_boot(&world, &first, "lunfs ha start db", [written, 2])?;
    first.run(&format!(
        "lunfs replicate --all-vms --to m2:/run/ds9; lunfs ha stop --force db
        grep -q second /run/ds1/data
        {VARIABLES}; [ $(tail -c 4 $file) = kept ]; lunfs check /run/ds1"
    ))?;
    second.run("lunfs check /run/ds9")?;
    drop([first, second]);
    world.done();
    Ok(Measurement {
        measured: format!("{durable} durable records after a test, a failover and the return"),
        bound: "each boot finds the records and the TPM of its recovery point".into(),
        passed: true,
    })
}
