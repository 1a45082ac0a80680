//! Keeps this machine's libvirt and the records in step.
//!
//! Only `replace`, [`fetch`] and `make_room` call libvirt, so its hook can use the rest.
//!
//! Invariant: a copy, its origin and its record are compared by one process of a machine at a time.

use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use anyhow::{Context, Error, Result};
use lunfs_client::failure::{ErrorKind, failure_of, if_found, require};
use lunfs_client::local_files::{names_in, read_note};
use lunfs_client::records;
use lunfs_rules::advice;
use lunfs_rules::vm_record::{LocalCopy, Origin, Phase, Standing, VmRecord};
use lunfs_sys::now_ms;
use lunfs_sys::replace::Outlives;

use super::registry::{Entry, Registry};
use super::{notes, owners};
use crate::attach::attachment::lock_named;
use crate::libvirt::{self, Domain, Xml};
use crate::summary;

/// A file for the UUID of each copy, with its [`Origin`].
const ORIGINS: &str = "/var/lib/lunfs/vms";
/// For each UUID, the copy that the stored definition has replaced last.
const REPLACED: &str = "/var/lib/lunfs/vms/.replaced";

/// A record, and the standing of this machine's copy.
pub type Compared = Option<(Entry, Standing)>;

/// Why a copy is compared with its record.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Moment<'x> {
    /// Only libvirt's files tell what it does.
    Any,
    /// It is to replace the stored definition, whatever its standing.
    Taken,
    /// It has started with this live definition.
    Started(&'x str),
    /// Its guest has just ended here.
    Ended,
}

/// Only root may read these directories, but all the one above.
fn create_directory(path: &str) -> std::io::Result<()> {
    fs::create_dir_all(Path::new(ORIGINS).with_file_name(""))?;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
}

fn origin_file(uuid: &str) -> Result<PathBuf> {
    Ok(Path::new(ORIGINS).join(records::name(uuid)?))
}

/// What this machine has noted of a copy. A file that a crash has torn is no note.
pub(super) fn origin(uuid: &str) -> Result<Option<Origin>> {
    Ok(read_note(&origin_file(uuid)?)?.and_then(|text| serde_json::from_str(&text).ok()))
}

/// The UUIDs that have a note.
pub(super) fn noted() -> Result<Vec<String>> {
    Ok(names_in(ORIGINS, "")?.into_iter().filter(|name| records::name(name).is_ok()).collect())
}

/// Sets or removes the origin of a copy.
pub fn note(uuid: &str, new: Option<&Origin>) -> Result<()> {
    let path = origin_file(uuid)?;
    let written = match new {
        _ if origin(uuid)?.as_ref() == new => return Ok(()),
        Some(new) => {
            let text = serde_json::to_vec(new)?;
            let write = |()| lunfs_sys::replace::replace(&path, &text, Outlives::Boot);
            create_directory(ORIGINS).and_then(write).map(drop)
        }
        None => if_found(fs::remove_file(&path)).map(drop),
    };
    written.with_context(|| format!("cannot write to {ORIGINS}"))
}

/// Keeps the other processes of this machine from the copy of a VM.
pub(super) fn lock(uuid: &str) -> Result<fs::File> {
    lock_named(&format!("vm-{}", records::name(uuid)?))
}

/// Whether a change has failed only because its volume takes none.
pub(super) fn is_unwritable(error: &Error) -> bool {
    matches!(failure_of(error).kind, ErrorKind::NoSpace | ErrorKind::ReadOnly)
}

/// Gives a record the files of its definition, and of this live one.
pub fn summarise(record: &mut VmRecord, live: Option<&str>) -> Result<()> {
    record.vm = summary::of_domain(&record.definition, live)?;
    summary::add_backing_files(&mut record.vm);
    Ok(())
}

/// Compares a domain of this machine with its record, which it gets if it has none, and stores its
/// edit and its state. `None`: it writes no disk on a volume, or lacks one.
pub fn store(registry: &Registry, domain: &Domain) -> Result<Compared> {
    store_at(registry, domain, Moment::Any)
}

/// Makes a domain of this machine the stored definition.
pub fn take(registry: &Registry, domain: &Domain) -> Result<Compared> {
    store_at(registry, domain, Moment::Taken)
}

/// Like [`store`], for all domains. Returns the errors.
pub fn store_all(registry: &Registry) -> Vec<Error> {
    let store = |name: String| store(registry, &Domain::named(&name)).context(name).err();
    libvirt::defined()
        .map_or_else(|why| vec![why], |all| all.into_iter().filter_map(store).collect())
}

/// A domain as it is on this machine.
struct Seen<'x> {
    moment: Moment<'x>,
    /// `None`: it is transient.
    config: Option<String>,
    /// Its live definition, while its guest runs here.
    live: Option<String>,
    /// It has a process whose guest runs elsewhere, or may never run.
    is_in_transit: bool,
    has_managed_save: bool,
}

impl Seen<'_> {
    fn of<'x>(domain: &Domain, moment: Moment<'x>) -> Result<Seen<'x>> {
        let mut seen = Seen {
            moment,
            config: domain.config()?,
            live: None,
            is_in_transit: false,
            has_managed_save: domain.has_managed_save()?,
        };
        match moment {
            Moment::Started(live) => seen.live = Some(live.into()),
            Moment::Ended => {}
            Moment::Any | Moment::Taken => match domain.live()? {
                Some(status) if !Xml::parse(&status)?.is_in_transit() => seen.live = Some(status),
                _ => seen.is_in_transit = domain.is_running(),
            },
        }
        Ok(seen)
    }

    fn apply(&self, entry: &mut Entry, copy: &LocalCopy<'_>) -> Result<Standing> {
        let is_machine_up = entry.is_of_peer();
        let host = &entry.volume.host;
        let copy = &LocalCopy { host, ..*copy };
        let record = &mut entry.record;
        // A transient domain has its definition from its start, unless it has a better one.
        let is_only_definition = self.config.is_none()
            && matches!(self.moment, Moment::Started(_))
            && (record.is_transient || !record.is_live());
        let standing = match &self.config {
            _ if self.moment == Moment::Taken || is_only_definition => {
                record.define(copy);
                record.is_transient = self.config.is_none();
                Standing::Current
            }
            Some(_) => record.merge(copy, is_machine_up),
            None if record.phase == Phase::Ready => Standing::Current,
            None => Standing::Deleted,
        };
        if record.phase != Phase::Ready || standing == Standing::Conflict {
            return Ok(standing);
        }
        if self.live.is_some() {
            record.note_running(host);
        }
        if record.machine == *host && !self.is_in_transit && self.moment != Moment::Ended {
            summarise(record, self.live.as_deref())?;
            record.is_saved = self.has_managed_save && self.live.is_none();
        }
        Ok(standing)
    }
}

pub(super) fn store_at(
    registry: &Registry,
    domain: &Domain,
    moment: Moment<'_>,
) -> Result<Compared> {
    let uuid = &domain.uuid;
    if records::name(uuid).is_err() {
        return Ok(None);
    }
    let _alone = lock(uuid)?;
    let seen = Seen::of(domain, moment)?;
    let definition = match (&seen.config, &seen.live) {
        (Some(config), _) => config,
        (None, Some(live)) => Xml::parse(live)?.domain_text(),
        (None, None) => return Ok(None),
    };
    let vm = summary::of_xml(definition)?;
    if summary::is_appliance(&vm) {
        return Ok(None);
    }
    let old = registry.find(uuid)?;
    // Proxmox VE has a VM with its UUID.
    if old
        .as_ref()
        .is_some_and(|old| old.record.definition.is_empty() && old.record.phase == Phase::Ready)
    {
        return Ok(None);
    }
    let is_ready = old.as_ref().is_some_and(|old| old.record.phase == Phase::Ready);
    let home = if is_ready { None } else { registry.home_for(&vm.disks)? };
    let saved = domain.config_saved().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
    let origin = origin(uuid)?;
    let copy = LocalCopy {
        host: home.map_or("", |home| &home.host),
        definition,
        vm: &vm,
        saved_ms: saved.map_or_else(now_ms, lunfs_client::terminal::time::ms),
        origin: origin.as_ref(),
        has_run: seen.live.is_some() || moment == Moment::Ended,
        is_complete: home.is_some() && (moment == Moment::Taken || owners::is_complete(&vm)?),
    };
    let is_older =
        |old: &Entry| old.record.phase == Phase::Deleted && old.record.defined_ms < copy.saved_ms;
    if old.as_ref().is_some_and(is_older) && !copy.is_complete {
        // A user has defined it again, and its disks are yet to come, or are elsewhere.
        let forget = |Entry { volume, record }: &mut Entry| Ok(record.copies.remove(&volume.host));
        return registry.update(uuid, forget).map(|_| None);
    }
    let write = || {
        if let (Some(home), None, true) = (home, &old, copy.is_complete) {
            let mut record = VmRecord::default();
            record.define(&copy);
            record.is_transient = seen.config.is_none();
            registry.create(home, record)?;
        }
        registry.update(uuid, |entry| seen.apply(entry, &copy))
    };
    let (entry, standing) = match write() {
        Ok(Some(compared)) => compared,
        Ok(None) => return Ok(None),
        // Neither a start nor a deletion may depend on free space.
        Err(why) if is_unwritable(&why) && (moment != Moment::Taken || old.is_none()) => {
            return Ok(old.map(|old| {
                let standing = old.record.standing(&copy);
                (old, standing)
            }));
        }
        Err(why) => return Err(why),
    };
    let is_arriving = entry.record.arriving.as_ref() == Some(&entry.volume.host);
    if standing == Standing::Current && !entry.record.is_under_ha() && !is_arriving {
        // After the record. A crash in between leaves a copy that equals it; in the other order, an
        // edit would count as stored.
        let config = seen.config.as_deref().unwrap_or_default();
        note(uuid, Some(&entry.record.origin_of(&entry.volume.host, config)))?;
    }
    Ok(Some((entry, standing)))
}

/// Notes that a migration may replace a copy by that of its source, which may be outdated.
pub(super) fn expect_arrival(registry: &Registry, domain: &Domain) -> Result<()> {
    let standing = store(registry, domain)?.map(|(_, standing)| standing);
    let _alone = lock(&domain.uuid)?;
    let arrive = |Entry { volume, record }: &mut Entry| {
        record.arriving = Some(volume.host.clone());
        Ok(())
    };
    let Some((Entry { volume, record }, ())) = registry.update(&domain.uuid, arrive)? else {
        return Ok(());
    };
    if record.is_under_ha() {
        return Ok(());
    }
    let config = domain.config()?.unwrap_or_default();
    note(&domain.uuid, Some(&record.origin_at_arrival(&volume.host, &config, standing)))
}

/// Runs `change`, which makes libvirt rewrite a copy, so that nothing takes that for an edit.
fn rewrite(registry: &Registry, uuid: &str, change: impl FnOnce() -> Result<()>) -> Result<()> {
    let config = || Domain::with_uuid(uuid)?.map_or(Ok(None), |domain| domain.config());
    let before = config()?;
    let created_ms = registry.find(uuid)?.map(|entry| entry.record.created_ms);
    let alone = lock(uuid)?;
    let old = origin(uuid)?;
    // First: after a crash in between, the copy is outdated, whatever it has.
    note(uuid, Some(&Origin { created_ms, ..Origin::default() }))?;
    drop(alone);
    let changed = change();
    if changed.is_err() && config()? == before {
        note(uuid, old.as_ref())?;
    }
    changed
}

/// Removes the copy of a deleted VM, and renames that of a renamed one, if it has the name or the
/// UUID that a domain is to get.
pub(crate) fn make_room(registry: &Registry, wanted: &Domain) -> Result<()> {
    let namesake = Some(Domain::named(&wanted.name)).filter(|other| other.uuid != wanted.uuid);
    for other in namesake.into_iter().chain(Domain::with_uuid(&wanted.uuid)?) {
        let Some((entry, standing)) = store(registry, &other)? else { continue };
        let mut name = entry.record.vm.name;
        match standing {
            _ if other.is_running() => {}
            Standing::Deleted => other.undefine(true)?,
            Standing::Outdated if other.uuid != wanted.uuid && name != other.name => {
                // Two VMs may have swapped their names.
                if !Domain::named(&name).uuid.is_empty() {
                    name = format!("{name}-{}", other.uuid);
                }
                let renamed = Domain { name, ..other };
                rewrite(registry, &renamed.uuid, || renamed.take_name())?;
            }
            _ => {}
        }
    }
    Ok(())
}

/// Runs `define`, which gives libvirt a domain. A copy that has another name gets its own first.
/// The caller holds the VM's lock.
pub(crate) fn replace(
    registry: &Registry,
    domain: &Domain,
    define: impl FnOnce() -> Result<()>,
) -> Result<()> {
    make_room(registry, domain)?;
    rewrite(registry, &domain.uuid, || {
        if Domain::with_uuid(&domain.uuid)?.is_some_and(|old| old.name != domain.name) {
            domain.take_name()?;
        }
        define()
    })
}

/// Gives this machine's libvirt the stored definition.
pub fn fetch(registry: &Registry, Entry { volume, record }: &Entry) -> Result<Compared> {
    let domain = Domain { name: record.vm.name.clone(), uuid: record.vm.uuid.clone() };
    require!(
        !record.is_transient,
        Unsupported,
        "it was transient, so its record lacks its passwords: define it from your own XML"
    );
    if let Some(old) = Domain::with_uuid(&domain.uuid)?.map_or(Ok(None), |old| old.config())? {
        let path = Path::new(REPLACED).join(&domain.uuid).with_extension("xml");
        create_directory(REPLACED).and_then(|()| fs::write(path, old)).context(REPLACED)?;
    }
    replace(registry, &domain, || libvirt::define(&record.definition))?;
    // The timer must not start it after a later change.
    notes::take(notes::REFUSED, &domain.uuid)?;
    let alone = lock(&domain.uuid)?;
    let config = domain.config()?.context("libvirt has not kept its definition")?;
    note(&domain.uuid, Some(&record.origin_of(&volume.host, &config)))?;
    drop(alone);
    store(registry, &domain)
}

/// Why a copy that is in conflict cannot be used, and the cure.
pub fn conflict(name: &str) -> String {
    format!(
        "the definition of {name} on this machine does not descend from the stored one, and each \
         may have changes that the other lacks. {info} shows the disks of that. To keep it, run \
         `{undefine}`. To keep this one, run {add}",
        info = advice!("lunfs vm info {}", name),
        undefine = Domain::undefine_command(name),
        add = advice!("lunfs vm add --last-ran-here {}", name)
    )
}

/// Why the name of a copy is not that of a VM any more.
pub fn why_gone(name: &str, record: &VmRecord) -> String {
    match record.phase {
        Phase::Ready => format!("{name} is called {} now", record.vm.name),
        Phase::Unfinished => format!("the creation of {name} is unfinished"),
        Phase::Deleted => format!("{name} was deleted"),
    }
}
