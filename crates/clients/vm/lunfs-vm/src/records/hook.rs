//! What libvirt's hook refuses, and what it notes in the record of a domain.
//!
//! Invariant: a domain that has nothing to do with the volumes waits for none of them.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::Result;
use lunfs_client::failure::{refuse, require};
use lunfs_client::records;
use lunfs_client::terminal::out::errln;
use lunfs_rules::advice;
use lunfs_rules::census::KnownVm;
use lunfs_rules::vm_record::{Phase, Standing};

use super::census::Everyone;
use super::copies::{self, Moment};
use super::notes::{self, REFUSED, RESTORING};
use super::registry::{Entry, Registry};
use super::{owners, residence, upkeep};
use crate::attach::backing::is_on_volume;
use crate::libvirt::Domain;
use crate::summary;

/// The reason of a release before libvirt 10.5.
const UNKNOWN: &str = "-";

/// A domain that libvirt starts or has ended.
pub struct Subject<'x> {
    /// The volumes of this machine.
    pub registry: Registry,
    /// The domain.
    pub domain: Domain,
    xml: &'x str,
    vm: KnownVm,
}

/// A note that cannot be written must not keep a guest down.
fn warn(result: Result<impl Sized>) {
    if let Err(why) = result {
        errln!("{why:#}");
    }
}

impl<'x> Subject<'x> {
    /// The domain with this live definition. `None`: it has no disk on a volume, and no record.
    pub fn of(xml: &'x str) -> Result<Option<Subject<'x>>> {
        let vm = summary::of_xml(xml)?;
        if records::name(&vm.uuid).is_err()
            || summary::is_appliance(&vm)
            || !vm.disks.iter().any(|path| is_on_volume(path))
                && copies::origin(&vm.uuid)?.is_none()
        {
            return Ok(None);
        }
        let domain = Domain { name: vm.name.clone(), uuid: vm.uuid.clone() };
        Ok(Some(Subject { registry: Registry::open()?, domain, xml, vm }))
    }

    /// Notes that its start resumes a saved memory. Only that start may be refused: after a failure
    /// here, libvirt 11.3 deletes the memory and reports success.
    pub fn expect_restore(&self) -> Result<()> {
        notes::leave(RESTORING, &self.vm.uuid)
    }

    /// Notes that it migrates to this machine.
    pub fn expect_arrival(&self) {
        warn(copies::expect_arrival(&self.registry, &self.domain));
    }

    /// Fails if it must not start. HA has judged the definition of a workload. For any other, it
    /// returns the stored disks by which it has gone.
    pub fn admit(&self, is_workload: bool) -> Result<Option<BTreeSet<String>>> {
        let mut disks = None;
        notes::take(REFUSED, &self.vm.uuid)?;
        let is_restore = notes::take(RESTORING, &self.vm.uuid)?;
        if !is_workload {
            self.ensure_volumes_answer()?;
            let compared = copies::store(&self.registry, &self.domain)?;
            compared
                .iter()
                .try_for_each(|(entry, standing)| self.ensure_current(entry, *standing))?;
            disks = compared.map(|(entry, _)| entry.record.vm.disks);
            if let Some(entry) = self.registry.find(&self.vm.uuid)? {
                if is_restore {
                    self.ensure_memory_fits(&entry)?;
                }
                self.forget_arrival(&entry);
            }
        }
        self.claim_files(is_workload).map(|()| disks)
    }

    /// Fails if a failover or a rollback has come since [`Subject::admit`] has returned these
    /// disks. Each changes the record and then looks for exports, which exist by now.
    pub fn ensure_still_admitted(&self, disks: Option<&BTreeSet<String>>) -> Result<()> {
        let Some(Entry { record, .. }) = self.registry.find(&self.vm.uuid)? else { return Ok(()) };
        residence::ensure_here(&record)?;
        require!(
            disks.is_none_or(|then| *then == record.vm.disks),
            Busy,
            "{} has just got other disks; start it again",
            self.vm.name
        );
        Ok(())
    }

    fn ensure_volumes_answer(&self) -> Result<()> {
        for (mount, why) in &self.registry.down {
            let is_needed =
                self.vm.disks.iter().any(|path| Path::new(path).starts_with(&mount.point));
            require!(!is_needed, Failed, "{} is down: {why}", mount.point.display());
        }
        Ok(())
    }

    fn ensure_current(&self, entry: &Entry, standing: Standing) -> Result<()> {
        let name = &self.domain.name;
        let stored = &entry.record.vm.name;
        let add = advice!("lunfs vm add {}", stored);
        match standing {
            _ if entry.record.phase != Phase::Ready && standing != Standing::Edited => refuse!(
                NotFound,
                "{}, and its paths may belong to other VMs",
                copies::why_gone(name, &entry.record)
            ),
            Standing::Outdated if name != stored && self.domain.has_managed_save()? => refuse!(
                Invalid,
                "{name} is called {stored} now, and resumes its memory only after {back}",
                back = advice!("lunfs vm rename {} {}", stored, name)
            ),
            Standing::Outdated if name != stored => {
                refuse!(Invalid, "{name} is called {stored} now; {add} renames it here")
            }
            Standing::Outdated => {
                warn(notes::leave(REFUSED, &self.vm.uuid));
                refuse!(
                    Invalid,
                    "the definition of {name} on this machine is outdated, and may lack disks. The \
                     stored one replaces it within a minute, or at once with {add}"
                )
            }
            Standing::Conflict => refuse!(Invalid, "{}", copies::conflict(name)),
            _ => {}
        }
        let is_transient = self.domain.config()?.is_none();
        require!(
            !is_transient
                || entry.record.copies.is_empty()
                || self.vm.disks.is_superset(&entry.record.vm.disks),
            Invalid,
            "this XML lacks disks of {stored}; {add} defines it as it is stored"
        );
        require!(
            !entry.record.is_under_ha(),
            Invalid,
            "{name} is under HA, and starts only with the volume that has its workload. If that is \
             lost, run {take}",
            take = advice!("lunfs vm add --last-ran-here {}", name)
        );
        Ok(())
    }

    /// A value that differs after each change of its disks.
    fn stamp(&self) -> Result<String> {
        let mut stamp = String::new();
        for path in self.vm.disks.intersection(&self.vm.exclusive) {
            let Some(real) = owners::on_volume(path)? else { continue };
            let found = real.metadata()?;
            stamp += &format!("{}@{}.{:09} ", found.len(), found.mtime(), found.mtime_nsec());
        }
        Ok(stamp)
    }

    fn ensure_memory_fits(&self, Entry { volume, record }: &Entry) -> Result<()> {
        let now = self.stamp()?;
        // A file of `virsh save` may come from any machine.
        let fits = match self.domain.has_managed_save()? {
            true => match record.saved.get(&volume.host) {
                Some(then) => *then == now,
                // 0.7.0 has saved it.
                None => !record.has_run || record.machine == volume.host,
            },
            false => record.saved.is_empty() || record.saved.values().any(|then| *then == now),
        };
        require!(
            fits,
            Invalid,
            "the disks of {name} have changed since its memory was saved, so its guest would \
             corrupt them. Boot it instead: {discard}",
            name = self.domain.name,
            discard = self.domain.how_to_discard_save()
        );
        Ok(())
    }

    /// A migration to this machine may have ended without a hook.
    fn forget_arrival(&self, entry: &Entry) {
        if entry.record.arriving.as_ref() == Some(&entry.volume.host) {
            warn(self.registry.update(&self.vm.uuid, |entry| Ok(entry.record.arriving.take())));
        }
    }

    fn claim_files(&self, is_workload: bool) -> Result<()> {
        let files = owners::unclaimed(&self.vm)?;
        let mut contested = Vec::new();
        for real in &files {
            // A forgotten definition must not keep a workload from its failover.
            if !is_workload || owners::of(real)?.is_some() {
                contested.push(real.clone());
            }
        }
        if !contested.is_empty() {
            // Another domain of this machine may just have given one up, or have been undefined.
            drop(upkeep::publish(&self.registry));
            owners::ensure_free(&Everyone::read(&self.registry)?, &self.vm, &contested)?;
        }
        warn(files.iter().try_for_each(|real| owners::set(real, &self.vm.uuid)));
        Ok(())
    }

    /// Notes that its QEMU runs. The guest of a migration's destination does not yet.
    pub fn started(&self) -> Result<()> {
        let entry = self.registry.find(&self.vm.uuid)?;
        if entry.is_some_and(|entry| entry.record.arriving == Some(entry.volume.host)) {
            return Ok(());
        }
        copies::store_at(&self.registry, &self.domain, Moment::Started(self.xml)).map(drop)
    }

    /// Notes that its QEMU has ended, or has failed to start, for this reason.
    pub fn ended(&self, reason: &str) -> Result<()> {
        let Some(entry) = self.registry.find(&self.vm.uuid)? else { return Ok(()) };
        let has_arrived = entry.record.arriving.as_ref() == Some(&entry.volume.host);
        let has_run = match reason {
            "failed" => false,
            UNKNOWN => entry.is_own() && entry.record.vm.is_running,
            _ => entry.is_own() || has_arrived,
        };
        if has_run {
            warn(copies::store_at(&self.registry, &self.domain, Moment::Ended));
        }
        let mut stamp = None;
        if reason == "saved" || reason == UNKNOWN && has_run {
            stamp = Some(self.stamp()?);
        }
        let note = |Entry { volume, record }: &mut Entry| {
            let host = &volume.host;
            record.saved.extend(stamp.clone().map(|stamp| (host.clone(), stamp)));
            if record.arriving.take_if(|to| to == host).is_some() && has_run {
                record.note_running(host);
            }
            if record.machine != *host || record.phase != Phase::Ready {
                return Ok(());
            }
            match (record.arriving.take(), reason) {
                (Some(destination), "migrated" | UNKNOWN) => record.machine = destination,
                _ => {
                    record.should_run &= !has_run || record.is_under_ha();
                    // Its destination is of 0.7.0.
                    record.has_run &= reason != "migrated";
                    record.is_saved |= reason == "saved";
                    copies::summarise(record, None)?;
                }
            }
            Ok(())
        };
        self.registry.update(&self.vm.uuid, note).map(drop)
    }
}
