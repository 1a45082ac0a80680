//! `ha-libvirt`: three guests under Debian's libvirt write records. Their machine is killed, and
//! they must run on the other one with all durable records. Then they are evacuated live,
//! and backed up.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use xtask::{packages, root, tools};

use super::machine::{DIR, Machine};
use super::wait_for_all;
use crate::prove::guest::vm;
use crate::prove::world::World;
use crate::prove::{Measurement, Params, wait_until, wait_within};
use crate::vm::{BOOT_LIMIT, Boot, NO_TRACING};

/// The default of `--rounds`.
pub const KILLS: u32 = 5;
const VMS: [&str; 3] = ["db", "web", "mail"];
/// From the last heartbeat, which is up to a second before the kill.
const HOLD_OFF: Duration = Duration::from_secs(6);
const SUITES: &[&str] = &["bookworm-backports", "bookworm"];
const NEWER_SUITES: &[&str] = &["trixie-backports", "trixie"];
const PACKAGES: &[&str] = &[
    "libvirt-daemon",
    "libvirt0",
    "libvirt-daemon-driver-qemu",
    "libvirt-daemon-driver-secret",
    "libvirt-daemon-driver-storage",
    "libvirt-clients",
    "qemu-system-x86",
];

/// Installs the packages in `$tree` and the hook in `$source`, calls `more`, and starts libvirtd.
const SETUP: &str = r#"
mkdir -p /run/etc /run/work /run/usr/lib
[ ! -d $tree/lib ] || cp -a $tree/lib/. /run/usr/lib
mount -t overlay overlay -o lowerdir=/run/usr:$tree/usr:/usr /usr
mount -t overlay overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work /etc
for dir in /var/lib /var/log /var/cache; do mount -t tmpfs -o mode=755 tmpfs $dir; done
more
cp -a $source/packaging/etc/libvirt /etc
mkdir -p /run/lunfs-disks /var/lib/swtpm-localca
ldconfig
echo libvirt-qemu:x:64055:64055::/:/bin/false >>/etc/passwd
printf 'libvirt-qemu:x:64055:\nkvm:x:64056:\n' >>/etc/group
printf '127.0.0.1 localhost\n127.0.0.2 m1 m2 m3 m4\n' >/etc/hosts
printf '%s\n' 'auth_unix_rw = "none"' "host_uuid = \"$(cat /proc/sys/kernel/random/uuid)\"" \
    >/etc/libvirt/libvirtd.conf
cat >/etc/libvirt/qemu.conf <<END
user = "root"
group = "root"
swtpm_user = "$tpm_user"
swtpm_group = "$tpm_user"
security_driver = "none"
dynamic_ownership = 0
namespaces = []
cgroup_controllers = []
stdio_handler = "file"
migration_address = "127.0.0.2"
shared_filesystems = [ "/run/lunfs-disks", "/run/ds1" ]
END
PATH=/run/bin:/usr/sbin:/usr/bin libvirtd >>logs/$(hostname).libvirtd 2>&1 &
"#;

/// Backs the running guests up, and defines one of them from its backup.
const BACKUP: &str = "export RESTIC_REPOSITORY=repo RESTIC_PASSWORD=x
lunfs backup init; lunfs backup create --running-domains; lunfs backup verify
mkdir /run/ds1/new; lunfs backup restore db --to /run/ds1/new
sed '/<uuid>/d; s/<name>db/&2/' /run/ds1/new/db.xml | virsh define /dev/stdin
virsh domblklist db2 | grep /run/ds1/new/db";

/// A domain with each other kind of file outlives a daemon.
const OTHER_FILES: &str = r#"d=/run/ds1; f=/usr/share/OVMF/OVMF
qemu-img create -q -f qcow2 $d/base 8M; qemu-img create -q -f qcow2 -F qcow2 -b $d/base $d/top
truncate -s 1M $d/iso
virsh define /dev/stdin <<END
<domain type='qemu'><name>other</name><memory unit='M'>128</memory><features><acpi/></features>
<os><type machine='q35'>hvm</type><loader readonly='yes' type='pflash'>${f}_CODE_4M.fd</loader>
<nvram template='${f}_VARS_4M.fd'>$d/vars</nvram></os><devices>
<disk type='file'><driver type='qcow2' cache='none'/><source file='$d/top'/><target dev='vda'/>
</disk><disk type='file' device='cdrom'><source file='$d/iso'/><target dev='sda' bus='sata'/></disk>
<tpm><backend type='emulator' version='2.0' persistent_state='yes'>
<source type='file' path='$d/tpm'/></backend></tpm></devices></domain>
END
virsh start other; virsh destroy other
virsh dumpxml other | lunfs libvirt-xml | virsh define /dev/stdin
virsh start other; lunfs restart $d
virsh qemu-monitor-command other --hmp 'qemu-io -d virtio-disk0/virtio-backend "aio_write 0 4k"'
# The swtpm of Debian 12 cannot be saved on shared storage.
virsh destroy other; virsh dumpxml other | sed '/<tpm/,/<.tpm>/d' | virsh define /dev/stdin
virsh start other; virsh managedsave other; virsh start other; virsh destroy other
qemu-img check $d/top
qemu-io -c 'read -P 0xcd 0 4k' $d/top"#;

/// Runs the kills and the evacuation.
pub fn run(params: &Params) -> Result<Measurement> {
    let tree = packages()?;
    let mut world = World::new("ha-libvirt", params.is_slice)?;
    let images = vm::boot_images(&world, &[])?;
    world.format_image("2G")?;
    let mut machines = [boot(&world, "m1", &tree)?, boot(&world, "m2", &tree)?];
    tools::install_uefi_and_tpm()?;
    machines[0].run(OTHER_FILES)?;
    for (priority, name) in VMS.iter().rev().enumerate() {
        fs::write(world.path("domain.xml"), domain(&world, &images, name, params.seed))?;
        machines[0].run(&format!(
            "lunfs disk create {DIR}/{name} --size 64M
            lunfs libvirt-xml <domain.xml | virsh define /dev/stdin
            virsh start {name}; lunfs ha add {name} --priority {priority}"
        ))?;
    }
    let (mut delays, mut durable) = (Vec::new(), wait_for_records(&world, VMS)?);
    let refused = machines[1].run("virsh define domain.xml; ! virsh start db 2>&1")?;
    ensure!(refused.contains("runs already"), "a second copy: {refused}");
    for _ in 0..params.rounds.unwrap_or(KILLS) {
        let [victim, survivor] = &mut machines;
        let killed = victim.kill()?;
        wait_for_all(survivor, |host| host == survivor.name)?;
        delays.push(killed.elapsed().as_secs_f64());
        println!("all run on {} {:.1} s after the kill", survivor.name, delays[delays.len() - 1]);
        *victim = boot(&world, victim.name, &tree)?;
        durable = wait_for_records(&world, VMS)?;
        machines.swap(0, 1);
    }
    let [source, destination] = &machines;
    print!("{}", destination.run(&format!("lunfs ha evacuate {}", source.name))?);
    wait_for_all(source, |host| host == destination.name)?;
    wait_for_records(&world, VMS)?;
    print!("{}", destination.run(BACKUP)?);
    for name in VMS {
        let (_, boots, lost) = console(&world, name);
        ensure!(
            boots == 1 + delays.len() && lost == 0,
            "{name}: {boots} boots, {lost} records lost"
        );
        source.run(&format!("lunfs ha stop --force {name}"))?;
    }
    drop(machines);
    world.done();
    Ok(Measurement {
        measured: format!(
            "the last of 3 VMs ran {delays:.1?} s after the kills, with a hold-off of {} s; \
             {} durable records, all there; 3 live migrations",
            HOLD_OFF.as_secs(),
            durable.iter().sum::<u64>()
        ),
        bound: "all durable records, one boot for each kill".into(),
        passed: true,
    })
}

/// Unpacks libvirt and QEMU, once.
pub fn packages() -> Result<PathBuf> {
    packages::unpack_from(SUITES, "libvirt", |lists| lists.with_dependencies(PACKAGES))
}

/// The same for the next release of Debian, with its C library.
pub fn newer_packages() -> Result<PathBuf> {
    let select = |lists: &packages::Lists| lists.with_all_dependencies(PACKAGES);
    packages::unpack_from(NEWER_SUITES, "newer-libvirt", select)
}

/// Boots a machine with libvirt and an agent.
pub fn boot(world: &World, name: &'static str, tree: &Path) -> Result<Machine> {
    boot_with_tpm_user(world, name, tree, "root")
}

/// Like [`boot`], with swtpm as this user.
pub fn boot_with_tpm_user(
    world: &World,
    name: &'static str,
    tree: &Path,
    user: &str,
) -> Result<Machine> {
    let machine = boot_without_agent(world, name, tree, user, ":")?;
    machine.start_agent().map(|()| machine)
}

/// The same without an agent, and with a script that runs before libvirt is configured.
pub fn boot_without_agent(
    world: &World,
    name: &'static str,
    tree: &Path,
    user: &str,
    more: &str,
) -> Result<Machine> {
    let setup = format!(
        "tree={} source={} tpm_user={user}\nmore() {{\n{more}\n}}\n{SETUP}",
        tree.display(),
        root().display()
    );
    let machine = Machine::boot(world, name, &setup)?;
    // The first query makes libvirt probe QEMU, as its start on a real machine would.
    wait_until("libvirtd", || Ok(machine.run("sleep 0.2; virsh capabilities").is_ok()))?;
    Ok(machine)
}

/// A guest that writes records. The length of its name makes its UUID.
pub fn domain(world: &World, images: &Boot, name: &str, seed: u64) -> String {
    let qemu =
        images.qemu("", NO_TRACING, &format!("prove-guest --layout raw --seed {seed} write"));
    let line = qemu.get_args().skip_while(|it| *it != "-append").nth(1).unwrap_or_default();
    let (kernel, initramfs) = (images.kernel.display(), images.initramfs.display());
    let (line, console) = (line.display(), world.path(&format!("logs/{name}.console")));
    format!(
        "<domain type='qemu'><name>{name}</name><memory unit='MiB'>384</memory>
        <uuid>00000000-0000-4000-8000-{:012x}</uuid>
        <os><type arch='x86_64' machine='pc'>hvm</type><kernel>{kernel}</kernel>
        <initrd>{initramfs}</initrd><cmdline>{line}</cmdline></os><features><acpi/></features>
        <devices><controller type='usb' model='none'/><memballoon model='none'/>
        <disk type='file' device='disk'><driver name='qemu' type='raw' cache='none'/>
        <source file='{DIR}/{name}'/><target dev='vda' bus='virtio'/>
        <iotune><total_iops_sec>40</total_iops_sec></iotune></disk>
        <serial type='file'><source path='{}' append='on'/></serial></devices></domain>",
        name.len(),
        console.display()
    )
}

/// The last durable record of a guest, its boots, and the durable records that they did not find.
pub fn console(world: &World, name: &str) -> (u64, usize, u64) {
    let bytes = fs::read(world.path(&format!("logs/{name}.console"))).unwrap_or_default();
    let (mut durable, mut boots, mut lost) = (0, 0, 0);
    for line in String::from_utf8_lossy(&bytes).lines() {
        let number = |prefix| line.rsplit_once(prefix)?.1.trim().parse::<u64>().ok();
        if let Some(found) = number("guest: writes after ") {
            (boots, lost) = (boots + 1, lost + u64::saturating_sub(durable, found));
        }
        durable = number("guest: durable ").unwrap_or(0).max(durable);
    }
    (durable, boots, lost)
}

/// Waits until each guest has written further records.
pub fn wait_for_records<const N: usize>(world: &World, names: [&str; N]) -> Result<[u64; N]> {
    let now = || names.map(|name| console(world, name).0);
    let after = now();
    wait_within("records of all guests", BOOT_LIMIT / 3, || {
        std::thread::sleep(super::PAUSE);
        Ok(now().iter().zip(after).all(|(now, before)| *now > before + 20))
    })?;
    Ok(now())
}
