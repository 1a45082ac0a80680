//! What this site asks and tells the others about where a VM lives (R57).
//!
//! Invariants:
//! - An answer counts only for the mounts of the [`Entry`], which was read before the question.
//! - Nothing here calls libvirt before a start, since its hook waits for that.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context, Error, Result};
use lunfs_api::transfer::RoleKind;
use lunfs_cli::replicate::Destination;
use lunfs_client::disk::Disk;
use lunfs_client::failure::refuse;
use lunfs_client::terminal::out::errln;
use lunfs_disks::expected::{self, Expectations, backup_of, replication_of};
use lunfs_ha::admin::workloads;
use lunfs_ha::vm_records;
use lunfs_mover::pairs;
use lunfs_mover::plan::digest;
use lunfs_mover::points::VmName;
use lunfs_rules::ha::records::Wanted;
use lunfs_rules::residence::{Residence, Route};
use lunfs_rules::vm_record::Phase;
use lunfs_sys::{locked, now_ms};
use lunfs_vm::records::{Entry, Registry, residence, upkeep};
use lunfs_vm::{existing, proxmox, survey};

use super::site::{Action, Event, News, Replica, Reply, Request, Site};
use crate::subjects::machine_name;

/// For each site that has just been silent, a file with the error.
const SILENT: &str = "/run/lunfs/silent-sites";
/// How long such a site is not asked again, so that not each of many VMs waits for it.
const SILENCE_KEPT: Duration = Duration::from_secs(20);
/// A site that fails faster than this is asked each time.
const WAIT_MIN: Duration = Duration::from_secs(3);
/// How long a site that does not answer is told of a deletion.
const TELLING_MAX_MS: u64 = 30 * 24 * 3_600_000;
/// With the greatest `--keep`, a question deletes no recovery point.
const ALL_POINTS: usize = 500;

/// The sites for which this process has waited in vain, each with the error.
static GIVEN_UP: Mutex<BTreeMap<String, String>> = Mutex::new(BTreeMap::new());

/// The record of a VM that exists. Proxmox VE lets several have one UUID.
pub(crate) fn entry_of(registry: &Registry, vm: &VmName) -> Result<Option<Entry>> {
    let found = registry.find(vm.uuid.as_deref().unwrap_or_default())?;
    let is_meant = |entry: &Entry| name_of(entry).identity() == vm.identity();
    Ok(found.filter(|entry| entry.record.phase == Phase::Ready && is_meant(entry)))
}

pub(super) fn name_of(Entry { record, .. }: &Entry) -> VmName {
    VmName { name: record.vm.name.clone(), uuid: Some(record.vm.uuid.clone()) }
}

/// The disks that a VM writes on the volumes. A missing one is left out.
pub(crate) fn disks_of(entry: &Entry) -> Result<Vec<Disk>> {
    let mut all = Vec::new();
    for path in &entry.record.vm.disks {
        if let Some(real) = existing(path.as_ref())?
            && let Some(disk) = Disk::named_if_mounted(&real)?
            && disk.find_history()?.is_some()
        {
            all.push(disk);
        }
    }
    Ok(all)
}

pub(crate) fn is_replica(disk: &Disk) -> Result<bool> {
    Ok(disk.history()?.role.is_some_and(|role| role.kind == RoleKind::Replica))
}

/// Whether a VM has disks, and all are replicas.
pub(super) fn has_only_replicas(entry: &Entry) -> Result<bool> {
    let disks = disks_of(entry)?;
    for disk in &disks {
        if !is_replica(disk)? {
            return Ok(false);
        }
    }
    Ok(!disks.is_empty())
}

/// Changes the residence in the record of a VM.
pub(crate) fn change(
    registry: &Registry,
    entry: &Entry,
    edit: impl Fn(&mut Residence),
) -> Result<()> {
    let edit = |now: &mut Entry| {
        edit(&mut now.record.residence);
        Ok(())
    };
    registry.update(&entry.record.vm.uuid, edit).map(drop)
}

/// This site, as another one names it to send to the volume or the pool of a disk.
pub(super) fn own_site(registry: &Registry, disk: &Disk) -> Result<Destination> {
    let volume = registry.volumes.iter().find(|volume| volume.has(&disk.mount));
    let mut hosts = vec![machine_name()];
    hosts.extend(volume.into_iter().flat_map(|volume| volume.peers.iter().cloned()));
    let dir = match lunfs_paths::pool::locate(&disk.entry())? {
        Some(located) => located.named.pool.path(Path::new("")),
        None => disk.mount.point.clone(),
    };
    Ok(Destination { hosts, dir: lunfs_sys::text::encode(dir).trim_end_matches('/').into() })
}

/// What identifies a directory of replicas at this site, one of which is this disk.
pub(super) fn place_of(registry: &Registry, disk: &Disk, dir: &str) -> String {
    let volume = registry.volumes.iter().find(|volume| volume.has(&disk.mount));
    volume.map(|volume| format!("{}:{dir}", volume.identity)).unwrap_or_default()
}

/// What this site says of a VM with these disks.
pub(super) fn news_of(
    registry: &Registry,
    entry: &Entry,
    disks: &[Disk],
    event: Event,
) -> Result<News> {
    let site = disks.first().map(|disk| own_site(registry, disk)).transpose()?;
    Ok(News {
        vm: name_of(entry),
        event,
        epoch: entry.record.residence.epoch,
        site: site.map(|site| site.to_string()).unwrap_or_default(),
    })
}

/// Sends news to a site, which 0.7.0 answers with the states of these replicas.
pub(super) fn ask(route: &Route, replicas: Vec<Replica>, news: News) -> Result<Reply> {
    let note = PathBuf::from(SILENT).join(digest(&route.to));
    let age =
        note.metadata().and_then(|found| found.modified()).ok().and_then(|at| at.elapsed().ok());
    if age.is_some_and(|age| age < SILENCE_KEPT) {
        locked(&GIVEN_UP).insert(route.to.clone(), fs::read_to_string(&note)?);
    }
    if let Some(why) = locked(&GIVEN_UP).get(&route.to) {
        refuse!(Failed, "{why}");
    }
    let destination: Destination = route.to.parse()?;
    let request = Request {
        dir: destination.dir.clone(),
        replicas,
        action: Action::State,
        kept: ALL_POINTS,
        is_vm: true,
        has_new_source: false,
        demotes_outdated: true,
        news: Some(news),
    };
    let began = Instant::now();
    let mut site = Site::for_questions(&destination, &route.ssh);
    let reply = site.states(&request);
    if let Err(why) = &reply
        && site.is_unreachable()
        && began.elapsed() > WAIT_MIN
    {
        locked(&GIVEN_UP).insert(route.to.clone(), format!("{why:#}"));
        // Without it, the next question only waits too.
        drop(fs::create_dir_all(SILENT).and_then(|()| fs::write(note, format!("{why:#}"))));
    }
    reply
}

/// Ends what this site does for a VM that has left it, but lets a running guest be.
fn stand_down(registry: &Registry, entry: &Entry, lists: &mut Expectations) -> Result<()> {
    let record = &entry.record;
    lists.forget_all(&backup_of(&record.vm, ""))?;
    if record.is_under_ha()
        && record.should_run
        && !entry.runs()
        && let Some(site) = vm_records::site_with(registry, &record.vm.name)?
    {
        workloads::switch(&site, &record.vm.name, Wanted::Stopped, false)?;
    }
    Ok(())
}

/// Notes that another site has a VM since this epoch.
pub(super) fn leave(registry: &Registry, entry: &Entry, site: &str, epoch: u64) -> Result<()> {
    let leave = |Entry { record, .. }: &mut Entry| {
        // It may have come back while an answer was on its way.
        if record.residence.epoch == entry.record.residence.epoch || !record.residence.is_here() {
            record.residence.leave(site, epoch);
        }
        Ok(record.residence.is_here())
    };
    let Some((ref entry, false)) = registry.update(&entry.record.vm.uuid, leave)? else {
        return Ok(());
    };
    // After a crash in between, `status` warns of what is still expected.
    let mut lists = Expectations::read();
    expected::warn(lists.forget_all(&replication_of(&entry.record.vm, "")));
    expected::warn(stand_down(registry, entry, &mut lists));
    // The timer shows it too.
    drop(survey::refresh(registry));
    Ok(())
}

/// Notes the answer of a site. Fails if that has the VM.
pub(super) fn hear(registry: &Registry, entry: &Entry, route: &Route, reply: &Reply) -> Result<()> {
    let Some(epoch) = reply.successor else {
        let mounts = &entry.volume.incarnations;
        return change(registry, entry, |residence| residence.confirm(route, mounts));
    };
    let mut record = entry.record.clone();
    record.residence.leave(&route.to, epoch);
    expected::warn(leave(registry, entry, &route.to, epoch));
    residence::ensure_here(&record)
}

/// Asks each site that could have taken a VM over unnoticed. Fails unless none has.
fn confirm(registry: &Registry, entry: &Entry) -> Result<()> {
    for route in residence::to_ask(entry) {
        let question = || {
            let disks = disks_of(entry)?;
            let mut replicas = Vec::new();
            for disk in &disks {
                if pairs::of(disk)?.is_some() {
                    replicas.push(Replica::of(disk)?);
                }
            }
            ask(route, replicas, news_of(registry, entry, &disks, Event::Lives)?)
        };
        let reply =
            question().with_context(|| residence::waiting_for(&entry.record.vm.name, &route.to))?;
        match hear(registry, entry, route, &reply) {
            // A full volume cannot store it, so the next start asks again.
            Err(why) if reply.successor.is_none() => errln!("{why:#}"),
            heard => heard?,
        }
    }
    Ok(())
}

/// Fails unless the VM with this UUID may start at this site.
pub fn admit(registry: &Registry, uuid: &str) -> Result<()> {
    let Some(entry) = registry.find(uuid)? else { return Ok(()) };
    residence::ensure_here(&entry.record)?;
    confirm(registry, &entry).inspect_err(|_| {
        expected::warn(residence::note_refusal(uuid));
        if !survey::known().waiting.contains_key(uuid) {
            // The timer shows it too.
            drop(survey::refresh(registry));
        }
    })
}

/// The same for the VM of Proxmox VE that has an image. Returns its UUID, if it has a record.
pub fn admit_owner_of(image: &Path) -> Result<Option<String>> {
    let Some(vm) = proxmox::owner_of(image)? else { return Ok(None) };
    let registry = &Registry::open()?;
    if entry_of(registry, &vm)?.is_some() {
        let uuid = vm.uuid.unwrap_or_default();
        return admit(registry, &uuid).map(|()| Some(uuid));
    }
    let real = existing(image)?.unwrap_or_default();
    match registry.down.iter().find(|(mount, _)| real.starts_with(&mount.point)) {
        Some((mount, why)) => refuse!(Failed, "{} is down: {why}", mount.point.display()),
        None => Ok(None),
    }
}

/// Tells the other sites that a VM was deleted.
fn tell_deletion(registry: &Registry, entry: &Entry) -> Result<()> {
    let is_late = now_ms().saturating_sub(entry.record.defined_ms) > TELLING_MAX_MS;
    for route in entry.record.residence.to_tell() {
        // A site that is down is told later.
        if ask(route, Vec::new(), news_of(registry, entry, &[], Event::Deleted)?).is_ok() || is_late
        {
            change(registry, entry, |residence| residence.end_replication(&route.to))?;
        }
    }
    Ok(())
}

/// The same for all such VMs. Returns the errors.
pub(super) fn tell_deletions(registry: &Registry) -> Vec<Error> {
    upkeep::for_each(registry, |entry| match entry.record.phase {
        Phase::Deleted => tell_deletion(registry, entry),
        _ => Ok(()),
    })
}

fn keep_up(registry: &Registry, entry: &Entry) -> Result<()> {
    let Entry { volume, record } = entry;
    if record.phase != Phase::Ready {
        return Ok(());
    }
    if !record.residence.is_here() {
        residence::resume(entry)?;
        return stand_down(registry, entry, &mut Expectations::read());
    }
    if !entry.runs() && !entry.is_of_peer() && has_only_replicas(entry)? {
        // 0.7.0 or a person has demoted them. A failover holds the lock until it has promoted them.
        return upkeep::if_idle(registry, entry, |now| match has_only_replicas(now)? {
            true => leave(registry, now, "", now.record.residence.epoch),
            false => Ok(()),
        });
    }
    if record.residence.standbys.is_empty() {
        return residence::resume(entry);
    }
    change(registry, entry, |it| it.vouch(&volume.incarnation, &volume.incarnations))?;
    // `status` shows that.
    confirm(registry, entry).unwrap_or_else(|why| errln!("{why:#}"));
    registry.find(&record.vm.uuid)?.map_or(Ok(()), |now| residence::resume(&now))
}

/// What the timer does. Returns the errors.
pub(crate) fn upkeep(registry: &Registry) -> Vec<Error> {
    let mut errors = upkeep::for_each(registry, |entry| keep_up(registry, entry));
    errors.extend(tell_deletions(registry));
    errors
}

/// Lets the VMs of this name wait no more for a site, or for any if `to` is empty, nor be sent back
/// there. Returns whether any has been.
pub fn end_replication(word: &str, to: &str) -> Result<bool> {
    let registry = Registry::open()?;
    let name = proxmox::name_for(word);
    let mut has_ended = false;
    for entry in registry.all()?.0.iter().filter(|entry| entry.record.vm.name == name) {
        has_ended |= entry.record.residence.to_tell().any(|it| to.is_empty() || it.to == to);
        change(&registry, entry, |residence| residence.end_replication(to))?;
    }
    if has_ended {
        // The timer shows it too.
        drop(survey::refresh(&registry));
    }
    Ok(has_ended)
}
