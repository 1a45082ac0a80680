//! Writes a VM as a domain of libvirt's QEMU driver.

use anyhow::Result;
use lunfs_client::failure::require;
use lunfs_vmware::value::{plain, shown};
use lunfs_vmware::{DISKS_MAX, Firmware, Nic, Sectors, Vm};

use super::hardware::{Bus, Hardware, Platform, Port};
use super::{Connection, Placement, Written};

const PLATFORM: Platform = Platform {
    ports: |bus| match bus {
        Bus::Ide => 4,
        Bus::VirtioBlock => 64,
        _ => DISKS_MAX,
    },
    virtio: [Bus::VirtioBlock, Bus::VirtioScsi],
    cd_bus: Bus::Sata,
    serial_max: |bus| match bus {
        Bus::Ide | Bus::Sata | Bus::VirtioBlock => 20,
        Bus::LsiSas | Bus::Pvscsi | Bus::VirtioScsi => 36,
    },
};

/// The targets of one SCSI controller; SeaBIOS scans no more on some models.
const TARGETS: usize = 7;
/// More CPUs need an IOMMU that remaps interrupts.
const APIC_CPUS_MAX: u32 = 255;

const CONSOLES: &str = "    <serial type='pty'/>
    <console type='pty'/>
    <input type='tablet' bus='usb'/>
    <graphics type='vnc' autoport='yes' listen='127.0.0.1'/>
    <video><model type='vga'/></video>";

/// Returns the XML of the domain.
pub fn domain(vm: &Vm, placement: &Placement) -> Result<Written> {
    let hardware = PLATFORM.choose(vm, placement)?;
    let is_line =
        |text: &str| !text.is_empty() && !text.contains(['\n', '\t']) && plain(text) == text;
    let name = &placement.name;
    require!(is_line(name) && !name.contains('/'), Invalid, "invalid domain name {}", shown(name));
    for path in placement.disks.iter().chain(&placement.variables).chain(&placement.tpm) {
        require!(
            is_line(path) && path.starts_with('/'),
            Invalid,
            "libvirt cannot use the path {}",
            shown(path)
        );
    }
    let mut out = Written { text: String::new(), lost: hardware.lost.clone() };
    out.line("<domain type='kvm'>");
    identity(&mut out, vm, name);
    machine(&mut out, vm, &hardware, placement.variables.as_deref());
    features(&mut out, vm, &hardware);
    out.line("  <devices>");
    drives(&mut out, vm, &hardware, &placement.disks);
    let nics = vm.nics.iter().zip(&hardware.nics).zip(&placement.connections);
    for ((nic, model), connection) in nics {
        interface(&mut out, nic, model, connection);
    }
    if vm.has_new_tpm {
        tpm(&mut out, placement);
    }
    out.line(CONSOLES);
    if !placement.devices.is_virtio() {
        out.line("    <memballoon model='none'/>");
    }
    if vm.cpus > APIC_CPUS_MAX {
        out.line("    <iommu model='intel'><driver intremap='on' eim='on'/></iommu>");
    }
    out.line("  </devices>\n</domain>");
    Ok(out)
}

fn escape(text: &str) -> String {
    let text = plain(text).replace('&', "&amp;");
    text.replace('<', "&lt;").replace('>', "&gt;").replace('\'', "&apos;")
}

fn identity(out: &mut Written, vm: &Vm, name: &str) {
    let title = vm.name.replace(['\n', '\r'], " ");
    for (tag, text) in [
        ("name", name),
        ("uuid", vm.guest_uuid.as_deref().unwrap_or_default()),
        ("genid", vm.generation_id.as_deref().unwrap_or_default()),
        ("title", if title == name { "" } else { &title }),
        ("description", &vm.notes),
    ] {
        if !text.is_empty() {
            out.line(format!("  <{tag}>{}</{tag}>", escape(text)));
        }
    }
    if let Some(serial) = &vm.serial {
        let entry = format!("<entry name='serial'>{}</entry>", escape(serial));
        out.line(format!("  <sysinfo type='smbios'><system>{entry}</system></sysinfo>"));
    }
}

/// Without `persistent_state`, undefining the domain on any machine would delete the state.
fn tpm(out: &mut Written, placement: &Placement) {
    out.line("    <tpm model='tpm-crb'>");
    out.line("      <backend type='emulator' version='2.0' persistent_state='yes'>");
    if let Some(path) = &placement.tpm {
        let kind = if placement.is_tpm_in_file { "file" } else { "dir" };
        out.line(format!("        <source type='{kind}' path='{}'/>", escape(path)));
    }
    out.line("      </backend>\n    </tpm>");
}

fn machine(out: &mut Written, vm: &Vm, hardware: &Hardware, variables: Option<&str>) {
    let Hardware { sockets, cores, .. } = hardware;
    out.line(format!("  <memory unit='KiB'>{}</memory>", vm.memory.div_ceil(1024)));
    out.line(format!("  <vcpu>{}</vcpu>", vm.cpus));
    out.line("  <cpu mode='host-model'>");
    out.line(format!("    <topology sockets='{sockets}' cores='{cores}' threads='1'/>"));
    out.line("  </cpu>");
    out.line(if vm.firmware == Firmware::Bios { "  <os>" } else { "  <os firmware='efi'>" });
    let chipset = if hardware.is_q35 { "q35" } else { "pc" };
    out.line(format!("    <type arch='x86_64' machine='{chipset}'>hvm</type>"));
    if vm.firmware != Firmware::Bios {
        let enabled = if vm.firmware == Firmware::SecureBoot { "yes" } else { "no" };
        out.line("    <firmware>");
        for feature in ["enrolled-keys", "secure-boot"] {
            out.line(format!("      <feature enabled='{enabled}' name='{feature}'/>"));
        }
        out.line("    </firmware>");
        if let Some(path) = variables {
            out.line(format!("    <nvram>{}</nvram>", escape(path)));
        }
    }
    if vm.serial.is_some() {
        out.line("    <smbios mode='sysinfo'/>");
    }
    out.line("  </os>");
}

fn features(out: &mut Written, vm: &Vm, hardware: &Hardware) {
    out.line("  <features>\n    <acpi/>\n    <apic/>");
    // With this port, VMware Tools would take QEMU for VMware.
    out.line("    <vmport state='off'/>");
    if vm.firmware == Firmware::SecureBoot {
        out.line("    <smm state='on'/>");
    }
    if vm.cpus > APIC_CPUS_MAX {
        out.line("    <ioapic driver='qemu'/>");
    }
    if hardware.guest.is_windows {
        out.line("    <hyperv><relaxed state='on'/><vapic state='on'/></hyperv>");
    }
    out.line("  </features>");
    out.line(format!("  <clock offset='{}'>", if vm.has_local_time { "localtime" } else { "utc" }));
    out.line("    <timer name='rtc' tickpolicy='catchup'/>");
    if hardware.guest.is_windows {
        out.line("    <timer name='hypervclock' present='yes'/>");
    }
    out.line("  </clock>");
}

fn drives(out: &mut Written, vm: &Vm, hardware: &Hardware, paths: &[String]) {
    for (index, (port, path)) in hardware.disks.iter().zip(paths).enumerate() {
        out.line("    <disk type='file' device='disk'>");
        out.line("      <driver name='qemu' type='raw' cache='none' discard='unmap'/>");
        out.line(format!("      <source file='{}'/>", escape(path)));
        target(out, *port, index);
        if let Some(serial) = &hardware.serials[index] {
            out.line(format!("      <serial>{serial}</serial>"));
        }
        let sectors @ Sectors { logical, physical } = vm.disks[index].sectors;
        if sectors != Sectors::default() {
            out.line(format!(
                "      <blockio logical_block_size='{logical}' physical_block_size='{physical}'/>"
            ));
        }
        if vm.disks[index].is_shared {
            out.line("      <shareable/>");
        }
        let earlier = hardware.boot_order.iter().take_while(|other| **other != index).count();
        out.line(format!("      <boot order='{}'/>\n    </disk>", earlier + 1));
    }
    for (port, index) in hardware.cd_drives.iter().zip(paths.len()..) {
        out.line("    <disk type='file' device='cdrom'>");
        target(out, *port, index);
        out.line("      <readonly/>\n    </disk>");
    }
    for port in hardware.disks.iter().filter(|port| port.index % TARGETS == 0) {
        let model = match port.bus {
            Bus::LsiSas => "lsisas1068",
            Bus::Pvscsi => "vmpvscsi",
            Bus::VirtioScsi => "virtio-scsi",
            _ => continue,
        };
        let index = port.index / TARGETS;
        out.line(format!("    <controller type='scsi' index='{index}' model='{model}'/>"));
    }
}

/// Addresses are explicit, because libvirt would count LUNs, of which PVSCSI has only one.
fn target(out: &mut Written, port: Port, drive: usize) {
    let n = port.index;
    let (prefix, bus, address) = match port.bus {
        Bus::VirtioBlock => ("vd", "virtio", None),
        Bus::Ide => ("hd", "ide", Some([0, n / 2, 0, n % 2])),
        Bus::Sata => ("sd", "sata", Some([n / 6, 0, 0, n % 6])),
        _ => ("sd", "scsi", Some([n / TARGETS, 0, n % TARGETS, 0])),
    };
    out.line(format!("      <target dev='{prefix}{}' bus='{bus}'/>", letters(drive)));
    if let Some([controller, bus, target, unit]) = address {
        out.line(format!(
            "      <address type='drive' controller='{controller}' bus='{bus}' \
             target='{target}' unit='{unit}'/>"
        ));
    }
}

/// Counts `a` to `z`, then `aa`.
fn letters(index: usize) -> String {
    let mut name = (index / 26).checked_sub(1).map(letters).unwrap_or_default();
    name.extend(('a'..='z').nth(index % 26));
    name
}

fn interface(out: &mut Written, nic: &Nic, model: &str, connection: &Connection) {
    let (kind, source, tag) = match connection {
        Connection::Bridge { name, tag } => ("bridge", Some(&**name), *tag),
        Connection::Default => ("network", Some("default"), None),
        // A tap device that belongs to no bridge.
        Connection::Down => ("ethernet", None, None),
    };
    out.line(format!("    <interface type='{kind}'>"));
    if let Some(mac) = &nic.mac {
        out.line(format!("      <mac address='{mac}'/>"));
    }
    if let Some(source) = source {
        out.line(format!("      <source {kind}='{source}'/>"));
    }
    out.line(format!("      <model type='{model}'/>"));
    if let Some(tag) = tag {
        out.line(format!("      <vlan><tag id='{tag}'/></vlan>"));
    }
    if nic.is_disconnected || *connection == Connection::Down {
        out.line("      <link state='down'/>");
    }
    out.line("    </interface>");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::translate::hardware::example;

    #[test]
    fn names_and_notes_stay_text() {
        let (vm, placement) = example(1, "/it's");
        let vm = Vm { name: "a\n<b>".into(), notes: "]]>&\r\n\0\u{ffff}".into(), ..vm };
        let xml = domain(&vm, &placement).unwrap().text;
        let document = roxmltree::Document::parse(&xml).unwrap();
        let find = |tag| document.descendants().find(|node| node.has_tag_name(tag)).unwrap();
        assert_eq!(find("title").text(), Some("a <b>"));
        assert_eq!(find("description").text(), Some("]]>&\n\u{fffd}\u{fffd}"));
        assert_eq!(find("source").attribute("file"), Some("/it's/0.raw"));
        let connections = vec![Connection::Bridge { name: "a'".into(), tag: None }];
        assert!(domain(&vm, &Placement { connections, ..placement }).is_err());
    }

    #[test]
    fn a_disk_keeps_its_sectors_and_as_much_of_its_serial_as_its_bus_has_room_for() {
        let (mut vm, placement) = example(1, "");
        let uuid = "6000c29".to_owned() + &"a".repeat(25);
        (vm.disks[0].uuid, vm.disks[0].shows_uuid) = (Some(uuid.clone()), true);
        let cut = domain(&vm, &placement).unwrap();
        assert!(cut.text.contains(&format!(">{uuid:.20}<")) && cut.lost[0].contains("serial"));
        vm.disks[0].sectors = Sectors { logical: 4096, physical: 4096 };
        assert!(domain(&vm, &placement).is_err());
        let whole =
            domain(&vm, &Placement { devices: crate::translate::Devices::Vmware, ..placement });
        let Written { text, lost } = whole.unwrap();
        assert!(text.contains(&uuid) && text.contains("logical_block_size='4096'"), "{text}");
        assert!(lost.is_empty());
    }

    #[test]
    fn many_disks_take_more_controllers() {
        let (vm, placement) = example(27, "");
        let xml = domain(&Vm { boot_disk: 26, ..vm }, &placement).unwrap().text;
        let (_, last) = xml.split_once("dev='sdaa' bus='sata'").unwrap();
        assert!(last.contains("controller='4'") && last.contains("order='1'"), "{last}");
    }
}
