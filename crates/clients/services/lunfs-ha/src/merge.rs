//! Keeps the stored definition of a domain current, by the rules of `lunfs_rules::ha::definition`.
//! The guard, the hook and the agent all come here, one at a time. Only `define` calls libvirt.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_client::failure::{refuse, require};
use lunfs_client::local_files;
use lunfs_rules::advice;
use lunfs_rules::ha::definition::{Disks, Origin, Refusal, Sources, Version};
use lunfs_rules::ha::lock::{Entry, Record};
use lunfs_rules::vm_record;
use lunfs_sys::replace::{Outlives, replace};
use lunfs_vm::libvirt::{self, Domain, Xml};
use lunfs_vm::records::copies;

use crate::domain_lock::DomainLock;
use crate::site::Site;
use crate::snapshots;
use crate::storage::{Storage, Volumes};
use crate::table::{Definition, lock_of};
use crate::ticket::{Fact, Ticket};

/// A file for each domain, with the [`Origin`] of libvirt's config.
const ORIGINS: &str = "/var/lib/lunfs/definitions";
/// How long a revert may take, since one that fails leaves no sign.
const REVERT_MAX: Duration = Duration::from_secs(120);

/// What a machine knows about a domain, beside its config.
#[derive(Clone, Default)]
pub(crate) struct Seen<'s> {
    /// The ticket under which it runs or has run here.
    pub ticket: Option<&'s Ticket>,
    /// Its live definition.
    pub live: Option<&'s str>,
    /// It has not ended.
    pub is_running: bool,
    /// The new doubt about its disks. Without a ticket, the old one stays.
    pub doubt: Option<String>,
}

/// The origin of a domain's config, which no other thread or process changes meanwhile.
struct Local<'d> {
    domain: &'d Domain,
    config: Option<String>,
    _lock: DomainLock,
}

/// The file of a domain's origin.
pub(crate) fn origin_of(name: &str) -> PathBuf {
    Path::new(ORIGINS).join(name)
}

fn version(text: &str) -> Result<Version> {
    Ok(Xml::parse(text)?.version())
}

impl<'d> Local<'d> {
    fn lock(domain: &'d Domain) -> Result<Local<'d>> {
        let _lock = DomainLock::acquire(domain)?;
        Ok(Local { domain, config: domain.config()?, _lock })
    }

    /// `None`: nothing was noted, or a crash has torn the file.
    fn origin(&self, stored: &Version) -> Result<Option<Origin>> {
        let Some(text) = local_files::read_note(&origin_of(&self.domain.name))? else {
            return Ok(None);
        };
        // 0.4.0 has noted only the checksum of the stored definition.
        let is_old = text == format!("{:08x}", stored.sum);
        Ok(if is_old {
            Some(Origin::new(stored, stored))
        } else {
            serde_json::from_str(&text).ok()
        })
    }

    fn note(&self, origin: &Origin) -> Result<()> {
        if !origin.is_behind && !self.domain.uuid.is_empty() {
            // The record of its VM goes by this once the domain has left HA.
            let config = Some(origin.config);
            let noted = vm_record::Origin { stored: origin.stored, config, ..Default::default() };
            warn(&self.domain.name, copies::note(&self.domain.uuid, Some(&noted)));
        }
        let (path, text) = (origin_of(&self.domain.name), serde_json::to_string(origin)?);
        if fs::read_to_string(&path).is_ok_and(|old| old == text) {
            return Ok(());
        }
        let write = |()| replace(&path, text.as_bytes(), Outlives::Process).map(drop);
        fs::create_dir_all(ORIGINS)
            .and_then(write)
            .with_context(|| format!("cannot write to {ORIGINS}"))
    }

    /// Notes that the config was made from this stored definition, or the other way round.
    fn note_equal(&self, stored: &str) -> Result<()> {
        let config = self.config.as_deref().map(version).transpose()?.unwrap_or_default();
        self.note(&Origin::new(&version(stored)?, &config))
    }

    fn decide<R>(
        &self,
        stored: &str,
        live: Option<&Disks>,
        decide: impl FnOnce(Sources<'_>, Result<Option<Origin>>) -> Result<R>,
    ) -> Result<R> {
        let (stored, config) = (version(stored)?, self.config.as_deref().map(version).transpose()?);
        let sources = Sources { stored: &stored, config: config.as_ref(), live, is_running: false };
        decide(sources, self.origin(&stored))
    }

    /// Changes `stored`, and returns the origin to note.
    fn merge(&self, stored: &mut Definition, seen: &Seen<'_>) -> Result<Option<Origin>> {
        let is_running = seen.is_running;
        let live = seen.live.map(Xml::parse).transpose()?;
        let disks = live.as_ref().map(Xml::disks);
        let (merge, is_origin_read) =
            self.decide(&stored.xml, disks.as_ref(), |sources, origin| {
                let sources = Sources { is_running, ..sources };
                match origin {
                    Ok(origin) => Ok((sources.merge(origin.as_ref()), true)),
                    // The live disks are stored without it, since the guest is frozen until then.
                    Err(error) if live.is_some() => {
                        warn(&self.domain.name, Err(error));
                        Ok((sources.merge(None), false))
                    }
                    Err(error) => Err(error),
                }
            })?;
        if seen.ticket.is_some() {
            stored.doubt = seen.doubt.clone();
        }
        let Some(merge) = merge else { return Ok(None) };
        let config = self.config.as_deref().map(Xml::parse).transpose()?;
        let old = Xml::parse(&stored.xml)?;
        stored.xml = Xml::merged([Some(&old), config.as_ref(), live.as_ref()], &merge)?;
        let origin = Origin { stored: version(&stored.xml)?.sum, ..merge.origin };
        // An unread origin stays, since it may tell of an edit.
        Ok(is_origin_read.then_some(origin))
    }
}

/// Whether a revert is in progress. libvirt ends one by saving the snapshot and, within `settle`,
/// the config. It saves only the former for `snapshot-create --halt`, which its hook cannot tell
/// apart.
pub(crate) fn is_reverting(ticket: &Ticket, domain: &Domain, settle: Duration) -> bool {
    let Some(began) = ticket.noted(Fact::Reverting) else { return false };
    let is_settled = local_files::modified(domain.snapshots())
        .is_some_and(|at| at > began && at.elapsed().unwrap_or(settle) >= settle);
    let has_ended = is_settled || domain.config_saved().is_some_and(|at| at > began);
    !has_ended && began.elapsed().is_ok_and(|age| age < REVERT_MAX)
}

/// Logs the failure of a step that follows a durable definition, and must not keep its guest
/// frozen.
fn warn(name: &str, result: Result<()>) {
    if let Err(error) = result {
        tracing::warn!(
            event = "guard",
            name,
            error = format!("{error:#}"),
            "the definition is stored"
        );
    }
}

/// Whether a ticket may still speak for its domain.
fn is_current(site: &Site, name: &str, ticket: &Ticket, is_running: bool) -> Result<bool> {
    let record: Record = site.read(&lock_of(name))?;
    let is_own = |holder: &Entry| holder.id == ticket.id;
    Ok(match is_running {
        true => record.holders.iter().any(is_own) && !ticket.is(Fact::Released),
        // The destination of a migration knows better.
        false => record.holders.last().is_some_and(is_own),
    })
}

/// Stores what this machine knows. Without a ticket, the domain must not run elsewhere. Returns the
/// stored definition, which is empty if the domain is under HA no longer.
pub(crate) fn update(site: &Site, domain: &Domain, seen: &Seen<'_>) -> Result<Definition> {
    let local = Local::lock(domain)?;
    let name = &domain.name;
    let old: Definition = site.read(name)?;
    let may =
        seen.ticket.map_or(Ok(true), |ticket| is_current(site, name, ticket, seen.is_running))?;
    if old.xml.is_empty() || !domain.has_uuid(&old.uuid()) || !may {
        return Ok(old);
    }
    let mut new = old.clone();
    let mut origin = local.merge(&mut new, seen)?;
    if new != old {
        let merge = |stored: &mut Definition| Ok((local.merge(stored, seen)?, stored.clone()));
        (origin, new) = site.records()?.update(name, merge)?;
        warn(name, seen.ticket.map_or(Ok(()), |ticket| mirror(ticket, name, &old, &new)));
    }
    // After the record. A crash in between leaves an origin that counts as outdated; in the other
    // order, an edit would count as stored.
    warn(name, origin.map_or(Ok(()), |origin| local.note(&origin)));
    drop(local);
    warn(name, follow_memory(site, name, &old, &new));
    Ok(new)
}

/// Copies a change to the other volume of a domain whose records move. It has a ticket on each but
/// one origin, with which only the first of them would find an edit.
fn mirror(ticket: &Ticket, name: &str, old: &Definition, new: &Definition) -> Result<()> {
    let is_twin = |other: &Ticket| {
        (&other.order.target, &other.order.uuid) == (&ticket.order.target, &ticket.order.uuid)
            && other.order.volume != ticket.order.volume
            && other.is(Fact::Held)
            && !other.is(Fact::Superseded)
    };
    for twin in Ticket::all()?.into_iter().filter(is_twin) {
        let site = Site::for_records(twin.order.point());
        if site.read::<Definition>(name)? == *old && is_current(&site, name, &twin, true)? {
            site.replace(name, new.clone())?;
        }
    }
    Ok(())
}

/// Gives a workload the new memory of its domain, unless an administrator has set another amount.
fn follow_memory(site: &Site, name: &str, old: &Definition, new: &Definition) -> Result<()> {
    let [old, new] = [old, new].map(|definition| Xml::parse(&definition.xml).ok()?.memory());
    let Some((old, new)) = old.zip(new).filter(|(old, new)| old != new) else { return Ok(()) };
    site.change_table(|table| {
        if let Some(workload) = table.workloads.get_mut(name)
            && workload.memory == old
        {
            workload.memory = new;
        }
        Ok(())
    })
}

/// Stores what a domain needs with these definitions. It may wait for each of its volumes.
pub(crate) fn update_needs(site: &Site, name: &str, all: &[&str]) -> Result<()> {
    let mut storage = Storage::default();
    for text in all {
        storage.add(&Xml::parse(text)?);
    }
    let old = site.catalog()?.needs.remove(name).unwrap_or_default();
    let mut volumes = Volumes::default();
    if storage.needs(&old, &mut volumes) != old {
        site.change_catalog(|catalog| {
            let needs = catalog.needs.entry(name.into()).or_default();
            *needs = storage.needs(needs, &mut volumes);
            Ok(())
        })?;
    }
    Ok(())
}

/// Makes the other agents compare their definitions of stopped domains with the stored ones.
pub(crate) fn announce(site: &Site) -> Result<()> {
    site.change_catalog(|catalog| {
        catalog.revision += 1;
        Ok(())
    })
}

fn update_with_needs(site: &Site, domain: &Domain, seen: &Seen<'_>) -> Result<Definition> {
    let old: Definition = site.read(&domain.name)?;
    let new = update(site, domain, seen)?;
    if new.xml != old.xml {
        update_needs(site, &domain.name, &[&new.xml])?;
        announce(site)?;
    }
    Ok(new)
}

/// Stores an edit of a domain that runs nowhere. Returns the stored definition.
pub fn update_idle(site: &Site, domain: &Domain) -> Result<Definition> {
    update_with_needs(site, domain, &Seen::default())
}

/// Stores the last definition of a domain that has ended here, and the edits that have waited.
/// Without `live`, its disks were the stored ones.
pub(crate) fn update_ended(
    site: &Site,
    domain: &Domain,
    ticket: &Ticket,
    live: Option<&str>,
) -> Result<()> {
    let doubt = live.map(Xml::parse).transpose()?.and_then(|xml| xml.usage(false).doubt);
    let stored: Definition = site.read(&domain.name)?;
    let seen =
        Seen { ticket: Some(ticket), live: live.or(Some(&stored.xml)), is_running: false, doubt };
    update_with_needs(site, domain, &seen)?;
    // libvirt has no snapshots of a transient domain that has ended.
    if !stored.xml.is_empty()
        && domain.config()?.is_some()
        && is_current(site, &domain.name, ticket, false)?
    {
        warn(&domain.name, snapshots::store(site, domain).map(drop));
    }
    Ok(())
}

/// Replaces the stored definition by one of this machine's libvirt.
pub fn replace_stored(site: &Site, domain: &Domain, xml: &str) -> Result<()> {
    let name = &domain.name;
    require!(
        domain.has_uuid(&Xml::parse(xml)?.uuid()),
        Invalid,
        "that is not the definition of {name}"
    );
    let local = Local::lock(domain)?;
    site.replace(name, Definition { xml: xml.into(), ..Definition::default() })?;
    local.note_equal(xml)?;
    drop(local);
    let live = domain.status()?.filter(|_| domain.is_running());
    update(site, domain, &Seen { live: live.as_deref(), is_running: true, ..Seen::default() })
        .map(drop)
}

/// Gives this machine's libvirt the stored definition.
pub(crate) fn define(domain: &Domain, stored: &Definition) -> Result<()> {
    libvirt::define(&stored.xml)?;
    Local::lock(domain)?.note_equal(&stored.xml)
}

/// Whether this machine's config is to be replaced.
pub(crate) fn is_behind(domain: &Domain, stored: &Definition, is_running: bool) -> Result<bool> {
    Local::lock(domain)?.decide(&stored.xml, None, |sources, origin| {
        Ok(sources.is_behind(origin?.as_ref(), is_running))
    })
}

/// Makes no config of this machine count as an edit, since a migration may replace it.
pub(crate) fn forget(domain: &Domain) -> Result<()> {
    let _local = Local::lock(domain)?;
    let path = origin_of(&domain.name);
    match fs::remove_file(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("cannot remove {}", path.display())),
    }
}

/// Fails unless `starting` is the stored definition.
pub(crate) fn admit(domain: &Domain, stored: &Definition, starting: &Xml<'_>) -> Result<()> {
    let (name, disks) = (&domain.name, starting.disks());
    let admit =
        |sources: Sources<'_>, origin: Result<Option<Origin>>| Ok(sources.admit(origin?.as_ref()));
    let why = match Local::lock(domain)?.decide(&stored.xml, Some(&disks), admit)? {
        Ok(()) => return Ok(()),
        Err(Refusal::Disk(target)) => format!("has another disk as {target}"),
        Err(Refusal::Outdated) => "may be older".into(),
    };
    refuse!(
        Invalid,
        "{name} is under HA, and its definition on this machine {why} than the stored one; start \
         that with {start}, or replace it with {add}",
        start = advice!("lunfs ha start {}", name),
        add = advice!("lunfs ha add --redefine {}", name)
    )
}

#[cfg(test)]
mod tests {
    use lunfs_needs::test_needs;

    use super::*;

    fn xml(disk: &str, memory: u32) -> String {
        format!(
            "<domain><memory>{memory}</memory><devices><disk><source file='/m/{disk}'/>\
             <target dev='vda'/></disk></devices></domain>"
        )
    }

    /// An edited config counted as outdated, and the agent replaced it by the stored definition.
    #[test_needs(root)]
    fn an_unreadable_origin_discards_no_edit_and_holds_back_no_live_disk() {
        let domain = &Domain { name: "vm".into(), ..Domain::default() };
        let _lock = DomainLock::acquire(domain).unwrap();
        let local = Local { domain, config: Some(xml("old", 2)), _lock };
        let mut stored = Definition { xml: xml("old", 1), ..Definition::default() };
        fs::create_dir_all(origin_of("vm")).unwrap();
        assert!(local.merge(&mut stored, &Seen::default()).is_err());

        let live = xml("new", 1);
        let seen = Seen { live: Some(&live), is_running: true, ..Seen::default() };
        assert_eq!(local.merge(&mut stored, &seen).unwrap(), None);
        assert_eq!(stored.xml, live);

        fs::remove_dir(origin_of("vm")).unwrap();
        fs::write(origin_of("vm"), [0xff]).unwrap();
        assert_eq!(local.merge(&mut stored, &Seen::default()).unwrap(), None);
    }

    /// The config that a migration brings would have been stored as an edit.
    #[test_needs(root)]
    fn an_origin_that_cannot_be_removed_refuses_a_migration() {
        let domain = &Domain { name: "lunfs-test".into(), ..Domain::default() };
        forget(domain).unwrap();
        fs::create_dir_all(origin_of(&domain.name)).unwrap();
        assert!(forget(domain).is_err());
    }
}
