//! `vmware`: a Linux VM with two disks and two snapshots is imported with `--instant`, and boots
//! from its own boot sector under libvirt while its disks are filled. It comes once from a
//! directory, and once from a LUN with VMFS-6. It migrates to a machine with another name for that.

pub mod conversion;
pub mod kinds;
pub mod wave;

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use lunfs_harness::LoopDevice;
use lunfs_harness::vmdk::{Delta, IDENTITY, Vm, scribble};
use lunfs_harness::vmfs::{Datastore, Table};
use xtask::tools;

use super::ha::libvirt;
use super::ha::machine::{DIR, Machine};
use super::world::World;
use super::{Measurement, Params, vmfs, wait_within};
use crate::vm::initramfs::Archive;
use crate::vm::{BOOT_LIMIT, NO_TRACING, kernel};

/// Reports what the guest sees, and writes to its second disk. It has no driver for virtio.
const INIT: &str = r#"#!/bin/busybox sh
/bin/busybox --install -s /bin; mount -t devtmpfs dev /dev; mount -t sysfs sys /sys
for module in /modules/*; do insmod $module; done
until [ -b /dev/sda -a -b /dev/sdb ]; do sleep 1; done
second=/dev/$(basename $(realpath /sys/block/sd? | sort | tail -n 1))
sum=$(head -c 16777216 $second | md5sum); echo guest | dd of=$second conv=fsync
echo serials: $(cat /sys/class/dmi/id/product_serial; tail -c +5 /sys/block/sd?/device/vpd_pg80)
echo seen: $(nproc) $(cat /sys/class/dmi/id/product_uuid /sys/class/net/eth0/address) $sum end
exec sleep 9999"#;
const MODULES: &[&str] = &["ahci", "vmw_pvscsi", "sd_mod", "e1000e", "vmxnet3"];

const DISK_UUID: &str = "6000c29123456789abcdef0123456789";

const IMPORT: &str = r#"
lunfs import $from --to $d --name $n --devices $n --instant --source-is-frozen --rate 10K
virt-xml-validate $d/$n/$n.xml domain"#;

/// Defines the domain `$n` for a machine that may have no KVM, and has no network.
fn for_this_machine(file: &str) -> String {
    let console = "<serial type='file'><source path='$PWD/logs/$n' append='on'/></serial>";
    format!(
        r#"sed "s/'kvm'/'qemu'/; s/host-model/maximum/; s/type='network'/type='user'/
        /source network/d; s|<serial type='pty'/>|{console}|; /<console/d; /<graphics/d" {file} |
        lunfs libvirt-xml | virsh define /dev/stdin"#
    )
}

/// What a domain has written to its console.
fn console(world: &World, name: &str) -> Result<String> {
    Ok(String::from_utf8_lossy(&fs::read(world.path(&format!("logs/{name}")))?).into())
}

const COMPARE: &str = r#"
for i in 0 1; do
    lunfs disk map $d/$n/$n-$i.raw | grep absent; lunfs disk fill --full-speed $d/$n/$n-$i.raw
done
virsh destroy $n; virsh undefine $n
qemu-img convert old/d0-000002.vmdk first; cmp first $d/$n/$n-0.raw
echo guest 1<>second; cmp second $d/$n/$n-1.raw"#;

/// The domains of other kinds of VMs, with markup in their texts.
const VALIDATE: &str = r#"
for guest in winxppro windows2019srv-64; do for firmware in bios efi; do
    printf '%s\n' guestOS=$guest firmware=$firmware 'displayName="<a>&|0A"' 'annotation="]]>|01"' |
        cat old/old.vmx - >old/other.vmx
    for devices in common vmware virtio; do
        lunfs import old/other.vmx --to $d --name other --devices $devices
        virt-xml-validate $d/other/other.xml domain; rm $d/other/other.xml
    done
done; done"#;

/// Boots it with both kinds of devices.
pub fn run(params: &Params) -> Result<Measurement> {
    let tree = libvirt::packages()?;
    tools::install_boot_loader()?;
    let mut world = World::new("vmware", params.is_slice)?;
    world.format_image("1G")?;
    let machine = libvirt::boot(&world, "m1", &tree)?;
    build_vm(&world, &machine, params.seed)?;
    let other = libvirt::boot(&world, "m2", &tree)?;
    let lun = build_lun(&world)?;
    let before = machine.run(&format!("ln -s {} /run/sdx; cksum lun", lun.path().display()))?;
    for (devices, from) in [("common", "old"), ("vmware", "/run/sdx")] {
        let names = format!("d={DIR} n={devices} from={from}");
        let run = |script: &str| machine.run(&format!("{names}\n{script}"));
        let sum = run("qemu-img convert old/d1-000002.vmdk second; head -c 16M second | md5sum")?;
        run(&format!("{IMPORT}\n{}; virsh start $n", for_this_machine("$d/$n/$n.xml")))?;
        let console = || console(&world, devices);
        wait_within("the guest's report", BOOT_LIMIT, || Ok(console()?.contains("- end")))?;
        let wanted = format!("seen: 2 {} {sum:.32}", IDENTITY.join(" "));
        ensure!(console()?.contains(&wanted), "the guest has not {wanted}: {}", console()?);
        let of_disk = if devices == "vmware" { DISK_UUID } else { &DISK_UUID[..20] };
        let has_serials = console()?.contains("VMware-42 01 02") && console()?.contains(of_disk);
        ensure!(has_serials, "the guest lacks its serials: {}", console()?);
        run(&format!(
            "virsh migrate --live --persistent --undefinesource $n '{}' tcp://127.0.0.2",
            other.uri()
        ))?;
        other.run(&format!("{names}{COMPARE}"))?;
    }
    ensure!(machine.run("cksum lun")? == before, "the LUN was changed");
    machine.run(&format!("d={DIR}{VALIDATE}; lunfs check $d"))?;
    drop((machine, other, lun));
    world.done();
    Ok(Measurement {
        measured: "2 boots and migrations with incomplete disks".into(),
        bound: "the guest sees its UUID, MAC and data; the disks equal what qemu-img reads".into(),
        passed: true,
    })
}

/// Puts the VM into a datastore, which another reader confirms.
fn build_lun(world: &World) -> Result<LoopDevice> {
    let (mut store, path) = (Datastore::new(6, "prove", 1), world.path("lun"));
    store.add_directory("old", &world.path("old"));
    store.finish();
    store.luns(&[Table::None])[0].save(&path);
    vmfs::compare(world, &[world.path("lun")])?;
    LoopDevice::over(&path)
}

/// The boot loader, the kernel and the initramfs are in one link each.
fn build_vm(world: &World, machine: &Machine, seed: u64) -> Result<()> {
    // The other one has no driver for SATA.
    let kernel = kernel::get(kernel::Release::Backports)?;
    let mut archive = Archive::bootable(kernel.modules(MODULES)?);
    archive.program("bin/busybox", Path::new("/bin/busybox"))?;
    archive.file("init", INIT.into());
    fs::write(world.path("initrd"), archive.bytes())?;
    let options = format!("initrd=initrd console=ttyS0 quiet no_timer_check {NO_TRACING}");
    fs::write(world.path("syslinux.cfg"), format!("DEFAULT linux {options}\n"))?;
    let after = |line: &str| machine.run(line).and_then(|_| Ok(fs::read(world.path("boot"))?));
    let first = after("head -c 64M /dev/urandom >boot; mformat -i boot -T 131072; syslinux boot")?;
    let mut second = vec![1; 64 << 20];
    scribble(&mut second, seed, 200);
    let mut vm = Vm::create(&world.path("old"), vec![first, second]);
    let files = [format!("{} ::linux", kernel.image.display()), "initrd syslinux.cfg ::".into()];
    for (format, files) in [Delta::Vmfs, Delta::Se].into_iter().zip(files) {
        let first = after(&format!("mcopy -i boot {files}"))?;
        vm.snapshot(format, |disks| {
            disks[0] = first;
            scribble(&mut disks[1], seed + 1 + format as u64, 200);
        });
    }
    machine
        .run(&format!(
            "echo disk.enableUUID=1 >>old/old.vmx; echo ddb.uuid={DISK_UUID} >>old/d1.vmdk"
        ))
        .map(drop)
}
