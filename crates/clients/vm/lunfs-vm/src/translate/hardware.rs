//! Chooses the devices of the new VM, for both writers.
//!
//! All disks take the bus of the boot disk, in order: the guest loads that driver first. Only
//! disks for which this bus has no room take another.

use anyhow::Result;
use lunfs_client::failure::require;
use lunfs_vmware::guest::{Drivers, Guest};
use lunfs_vmware::value::{self, shown};
use lunfs_vmware::{Controller, Disk, Firmware, Nic, Vm};

use super::Connection;

/// The family of devices that the new VM gets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Devices {
    /// SATA and e1000e, or older devices for an old guest or an IDE boot disk.
    #[default]
    Common,
    /// The VM's own models, if QEMU emulates them and the firmware boots from them.
    Vmware,
    /// Virtio, for a guest that has its drivers.
    Virtio,
    /// Virtio with virtio-blk, the only one that virt-v2v makes Windows boot from.
    Converted,
}

impl Devices {
    pub(crate) fn is_virtio(self) -> bool {
        matches!(self, Self::Virtio | Self::Converted)
    }
}

/// The name, disks and networks of the new VM.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Placement {
    /// A file name without control characters.
    pub name: String,
    /// For each of [`Vm::disks`], the absolute path of a raw file, or a volume ID of Proxmox VE.
    pub disks: Vec<String>,
    /// For each of [`Vm::nics`].
    pub connections: Vec<Connection>,
    /// The family of devices.
    pub devices: Devices,
    /// For libvirt: the absolute path of its UEFI variables, unless libvirt is to choose one.
    pub variables: Option<String>,
    /// For libvirt: the same for the state of its TPM.
    pub tpm: Option<String>,
    /// That is a file which exists by then, and no directory which libvirt creates.
    pub is_tpm_in_file: bool,
    /// For Proxmox VE: the version of its QEMU, if that is known.
    pub qemu: Option<(u32, u32)>,
}

/// A configuration file.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Written {
    /// Its contents.
    pub text: String,
    /// Losses in addition to [`Vm::lost`].
    pub lost: Vec<String>,
}

impl Written {
    pub(crate) fn line(&mut self, line: impl AsRef<str>) {
        self.text.extend([line.as_ref(), "\n"]);
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Bus {
    Ide,
    Sata,
    LsiSas,
    Pvscsi,
    VirtioScsi,
    VirtioBlock,
}

/// The position of a drive, counted across the controllers of its bus.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Port {
    pub bus: Bus,
    pub index: usize,
}

/// The buses of libvirt or Proxmox VE.
pub struct Platform {
    pub ports: fn(Bus) -> usize,
    /// In order of preference.
    pub virtio: [Bus; 2],
    /// The bus of CD drives with the Q35 chipset.
    pub cd_bus: Bus,
    /// The longest serial of a disk.
    pub serial_max: fn(Bus) -> usize,
}

pub struct Hardware {
    pub guest: Guest,
    pub is_q35: bool,
    pub sockets: u32,
    pub cores: u32,
    pub disks: Vec<Port>,
    pub serials: Vec<Option<String>>,
    /// Indices of all disks: the firmware hides others from a boot loader that may need them.
    pub boot_order: Vec<usize>,
    pub cd_drives: Vec<Port>,
    pub nics: Vec<&'static str>,
    pub lost: Vec<String>,
}

impl Platform {
    pub fn choose(&self, vm: &Vm, placement: &Placement) -> Result<Hardware> {
        check(vm, placement)?;
        let guest = Guest::new(&vm.guest_os);
        let own = vm.disks.get(vm.boot_disk).map(|disk| disk.controller);
        let is_old = guest.drivers != Drivers::SataE1000e && own != Some(Controller::Sata);
        // Q35 has no IDE, and Secure Boot needs Q35.
        let is_q35 = vm.firmware == Firmware::SecureBoot || !is_old && own != Some(Controller::Ide);
        let common = if is_q35 { Bus::Sata } else { Bus::Ide };
        let mut lost = Vec::new();
        let bus = match (placement.devices, own) {
            (Devices::Virtio, _) => self.virtio[0],
            (Devices::Converted, _) => Bus::VirtioBlock,
            (Devices::Vmware, Some(own)) => self.emulation(own, vm.firmware).unwrap_or_else(|| {
                lost.push("the boot disk's controller, which has no bootable emulation".into());
                common
            }),
            _ => common,
        };
        let disks = self.disk_ports(vm, bus)?;
        for (disk, port) in vm.disks.iter().zip(&disks) {
            require!(
                disk.sectors.logical == 512 || !matches!(port.bus, Bus::Ide | Bus::Sata),
                Invalid,
                "{} has sectors of {} bytes, which SATA and IDE lack: add --devices virtio or \
                 --devices vmware",
                disk.node,
                disk.sectors.logical
            );
        }
        let serials = self.serials(vm, &disks, &mut lost);
        let moved = vm.disks.iter().zip(&disks).filter(|(_, port)| port.bus != bus);
        let moved = moved.map(|(disk, _)| disk.node.as_str()).collect::<Vec<_>>().join(", ");
        if !moved.is_empty() {
            lost.push(format!("one bus for all disks (another driver is needed for {moved})"));
        }
        let cd_ports = self.ports_of(if is_q35 { self.cd_bus } else { Bus::Ide });
        let cd_drives =
            Vec::from_iter(cd_ports.filter(|port| !disks.contains(port)).take(vm.cd_drives));
        if cd_drives.len() < vm.cd_drives {
            lost.push("CD drives for which no port is free".into());
        }
        let mut boot_order = Vec::from_iter(0..disks.len());
        boot_order.sort_by_key(|index| *index != vm.boot_disk);
        let model = |nic| nic_model(nic, placement.devices, guest.drivers, is_q35);
        let nics = vm.nics.iter().map(model).collect();
        let cores = Some(vm.cores_per_socket).filter(|cores| vm.cpus.is_multiple_of(*cores));
        let cores = cores.unwrap_or(vm.cpus);
        let sockets = vm.cpus / cores;
        Ok(Hardware {
            guest,
            is_q35,
            sockets,
            cores,
            disks,
            serials,
            boot_order,
            cd_drives,
            nics,
            lost,
        })
    }

    fn serials(&self, vm: &Vm, ports: &[Port], lost: &mut Vec<String>) -> Vec<Option<String>> {
        let serial = |(disk, port): (&Disk, &Port)| {
            let uuid = disk.uuid.as_ref().filter(|_| disk.shows_uuid)?;
            Some(uuid[..uuid.len().min((self.serial_max)(port.bus))].to_owned())
        };
        let serials = Vec::from_iter(vm.disks.iter().zip(ports).map(serial));
        let is_cut = |(disk, serial): &(&Disk, &Option<String>)| {
            disk.shows_uuid && (serial.is_none() || **serial != disk.uuid)
        };
        let cut = vm.disks.iter().zip(&serials).filter(is_cut).map(|(disk, _)| &*disk.node);
        let cut = Vec::from_iter(cut);
        lost.extend((!cut.is_empty()).then(|| format!("the whole serial of {}", cut.join(", "))));
        serials
    }

    /// Builds of OVMF may lack the drivers of both SCSI models.
    fn emulation(&self, own: Controller, firmware: Firmware) -> Option<Bus> {
        let bus = match (own, firmware) {
            (Controller::Sata, _) => Bus::Sata,
            (Controller::Ide, Firmware::Bios | Firmware::Uefi) => Bus::Ide,
            (Controller::Pvscsi, Firmware::Bios) => Bus::Pvscsi,
            (Controller::LsiSas, Firmware::Bios) => Bus::LsiSas,
            _ => return None,
        };
        ((self.ports)(bus) > 0).then_some(bus)
    }

    fn ports_of(&self, bus: Bus) -> impl Iterator<Item = Port> {
        (0..(self.ports)(bus)).map(move |index| Port { bus, index })
    }

    fn disk_ports(&self, vm: &Vm, first: Bus) -> Result<Vec<Port>> {
        let others = match first {
            Bus::VirtioBlock | Bus::VirtioScsi => [&self.virtio[..], &[Bus::Sata]].concat(),
            _ => vec![Bus::Sata, Bus::Pvscsi, Bus::VirtioBlock],
        };
        let others =
            others.into_iter().filter(|bus| *bus != first).flat_map(|bus| self.ports_of(bus));
        let mut ports: Vec<_> = self.ports_of(first).chain(others).take(vm.disks.len()).collect();
        require!(
            ports.len() == vm.disks.len(),
            Invalid,
            "the new VM has room for {} disks; remove the others from the VM",
            ports.len()
        );
        // A boot disk beyond the first bus takes its last port.
        if let Some(late @ [_, ..]) = ports.get_mut((self.ports)(first) - 1..=vm.boot_disk) {
            late.rotate_left(1);
        }
        Ok(ports)
    }
}

fn nic_model(nic: &Nic, devices: Devices, drivers: Drivers, is_q35: bool) -> &'static str {
    match (devices, nic.model.as_str(), drivers) {
        _ if devices.is_virtio() => "virtio",
        (Devices::Vmware, "vmxnet3", _) => "vmxnet3",
        (Devices::Vmware, "e1000e", _) => "e1000e",
        (Devices::Vmware, "vlance" | "pcnet32", _) => "pcnet",
        (Devices::Vmware, "e1000", _) | (.., Drivers::IdeE1000) => "e1000",
        (.., Drivers::IdeRtl8139) => "rtl8139",
        (_, "e1000", _) if !is_q35 => "e1000",
        _ => "e1000e",
    }
}

/// Checks all values that the writers do not escape.
fn check(vm: &Vm, placement: &Placement) -> Result<()> {
    vm.check()?;
    require!(placement.disks.len() == vm.disks.len(), Invalid, "each disk needs one destination");
    require!(placement.connections.len() == vm.nics.len(), Invalid, "each NIC needs one network");
    placement.connections.iter().try_for_each(Connection::check)?;
    for uuid in vm.disks.iter().flat_map(|disk| &disk.uuid) {
        require!(is_word(uuid), Invalid, "invalid serial {}", shown(uuid));
    }
    for mac in vm.nics.iter().filter_map(|nic| nic.mac.as_ref()) {
        let is_valid = value::mac(mac).is_some_and(|normal| normal.eq_ignore_ascii_case(mac));
        require!(is_valid, Invalid, "invalid MAC address {}", shown(mac));
    }
    for id in vm.guest_uuid.iter().chain(&vm.generation_id) {
        let is_valid =
            value::hex_bytes(id).is_some_and(|bytes| value::uuid(bytes).eq_ignore_ascii_case(id));
        require!(is_valid, Invalid, "invalid UUID {}", shown(id));
    }
    Ok(())
}

/// Whether a name needs no escaping in any format.
pub fn is_word(text: &str) -> bool {
    !matches!(text, "" | "." | "..")
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

#[cfg(test)]
pub fn example(disks: usize, prefix: &str) -> (Vm, Placement) {
    let disk = Disk { controller: Controller::Pvscsi, ..Default::default() };
    let nics = vec![Nic { model: "vmxnet3".into(), ..Nic::default() }];
    let vm = Vm { cpus: 2, memory: 1 << 30, disks: vec![disk; disks], nics, ..Vm::default() };
    let disks = (0..disks).map(|index| format!("{prefix}/{index}.raw")).collect();
    let connections = vec![Connection::Default];
    (vm, Placement { name: "web".into(), disks, connections, ..Placement::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn devices_suit_guest_and_firmware() {
        let platform = Platform {
            ports: |_| 4,
            virtio: [Bus::VirtioBlock; 2],
            cd_bus: Bus::Sata,
            serial_max: |_| 20,
        };
        for (guest, firmware, devices, bus, nic) in [
            ("rhel9-64", Firmware::Bios, Devices::Common, Bus::Sata, "e1000e"),
            ("winxppro", Firmware::Bios, Devices::Common, Bus::Ide, "rtl8139"),
            ("windows7", Firmware::Uefi, Devices::Common, Bus::Ide, "e1000"),
            ("windows7", Firmware::SecureBoot, Devices::Common, Bus::Sata, "e1000"),
            ("rhel9-64", Firmware::Bios, Devices::Vmware, Bus::Pvscsi, "vmxnet3"),
            ("rhel9-64", Firmware::Uefi, Devices::Vmware, Bus::Sata, "vmxnet3"),
            ("rhel9-64", Firmware::Uefi, Devices::Virtio, Bus::VirtioBlock, "virtio"),
        ] {
            let (vm, placement) = example(1, "");
            let vm = Vm { guest_os: guest.into(), firmware, ..vm };
            let chosen = platform.choose(&vm, &Placement { devices, ..placement }).unwrap();
            assert_eq!((chosen.disks[0].bus, chosen.nics[0]), (bus, nic), "{guest} {devices:?}");
        }
    }
}
