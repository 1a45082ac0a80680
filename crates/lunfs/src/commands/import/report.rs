//! The output of `lunfs import`.

use lunfs_api::record;
use lunfs_import::vm::inspect::Inspected;
use lunfs_import::vm::layout::Layout;
use lunfs_terminal::out::{or_dash, outln};
use lunfs_terminal::size::Size;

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
        /// Its network cards, in order.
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
    /// A network card of such a VM.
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
        /// The path of its domain or configuration; null while it still runs on VMware.
        pub config: Option<String>,
        /// The paths of its disks. They exist once `config` does.
        #[each("a path")]
        pub disks: Vec<String>,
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
            file: inspected.origins.sources.shown(&inspected.found.at),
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

impl Imported {
    pub(super) fn print(&self, state: &str, layout: &Layout) {
        outln!("{} {state}", self.name);
        rows("disk", &self.disks);
        rows("not kept", &self.lost);
        rows("next", [layout.next_step()]);
    }
}
