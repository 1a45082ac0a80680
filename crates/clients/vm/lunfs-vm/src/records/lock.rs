//! The one lock of a VM, beside its record. It keeps other commands out, and the VM on its machine.
//!
//! libvirt has no lock that keeps a domain from migrating. So the holder takes this one, and then
//! checks that libvirt has begun no migration. A migration begins, and then the hook of its
//! destination waits for this lock. Whichever comes second sees the other.
//!
//! A start does not wait for it, since libvirt answers no holder while its hook runs.

use std::fs;
use std::io::ErrorKind;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_client::failure::{io_kind_of, refuse};
use lunfs_client::records::Records;
use lunfs_client::wait::poll;
use lunfs_rules::vm_record::VmRecord;

use super::census;
use super::registry::{Registry, Volume};
use crate::libvirt::Xml;
use crate::manager::LOCK_TIMEOUT;
use crate::proxmox;
use crate::vm::{File, Role};

/// A lock that is held until this is dropped. Its mount is busy meanwhile.
#[derive(Default)]
pub struct Lock {
    own: Vec<fs::File>,
    /// That of the commands of Proxmox VE.
    of_manager: Option<fs::File>,
}

/// A full volume cannot create a lock, which then has no holder.
fn unless_full(locked: Result<Vec<fs::File>>) -> Result<Vec<fs::File>> {
    match locked {
        Err(why) if io_kind_of(&why) == Some(ErrorKind::StorageFull) => Ok(Vec::new()),
        locked => locked,
    }
}

/// The volume that has the record of a VM, or would get it.
fn home(registry: &Registry, uuid: &str, files: &[File]) -> Result<Option<Volume>> {
    if let Some(entry) = registry.find(uuid)? {
        return Ok(Some(entry.volume).filter(|volume| !volume.mount.is_read_only()));
    }
    let disks = files.iter().filter(|file| file.role == Role::Disk);
    let mut found = Vec::from_iter(disks.filter_map(|disk| disk.on_volume().ok()?));
    found.retain(|disk| !disk.mount.is_read_only());
    found.sort_by(|one, other| one.mount.point.cmp(&other.mount.point));
    let first = found.first();
    Ok(first.and_then(|disk| registry.volumes.iter().find(|it| it.has(&disk.mount))).cloned())
}

impl Lock {
    /// Takes the lock of a domain on this volume, unless another process has it.
    pub fn try_on(volume: &Volume, uuid: &str) -> Result<Option<Lock>> {
        let records = Records::<VmRecord>::create(&volume.mount)?;
        Ok(records.try_lock(uuid, false)?.map(|file| Lock { own: vec![file], of_manager: None }))
    }

    /// Waits for the lock of a domain with these files.
    pub fn of_domain(
        registry: &Registry,
        uuid: &str,
        files: &[File],
        limit: Duration,
    ) -> Result<Lock> {
        let attempt = || {
            let Some(volume) = home(registry, uuid, files)? else { return Ok(Some(Vec::new())) };
            let Some(Lock { own, .. }) = Lock::try_on(&volume, uuid)? else { return Ok(None) };
            // The last holder may have moved the record.
            match home(registry, uuid, files)? {
                Some(now) if !now.has(&volume.mount) => Ok(None),
                _ => anyhow::Ok(Some(own)),
            }
        };
        let Some(own) = poll(limit, || attempt().transpose()) else {
            refuse!(Busy, "another command, backup or replication holds its lock");
        };
        let mut all = unless_full(own)?;
        all.extend(unless_full(census::older_locks(registry, uuid, files, limit))?);
        Ok(Lock { own: all, of_manager: None })
    }

    /// Waits for the lock of a VM of Proxmox VE, and for that of its own commands.
    pub fn of_proxmox(name: &str) -> Result<Lock> {
        let (own, of_manager) = proxmox::lock(name)?;
        Ok(Lock { own: vec![own], of_manager: Some(of_manager) })
    }

    /// Lets the manager's commands in again, as long work must: they also stop the VM.
    pub fn admit_manager(&self) -> Result<()> {
        Ok(self.of_manager.iter().try_for_each(fs::File::unlock)?)
    }

    /// Two outputs, through which a child shares the locks that keep the VM from migrating.
    pub(crate) fn for_child(&self) -> Result<[Stdio; 2]> {
        let own = self.own.first().context("no volume has room for its lock")?;
        Ok([own.try_clone()?.into(), self.own.get(1).unwrap_or(own).try_clone()?.into()])
    }
}

/// Waits until no command works on a domain that is about to migrate to this machine.
pub fn wait_until_released(xml: &str) -> Result<()> {
    let xml = Xml::parse(xml)?;
    let locked = Lock::of_domain(&Registry::open()?, &xml.uuid(), &xml.files(), LOCK_TIMEOUT);
    locked.map(drop).context("its guest may be held still; repeat the migration")
}
