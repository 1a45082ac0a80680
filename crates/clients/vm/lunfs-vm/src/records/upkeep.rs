//! What each machine does for the records once a minute, and commands do before they rely on them.
//!
//! Invariants:
//! - The failure of one VM delays no other.
//! - Only the files of an unfinished record are deleted, under its lock, and only if they name it.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Error, Result};
use lunfs_client::disk::Disk;
use lunfs_client::records;
use lunfs_disks::delete::{self, Deletion};
use lunfs_disks::expected::{Expectations, backup_of, replication_of};
use lunfs_mover::plan::digest;
use lunfs_paths::resolve;
use lunfs_rules::census::KnownVm;
use lunfs_rules::vm_record::{Phase, Standing, VmRecord};
use lunfs_sys::now_ms;

use super::census::Everyone;
use super::lock::Lock;
use super::registry::{Entry, Registry};
use super::{copies, notes, owners};
use crate::attach::backing::is_on_volume;
use crate::libvirt::{self, Domain};
use crate::{proxmox, summary};

/// Runs `work` for each record. Returns the errors.
pub fn for_each(registry: &Registry, work: impl Fn(&Entry) -> Result<()>) -> Vec<Error> {
    let work = |entry: &Entry| work(entry).with_context(|| entry.record.vm.name.clone()).err();
    match registry.all() {
        Ok((mut entries, _)) => {
            entries.retain(|entry| !entry.volume.mount.is_read_only());
            entries.iter().filter_map(work).collect()
        }
        Err(why) => vec![why],
    }
}

/// Runs `work` on the current record under the VM's lock, unless a command has that.
pub fn if_idle(
    registry: &Registry,
    Entry { volume, record }: &Entry,
    work: impl FnOnce(&Entry) -> Result<()>,
) -> Result<()> {
    let Some(_alone) = Lock::try_on(volume, &record.vm.uuid)? else { return Ok(()) };
    let current = registry.find(&record.vm.uuid)?;
    current.filter(|now| now.volume.identity == volume.identity).map_or(Ok(()), |now| work(&now))
}

/// Stores what this machine knows of its VMs. It calls no manager. Returns the errors.
pub fn publish(registry: &Registry) -> Vec<Error> {
    let mut errors = copies::store_all(registry);
    let own = match summary::own() {
        Ok(own) => own,
        Err(why) => return vec![why],
    };
    for vm in own.iter().filter(|vm| proxmox::vmid_in(&vm.name).is_some()) {
        errors.extend(refer_to_proxmox(registry, vm).context(vm.name.clone()).err());
    }
    // A definition that cannot be read may be that of any VM.
    if own.iter().all(|vm| !vm.is_unreadable) {
        let is_gone = |uuid: &String| own.iter().all(|vm| vm.uuid != *uuid);
        errors.extend(for_each(registry, |entry| match is_gone(&entry.record.vm.uuid) {
            true => note_absence(registry, entry),
            false => Ok(()),
        }));
        let forget = |noted: Vec<String>| {
            noted.iter().filter(|uuid| is_gone(uuid)).try_for_each(|uuid| forget(registry, uuid))
        };
        errors.extend(copies::noted().and_then(forget).err());
    }
    errors.extend(claim_files(registry, &own).err());
    errors
}

fn refer_to_proxmox(registry: &Registry, vm: &KnownVm) -> Result<()> {
    if records::name(&vm.uuid).is_err() {
        return Ok(());
    }
    let Some(home) = registry.home_for(&vm.disks)? else { return Ok(()) };
    // It has the UUID of its original.
    if proxmox::tested_by(&vm.name)?.is_some() {
        return Ok(());
    }
    match registry.find(&vm.uuid)? {
        // Another VM has its UUID.
        Some(Entry { record, .. }) if record.vm.name != vm.name && record.is_live() => {
            return Ok(());
        }
        Some(_) => {}
        None => registry.create(home, VmRecord { vm: vm.clone(), ..VmRecord::default() })?,
    }
    let refer = |Entry { volume, record }: &mut Entry| {
        record.machine.clone_from(&volume.host);
        record.vm = vm.clone();
        record.phase = Phase::Ready;
        record.should_run = vm.is_running;
        record.residence.awaits_start &= !vm.is_running;
        Ok(())
    };
    registry.update(&vm.uuid, refer).map(drop)
}

/// Notes that this machine's manager does not have a VM, and removes a record that nothing needs.
fn note_absence(registry: &Registry, entry: &Entry) -> Result<()> {
    let Entry { volume, record } = entry;
    let uuid = &record.vm.uuid;
    if let Some(vmid) = proxmox::vmid_in(&record.vm.name) {
        let is_gone =
            record.phase == Phase::Deleted || entry.is_own() && proxmox::is_on_no_other_node(vmid)?;
        if !is_gone {
            return Ok(());
        }
        return if has_disks(record)? { registry.remove(entry) } else { retire(registry, entry) };
    }
    let host = &volume.host;
    let mut entry = entry.clone();
    if entry.is_own() || record.copies.contains(host) || record.conflicts.contains(host) {
        let _alone = copies::lock(uuid)?;
        if Domain::with_uuid(uuid)?.is_some() {
            return Ok(());
        }
        // A machine that was installed anew has no note, and has given up nothing.
        let was_undefined = copies::origin(uuid)?.is_some_and(|origin| origin.config.is_some());
        let note = |Entry { record, .. }: &mut Entry| {
            record.copies.remove(host);
            record.conflicts.remove(host);
            if record.machine == *host {
                record.vm.is_running = false;
                if was_undefined {
                    record.move_to("");
                }
            }
            Ok(())
        };
        let Some((noted, ())) = registry.update(uuid, note)? else { return Ok(()) };
        entry = noted;
    }
    if !entry.record.is_live() && entry.record.copies.is_empty() && !has_disks(&entry.record)? {
        if_idle(registry, &entry, |_| retire(registry, &entry))?;
    }
    Ok(())
}

/// Ends the record of a VM that is gone with its disks, once the other sites know that.
fn retire(registry: &Registry, entry: &Entry) -> Result<()> {
    let record = &entry.record;
    // Before its record goes: after a crash in between, nothing would end the expectations.
    let mut lists = Expectations::read();
    lists.forget_all(&backup_of(&record.vm, ""))?;
    lists.forget_all(&replication_of(&record.vm, ""))?;
    if record.residence.to_tell().next().is_none() {
        return registry.remove(entry);
    }
    let end = |now: &mut Entry| {
        if now.record == *record && record.phase != Phase::Deleted {
            now.record.delete(now_ms());
        }
        Ok(())
    };
    registry.update(&record.vm.uuid, end).map(drop)
}

/// Whether a VM still has a disk on the volumes.
fn has_disks(record: &VmRecord) -> Result<bool> {
    if record.phase == Phase::Deleted {
        return Ok(false);
    }
    for path in &record.vm.disks {
        if let Some(real) = owners::on_volume(path)?
            && owners::of(&real)?.is_none_or(|owner| owner == record.vm.uuid)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Removes the origin of a copy that is gone, unless a command may be about to define it.
fn forget(registry: &Registry, uuid: &str) -> Result<()> {
    let _alone = copies::lock(uuid)?;
    let is_replaced = copies::origin(uuid)?.is_some_and(|origin| origin.config.is_none());
    if Domain::with_uuid(uuid)?.is_some() || is_replaced && registry.find(uuid)?.is_some() {
        return Ok(());
    }
    copies::note(uuid, None)
}

/// Makes the files of this machine's VMs name them. A running VM has its files, whoever else does.
fn claim_files(registry: &Registry, own: &[KnownVm]) -> Result<()> {
    let everyone = Everyone::read(registry)?;
    let running = own.iter().filter(|vm| vm.is_running && !summary::is_appliance(vm));
    let mut results = Vec::from_iter(running.map(owners::take_disks_in_use));
    let is_own = |entry: &&Entry| entry.is_own() && entry.record.phase == Phase::Ready;
    let recorded = everyone.entries.iter().filter(is_own).map(|entry| &entry.record.vm);
    // Those without a record get one when their disks name no other VM.
    let others = everyone
        .own
        .iter()
        .filter(|vm| everyone.record(&vm.uuid).is_none() && !summary::is_appliance(vm));
    for vm in recorded.chain(others) {
        let claimed = owners::unclaimed(vm).and_then(|mut files| {
            if everyone.record(&vm.uuid).is_none() {
                files.retain(|real| matches!(owners::of(real), Ok(Some(_))));
            }
            owners::claim(&everyone, vm, &files)
        });
        results.push(claimed.with_context(|| vm.name.clone()));
    }
    results
        .into_iter()
        .filter(|result| !result.as_ref().is_err_and(copies::is_unwritable))
        .collect()
}

/// The name of a new file until it names its VM.
pub fn unfinished_name(uuid: &str, path: &str) -> String {
    format!(".{uuid}-{}", &digest(path)[..8])
}

/// Deletes a disk with its snapshots, or a plain file.
pub fn delete_file(path: &Path) -> Result<()> {
    if resolve::on_volume(path)?.is_some() && Disk::named(path)?.find_history()?.is_some() {
        return delete::disk(path, Deletion { if_no_snapshots: false, is_forced: false }).map(drop);
    }
    Ok(fs::remove_file(path)?)
}

/// Whether a file is in a directory that was made for the VM of this name, or for one that had the
/// name of the file.
pub fn has_own_directory(name: &str, file: &Path) -> bool {
    let dir = file.parent().and_then(Path::file_name).unwrap_or_default().to_string_lossy();
    dir == name || file.file_stem().is_some_and(|stem| *stem == *format!("{dir}-0"))
}

/// Removes the directories of deleted files that were their VM's own, and are empty now.
pub fn remove_own_directories(name: &str, files: &[PathBuf]) {
    let own = files.iter().filter(|file| has_own_directory(name, file));
    own.filter_map(|file| file.parent()).for_each(|dir| drop(fs::remove_dir(dir)));
}

/// Deletes the files of a VM whose creation has failed. The caller holds its lock.
pub fn discard(registry: &Registry, uuid: &str) -> Result<()> {
    let found = registry.find(uuid)?.filter(|entry| entry.record.phase == Phase::Unfinished);
    let Some(Entry { record, .. }) = found else { return Ok(()) };
    // Another machine has the volume of such a file.
    if !record.vm.exclusive.iter().all(|path| is_on_volume(path)) {
        return Ok(());
    }
    for path in &record.vm.exclusive {
        let draft = Path::new(path).with_file_name(unfinished_name(uuid, path));
        if draft.try_exists()? {
            delete_file(&draft)?;
        }
        if let Some(real) = owners::on_volume(path)?
            && owners::of(&real)?.as_deref() == Some(uuid)
        {
            delete_file(&real)?;
        }
    }
    let files = Vec::from_iter(record.vm.exclusive.iter().map(PathBuf::from));
    remove_own_directories(&record.vm.name, &files);
    // Last: after a crash in between, the record still leads to the files.
    let end = |entry: &mut Entry| {
        entry.record.delete(now_ms());
        Ok(())
    };
    registry.update(uuid, end).map(drop)
}

/// Discards the VMs whose creators have died. Returns the errors.
pub fn discard_unfinished(registry: &Registry) -> Vec<Error> {
    for_each(registry, |entry| match entry.record.phase {
        Phase::Unfinished => if_idle(registry, entry, |now| discard(registry, &now.record.vm.uuid)),
        _ => Ok(()),
    })
}

/// Moves each record whose home has no disk of its VM any more. Without `for_all`, it leaves out
/// the VMs of other mounted machines. Returns the errors.
pub fn follow_moves(registry: &Registry, for_all: bool) -> Vec<Error> {
    for_each(registry, |entry| {
        let disks = &entry.record.vm.disks;
        if entry.record.phase != Phase::Ready || entry.is_of_peer() && !for_all {
            return Ok(());
        }
        for path in disks {
            if registry.volume_with(path)?.is_some_and(|it| it.identity == entry.volume.identity) {
                return Ok(());
            }
        }
        let mut hosts = entry.record.copies.union(&entry.record.conflicts);
        let has_one_copy = hosts.all(|host| *host == entry.volume.host);
        match registry.home_for(disks)? {
            Some(home) => if_idle(registry, entry, |now| registry.rehome(now, home)),
            // It has left the volumes. An old copy on another machine would get a new record.
            None if has_one_copy
                && entry.is_own()
                && !disks.iter().any(|path| is_on_volume(path)) =>
            {
                registry.remove(entry)
            }
            None => Ok(()),
        }
    })
}

/// Replaces the outdated copies of this machine, and removes those of deleted VMs. Returns the
/// errors.
pub fn refresh_copies(registry: &Registry) -> Vec<Error> {
    let refresh = |name: &str| {
        let domain = Domain::named(name);
        let is_due = |compared: copies::Compared| {
            compared.filter(|(entry, standing)| match standing {
                Standing::Outdated if entry.record.vm.name == name => true,
                Standing::Outdated | Standing::Deleted => !domain.is_running(),
                _ => false,
            })
        };
        let Some((entry, _)) = is_due(copies::store(registry, &domain)?) else {
            return anyhow::Ok(());
        };
        let was_refused = notes::take(notes::REFUSED, &domain.uuid)?;
        if_idle(registry, &entry, |_| match is_due(copies::store(registry, &domain)?) {
            Some((_, Standing::Deleted)) => domain.undefine(true),
            Some((entry, _)) => copies::fetch(registry, &entry).map(drop),
            None => Ok(()),
        })?;
        if was_refused && entry.record.phase == Phase::Ready && !entry.record.vm.is_running {
            libvirt::autostart::repeat(&Domain::named(&entry.record.vm.name))?;
        }
        Ok(())
    };
    let refresh = |name: String| refresh(&name).context(name).err();
    match libvirt::defined() {
        Ok(all) => all.into_iter().filter_map(refresh).collect(),
        Err(why) => vec![why],
    }
}
