//! The VMs that no record stands for, and all that hosts of 0.7.0 need.
//!
//! Each machine publishes a census on its volumes. It has the VMs that write no disk there, cannot
//! be read, or are in conflict with their records, since those may use files too. While a host of
//! 0.7.0 is mounted it has all VMs, and commands also take the locks of that version.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_client::failure::io_kind_of;
use lunfs_client::records::{self, Records};
use lunfs_client::wait::poll;
use lunfs_mover::plan::digest;
use lunfs_rules::census::{Census, KnownVm};
use lunfs_rules::ha::lock::Record;
use lunfs_rules::vm_record::{Phase, VmRecord};
use lunfs_sys::text::hex;

use super::registry::{Entry, Registry, Volume};
use crate::summary;
use crate::vm::{File, Role};

fn record_name(host: &str) -> String {
    records::name(host).unwrap_or_else(|_| format!("@{}", hex(host.as_bytes())))
}

/// The censuses of the other machines.
pub(crate) fn of_others(volume: &Volume) -> Result<Vec<Census>> {
    let Some(records) = Records::<Census>::find(&volume.mount)? else { return Ok(Vec::new()) };
    let others = records.names()?.into_iter().filter(|name| *name != record_name(&volume.host));
    others.map(|name| records.read(&name)).collect()
}

/// Whether a mounted host is not known to keep records. After an error, it may be of 0.7.0.
fn has_older_host(volume: &Volume) -> bool {
    let others = of_others(volume).unwrap_or_default();
    let is_current = |peer: &String| others.iter().any(|it| it.host == *peer && it.has_records);
    !volume.peers.iter().all(is_current)
}

/// Those of this machine's VMs that no record stands for.
pub(crate) fn without_records(own: &[KnownVm], entries: &[Entry]) -> Vec<KnownVm> {
    let stands_for = |entry: &Entry, vm: &KnownVm| {
        let record = &entry.record;
        // Proxmox VE lets several VMs have one UUID.
        let is_other = record.definition.is_empty() && record.vm.name != vm.name;
        let is_left_over = record.copies.contains(&entry.volume.host) && !vm.is_running;
        let is_revived = record.phase == Phase::Deleted && !is_left_over;
        let is_in_conflict = record.conflicts.contains(&entry.volume.host);
        record.vm.uuid == vm.uuid && !is_other && !is_revived && !is_in_conflict
    };
    let has_record = |vm: &&KnownVm| entries.iter().any(|entry| stands_for(entry, vm));
    own.iter().filter(|vm| !has_record(vm)).cloned().collect()
}

/// Stores this machine's census, unless that would change nothing.
pub(crate) fn publish(volume: &Volume, own: &[KnownVm], entries: &[Entry]) -> Result<()> {
    let vms = if has_older_host(volume) { own.into() } else { without_records(own, entries) };
    let new = Census { host: volume.host.clone(), vms, has_records: true };
    let name = record_name(&volume.host);
    let old = Records::<Census>::find(&volume.mount)?.map(|all| all.read(&name)).transpose();
    // A volume that is not used for VMs gets no `.lunfs`.
    let is_unused = own.is_empty() && entries.is_empty() && matches!(old, Ok(None));
    if volume.mount.is_read_only() || is_unused || matches!(&old, Ok(Some(old)) if *old == new) {
        return Ok(());
    }
    let records = Records::<Census>::create(&volume.mount)?;
    // Only for its contents: while it is gone, other machines take the disks of its VMs for unused.
    if old.is_err_and(|why| io_kind_of(&why).is_none()) {
        records.remove(&name)?;
    }
    records.update(&name, |stored| {
        stored.clone_from(&new);
        Ok(())
    })
}

/// Whether a record stands for a definition of its VM in the census of another machine.
fn stands_for_other(record: &VmRecord, vm: &KnownVm) -> bool {
    vm.disks.is_subset(&record.vm.disks) && (record.phase != Phase::Deleted || !vm.is_running)
}

/// Whether a host of 0.7.0, which notes nothing in records, has a definition of a VM.
pub fn is_on_older_host(volume: &Volume, uuid: &str) -> Result<bool> {
    let mut older = of_others(volume)?.into_iter().filter(|census| !census.has_records);
    Ok(older.any(|census| census.vms.iter().any(|vm| vm.uuid == uuid)))
}

/// The VMs of all machines.
pub struct Everyone {
    /// The records, also of VMs that are gone.
    pub entries: Vec<Entry>,
    /// The VMs of this machine that no record stands for.
    pub own: Vec<KnownVm>,
    /// The VMs in the censuses of the others, each with its host.
    pub others: Vec<(String, KnownVm)>,
    /// Why records of volumes that are up cannot be read.
    pub failures: Vec<String>,
}

impl Everyone {
    /// Reads the volumes that answer.
    pub fn read(registry: &Registry) -> Result<Everyone> {
        let (entries, mut failures) = registry.all()?;
        let mut own = without_records(&summary::own()?, &entries);
        own.iter_mut().for_each(summary::add_backing_files);
        let mut others = Vec::new();
        for volume in &registry.volumes {
            let all = of_others(volume).inspect_err(|why| failures.push(format!("{why:#}")));
            for Census { host, vms, .. } in all.unwrap_or_default() {
                others.extend(vms.into_iter().map(|vm| (host.clone(), vm)));
            }
        }
        let mut everyone = Everyone { entries, own, others: Vec::new(), failures };
        for (host, vm) in others {
            match everyone.entries.iter_mut().find(|entry| entry.record.vm.uuid == vm.uuid) {
                Some(Entry { record, .. }) if stands_for_other(record, &vm) => {
                    if record.is_abandoned() {
                        record.machine.clone_from(&host);
                    }
                    record.copies.insert(host);
                    record.vm.files.extend(vm.files);
                }
                _ => everyone.others.push((host, vm)),
            }
        }
        Ok(everyone)
    }

    /// The record of a VM.
    pub fn record(&self, uuid: &str) -> Option<&VmRecord> {
        self.entries.iter().map(|entry| &entry.record).find(|record| record.vm.uuid == uuid)
    }

    /// The VMs whose names and files are taken, except the one that has this UUID.
    pub fn except(&self, uuid: &str) -> Vec<KnownVm> {
        let is_other = |vm: &&KnownVm| uuid.is_empty() || vm.uuid != uuid;
        let live = self.entries.iter().filter(|entry| entry.record.is_live());
        let live = live.map(|entry| &entry.record.vm).chain(&self.own).filter(is_other);
        let with_host = |(host, vm): &(String, KnownVm)| KnownVm {
            name: format!("{} on {host}", vm.name),
            ..vm.clone()
        };
        live.cloned().chain(self.others.iter().map(with_host)).collect()
    }

    /// A VM that has this name or this UUID, unless it is the one that is being created with it.
    pub fn namesake(&self, name: &str, uuid: &str) -> Option<&KnownVm> {
        let is_new = |entry: &&Entry| {
            entry.record.phase == Phase::Unfinished && entry.record.vm.uuid == uuid
        };
        let live = self.entries.iter().filter(|entry| entry.record.is_live() && !is_new(entry));
        let mut all = Vec::from_iter(live.map(|entry| &entry.record.vm));
        all.extend(self.own.iter().chain(self.others.iter().map(|(_, vm)| vm)));
        all.into_iter().find(|vm| vm.name == name || !uuid.is_empty() && vm.uuid == uuid)
    }
}

/// Takes the locks under which 0.7.0 holds a guest still and takes its snapshots, if a host may be
/// of that version. They are on the volume of the VM's first disk.
pub(super) fn older_locks(
    registry: &Registry,
    uuid: &str,
    files: &[File],
    limit: Duration,
) -> Result<Vec<fs::File>> {
    let disks = files.iter().filter(|file| file.role == Role::Disk);
    let mut found = disks.filter_map(|disk| disk.on_volume().ok()?);
    let first = found.find(|disk| !disk.mount.is_read_only());
    let volume = first.and_then(|disk| registry.volumes.iter().find(|it| it.has(&disk.mount)));
    let Some(volume) = volume.filter(|volume| has_older_host(volume)) else {
        return Ok(Vec::new());
    };
    let busy = "a command on a machine with lunfs 0.7.0 works on it";
    let hash = digest(uuid);
    // In the order of 0.7.0.
    let records = Records::<Census>::create(&volume.mount)?;
    let snapshots = poll(limit, || records.try_lock(&hash[..2], false).transpose());
    let snapshots = snapshots.context(busy)??;
    let records = Records::<Record>::create(&volume.mount)?;
    let name = format!("still-{}", &hash[..3]);
    let still = poll(limit, || records.try_lock(&name, false).transpose()).context(busy)??;
    Ok(vec![still, snapshots])
}
