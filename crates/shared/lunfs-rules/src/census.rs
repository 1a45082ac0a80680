//! What machines know of each other's VMs (docs/reference/format.md).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::Stored;
use crate::vm_record::{Phase, VmRecord};

/// The VMs of one machine that no [`VmRecord`] stands for, or all while a host of 0.7.0 is mounted.
/// Each of its volumes has this record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Census {
    /// The name of its host.
    pub host: String,
    /// By name.
    pub vms: Vec<KnownVm>,
    /// The machine keeps records of VMs, which 0.7.0 does not.
    pub has_records: bool,
}

impl Stored for Census {
    const KIND: &str = "vms";
}

/// A VM as its manager on one machine has it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct KnownVm {
    /// The name of a domain, or `vm/ID`.
    pub name: String,
    /// Its name in Proxmox VE.
    pub title: Option<String>,
    /// Empty if it has none.
    pub uuid: String,
    /// It has a process on that machine.
    pub is_running: bool,
    /// Proxmox VE has it under its own HA.
    pub has_managers_ha: bool,
    /// How it reaches its disks on volumes. Empty if it has none there.
    pub attachments: BTreeSet<String>,
    /// What an administrator should change.
    pub remarks: Vec<String>,
    /// The paths of its files, now and at its next start.
    pub files: BTreeSet<String>,
    /// Those of them that are disks which it writes.
    pub disks: BTreeSet<String>,
    /// Those of them that no other VM may write: its state, and its unshareable disks.
    pub exclusive: BTreeSet<String>,
    /// Those of them whose headers may name further files.
    pub overlays: BTreeSet<String>,
    /// The storages of its disks that Proxmox VE does not have.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub missing_storages: BTreeSet<String>,
    /// Its definition cannot be read, so it may use any file.
    pub is_unreadable: bool,
}

/// All that one machine has learnt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Survey {
    /// Its own VMs.
    pub own: Vec<KnownVm>,
    /// The records of VMs, without their definitions, by the encoded mount point of their volume.
    pub records: Vec<(String, VmRecord)>,
    /// The censuses of other machines, by the encoded mount point of their volume.
    pub others: Vec<(String, Census)>,
    /// For the UUID of each VM that it would not start yet: the site that has not answered.
    pub waiting: BTreeMap<String, String>,
    /// The UUIDs of the records whose machines are not mounted.
    pub stranded: BTreeSet<String>,
    /// When it has read those, since 1970; 0 if it never has.
    pub read_ms: u64,
    /// Why some of this is missing.
    pub failures: Vec<String>,
}

impl Survey {
    /// The record of a VM, with the mount point of its volume.
    pub fn record(&self, uuid: &str) -> Option<&(String, VmRecord)> {
        self.records.iter().find(|(_, record)| record.vm.uuid == uuid)
    }

    /// The names of the VMs that use a disk, by its path and the UUID that it names.
    pub fn users_of(&self, path: &str, owner: Option<&str>) -> Vec<String> {
        let records = self.records.iter().map(|(_, record)| record);
        let recorded = records.filter(|it| it.phase != Phase::Deleted).map(|record| &record.vm);
        let published = self.others.iter().flat_map(|(_, census)| &census.vms);
        let others = self.own.iter().chain(published).filter(|vm| self.record(&vm.uuid).is_none());
        // In a pool or after a move, only the last part of its path stays.
        let file_name = path.rsplit('/').next();
        let mut names = BTreeSet::new();
        let mut is_owner_known = owner.is_none_or(|owner| self.record(owner).is_some());
        for vm in recorded.chain(others) {
            let is_owner = owner == Some(&vm.uuid);
            is_owner_known |= is_owner;
            let has_name = || vm.files.iter().any(|file| file.rsplit('/').next() == file_name);
            if vm.files.contains(path) || is_owner && has_name() {
                names.insert(vm.name.clone());
            }
        }
        if !is_owner_known {
            names.extend(owner.map(String::from));
        }
        names.into_iter().collect()
    }
}
