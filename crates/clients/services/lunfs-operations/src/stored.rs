//! A VM and its disks as backups, recovery points and snapshots store them
//! (docs/reference/format.md#backups).

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use lunfs_api::transfer::Traits;
use serde::{Deserialize, Serialize};

/// The definition of a domain.
pub const DEFINITION: &str = "/lunfs-backup/domain.xml";
/// The UEFI variables of a domain.
pub const NVRAM: &str = "/lunfs-backup/nvram";
/// The state of the TPM of a domain.
pub const TPM: &str = "/lunfs-backup/tpm";
/// The configuration of a VM of Proxmox VE.
pub const CONFIG: &str = "/lunfs-backup/qemu-server.conf";
/// The rules of its firewall.
pub const FIREWALL: &str = "/lunfs-backup/qemu-server.fw";

/// What a VM has besides its disks.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Definition {
    /// The name of a domain, or the ID of a VM of Proxmox VE.
    pub name: String,
    /// That ID.
    pub vmid: Option<u32>,
    /// The contents of its files, by their paths in a backup.
    pub files: BTreeMap<String, Vec<u8>>,
}

impl Definition {
    /// One of its files as text, if it has that.
    pub fn text(&self, path: &str) -> Result<Option<&str>> {
        let text = self.files.get(path).map(|bytes| std::str::from_utf8(bytes));
        text.transpose().with_context(|| format!("{path} is not in UTF-8"))
    }
}

/// A disk in a backup.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Stored {
    /// Its absolute path, also in the backup.
    pub path: String,
    /// The ID of the snapshot that was read.
    pub version: String,
    /// Bytes of a chunk.
    pub chunk: u64,
    /// Its serial.
    pub serial: String,
    /// It holds a guest's bytes, whatever they resemble.
    pub is_raw: bool,
    /// Its path in the definition of its domain, unless that names it otherwise. In a VM of
    /// Proxmox VE, the key of its drive.
    pub named: Option<String>,
    /// The MiB that its guest reads while it boots.
    pub boot_trace: Vec<u32>,
    /// Its lineage, by which its replicas accept the restored disk. 0.4.0 stores none.
    pub lineage: Option<String>,
    /// The attributes that a copy keeps. 0.4.0 stores none.
    pub traits: Option<Traits>,
    /// Its size. 0.4.0 stores none.
    pub size: Option<u64>,
    /// The hash of the list of its chunks, in hexadecimal. 0.4.0 stores none.
    pub order: Option<String>,
    /// The pool and the volume by which its domain names it.
    pub pooled: Option<(String, String)>,
    /// For a replica: the time of its snapshot, in seconds since 1970.
    pub as_of: Option<i64>,
    /// It is anchored.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_anchored: bool,
}

impl Stored {
    /// Only a disk that takes the place of the original may feed its replicas, and not a trial.
    pub fn lineage_for(&self, path: &str) -> Option<&str> {
        self.lineage.as_deref().filter(|_| lunfs_paths::series::is_same(path, &self.path))
    }
}
