//! Stores a workload, after all checks that could refuse it.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_client::failure::{refuse, require};
use lunfs_client::terminal::out::errln;
use lunfs_client::terminal::time;
use lunfs_rules::ha::lock::{Mode, Outcome};
use lunfs_rules::ha::records::{Needs, Wanted, Workload};
use lunfs_sys::text::{decode, encode};
use lunfs_vm::Role;
use lunfs_vm::libvirt::{Domain, Xml};
use lunfs_vm::records::Registry;

use crate::site::Site;
use crate::storage::{Storage, Volumes};
use crate::table::{self, Definition};
use crate::vm_records;
use crate::{domains, locks, markers, merge, mount_points, view};

const ATTEMPTS: u32 = 3;
const STOP_MS: u64 = 120_000;

/// A new workload, or a change of one. A setting that is `None` or empty stays as it is.
pub struct AddRequest<'a> {
    /// The name of the workload, and of its domain.
    pub name: &'a str,
    /// The words of a command. A new workload without any is a domain of this machine's libvirt.
    pub command: &'a [OsString],
    /// Higher ones start first.
    pub priority: Option<i32>,
    /// The bytes that a machine must have free.
    pub memory: Option<u64>,
    /// The failed starts in a row after which it stays down.
    pub attempts: Option<u32>,
    /// How long it may run after the lease has ended.
    pub delay: Option<Duration>,
    /// How long its shutdown may take.
    pub stop_timeout: Option<Duration>,
    /// A new workload that is not running stays down.
    pub is_stopped: bool,
    /// Directories on the further volumes that it needs; `none` only clears the list.
    pub needs: &'a [PathBuf],
    /// It may have devices that the volume's fence does not cover.
    pub allows_unfenced: bool,
    /// It may start on a machine that lacks its TPM or its UEFI variables.
    pub allows_local_state: bool,
    /// The definition in this machine's libvirt replaces the stored one.
    pub redefines: bool,
}

impl AddRequest<'_> {
    fn configure(&self, workload: &mut Workload) {
        workload.priority = self.priority.unwrap_or(workload.priority);
        workload.memory = self.memory.unwrap_or(workload.memory);
        workload.attempts = self.attempts.unwrap_or(workload.attempts);
        workload.delay_ms = self.delay.map_or(workload.delay_ms, time::ms);
        workload.stop_ms = self.stop_timeout.map_or(workload.stop_ms, time::ms);
    }
}

/// Adds a workload, or changes it.
pub fn add(site: &Site, request: &AddRequest<'_>) -> Result<()> {
    super::ensure_no_proxmox()?;
    view::ensure_no_copy(site)?;
    let name = request.name;
    let old = site.table()?.workloads.remove(name);
    ensure_not_moving(site, name)?;
    let is_domain = request.command.is_empty() && old.as_ref().is_none_or(|old| old.is_domain);
    if old.as_ref().is_some_and(|old| old.is_domain != is_domain) {
        refuse!(Exists, "{name} is a domain; remove it first to make it a command");
    }
    if !is_domain && old.is_none() {
        ensure_unique(site, name, None)?;
    }
    let known = site.catalog()?.needs.remove(name).filter(|_| old.is_some()).unwrap_or_default();
    let mut needs = declared(&known, request)?;
    let mut new = old.clone().unwrap_or(Workload {
        is_domain,
        wanted: if request.is_stopped { Wanted::Stopped } else { Wanted::Started },
        attempts: ATTEMPTS,
        stop_ms: STOP_MS,
        ..Workload::default()
    });
    request.configure(&mut new);
    // The table comes last: after a crash before it, the others are records that nothing reads.
    let domain = match is_domain {
        true => Some(add_domain(site, request, old.is_none(), &mut new, &mut needs)?),
        false => None,
    };
    if !request.command.is_empty() {
        let command = request.command.iter().map(encode).collect();
        site.replace(name, Definition { command, ..Definition::default() })?;
    }
    let volume = site.lease()?.volume;
    locks::reserve(site, &table::lock_of(name))?;
    site.change_catalog(|catalog| {
        catalog.volume = volume;
        Ok(catalog.needs.insert(name.into(), needs))
    })?;
    site.change_table(|table| {
        request.configure(table.workloads.entry(name.into()).or_insert(new));
        Ok(())
    })?;
    let Some(domain) = domain else { return Ok(()) };
    markers::mark(site, &domain)?;
    if let Err(why) = Registry::open().and_then(|all| vm_records::follow(&all, site, name)) {
        errln!("the record of {name} follows within a minute: {why:#}");
    }
    Ok(())
}

/// The mount point of the first disk of this machine's domain that is on a volume.
pub fn volume_of_domain(name: &str) -> Result<Option<PathBuf>> {
    let files = Xml::parse(&describe(name)?)?.files();
    for disk in files.iter().filter(|file| file.role == Role::Disk) {
        if let Some(found) = disk.on_volume()? {
            return mount_points::containing(&found.mount.point).map(Some);
        }
    }
    Ok(None)
}

pub(super) fn ensure_not_moving(site: &Site, name: &str) -> Result<()> {
    let home = site.catalog()?.new_home.unwrap_or_default();
    require!(
        !home.leaving.contains_key(name),
        Busy,
        "{name} is moving to {}; nothing was done",
        home.point
    );
    Ok(())
}

/// The known needs with those of the request. Each mount point gets the volume that it has now.
fn declared(known: &Needs, request: &AddRequest<'_>) -> Result<Needs> {
    let mut needs = known.clone();
    if !request.needs.is_empty() {
        needs.volumes.retain(|point, _| !known.declared.contains(point));
        let dirs = request.needs.iter().filter(|dir| *dir != Path::new("none"));
        needs.declared =
            dirs.map(|dir| Ok(encode(mount_points::containing(dir)?))).collect::<Result<_>>()?;
        needs.volumes.extend(needs.declared.iter().map(|point| (point.clone(), String::new())));
    }
    let mut volumes = Volumes::default();
    for (point, identity) in &mut needs.volumes {
        *identity = volumes.identity(Path::new(&decode(point))).unwrap_or(identity.clone());
    }
    needs.allows_unfenced = request.allows_unfenced.then_some(true).or(known.allows_unfenced);
    needs.allows_local_state =
        request.allows_local_state.then_some(true).or(known.allows_local_state);
    Ok(needs)
}

/// Fails if another workload on this machine's volumes has this name, or the UUID of this domain.
/// Both would start it.
pub(super) fn ensure_unique(site: &Site, name: &str, domain: Option<&Domain>) -> Result<()> {
    let own = site.lease()?.volume;
    for other in mount_points::writable()?.into_iter().map(Site::for_records) {
        let point = other.point.display();
        // A volume that is down must not block HA on the others, as one that is unmounted does not.
        let Some(lease) = other.lease().ok().filter(|lease| !lease.is_fenced) else {
            errln!("{point} is down, so its workloads are not compared with {name}");
            continue;
        };
        if other.catalog()?.volume != lease.volume && view::read(&other)?.is_copy() {
            continue;
        }
        let table = other.table()?;
        ensure_not_moving(&other, name)?;
        for (known, workload) in &table.workloads {
            let is_same = match domain.filter(|_| workload.is_domain) {
                _ if known == name => lease.volume != own,
                Some(domain) => has_uuid(domain, || other.read_or_default(known))?,
                None => false,
            };
            require!(
                !is_same,
                Exists,
                "the workload {known} of {point} has the name or the UUID of {name}, and both \
                 would start it; nothing was done"
            );
        }
    }
    Ok(())
}

/// Whether the definition that `read` returns has the UUID of a domain, if that is known.
fn has_uuid(domain: &Domain, read: impl FnOnce() -> Result<Definition>) -> Result<bool> {
    Ok(!domain.uuid.is_empty() && read()?.uuid() == domain.uuid)
}

/// The stored XML, or `None` if that of this machine's libvirt, which may be outdated, replaces it.
fn kept_xml(replaces: bool, read: impl FnOnce() -> Result<Definition>) -> Result<Option<String>> {
    if replaces {
        return Ok(None);
    }
    // The record may have been deleted after damage.
    Ok(Some(read()?.xml).filter(|xml| !xml.is_empty()))
}

/// Checks and stores the definition of a domain, and takes its lock if it runs here.
fn add_domain(
    site: &Site,
    request: &AddRequest<'_>,
    is_new: bool,
    workload: &mut Workload,
    needs: &mut Needs,
) -> Result<Domain> {
    let name = request.name;
    let kept = kept_xml(is_new || request.redefines, || site.read(name))?;
    let is_replaced = kept.is_none();
    let xml = kept.map_or_else(|| describe(name), Ok)?;
    let parsed = Xml::parse(&xml)?;
    let domain = Domain { name: name.into(), uuid: parsed.uuid() };
    let is_here = domain.is_running();
    let is_locked = !domains::tickets(site, &domain)?.is_empty();
    ensure_unique(site, &domain.name, Some(&domain))?;
    require!(
        !is_replaced || is_locked || locks::peek(site, &table::lock_of(name))?.is_free,
        Busy,
        "{name} runs already, under the lock of {}; nothing was done. Repeat this there",
        locks::holders(site, &table::lock_of(name))
    );
    *needs = needs_of(&domain, &parsed, needs)?;
    if is_replaced || needs.unfenced.is_empty() {
        needs.allows_unfenced.get_or_insert(false);
    }
    if let Some(device) = needs.unfenced.first().filter(|_| needs.allows_unfenced == Some(false)) {
        refuse!(
            Unsupported,
            "nothing fences {device}: after a failover, writes of the old machine may still reach \
             it. Nothing was done; move it to a volume, or add --unfenced-devices"
        );
    }
    if is_replaced || needs.state_at_risk().is_none() {
        needs.allows_local_state.get_or_insert(false);
    }
    if let Some(state) = needs.state_at_risk().filter(|_| is_replaced) {
        refuse!(
            Unsupported,
            "only this machine has {state}, so {name} would fail over with a new TPM or new UEFI \
             variables. Nothing was done; move that to a volume as docs/ha.md says, or add \
             --local-state"
        );
    }
    if is_new {
        workload.memory = request.memory.or(parsed.memory()).context("no memory")?;
        workload.wanted = if is_here { Wanted::Started } else { workload.wanted };
    }
    if is_replaced {
        merge::replace_stored(site, &domain, &xml)?;
    }
    // The lock comes before the table, or another machine would start a second copy.
    if is_here && !is_locked {
        let outcome =
            domains::claim(site, &domain, workload, Mode::Exclusive)?.ask_through_hold_off()?;
        if !matches!(outcome, Outcome::Granted(_)) {
            let holders = locks::holders(site, &table::lock_of(name));
            refuse!(
                Busy,
                "{name} runs here, but its lock is held by {holders}; end one of the two"
            );
        }
    }
    Ok(domain)
}

/// Reads the definition of a domain from this machine's libvirt.
fn describe(name: &str) -> Result<String> {
    let xml = Domain::named(name).portable_definition()?;
    require!(
        Xml::parse(&xml)?.name() == Some(name),
        Invalid,
        "{name} is not the name of its domain"
    );
    Ok(xml)
}

/// The volumes, files and devices of a domain. Warns of those that other machines may lack.
fn needs_of(domain: &Domain, xml: &Xml<'_>, known: &Needs) -> Result<Needs> {
    let mut storage = Storage::default();
    storage.add(xml);
    if let Some(status) = domain.status()?.filter(|_| domain.is_running()) {
        storage.add(&Xml::parse(&status)?);
    }
    xml.unnamed_backing_files().iter().for_each(|file| storage.add_file(file));
    for file in storage.outside() {
        errln!(
            "{file} is on no lunfs volume: {} starts only on machines that have it",
            domain.name
        );
    }
    Ok(storage.needs(known, &mut Volumes::default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unreadable() -> Result<Definition> {
        anyhow::bail!("Input/output error")
    }

    /// After a failed read, `ha add --priority` stored this machine's outdated disks.
    #[test]
    fn an_unreadable_definition_is_replaced_only_on_request() {
        kept_xml(false, unreadable).unwrap_err();
        assert_eq!(kept_xml(true, unreadable).unwrap(), None);
        assert_eq!(kept_xml(false, || Ok(Definition::default())).unwrap(), None);
    }

    #[test]
    fn an_unreadable_definition_may_have_any_uuid() {
        has_uuid(&Domain { name: "vm".into(), uuid: "1".into() }, unreadable).unwrap_err();
    }
}
