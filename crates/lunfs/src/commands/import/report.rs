//! The output of `lunfs import`.

use std::time::Instant;

use anyhow::Result;
use lunfs_api::record;
use lunfs_client::terminal::out::{errln, or_dash, outln};
use lunfs_client::terminal::size::Size;
use lunfs_client::terminal::time::ms;
use lunfs_import::vm::VmImport;
use lunfs_import::vm::inspect::Inspected;
use lunfs_sys::text::encode;
use lunfs_vm::translate::Connection;

record! {
    /// The output of `--json` without `--to`.
    pub struct Listing {
        /// The VMs.
        pub vms: Vec<Listed>,
        /// The places that were not searched, each with the reason.
        #[each("a text")]
        pub skipped: Vec<String>,
    }
}

record! {
    /// A VM of VMware.
    pub struct Listed {
        /// Its name.
        pub name: String,
        /// Its VMX or OVF.
        pub file: String,
        /// Its lock or swap files exist.
        pub running: bool,
        /// Its operating system, in the words of that file.
        pub guest: String,
        /// Its UUID; null if it has none.
        pub uuid: Option<String>,
        /// Its processors.
        #[unit(count)]
        pub cpus: u32,
        /// Its memory.
        #[unit(bytes)]
        pub memory: u64,
        /// `bios`, `uefi` or `uefi-secure-boot`.
        pub firmware: String,
        /// Its disks, in order.
        pub disks: Vec<ListedDisk>,
        /// Its NICs, in order.
        pub nics: Vec<Nic>,
        /// The snapshots that `--snapshots` keeps.
        #[each("a name")]
        pub snapshots: Vec<String>,
        /// What an import does not keep, for people.
        #[each("a text")]
        pub lost: Vec<String>,
        /// What prevents its import, for people.
        #[each("a text")]
        pub obstacles: Vec<String>,
    }
}

record! {
    /// A disk of such a VM.
    pub struct ListedDisk {
        /// Its controller and unit, as in `scsi0:1`.
        pub node: String,
        /// Its current link, as the VM names it; null for an empty disk of an OVF.
        pub file: Option<String>,
        /// Its size; null if that is unknown.
        #[unit(bytes)]
        pub size: Option<u64>,
        /// An estimate of the data in its readable links.
        #[unit(bytes)]
        pub data: u64,
    }
}

record! {
    /// A NIC of such a VM.
    pub struct Nic {
        /// Its MAC address; null if it has none yet.
        pub mac: Option<String>,
        /// Its network in VMware.
        pub network: String,
    }
}

record! {
    /// The output of `--json` with `--to`.
    pub struct Imported {
        /// The name of the VM in VMware.
        pub name: String,
        /// The path of its domain or configuration, or that of its test; null while it still runs
        /// on VMware.
        pub config: Option<String>,
        /// The paths of its disks. They exist once `config` does.
        #[each("a path")]
        pub disks: Vec<String>,
        /// Its ID in Proxmox VE; null for libvirt.
        #[unit(id)]
        pub vmid: Option<u32>,
        /// Its NICs, in order.
        pub cards: Vec<Card>,
        /// Its manager on this machine has it.
        pub registered: bool,
        /// The commands of a shell that make it known to its manager.
        #[each("a command")]
        pub next: Vec<String>,
        /// What was not kept, for people.
        #[each("a text")]
        pub lost: Vec<String>,
        /// The data that this run has read.
        #[unit(bytes)]
        pub transferred: u64,
        /// The duration of this run.
        #[unit(ms)]
        pub duration_ms: u64,
    }
}

record! {
    /// A NIC of a new VM.
    pub struct Card {
        /// Its network in VMware.
        pub network: String,
        /// Its bridge, or `default` for that of the manager; null if it has none, and stays down.
        pub bridge: Option<String>,
        /// Its VLAN; null if it has none.
        #[unit(id)]
        pub tag: Option<u32>,
    }
}

fn rows(label: &str, all: impl IntoIterator<Item = impl std::fmt::Display>) {
    all.into_iter().for_each(|value| outln!("  {label:10}{value}"));
}

impl Listed {
    pub(super) fn of(inspected: &Inspected<'_>) -> Listed {
        let vm = inspected.found.vm.clone();
        let disks = vm.disks.into_iter().zip(&inspected.disks).map(|(named, disk)| ListedDisk {
            node: named.node,
            file: named.file.map(|file| file.name),
            size: Some(disk.opened.size).filter(|size| *size > 0).or(named.capacity),
            data: disk.data,
        });
        Listed {
            name: vm.name,
            file: inspected.inventory.shown(&inspected.found),
            running: inspected.sign_of_life.is_some(),
            guest: vm.guest_os,
            uuid: vm.uuid,
            cpus: vm.cpus,
            memory: vm.memory,
            firmware: vm.firmware.name().into(),
            disks: disks.collect(),
            nics: vm
                .nics
                .into_iter()
                .map(|nic| Nic { mac: nic.mac, network: nic.network })
                .collect(),
            snapshots: inspected.snapshots(),
            lost: inspected.lost.clone(),
            obstacles: inspected.obstacles.clone(),
        }
    }

    pub(super) fn print(&self) {
        let Listed { name, cpus, firmware, guest, .. } = self;
        let state = match (self.obstacles.is_empty(), self.running) {
            (false, _) => "cannot be imported",
            (true, true) => "running",
            (true, false) => "ready",
        };
        outln!("{name}: {state}");
        rows("file", [&self.file]);
        let memory = Size(self.memory);
        let guest = or_dash(Some(guest).filter(|guest| !guest.is_empty()));
        rows(
            "machine",
            (*cpus > 0).then(|| format!("CPUs: {cpus}, {memory}, {firmware}, {guest}")),
        );
        for ListedDisk { node, file, size, data } in &self.disks {
            let (size, file) = (or_dash(size.map(Size)), file.as_deref().unwrap_or("empty"));
            let data = (*data > 0).then(|| format!(", with up to {} of data", Size(*data)));
            rows(node, [format!("{file}, {size}{}", data.unwrap_or_default())]);
        }
        rows(
            "network",
            self.nics.iter().map(|nic| format!("{:?}, {}", nic.network, or_dash(nic.mac.as_ref()))),
        );
        rows("snapshot", &self.snapshots);
        rows("not kept", &self.lost);
        rows("obstacle", &self.obstacles);
    }
}

impl Card {
    fn of(nic: &lunfs_vmware::Nic, connection: &Connection) -> Card {
        let (bridge, tag) = match connection {
            Connection::Bridge { name, tag } => (Some(name.clone()), tag.map(u32::from)),
            Connection::Default => (Some("default".into()), None),
            Connection::Down => (None, None),
        };
        Card { network: nic.network.clone(), bridge, tag }
    }

    fn shown(&self) -> String {
        let place = match (self.bridge.as_deref(), self.tag) {
            (None, _) => "stays down".into(),
            (Some("default"), None) => "on the default network (see --bridge)".into(),
            (Some(bridge), None) => format!("on {bridge}"),
            (Some(bridge), Some(tag)) => format!("on {bridge}, VLAN {tag}"),
        };
        format!("{:?} {place}", self.network)
    }
}

impl Imported {
    /// What an import will give.
    pub(super) fn planned(import: &VmImport<'_>) -> Imported {
        let (vm, layout) = (&import.vm.found.vm, import.result());
        let can_finish = import.test.is_some() || import.vm.sign_of_life.is_none();
        Imported {
            name: vm.name.clone(),
            config: can_finish.then(|| encode(&layout.config)),
            disks: layout.disks.iter().map(encode).collect(),
            vmid: layout.vmid,
            cards: vm
                .nics
                .iter()
                .zip(&layout.connections)
                .map(|(nic, at)| Card::of(nic, at))
                .collect(),
            registered: false,
            next: Vec::new(),
            lost: import.lost(),
            transferred: 0,
            duration_ms: 0,
        }
    }

    /// Runs an import, and prints its warnings.
    pub(super) fn by_running(import: &VmImport<'_>) -> Result<Imported> {
        let began = Instant::now();
        let outcome = import.run()?;
        outcome.warnings.iter().for_each(|warning| errln!("{warning}"));
        let planned = Imported::planned(import);
        Ok(Imported {
            config: outcome.config.or(planned.config.clone()),
            registered: outcome.is_registered,
            next: outcome.next_steps,
            transferred: outcome.bytes,
            duration_ms: ms(began.elapsed()),
            ..planned
        })
    }

    pub(super) fn print(&self, heading: &str, with_next: bool) {
        outln!("{heading}");
        rows("disk", &self.disks);
        rows("network", self.cards.iter().map(Card::shown));
        rows("not kept", &self.lost);
        rows("next", self.next.iter().filter(|_| with_next));
    }
}
