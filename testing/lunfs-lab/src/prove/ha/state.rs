//! `vm-state`: a real guest keeps its TPM through `lunfs vm add`, gets the one of its snapshot by
//! a rollback, also on another machine, and a new one as a clone. Each boot counts itself there.

use std::fs;

use anyhow::Result;
use xtask::tools;

use super::libvirt;
use super::sites::{domain, verify_boot};
use crate::prove::world::World;
use crate::prove::{Measurement, Params};

/// Runs the scenario.
pub fn run(params: &Params) -> Result<Measurement> {
    tools::install_uefi_and_tpm()?;
    let mut world = World::new("vm-state", params.is_slice)?;
    fs::write(world.path("domain.xml"), domain(&world, params.seed)?)?;
    world.format_image("1G")?;
    let tree = libvirt::packages()?;
    let first = libvirt::boot_with_tpm_user(&world, "m1", &tree, "tss")?;
    let second = libvirt::boot_with_tpm_user(&world, "m2", &tree, "tss")?;
    first.run(
        "chown tss /var/lib/swtpm-localca
        truncate -s 64M /run/ds1/db /run/ds1/data /run/ds1/seed.iso; virsh define domain.xml",
    )?;
    let early = verify_boot(&world, &first, "virsh start db", [0, 0])?;
    let add = "virsh destroy db; lunfs vm add db --ha; lunfs ha start db";
    let record = verify_boot(&world, &first, add, [early, 1])?;
    let holder = if first.run("virsh list --name")?.contains("db") { &first } else { &second };
    let other = if holder.name == first.name { &second } else { &first };
    holder
        .run("lunfs vm snapshot create db one; lunfs restart /run/ds1; lunfs ha stop --force db")?;
    verify_boot(&world, holder, "lunfs ha start db", [record, 2])?;
    let back = "lunfs ha stop --force db; lunfs vm snapshot rollback db one; lunfs ha start db";
    verify_boot(&world, other, back, [record, 2])?;
    // The clone does not get the file of the console.
    let clone = "lunfs ha stop --force db; lunfs vm clone db new --snapshot one
        grep -o '<serial.*</serial>' domain.xml | virsh attach-device new /dev/stdin --config
        virsh start new";
    verify_boot(&world, other, clone, [record, 0])?;
    print!(
        "{}",
        other.run(
            "virsh destroy new; lunfs vm list; lunfs vm delete new --yes; lunfs check /run/ds1"
        )?
    );
    drop([first, second]);
    world.done();
    Ok(Measurement {
        measured: format!("5 boots, with {record} durable records in the snapshot"),
        bound: "each boot finds its records, and the right count in its TPM".into(),
        passed: true,
    })
}
