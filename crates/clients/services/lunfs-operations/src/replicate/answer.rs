//! What a site answers to the news of another about a VM, and notes in its own record (R57).

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{ErrorKind, failure_of, require};
use lunfs_mover::pairs;
use lunfs_mover::points::{self, VmName};
use lunfs_rules::disk_state::Operation;
use lunfs_rules::residence::has_left;
use lunfs_rules::vm_record::Phase;
use lunfs_sys::text::decode;
use lunfs_vm::libvirt::Domain;
use lunfs_vm::records::{Entry, Lock, Registry};
use lunfs_vm::{Attachment, File, LOCK_TIMEOUT, Role};

use super::lookup;
use super::site::{News, Request};
use super::sites::{self, entry_of};
use crate::vm_files::is_shared;

/// Takes the lock of a VM that has these disks here, or may get them.
pub fn lock(registry: &Registry, vm: &VmName, disks: &[Disk], limit: Duration) -> Result<Lock> {
    let Some(uuid) = vm.uuid.as_ref().filter(|it| lunfs_client::records::name(it).is_ok()) else {
        return Ok(Lock::default());
    };
    let file_of = |disk: &Disk| File::new(Role::Disk, Attachment::Direct(disk.shown()));
    Lock::of_domain(registry, uuid, &Vec::from_iter(disks.iter().map(file_of)), limit)
}

/// Fails if a volume is down, which may have the record that seems to be missing.
fn ensure_all_answer(registry: &Registry) -> Result<()> {
    let down = registry.failures().join("; ");
    require!(down.is_empty(), Failed, "cannot tell whether this site has the VM: {down}");
    Ok(())
}

/// The epoch since which a VM has left the sender, if it has. The caller holds its lock.
pub fn successor(
    registry: &Registry,
    request: &Request,
    news: &News,
    replicas: &[Disk],
) -> Result<Option<u64>> {
    let mut disks = Vec::new();
    for (replica, wanted) in replicas.iter().zip(&request.replicas) {
        let (Some(history), Some(claim)) = (replica.find_history()?, wanted.claim) else {
            continue;
        };
        let own = match history.role {
            None => Some(pairs::next_claim(replica)?),
            Some(_) if request.has_new_source => None,
            Some(_) => pairs::of(replica)?,
        };
        disks.extend(own.map(|own| (own, claim)));
    }
    let mut epoch = None;
    if let Some(entry) = registry.find(news.vm.uuid.as_deref().unwrap_or_default())?
        && sites::name_of(&entry).identity() == news.vm.identity()
    {
        let residence = &entry.record.residence;
        let was_in_use = match entry.record.phase {
            Phase::Ready => residence.is_here() && !sites::has_only_replicas(&entry)?,
            _ => residence.to_tell().next().is_some(),
        };
        if was_in_use {
            epoch = Some(residence.epoch);
        }
    }
    if disks.is_empty() && epoch.is_none() {
        ensure_all_answer(registry)?;
    }
    if !has_left(news.epoch, epoch, &disks) {
        return Ok(None);
    }
    Ok(Some(epoch.unwrap_or(0).max(news.epoch.saturating_add(1))))
}

/// Notes that the sender has a VM, if that has a later epoch there, or these of its disks are
/// outdated. Two volumes of one site share a record, which neither holds for.
pub fn follow(registry: &Registry, news: &News, outdated: &[Disk]) -> Result<()> {
    let Some(entry) = entry_of(registry, &news.vm)? else { return Ok(()) };
    let residence = &entry.record.residence;
    let mut has_left = news.epoch > residence.epoch;
    if !outdated.is_empty() {
        let own = Vec::from_iter(sites::disks_of(&entry)?.iter().map(Disk::shown));
        has_left |= outdated.iter().any(|disk| own.contains(&disk.shown()));
    }
    if has_left { sites::leave(registry, &entry, &news.site, news.epoch) } else { Ok(()) }
}

/// Whether a guest has a disk of a VM, or is about to.
fn is_in_use(entry: &Entry) -> Result<bool> {
    if entry.runs() && entry.is_of_peer() || Domain::named(&entry.record.vm.name).is_running() {
        return Ok(true);
    }
    for disk in sites::disks_of(entry)? {
        if is_shared(&disk)? || sites::is_replica(&disk)? {
            continue;
        }
        // A guest on vhost-user-blk holds its disk only from its first request on.
        match disk.check(Operation::Start).and_then(|()| disk.check(Operation::Rename)) {
            Err(why) if failure_of(&why).kind == ErrorKind::Busy => return Ok(true),
            checked => checked?,
        }
    }
    Ok(false)
}

/// Gives a VM up for a failover to the sender. Returns `false` instead if it is in use here.
pub fn give_way(registry: &Registry, news: &News) -> Result<bool> {
    let _lock = match lock(registry, &news.vm, &[], LOCK_TIMEOUT) {
        Err(why) if failure_of(&why).kind == ErrorKind::Busy => return Ok(false),
        locked => locked?,
    };
    let Some(entry) = entry_of(registry, &news.vm)? else {
        return ensure_all_answer(registry).map(|()| true);
    };
    if is_in_use(&entry)? {
        return Ok(false);
    }
    // A start makes its exports and then reads the record, so one sees the other.
    sites::change(registry, &entry, |residence| residence.leave(&news.site, news.epoch))?;
    if is_in_use(&entry)? {
        sites::change(registry, &entry, |residence| residence.clone_from(&entry.record.residence))?;
        return Ok(false);
    }
    sites::leave(registry, &entry, &news.site, news.epoch).map(|()| true)
}

/// Notes in the last points of a VM that the sender has deleted it. Its replicas stay.
pub fn note_deletion(registry: &Registry, request: &Request, news: &News) -> Result<()> {
    follow(registry, news, &[])?;
    for disk in lookup::disks_below(Some(Path::new(&decode(&request.dir))))? {
        if sites::is_replica(&disk)?
            && let Some(point) = points::at_head(&disk)?.filter(|point| point.is_of(&news.vm))
        {
            points::mark_deleted(&disk, point)?;
            lunfs_disks::expected::forget_replica(&disk);
        }
    }
    Ok(())
}
