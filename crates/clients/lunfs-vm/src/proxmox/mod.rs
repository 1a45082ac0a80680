//! Writes a VM as a configuration of Proxmox VE 8 or 9, and reads its files.

pub mod cluster;
pub mod existing;

use anyhow::{Result, ensure};

use crate::hardware::{Bus, Hardware, Platform, Port, is_word};
use crate::value::{first_of, plain, shown};
use crate::{Firmware, Placement, Vm, Written};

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
};

/// The longest description that Proxmox VE accepts.
const NOTES_MAX: usize = 8192;
/// The least memory that Proxmox VE accepts, in MiB.
const MEMORY_MIN: u64 = 16;

/// Returns the contents of `/etc/pve/qemu-server/VMID.conf`.
pub fn config(vm: &Vm, placement: &Placement) -> Result<Written> {
    let hardware = PLATFORM.choose(vm, placement)?;
    for volume in &placement.disks {
        ensure!(is_volume(volume), "invalid volume ID {}", shown(volume));
    }
    let mut out = Written { text: String::new(), lost: hardware.lost.clone() };
    notes(&mut out, &vm.notes);
    let name = dns_name(&placement.name);
    if name != placement.name {
        out.lost.push(format!("the name {}, which becomes {name}", shown(&placement.name)));
    }
    out.line(format!("name: {name}"));
    machine(&mut out, vm, &hardware);
    firmware(&mut out, vm.firmware, placement);
    drives(&mut out, &hardware, &placement.disks);
    let nics = vm.nics.iter().zip(&hardware.nics).zip(&placement.bridges);
    for (index, ((nic, model), bridge)) in nics.enumerate() {
        let mac =
            nic.mac.as_ref().map(|mac| format!("={}", mac.to_uppercase())).unwrap_or_default();
        let bridge = bridge.as_deref().unwrap_or("vmbr0");
        let link = if nic.is_disconnected { ",link_down=1" } else { "" };
        out.line(format!("net{index}: {model}{mac},bridge={bridge}{link}"));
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

fn dns_name(name: &str) -> String {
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

fn machine(out: &mut Written, vm: &Vm, hardware: &Hardware) {
    let Hardware { guest, sockets, cores, .. } = hardware;
    out.line(format!("ostype: {}", guest.ostype));
    out.line(if hardware.is_q35 { "machine: q35" } else { "machine: pc" });
    out.line(if guest.needs_x86_64_v3 { "cpu: x86-64-v3" } else { "cpu: x86-64-v2-AES" });
    out.line(format!("sockets: {sockets}\ncores: {cores}"));
    out.line(format!("memory: {}", vm.memory.div_ceil(1 << 20).max(MEMORY_MIN)));
    out.line(format!("localtime: {}", u8::from(vm.has_local_time)));
    if let Some(uuid) = &vm.uuid {
        out.line(format!("smbios1: uuid={uuid}"));
    }
    if let Some(id) = &vm.generation_id {
        out.line(format!("vmgenid: {id}"));
    }
}

/// Only Proxmox VE has the template of an EFI disk that fits its firmware.
fn firmware(out: &mut Written, firmware: Firmware, placement: &Placement) {
    let (feature, keys) = match firmware {
        Firmware::Bios => return,
        Firmware::Uefi => ("storage for UEFI variables", 0),
        Firmware::SecureBoot => ("Secure Boot", 1),
    };
    out.line("bios: ovmf");
    let storage = placement.disks.first().and_then(|id| id.split(':').next()).unwrap_or("STORAGE");
    out.lost.push(format!(
        "{feature}, until you run `qm set VMID --efidisk0 \
         {storage}:1,efitype=4m,pre-enrolled-keys={keys}`"
    ));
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

fn drives(out: &mut Written, hardware: &Hardware, volumes: &[String]) {
    let order: Vec<_> =
        hardware.boot_order.iter().map(|index| key(hardware.disks[*index])).collect();
    if !order.is_empty() {
        out.line(format!("boot: order={}", order.join(";")));
    }
    let has_pvscsi = hardware.disks.iter().any(|port| port.bus == Bus::Pvscsi);
    out.line(if has_pvscsi { "scsihw: pvscsi" } else { "scsihw: virtio-scsi-single" });
    for (port, volume) in hardware.disks.iter().zip(volumes) {
        out.line(format!("{}: {volume},discard=on", key(*port)));
    }
    for port in &hardware.cd_drives {
        out.line(format!("{}: none,media=cdrom", key(*port)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hardware::example;

    #[test]
    fn names_and_notes_stay_text() {
        let (vm, placement) = example(1, "ds:100");
        let vm = Vm { notes: "[a]\rargs: 1%\nqmdump#".into(), ..vm };
        let text = config(&vm, &Placement { name: "-a, b..c".into(), ..placement }).unwrap().text;
        assert!(text.starts_with("#[a]\n#args%3A 1%25\n#qmdump%23\nname: a-b.c\n"), "{text}");
        let (_, with_option) = example(1, "ds:100,ro=1");
        assert!(config(&vm, &with_option).is_err());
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
