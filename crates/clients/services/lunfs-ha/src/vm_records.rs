//! Keeps the record of a VM in step with its workload, whose definition counts while it has one.

use anyhow::{Context, Error, Result};
use lunfs_client::failure::refuse;
use lunfs_rules::ha::cause::{Cause, Kind};
use lunfs_rules::ha::records::Wanted;
use lunfs_rules::ha::view::Availability;
use lunfs_rules::residence::HaSettings;
use lunfs_rules::vm_record::{Phase, Standing, VmRecord};
use lunfs_sys::now_ms;
use lunfs_vm::libvirt::Domain;
use lunfs_vm::records::{Entry, Registry, Volume, copies, residence};

use crate::site::Site;
use crate::table::Definition;
use crate::{markers, view};

fn site_of(volume: &Volume) -> Site {
    Site::for_records(volume.mount.point.clone())
}

fn set_definition(record: &mut VmRecord, xml: &str) -> Result<()> {
    if record.definition == xml {
        return Ok(());
    }
    let old = record.vm.clone();
    record.definition = xml.into();
    record.defined_ms = now_ms();
    copies::summarise(record, None)?;
    record.vm.is_running = old.is_running;
    if old.is_running {
        record.vm.files.extend(old.files);
    }
    Ok(())
}

/// Gives the VM of a workload a record with the definition and the setting of that.
pub fn follow(registry: &Registry, site: &Site, name: &str) -> Result<()> {
    let stored: Definition = site.read(name)?;
    let uuid = stored.uuid();
    if lunfs_client::records::name(&uuid).is_err() {
        return Ok(());
    }
    let volume = Some(site.lease()?.volume);
    if registry.find(&uuid)?.is_none() {
        let mut record = VmRecord { ha_volume: volume.clone(), ..VmRecord::default() };
        set_definition(&mut record, &stored.xml)?;
        let Some(home) = registry.home_for(&record.vm.disks)? else { return Ok(()) };
        registry.create(home, record)?;
    }
    // Under the lock of the record, which a removal from HA changes after the table.
    let follow = |Entry { record, .. }: &mut Entry| {
        let Some(workload) = site.table()?.workloads.remove(name) else { return Ok(()) };
        let stored: Definition = site.read(name)?;
        if stored.uuid() == uuid {
            set_definition(record, &stored.xml)?;
            record.phase = Phase::Ready;
            record.ha_volume.clone_from(&volume);
            record.should_run = workload.wanted == Wanted::Started;
            record.conflicts.clear();
            record.residence.awaits_ha = None;
        }
        Ok(())
    };
    registry.update(&uuid, follow).map(drop)
}

/// Notes that a VM has left HA, with this definition if that is known.
pub(crate) fn leave(registry: &Registry, uuid: &str, xml: Option<&str>) -> Result<()> {
    let leave = |Entry { volume, record }: &mut Entry| {
        xml.iter().try_for_each(|xml| set_definition(record, xml))?;
        record.ha_volume = None;
        record.should_run = record.vm.is_running;
        if record.is_abandoned() {
            record.move_to(&volume.host);
        }
        Ok(())
    };
    registry.update(uuid, leave).map(drop)
}

/// Follows all workloads of a volume, which hosts of 0.7.0 add and remove without a record.
fn follow_volume(registry: &Registry, volume: &Volume, errors: &mut Vec<Error>) -> Result<()> {
    let site = site_of(volume);
    let is_here = |entry: &Entry| entry.record.ha_volume.as_ref() == Some(&volume.identity);
    // In this order: a workload is in the table before its record says so.
    let mut marked = registry.all()?.0;
    marked.retain(is_here);
    let mut workloads = site.table()?.workloads;
    workloads.retain(|_, workload| workload.is_domain);
    if !workloads.is_empty() && view::is_copy(&site)? {
        return Ok(());
    }
    for (name, workload) in &workloads {
        // A damaged definition shows when its domain is to start.
        let stored: Definition = site.read_or_default(name)?;
        let uuid = stored.uuid();
        let is_own = |entry: &mut Entry| match uuid.is_empty() {
            true => entry.record.vm.name == *name,
            false => entry.record.vm.uuid == uuid,
        };
        let record = marked.extract_if(.., is_own).next().map(|entry| entry.record);
        let should_run = workload.wanted == Wanted::Started;
        let is_in_step = |it: VmRecord| it.definition == stored.xml && it.should_run == should_run;
        if !uuid.is_empty() && !record.is_some_and(is_in_step) {
            errors.extend(follow(registry, &site, name).context(name.clone()).err());
        }
    }
    let home = site.catalog()?.new_home.unwrap_or_default();
    for Entry { record, .. } in marked {
        if !home.knows(&record.vm.name) {
            errors.extend(leave(registry, &record.vm.uuid, None).err());
        }
    }
    Ok(())
}

/// Follows the workloads of all volumes. Returns the errors.
pub fn follow_all(registry: &Registry) -> Vec<Error> {
    let mut errors = Vec::new();
    for volume in registry.volumes.iter().filter(|volume| !volume.mount.is_read_only()) {
        let followed = follow_volume(registry, volume, &mut errors);
        errors.extend(followed.err());
    }
    errors
}

/// The volume that has a domain of this name as a workload, among those that answer.
pub fn site_with(registry: &Registry, name: &str) -> Result<Option<Site>> {
    for volume in registry.volumes.iter().filter(|volume| !volume.mount.is_read_only()) {
        let site = site_of(volume);
        let is_listed = site.table()?.workloads.get(name).is_some_and(|found| found.is_domain);
        if is_listed && !view::is_copy(&site)? {
            return Ok(Some(site));
        }
    }
    Ok(None)
}

/// The settings of a domain, if it is a workload.
pub fn settings(registry: &Registry, name: &str) -> Result<Option<HaSettings>> {
    let Some(site) = site_with(registry, name)? else { return Ok(None) };
    let Some(mut workload) = site.table()?.workloads.remove(name) else { return Ok(None) };
    // It may have the time of a patient stop.
    workload.switch(Wanted::Stopped);
    let needs = site.catalog()?.needs.remove(name).unwrap_or_default();
    Ok(Some(HaSettings {
        priority: workload.priority,
        attempts: workload.attempts,
        delay_ms: workload.delay_ms,
        stop_ms: workload.stop_ms,
        allows_unfenced: needs.allows_unfenced == Some(true),
        allows_local_state: needs.allows_local_state == Some(true),
    }))
}

/// Whether any machine has an agent that takes workloads.
pub fn has_agent(registry: &Registry) -> Result<bool> {
    for volume in registry.volumes.iter().filter(|volume| !volume.mount.is_read_only()) {
        let view = view::read_with(&site_of(volume), |_| false)?;
        if view.members().iter().any(|member| member.availability == Availability::Active) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Why a domain does not start at this site now, if so. Its hook reports an error.
pub(crate) fn site_obstacle(uuid: &str) -> Option<Cause> {
    let entry = Registry::open().ok()?.find(uuid).ok()??;
    Some(Cause::new(Kind::OtherSite, residence::obstacle(&entry)?))
}

/// Makes the hook know a domain whose record says that it is under HA, as on a machine that has no
/// agent. Corrects the record if it is not.
pub fn mark(registry: &Registry, uuid: &str) -> Result<()> {
    let Some(Entry { record, .. }) = registry.find(uuid)? else { return Ok(()) };
    if !record.is_under_ha() {
        return Ok(());
    }
    let domain = Domain { name: record.vm.name, uuid: uuid.into() };
    if let Some(site) = site_with(registry, &domain.name)?
        && site.stored_domain(&domain.name)?.has_uuid(uuid)
    {
        return markers::mark(&site, &domain);
    }
    follow_all(registry).pop().map_or(Ok(()), Err)
}

/// Gives this machine's libvirt the stored definition of a domain that is about to become a
/// workload, since HA takes what libvirt has.
pub fn fetch(registry: &Registry, name: &str) -> Result<()> {
    let compared = copies::store(registry, &Domain::named(name))?;
    let entry = match &compared {
        Some((_, Standing::Conflict)) => refuse!(Invalid, "{}", copies::conflict(name)),
        Some((_, Standing::Current | Standing::Edited)) => return Ok(()),
        None if !Domain::named(name).uuid.is_empty() => return Ok(()),
        _ => registry.named(name)?.filter(|entry| !entry.record.is_under_ha()),
    };
    match (entry, compared) {
        (Some(entry), _) => copies::fetch(registry, &entry).map(drop),
        (None, Some((entry, _))) if entry.record.vm.name != name || !entry.record.is_live() => {
            refuse!(NotFound, "{}", copies::why_gone(name, &entry.record))
        }
        (None, _) => Ok(()),
    }
}
