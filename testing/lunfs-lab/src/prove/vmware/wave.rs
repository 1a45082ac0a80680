//! `vmware-wave`: one command imports 20 VMs, of which five are linked clones. It is killed twice,
//! and libvirt defines each VM in the end.

use std::fs;

use anyhow::{Result, ensure};
use lunfs_harness::vmdk::{Delta, Vm, scribble};
use xtask::tools;

use super::for_this_machine;
use crate::prove::ha::libvirt;
use crate::prove::ha::machine::DIR;
use crate::prove::world::World;
use crate::prove::{Measurement, Params};

const VMS: u64 = 20;
/// The VMs below this number build on the first link of `vm00`.
const CLONES_END: u64 = 6;

const PREPARE: &str = r#"
for n in 01 02 03 04 05; do
    rm old/vm$n/d0.vmdk old/vm$n/d0-flat.vmdk old/vm$n/*.vmsd
    sed -i s,d0.vmdk,../vm00/d0.vmdk, old/vm$n/d0-000001.vmdk
done
for n in 10 11 12 13 14; do
    printf '%s\n' guestOS=windows11-64 firmware=efi vtpm.present=TRUE ethernet1.present=TRUE \
        ethernet1.networkName=DMZ >>old/vm$n/vm$n.vmx
done
for n in $(seq 10 19); do sed -i "s/0e 0f/0e $n/" old/vm$n/vm$n.vmx; done"#;

/// Each kill comes as soon as the first disk of some VM has a part.
const IMPORT: &str = r#"
tpms=$(seq -f --new-tpm=vm%g 10 14)
set -- lunfs import old --all --to $d $tpms --bridge 'VM Network=br0,tag=20'
"$@" --dry-run
for n in 03 12; do
    "$@" --rate 4M & timeout 120 sh -c "until [ -s $d/vm$n/*-0.raw.partial ]; do sleep 0.02; done"
    kill -KILL $!; ! wait $!; [ ! -e $d/vm$n/vm$n.xml ]
    timeout 60 sh -c 'while lunfs job list --json | grep -qw running; do sleep 0.1; done'
done
"$@"; lunfs check $d"#;

/// Imports the VMs, and compares their disks.
pub fn run(params: &Params) -> Result<Measurement> {
    let tree = libvirt::packages()?;
    tools::install_boot_loader()?;
    tools::install_uefi_and_tpm()?;
    let mut world = World::new("vmware-wave", params.is_slice)?;
    world.format_image("1G")?;
    let machine = libvirt::boot(&world, "m1", &tree)?;
    for number in 0..VMS {
        build(&world, number, params.seed)?;
    }
    machine.run(PREPARE)?;
    println!("{}", machine.run(&format!("d={DIR}{IMPORT}"))?);
    for name in (0..VMS).map(name_of) {
        let domain = for_this_machine(&format!("{DIR}/{name}/{name}.xml"));
        machine.run(&format!(
            "for i in 0 1; do cmp {name}.$i {DIR}/{name}/{name}-$i.raw; done
            virt-xml-validate {DIR}/{name}/{name}.xml domain; n={name}; {domain}"
        ))?;
    }
    let defined = machine.run("virsh list --all --name")?.split_whitespace().count();
    ensure!(defined as u64 == VMS, "libvirt has {defined} domains");
    drop(machine);
    world.done();
    Ok(Measurement {
        measured: format!("{VMS} VMs by one command, with 2 kills"),
        bound: "all disks are equal, and libvirt defines all domains".into(),
        passed: true,
    })
}

fn name_of(number: u64) -> String {
    format!("vm{number:02}")
}

/// Builds a VM with two disks and a snapshot, and saves the disks as `NAME.0` and `NAME.1`.
fn build(world: &World, number: u64, seed: u64) -> Result<()> {
    let (name, mut disks) = (name_of(number), vec![vec![1; 4 << 20], vec![0; 2 << 20]]);
    scribble(&mut disks[0], seed + if number < CLONES_END { 0 } else { number }, 50);
    let mut vm = Vm::create(&world.path("old").join(&name), disks);
    vm.snapshot(Delta::Se, |disks| {
        disks.iter_mut().for_each(|disk| scribble(disk, seed + VMS + number, 20));
    });
    for (index, disk) in vm.states[1].iter().enumerate() {
        fs::write(world.path(&format!("{name}.{index}")), disk)?;
    }
    Ok(())
}
