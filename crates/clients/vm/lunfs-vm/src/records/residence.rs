//! Why a VM may not start at this site, by the rules of `lunfs_rules::residence` (R57).

use anyhow::Result;
use lunfs_client::failure::refuse;
use lunfs_rules::advice;
use lunfs_rules::residence::Route;
use lunfs_rules::vm_record::{Phase, VmRecord};

use super::notes::{self, WAITING};
use super::registry::{Entry, Registry};
use crate::autostart::{Failures, LateVolume};
use crate::libvirt::{self, Domain};
use crate::proxmox;

/// Where a VM lives, unless that is here.
pub fn whereabouts(record: &VmRecord) -> Option<String> {
    let site = record.residence.elsewhere.as_ref()?;
    Some(format!("{} lives at the other site {site}", record.vm.name).trim_end().into())
}

/// Fails if a VM lives at another site.
pub fn ensure_here(record: &VmRecord) -> Result<()> {
    let Some(whereabouts) = whereabouts(record) else { return Ok(()) };
    refuse!(
        Invalid,
        "{whereabouts}, where `lunfs vm switch` returns it. Only if that site is lost, {failover} \
         takes it over from its replicas, or else {claim} with its outdated disks",
        failover = advice!("lunfs vm failover {}", record.vm.name),
        claim = advice!("lunfs vm claim --force {}", record.vm.name)
    )
}

/// The same by its UUID.
pub fn ensure_has_not_left(registry: &Registry, uuid: &str) -> Result<()> {
    registry.find(uuid)?.map_or(Ok(()), |entry| ensure_here(&entry.record))
}

/// The sites that this machine must ask before it starts a VM.
pub fn to_ask(Entry { volume, record }: &Entry) -> Vec<&Route> {
    if record.phase != Phase::Ready {
        return Vec::new();
    }
    record.residence.to_ask(&volume.incarnation)
}

/// Why a VM waits for a site, and the cure.
pub fn waiting_for(name: &str, site: &str) -> String {
    format!(
        "after an outage of this site, {name} waits until {site} confirms that it has not failed \
         over. If you know that, run {claim}",
        claim = advice!("lunfs vm claim {}", name)
    )
}

/// Why this machine would not start a VM now.
pub fn obstacle(entry: &Entry) -> Option<String> {
    let waiting = to_ask(entry).first().map(|route| waiting_for(&entry.record.vm.name, &route.to));
    whereabouts(&entry.record).or(waiting)
}

/// Notes that a start was refused for the lack of an answer.
pub fn note_refusal(uuid: &str) -> Result<()> {
    notes::leave(WAITING, uuid)
}

/// Repeats such a start once nothing is in its way, if the manager starts that VM at boot.
pub fn resume(entry: &Entry) -> Result<()> {
    let Entry { volume, record } = entry;
    if !to_ask(entry).is_empty() || !notes::take(WAITING, &record.vm.uuid)? {
        return Ok(());
    }
    if entry.runs() || !record.residence.is_here() {
        return Ok(());
    }
    if proxmox::vmid_in(&record.vm.name).is_some() {
        let volume = LateVolume { point: volume.mount.point.clone(), sockets: Vec::new() };
        return proxmox::autostart::start(&volume, true, &mut Failures::default());
    }
    if record.is_under_ha() {
        return Ok(());
    }
    libvirt::autostart::repeat(&Domain::named(&record.vm.name))
}
