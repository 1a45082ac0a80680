//! What a machine tells the others of its VMs (docs/reference/format.md).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::Stored;

/// The VMs of one machine. Each of its volumes has this record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Census {
    /// The name of its host.
    pub host: String,
    /// By name.
    pub vms: Vec<KnownVm>,
}

impl Stored for Census {
    const KIND: &str = "vms";
}

/// A VM as its manager on one machine has it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
    /// The records of other machines, by the encoded mount point of their volume.
    pub others: Vec<(String, Census)>,
    /// When it has read those, since 1970; 0 if it never has.
    pub read_ms: u64,
    /// Why some of this is missing.
    pub failures: Vec<String>,
}
