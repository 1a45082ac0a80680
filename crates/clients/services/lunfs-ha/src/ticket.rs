//! An order to the guard: a directory in `/run`, which outlives both its owner and the guard.
//!
//! The owner keeps the file `order` locked. Later facts are empty files, so a restarted guard finds
//! the same state.
//!
//! ```text
//!  filed --owner: in the record--> Held --guard: verified--> Running --guard--> Attached, Lost
//!    |            libvirt's hook: Released --> Ended, or Reverting until the next ticket has it
//!    `-------- the owner and the workload are gone: the guard releases and removes it
//! ```

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result};
use lunfs_client::local_files;
use lunfs_sys::text::{decode, encode};
use lunfs_vm::libvirt::Domain;
use serde::{Deserialize, Serialize};

use crate::cgroup::Cgroup;

/// The directory of the guard.
pub(crate) const DIRECTORY: &str = "/run/lunfs/guard";

/// What the guard acts on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    /// The processes of a cgroup.
    Cgroup(Cgroup),
    /// The QEMU of the libvirt domain with this name, once it exists.
    Domain(String),
    /// The VMs of Proxmox VE with disks in this directory. They have no lock, and are only killed.
    Proxmox(PathBuf),
}

/// The contents of a ticket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuardOrder {
    /// The encoded mount point.
    pub point: String,
    /// The identity of its volume.
    pub volume: String,
    /// The name of the lock.
    pub lock: String,
    /// How long the workload may run after the lease.
    pub delay_ms: u64,
    /// The workload.
    pub target: Target,
    /// The UUID of a domain; empty in the tickets of 0.4.0.
    #[serde(default)]
    pub uuid: String,
}

/// A fact about a ticket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fact {
    /// The record names it as a holder.
    Held,
    /// The guard has let its workload run.
    Running,
    /// The guard has found the domain's QEMU.
    Attached,
    /// Its guest has run here, so its live definition is the truth.
    Arrived,
    /// libvirt has released that QEMU, and its hook stores the last definition.
    Released,
    /// libvirt reverts the domain to a snapshot. The guard removes this one afterwards.
    Reverting,
    /// No QEMU will follow.
    Ended,
    /// The guard kills its workload.
    Lost,
    /// A ticket on another volume guards its domain, so the guard releases this one.
    Superseded,
}

/// A filed order. Its ID is that of its entry in the record.
#[derive(Clone, Debug)]
pub struct Ticket {
    /// The ID.
    pub id: u64,
    /// The order.
    pub order: GuardOrder,
}

/// Creates the directory of the guard.
pub(crate) fn create_directory() -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(DIRECTORY)
}

fn dir_of(id: u64) -> PathBuf {
    Path::new(DIRECTORY).join(format!("{id:016x}"))
}

impl GuardOrder {
    /// The mount point.
    pub fn point(&self) -> PathBuf {
        decode(&self.point).into()
    }

    /// The workload, if it is a domain.
    pub fn domain(&self) -> Option<Domain> {
        let Target::Domain(name) = &self.target else { return None };
        Some(Domain { name: name.clone(), uuid: self.uuid.clone() })
    }
}

impl Ticket {
    /// Files an order. It counts as owned until the returned file is closed.
    pub(crate) fn file(id: u64, order: GuardOrder) -> Result<(Ticket, File)> {
        let new = dir_of(id).with_extension("new");
        let write = || -> io::Result<File> {
            create_directory()?;
            fs::create_dir_all(&new)?;
            let mut file = File::create(new.join("order"))?;
            file.lock()?;
            file.write_all(&serde_json::to_vec(&order)?)?;
            fs::rename(&new, dir_of(id)).map(|()| file)
        };
        let owner = write().with_context(|| format!("cannot write to {DIRECTORY}"))?;
        Ok((Ticket { id, order }, owner))
    }

    /// The IDs of all tickets.
    pub(crate) fn ids() -> io::Result<Vec<u64>> {
        let entries = match fs::read_dir(DIRECTORY) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?.collect::<io::Result<Vec<_>>>()?,
        };
        let id = |entry: &fs::DirEntry| u64::from_str_radix(entry.file_name().to_str()?, 16).ok();
        Ok(entries.iter().filter_map(id).collect())
    }

    /// Reads a ticket, unless it is gone or is not of a version that this one knows.
    pub(crate) fn read(id: u64) -> Result<Option<Ticket>> {
        let text = local_files::read_note(&dir_of(id).join("order"))?;
        let order = text.and_then(|text| serde_json::from_str(&text).ok());
        Ok(order.map(|order| Ticket { id, order }))
    }

    /// The tickets of this machine.
    pub(crate) fn all() -> Result<Vec<Ticket>> {
        Ticket::ids()?.into_iter().filter_map(|id| Ticket::read(id).transpose()).collect()
    }

    /// The tickets of a mount point.
    pub fn all_of(point: &Path) -> Result<Vec<Ticket>> {
        let point = encode(point);
        Ok(Ticket::all()?.into_iter().filter(|ticket| ticket.order.point == point).collect())
    }

    /// Whether a fact has been noted.
    pub fn is(&self, fact: Fact) -> bool {
        self.path(fact).exists()
    }

    /// Notes a fact.
    pub(crate) fn note(&self, fact: Fact) -> io::Result<()> {
        File::create(self.path(fact)).map(drop)
    }

    /// When a fact was noted.
    pub(crate) fn noted(&self, fact: Fact) -> Option<SystemTime> {
        local_files::modified(self.path(fact))
    }

    /// Takes a fact back.
    pub(crate) fn retract(&self, fact: Fact) {
        drop(fs::remove_file(self.path(fact)));
    }

    /// A further file that ends with it.
    pub(crate) fn attachment(&self, name: &str) -> PathBuf {
        dir_of(self.id).join(name)
    }

    /// The encoded mount points of the further volumes that the guard is to watch.
    pub(crate) fn declared(&self) -> BTreeSet<String> {
        let text = fs::read(self.attachment("volumes")).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    /// Sets the further volumes that the guard is to watch.
    pub(crate) fn declare(&self, points: &BTreeSet<String>) -> io::Result<()> {
        match *points == self.declared() {
            true => Ok(()),
            false => fs::write(self.attachment("volumes"), serde_json::to_vec(points)?),
        }
    }

    /// Whether its owner still runs. An error counts as that.
    pub(crate) fn is_owned(&self) -> bool {
        match File::open(dir_of(self.id).join("order")) {
            Ok(file) => file.try_lock_shared().is_err(),
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        }
    }

    /// Removes it with its cgroup. Its workload must have ended.
    pub(crate) fn remove(&self) {
        if let Target::Cgroup(cgroup) = &self.order.target {
            cgroup.remove();
        }
        let old = dir_of(self.id).with_extension("old");
        // The owner and the guard may both try.
        drop(fs::rename(dir_of(self.id), &old).and_then(|()| fs::remove_dir_all(old)));
    }

    fn path(&self, fact: Fact) -> PathBuf {
        self.attachment(&format!("{fact:?}").to_lowercase())
    }
}

#[cfg(test)]
mod tests {
    use lunfs_needs::test_needs;

    use super::*;

    /// The guard took such a ticket for released, and left its entry in the lock for good.
    #[test_needs(root)]
    fn an_unreadable_ticket_is_not_gone() {
        assert!(Ticket::read(1).unwrap().is_none());
        fs::create_dir_all(dir_of(1).join("order")).unwrap();
        assert!(Ticket::read(1).is_err() && Ticket::all().is_err());
    }
}
