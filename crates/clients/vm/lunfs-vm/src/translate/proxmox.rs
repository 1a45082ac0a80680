//! Writes a VM as a configuration of Proxmox VE 8 or 9.

use anyhow::Result;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use lunfs_client::failure::require;
use lunfs_vmware::value::{first_of, plain, shown};
use lunfs_vmware::{Firmware, Sectors, Vm};

use super::hardware::{Bus, Hardware, Platform, Port, is_word};
use super::{Connection, Placement, Written};

const PLATFORM: Platform = Platform {
    ports: |bus| match bus {
        Bus::Ide => 4,
        Bus::Sata => 6,
        Bus::LsiSas => 0,
        Bus::Pvscsi | Bus::VirtioScsi => 31,
        Bus::VirtioBlock => 16,
    },
    virtio: [Bus::VirtioScsi, Bus::VirtioBlock],
    cd_bus: Bus::Ide,
    serial_max: |_| 20,
};

/// The longest description that Proxmox VE accepts.
const NOTES_MAX: usize = 8192;
/// The least memory that Proxmox VE accepts, in MiB.
const MEMORY_MIN: u64 = 16;

/// Returns the contents of `/etc/pve/qemu-server/VMID.conf`.
pub fn config(vm: &Vm, placement: &Placement) -> Result<Written> {
    let hardware = PLATFORM.choose(vm, placement)?;
    for volume in &placement.disks {
        require!(is_volume(volume), Invalid, "invalid volume ID {}", shown(volume));
    }
    let mut out = Written { text: String::new(), lost: hardware.lost.clone() };
    notes(&mut out, &vm.notes);
    let name = dns_name(&placement.name);
    if name != placement.name {
        out.lost.push(format!("the name {}, which becomes {name}", shown(&placement.name)));
    }
    out.line(format!("name: {name}"));
    chipset(&mut out, &hardware, placement.qemu);
    machine(&mut out, vm, &hardware);
    if vm.firmware != Firmware::Bios {
        out.line("bios: ovmf");
    }
    drives(&mut out, vm, &hardware, &placement.disks);
    sectors(&mut out, vm, &hardware);
    let nics = vm.nics.iter().zip(&hardware.nics).zip(&placement.connections);
    for (index, ((nic, model), connection)) in nics.enumerate() {
        let mac =
            nic.mac.as_ref().map(|mac| format!("={}", mac.to_uppercase())).unwrap_or_default();
        let bridge = match connection {
            Connection::Bridge { name, tag: Some(tag) } => format!(",bridge={name},tag={tag}"),
            Connection::Bridge { name, tag: None } => format!(",bridge={name}"),
            Connection::Default => ",bridge=vmbr0".into(),
            Connection::Down => String::new(),
        };
        let is_down = nic.is_disconnected || *connection == Connection::Down;
        let link = if is_down { ",link_down=1" } else { "" };
        out.line(format!("net{index}: {model}{mac}{bridge}{link}"));
    }
    out.line("serial0: socket");
    Ok(out)
}

fn is_volume(id: &str) -> bool {
    id.split_once(':').is_some_and(|(storage, name)| {
        storage.len() >= 2
            && storage.starts_with(|c: char| c.is_ascii_alphabetic())
            && storage.ends_with(|c: char| c.is_ascii_alphanumeric())
            && is_word(storage)
            && name.split('/').all(is_word)
    })
}

/// The name that Proxmox VE accepts for one of VMware.
pub fn dns_name(name: &str) -> String {
    let label = |text: &str| {
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '-');
        let mut label = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-");
        label.truncate(63);
        label.trim_matches('-').to_owned()
    };
    let labels: Vec<_> = name.split('.').map(label).filter(|label| !label.is_empty()).collect();
    first_of([&labels.join("."), "vm"]).into()
}

/// Notes are percent-encoded comments. A plain `#` could form a `#qmdump#` line of a backup.
fn notes(out: &mut Written, notes: &str) {
    let notes = plain(notes);
    if notes.len() > NOTES_MAX {
        out.lost.push(format!("the notes after {NOTES_MAX} bytes"));
    }
    let encode = |byte: u8| match byte {
        b' '..=b'~' if !b"%:#".contains(&byte) => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    for line in notes[..notes.floor_char_boundary(NOTES_MAX)].lines() {
        out.line(format!("#{}", line.bytes().map(encode).collect::<String>()));
    }
}

/// Windows minds a change of the machine's version, and gets that of QEMU 5.1 unless the
/// configuration names one. A node that is older than `creation-qemu` takes its own.
fn chipset(out: &mut Written, hardware: &Hardware, qemu: Option<(u32, u32)>) {
    let (short, long) = if hardware.is_q35 { ("q35", "pc-q35") } else { ("pc", "pc-i440fx") };
    out.line(match (hardware.guest.is_windows, qemu) {
        (true, Some((major, minor))) => format!("machine: {long}-{major}.{minor}"),
        (true, None) => format!("machine: {short}\nmeta: creation-qemu=10.0.0"),
        (false, _) => format!("machine: {short}"),
    });
}

fn machine(out: &mut Written, vm: &Vm, hardware: &Hardware) {
    let Hardware { guest, sockets, cores, .. } = hardware;
    out.line(format!("ostype: {}", guest.ostype));
    out.line(if guest.needs_x86_64_v3 { "cpu: x86-64-v3" } else { "cpu: x86-64-v2-AES" });
    out.line(format!("sockets: {sockets}\ncores: {cores}"));
    out.line(format!("memory: {}", vm.memory.div_ceil(1 << 20).max(MEMORY_MIN)));
    out.line(format!("localtime: {}", u8::from(vm.has_local_time)));
    let uuid = vm.guest_uuid.iter().map(|uuid| format!("uuid={uuid}"));
    let encoded = |serial| format!("serial={},base64=1", BASE64_STANDARD.encode(serial));
    let smbios = Vec::from_iter(uuid.chain(vm.serial.iter().map(encoded))).join(",");
    if !smbios.is_empty() {
        out.line(format!("smbios1: {smbios}"));
    }
    if let Some(id) = &vm.generation_id {
        out.line(format!("vmgenid: {id}"));
    }
}

/// The drives that complete a VM, each as a key and a value. Only Proxmox VE has the template of an
/// EFI disk that fits its firmware.
pub fn new_drives(vm: &Vm, storage: &str) -> Vec<(String, String)> {
    let keys = u8::from(vm.firmware == Firmware::SecureBoot);
    let efi = ("efidisk0".into(), format!("{storage}:1,efitype=4m,pre-enrolled-keys={keys}"));
    let tpm = ("tpmstate0".into(), format!("{storage}:1,version=v2.0"));
    let efi = (vm.firmware != Firmware::Bios).then_some(efi);
    efi.into_iter().chain(vm.has_new_tpm.then_some(tpm)).collect()
}

/// Proxmox VE has no option for them.
fn sectors(out: &mut Written, vm: &Vm, hardware: &Hardware) {
    let mut arguments = Vec::new();
    for (disk, port) in vm.disks.iter().zip(&hardware.disks) {
        let Sectors { logical, physical } = disk.sectors;
        let id = key(*port);
        if disk.sectors != Sectors::default() {
            arguments.push(format!("-set device.{id}.logical_block_size={logical}"));
            arguments.push(format!("-set device.{id}.physical_block_size={physical}"));
        }
    }
    if !arguments.is_empty() {
        out.line(format!("args: {}", arguments.join(" ")));
    }
}

fn key(port: Port) -> String {
    let bus = match port.bus {
        Bus::Ide => "ide",
        Bus::Sata => "sata",
        Bus::VirtioBlock => "virtio",
        Bus::LsiSas | Bus::Pvscsi | Bus::VirtioScsi => "scsi",
    };
    format!("{bus}{}", port.index)
}

fn drives(out: &mut Written, vm: &Vm, hardware: &Hardware, volumes: &[String]) {
    let order: Vec<_> =
        hardware.boot_order.iter().map(|index| key(hardware.disks[*index])).collect();
    if !order.is_empty() {
        out.line(format!("boot: order={}", order.join(";")));
    }
    let has_pvscsi = hardware.disks.iter().any(|port| port.bus == Bus::Pvscsi);
    out.line(if has_pvscsi { "scsihw: pvscsi" } else { "scsihw: virtio-scsi-single" });
    for (index, (port, volume)) in hardware.disks.iter().zip(volumes).enumerate() {
        // The backup of one VM would miss the writes of the others.
        let shared = if vm.disks[index].is_shared { ",backup=0,shared=1" } else { "" };
        let serial = hardware.serials[index]
            .as_ref()
            .map(|serial| format!(",serial={serial}"))
            .unwrap_or_default();
        out.line(format!("{}: {volume},discard=on{serial}{shared}", key(*port)));
    }
    for port in &hardware.cd_drives {
        out.line(format!("{}: none,media=cdrom", key(*port)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::translate::hardware::example;

    #[test]
    fn names_and_notes_stay_text() {
        let (vm, placement) = example(1, "ds:100");
        let vm = Vm { notes: "[a]\rargs: 1%\nqmdump#".into(), ..vm };
        let text = config(&vm, &Placement { name: "-a, b..c".into(), ..placement }).unwrap().text;
        assert!(text.starts_with("#[a]\n#args%3A 1%25\n#qmdump%23\nname: a-b.c\n"), "{text}");
        let (_, with_option) = example(1, "ds:100,ro=1");
        assert!(config(&vm, &with_option).is_err());
    }

    /// Proxmox VE ran it as a machine of 2020, which QEMU is about to drop.
    #[test]
    fn windows_gets_a_version_of_its_machine() {
        let (vm, placement) = example(1, "ds:1");
        let vm = Vm { guest_os: "windows11-64".into(), ..vm };
        let text = |qemu| config(&vm, &Placement { qemu, ..placement.clone() }).unwrap().text;
        assert!(text(Some((10, 1))).contains("machine: pc-q35-10.1\n"));
        assert!(text(None).contains("meta: creation-qemu="));
    }

    #[test]
    fn the_boot_disk_stays_on_sata_among_many_disks() {
        let (vm, placement) = example(21, "ds:1");
        let text = config(&Vm { boot_disk: 9, ..vm }, &placement).unwrap().text;
        for part in ["order=sata5;sata0", "sata5: ds:1/9.", "scsi0: ds:1/5.", "scsi14: ds:1/20."] {
            assert!(text.contains(part), "{part}: {text}");
        }
        let (vm, placement) = example(54, "ds:1");
        assert!(config(&vm, &placement).is_err());
    }
}
