//! Reads a VM from a VMX file.
//!
//! The format has no end mark. Truncation is noticed only within a line or a disk's keys.

use anyhow::{Context as _, Result, bail, ensure};

use crate::dictionary::Dictionary;
use crate::guest::Guest;
use crate::model::{Cause, DEFAULT_MEMORY, RESERVATIONS};
use crate::value::{self, first_of, shown};
use crate::{Controller, Disk, DiskFile, Firmware, Nic, Vm, settings};

/// From this hardware version on, vSphere chooses the cores of a socket when the VM starts.
pub(crate) const AUTOMATIC_TOPOLOGY: u32 = 20;

const DEVICE_TYPES: [&str; 12] = [
    "disk",
    "plaindisk",
    "scsi-harddisk",
    "ata-harddisk",
    "cdrom-image",
    "cdrom-raw",
    "atapi-cdrom",
    "scsi-cdrom",
    "scsi-passthru",
    "scsi-passthru-rdm",
    "scsi-nonpassthru-rdm",
    "rawdisk",
];
const MODES: [&str; 4] =
    ["persistent", "independent-persistent", "nonpersistent", "independent-nonpersistent"];

/// Reads a VM. A raw device mapping may show only in the descriptor of its disk.
pub fn parse(bytes: &[u8]) -> Result<Vm> {
    let keys = Dictionary::parse(bytes)?;
    let mut vm = machine(&keys)?;
    for bus in Controller::BUSES {
        for node in keys.numbered(bus)? {
            add_drive(&mut vm, &keys, bus, node).with_context(|| node.to_owned())?;
        }
    }
    for name in present(&keys, "ethernet")? {
        add_nic(&mut vm, &keys, name);
    }
    add_obstacles(&mut vm, &keys)?;
    add_losses(&mut vm, &keys)?;
    let version = first_of(["config.version", "virtualhw.version"].map(|key| keys.text(key)));
    ensure!(
        !(version.is_empty() && vm.disks.is_empty() && vm.obstacles.is_empty()),
        "config.version is missing; the file is truncated, or is not a VMX"
    );
    let order = keys.keyword("bios.hddorder");
    let find = |node: &str| vm.disks.iter().position(|disk| disk.node == node.trim());
    let boot_disk = order.split(',').take(crate::DISKS_MAX).find_map(find);
    vm.lost.extend(settings::loss("unknown settings", &keys.unknown()));
    vm.finish(boot_disk)
}

fn machine(keys: &Dictionary) -> Result<Vm> {
    let guest_os = keys.keyword("guestos");
    let version = keys.number::<u32>("virtualhw.version")?;
    let chosen = keys.number("cpuid.corespersocket.cookie")?;
    let default = chosen.unwrap_or(u32::from(version < Some(AUTOMATIC_TOPOLOGY)));
    let cores = keys.number("cpuid.corespersocket")?;
    let mut vm = Vm {
        name: keys.text("displayname").into(),
        notes: keys.text("annotation").into(),
        generation_id: generation_id(keys),
        cpus: keys.number("numvcpus")?.unwrap_or(1),
        cores_per_socket: match cores {
            Some(0) => chosen.unwrap_or(0),
            cores => cores.unwrap_or(default),
        },
        memory: keys.number("memsize")?.unwrap_or(DEFAULT_MEMORY).saturating_mul(1 << 20),
        firmware: Firmware::new(&keys.keyword("firmware"), keys.is_true("uefi.secureboot.enabled")),
        has_local_time: Guest::new(&guest_os).is_windows && keys.text("rtc.difffromutc") != "0",
        guest_os,
        ..Vm::default()
    };
    let has_smbios_2_7 = keys.flag("acpi.smbiosversion2.7").unwrap_or(version >= Some(13));
    vm.set_vmware_uuid(keys.text("uuid.bios"), has_smbios_2_7);
    if !keys.text("serialnumber").is_empty() {
        vm.serial = Some(keys.text("serialnumber").into());
    }
    Ok(vm)
}

/// The guest reads two little-endian numbers, where QEMU stores a GUID.
fn generation_id(keys: &Dictionary) -> Option<String> {
    let half =
        |key| keys.text(key).parse::<i128>().ok().map(|number| number & i128::from(u64::MAX));
    Some(value::guid((half("vm.genidx")? << 64 | half("vm.genid")?).to_le_bytes()))
}

fn present<'a>(keys: &'a Dictionary, prefix: &str) -> Result<Vec<&'a str>> {
    let mut names = keys.numbered(prefix)?;
    names.retain(|name| keys.is_true(&format!("{name}.present")));
    Ok(names)
}

fn add_drive(vm: &mut Vm, keys: &Dictionary, bus: &str, node: &str) -> Result<()> {
    let Some((adapter, _)) = node.split_once(':') else { return Ok(()) };
    let kind = keys.choice(&format!("{node}.devicetype"), &DEVICE_TYPES);
    let file = keys.text(&format!("{node}.filename"));
    let has_suffix = |suffix| file.to_ascii_lowercase().ends_with(suffix);
    let is_drive = has_suffix("auto detect") || keys.is_true(&format!("{node}.autodetect"));
    let is_cd = kind.contains("cdrom") || kind.is_empty() && (has_suffix(".iso") || is_drive);
    let is_disk = has_suffix(".vmdk") || kind.contains("disk") || !is_cd && !file.is_empty();
    if !is_attached(keys, adapter, node, is_disk)? {
        if is_disk && !file.is_empty() {
            vm.lose(format!("the detached disk {} at {node}", shown(file)));
        }
    } else if ["passthru", "rdm", "rawdisk"].iter().any(|word| kind.contains(word)) {
        vm.refuse_drive(node, Cause::RawDevice);
    } else if is_cd {
        ensure!(!is_disk, "the CD drive has the disk {}; correct its deviceType", shown(file));
        vm.cd_drives += 1;
        if has_suffix(".iso") {
            vm.lose(format!("the CD image {}", shown(file)));
        }
    } else {
        let file = Some(DiskFile::new(keys.unambiguous(&format!("{node}.filename"))?)?);
        let controller = Controller::new(bus, &keys.keyword(&format!("{adapter}.virtualdev")));
        let shows_uuid = bus == "nvme" || bus == "scsi" && keys.is_true("disk.enableuuid");
        vm.disks.push(Disk { node: node.into(), file, controller, shows_uuid, ..Disk::default() });
        vm.check()?;
        add_disk_settings(vm, keys, adapter, node);
    }
    Ok(())
}

/// Only an explicit `FALSE` omits a disk, because a missing key may have been cut off.
fn is_attached(keys: &Dictionary, adapter: &str, node: &str, is_disk: bool) -> Result<bool> {
    let text = keys.unambiguous(&format!("{node}.present"))?;
    match value::boolean(text) {
        Some(true) => Ok(keys.flag(&format!("{adapter}.present")) != Some(false)),
        None if is_disk || !text.is_empty() => {
            bail!("the file may be truncated; if it is whole, set {node}.present to TRUE or FALSE")
        }
        _ => Ok(false),
    }
}

fn add_disk_settings(vm: &mut Vm, keys: &Dictionary, adapter: &str, node: &str) {
    let bus = keys.choice(&format!("{adapter}.sharedbus"), &["none", "virtual", "physical"]);
    let sharing = keys.choice(&format!("{node}.sharing"), &["none", "sharingnone", "multi-writer"]);
    let is_shared = sharing.contains("multi");
    vm.disks.last_mut().expect("it was just added").is_shared = is_shared;
    // Oracle RAC often has both, and needs no reservations.
    if matches!(bus.as_str(), "virtual" | "physical") && !is_shared {
        vm.refuse_drive(node, Cause::SharedBus);
    }
    if keys.choice(&format!("{node}.mode"), &MODES).contains("nonpersistent") {
        vm.lose(format!("the nonpersistent mode of {node}"));
    }
    if !keys.text(&format!("{node}.redo")).is_empty() {
        vm.lose(format!("the changes in the redo log of {node}"));
    }
    if value::is_positive(keys.text(&format!("sched.{node}.throughputcap"))) {
        vm.lose(RESERVATIONS);
    }
}

fn add_nic(vm: &mut Vm, keys: &Dictionary, name: &str) {
    let text = |key: &str| keys.text(&format!("{name}.{key}"));
    let keyword = |key: &str| keys.keyword(&format!("{name}.{key}"));
    let addresses = match keyword("addresstype").as_str() {
        "generated" | "vpx" => ["generatedaddress", "address"],
        _ => ["address", "generatedaddress"],
    };
    let network =
        first_of(["networkname", "dvs.portgroupid", "opaquenetwork.id", "vnet"].map(text));
    let nic = Nic {
        mac: None,
        network: first_of([network, &keyword("connectiontype"), "bridged"]).into(),
        model: first_of([&keyword("virtualdev"), "vlance"]).into(),
        is_disconnected: value::boolean(text("startconnected")) == Some(false),
    };
    vm.add_nic(first_of(addresses.map(text)), nic);
}

fn add_obstacles(vm: &mut Vm, keys: &Dictionary) -> Result<()> {
    let has = |key| !keys.text(key).is_empty();
    let encryption = ["encryption.keysafe", "encryption.data", "encryption.bundle"];
    let is_encrypted = encryption.map(has).contains(&true);
    // A TPM makes VMware encrypt the VM's own files. An encrypted disk says so in its descriptor.
    let has_tpm = keys.is_true("vtpm.present");
    let has_nvdimm = present(keys, "nvdimm")?.iter().any(|name| name.contains(':'));
    for (applies, cause) in [
        (is_encrypted && !has_tpm, Cause::Encryption),
        (has_tpm, Cause::Tpm),
        (has("checkpoint.vmstate"), Cause::Suspended),
        (has_nvdimm, Cause::PersistentMemory),
        (vm.guest_os.starts_with("arm-"), Cause::Arm),
    ] {
        if applies {
            vm.refuse(cause);
        }
    }
    Ok(())
}

fn add_losses(vm: &mut Vm, keys: &Dictionary) -> Result<()> {
    let has = |prefix| present(keys, prefix).map(|names| !names.is_empty());
    let limits = ["sched.cpu.min", "sched.cpu.max", "sched.mem.min", "sched.mem.max"];
    for (applies, phrase) in [
        (has("floppy")?, "floppy drives"),
        (has("serial")?, "the connections of serial ports"),
        (has("parallel")?, "parallel ports"),
        (has("pcipassthru")?, "PCI passthrough devices"),
        (has("sharedfolder")?, "shared folders"),
        (!keys.text("usb.autoconnect.device0").is_empty(), "USB passthrough devices"),
        (keys.is_true("sound.present"), "the sound card"),
        (keys.is_true("mks.enable3d"), "3D graphics"),
        (keys.is_true("vhv.enable"), "the setting for nested virtualisation"),
        (keys.is_true("vcpu.hotadd") || keys.is_true("mem.hotadd"), "hot-add of CPUs and memory"),
        (!keys.text("guestinfo.ovfenv").is_empty(), "vApp properties"),
        (keys.keyword("bios.bootorder").starts_with("ethernet"), "booting from the network"),
        (limits.iter().any(|key| value::is_positive(keys.text(key))), RESERVATIONS),
    ] {
        if applies {
            vm.lose(phrase);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(node: &str) -> String {
        format!("{node}.present=TRUE\n{node}.fileName=a.vmdk\n")
    }

    fn with(lines: &str) -> Result<Vm> {
        parse(format!("config.version=8\n{}{lines}", disk("scsi0:2")).as_bytes())
    }

    #[test]
    fn a_minimal_file_gets_the_defaults() {
        let vm = with("").unwrap();
        assert_eq!((vm.cpus, vm.memory, vm.disks.len(), vm.lost.len()), (1, 32 << 20, 1, 0));
        assert!(parse(b"").is_err());
    }

    #[test]
    fn disks_are_in_numeric_order() {
        let disks = ["nvme0:0", "SCSI0:10", "ide1:0", "sata0:1"].map(disk).concat();
        let vm = with(&format!("{disks}bios.hddOrder=SATA0:1")).unwrap();
        let nodes: Vec<_> = vm.disks.iter().map(|disk| &disk.node).collect();
        assert_eq!(nodes, ["scsi0:2", "scsi0:10", "sata0:1", "ide1:0", "nvme0:0"]);
        assert_eq!(vm.boot_disk, 2);
    }

    #[test]
    fn no_disk_is_dropped_silently() {
        for line in ["ide0:0.present=1", "ide0:0.fileName=b.vmdk", "scsi0:2.fileName=b.vmdk"] {
            assert!(with(line).is_err(), "{line}");
        }
        assert!(with("scsi0.present=false").unwrap().lost[0].contains("a.vmdk"));
    }

    #[test]
    fn identities_are_kept() {
        let text = "uuid.bios=00 01 02 03 04 05 06 07-08 09 0A 0b 0c 0d 0e 0f\nvirtualHW.version=13
            vm.genid=-2\nvm.genidX=1\nethernet0.present=1\nethernet0.address=02:00:00:00:00:AB";
        let vm = with(text).unwrap();
        assert_eq!(vm.uuid.unwrap(), "00010203-0405-0607-0809-0a0b0c0d0e0f");
        assert_eq!(vm.guest_uuid.unwrap(), "03020100-0504-0706-0809-0a0b0c0d0e0f");
        assert_eq!(vm.serial.unwrap(), "VMware-00 01 02 03 04 05 06 07-08 09 0a 0b 0c 0d 0e 0f");
        assert_eq!(vm.generation_id.unwrap(), "fffffffe-ffff-ffff-0100-000000000000");
        assert_eq!(vm.nics[0].mac.as_deref(), Some("02:00:00:00:00:ab"));
    }

    #[test]
    fn obstacles_are_named() {
        for (line, cause) in [
            ("scsi0:2.deviceType=scsi-passthru", "raw device"),
            ("scsi0.sharedBus=physical", "shared"),
            ("encryption.keySafe=x", "encrypted"),
            ("vtpm.present=true", "TPM"),
            ("checkpoint.vmState=a.vmss", "suspended"),
            ("nvdimm0:0.present=true", "persistent memory"),
        ] {
            assert!(with(line).unwrap().obstacles[0].text.contains(cause), "{line}");
        }
        let shared = with("scsi0:2.sharing=Multi-Writer\nscsi0.sharedBus=physical").unwrap();
        assert!(shared.obstacles.is_empty() && shared.disks[0].is_shared);
    }

    #[test]
    fn an_obstacle_ends_with_its_device() {
        let tpm = "vtpm.present=true\nencryption.keySafe=x\nencryption.data=y";
        let lines = format!("{}{tpm}\nscsi0.sharedBus=virtual", disk("ide0:0"));
        let mut vm = with(&lines).unwrap();
        assert!(!vm.omit("scsi0:1") && vm.omit("scsi0:2"));
        vm.renew_tpm();
        assert_eq!((vm.obstacles.len(), vm.disks.len(), vm.boot_disk), (0, 1, 0));
        assert!(vm.has_new_tpm && vm.lost.concat().contains("BitLocker"));
    }

    /// vSphere 8 names the cores only in a cookie, and each CPU became a socket.
    #[test]
    fn the_cores_of_a_socket_are_those_that_vsphere_has_chosen() {
        for (lines, cores) in [
            ("virtualHW.version=19", 1),
            ("virtualHW.version=20", 0),
            ("virtualHW.version=20\ncpuid.coresPerSocket.cookie=4", 4),
            ("cpuid.coresPerSocket=0\ncpuid.coresPerSocket.cookie=4", 4),
            ("cpuid.coresPerSocket=2\ncpuid.coresPerSocket.cookie=4", 2),
        ] {
            assert_eq!(with(lines).unwrap().cores_per_socket, cores, "{lines}");
        }
    }

    #[test]
    fn a_key_is_understood_harmless_or_named() {
        for line in [
            "scsi0:2.filters=cache",
            "scsi0:2.mode=undoable",
            "scsi0:2.deviceType=tape",
            "scsi0:2.mode=nonpersistent\nscsi0:2.mode=persistent",
            "usb:1.fileName=b.vmdk",
            "workingDir=/other",
            "flash0.present=true",
        ] {
            let key = line.split('=').next().unwrap().to_lowercase();
            assert!(with(line).unwrap().lost.concat().contains(&key), "{line}");
        }
        let harmless = "scsi0:2.ctkEnabled=true\nsched.scsi0:2.shares=normal\npciBridge4.x=1";
        assert_eq!(with(harmless).unwrap().lost, [""; 0]);
    }
}
