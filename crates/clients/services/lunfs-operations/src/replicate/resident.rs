//! The record of a VM that is being sent: what its points carry of that, and what answers change.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use lunfs_api::watchlist::Subject;
use lunfs_cli::env_file;
use lunfs_cli::replicate::{Destination, Link};
use lunfs_client::terminal::time;
use lunfs_disks::expected::{Expectations, backup_of, replication_of};
use lunfs_ha::vm_records;
use lunfs_mover::points::{self, VmName};
use lunfs_rules::residence::{HaSettings, Route, SentRecord};
use lunfs_vm::manager_of;
use lunfs_vm::records::{Entry, Registry};

use super::site::{Event, News, Reply};
use super::sites;
use crate::saved_vm::SavedVm;
use crate::source::Source;
use crate::vm_files::identity_of;

/// How subjects are sent.
#[derive(Clone, Copy)]
pub struct Policy<'a> {
    /// The other site.
    pub destination: &'a Destination,
    /// The way there, and what it keeps.
    pub link: &'a Link,
    /// The snapshots that each original keeps.
    pub kept_here: usize,
    /// The age above which a replica is overdue.
    pub age_max: Option<Duration>,
    /// Other disks have replaced the originals.
    pub has_new_source: bool,
    /// The disks will become replicas, and those of the other site take their place.
    pub is_switch: bool,
    /// No user has named the other site: the VMs have come from there.
    pub is_back: bool,
    /// Leave a subject alone if one of its disks needs a whole copy.
    pub sends_only_changes: bool,
}

impl Policy<'_> {
    /// The way to the other site, whose directory is this place. `None`: it is this machine.
    fn route(&self, place: &str) -> Option<Route> {
        self.destination.hosts.first()?;
        let Link { keep, ssh, rate } = self.link;
        let to = self.destination.to_string();
        Some(Route { to, place: place.into(), ssh: ssh.clone(), keep: *keep, rate: rate.limit })
    }
}

/// A VM with a record, which was read before any request.
pub struct Resident {
    registry: Registry,
    entry: Entry,
    /// What each request for states says of it.
    pub news: News,
}

impl Resident {
    /// `None`: these disks have no VM, or that has no record.
    pub fn of(source: &Source) -> Result<Option<Resident>> {
        let Some(vm) = &source.vm else { return Ok(None) };
        let registry = Registry::open()?;
        let name = VmName { name: vm.name.clone(), uuid: vm.uuid.clone() };
        let Some(entry) = sites::entry_of(&registry, &name)? else { return Ok(None) };
        let news = sites::news_of(&registry, &entry, &source.disks, Event::Lives)?;
        Ok(Some(Resident { registry, entry, news }))
    }

    /// Notes the answer of the other site. Fails if that has the VM.
    pub fn hear(&self, policy: Policy<'_>, reply: &Reply) -> Result<()> {
        let Resident { registry, entry, .. } = self;
        let Some(route) = policy.route(&reply.place) else { return Ok(()) };
        sites::hear(registry, entry, &route, reply)?;
        let back = entry.record.residence.back.as_ref().filter(|back| back.is_like(&route));
        let Some(back) = back else { return Ok(()) };
        if policy.is_back || policy.is_switch {
            return Ok(());
        }
        // The settings of a user take the place of those that have come with the VM.
        let has_timer = Path::new(env_file::REPLICATE).try_exists()?;
        let next = if has_timer { None } else { Some(route.clone()) };
        if back.to != route.to {
            Expectations::read().forget_all(&replication_of(&entry.record.vm, &back.to))?;
        }
        sites::change(registry, entry, |residence| residence.back.clone_from(&next))
    }

    /// Notes that a switch has demoted its disks.
    pub fn leave(&self, to: &Destination) -> Result<()> {
        let epoch = self.news.epoch.saturating_add(1);
        sites::change(&self.registry, &self.entry, |it| it.leave(&to.to_string(), epoch))
    }

    /// Whether it was running at its last point, and its machine has gone since. An orderly
    /// shutdown of that stops its guests as a user would.
    fn has_stopped_with_its_machine(&self, source: &Source) -> Result<bool> {
        let first = &source.disks[0];
        if self.entry.is_own() || self.entry.is_of_peer() || self.entry.record.machine.is_empty() {
            return Ok(false);
        }
        let Some(last) = points::last(first)? else { return Ok(false) };
        let sent = SavedVm::of_point(first, &last.snapshot)?.and_then(|vm| vm.record);
        Ok(sent.is_some_and(|sent| sent.should_run))
    }

    /// What a new point carries of its record.
    pub fn sent_record(&self, source: &Source, policy: Policy<'_>) -> Result<SentRecord> {
        let Resident { registry, entry: Entry { volume, record }, .. } = self;
        let name = &record.vm.name;
        let vm = source.vm.as_ref().expect("a resident is a VM");
        let mut excluded_drives = BTreeSet::new();
        for drive in vm.files.iter().chain(&vm.pending) {
            if record
                .excluded_drives
                .get(&drive.label())
                .is_some_and(|it| *it == identity_of(vm, drive))
            {
                excluded_drives.insert(drive.label());
            }
        }
        let mut ha = record.residence.awaits_ha;
        if record.is_under_ha() {
            ha = vm_records::settings(registry, name)?;
        } else if record.vm.has_managers_ha {
            ha = Some(HaSettings::default());
        }
        let lists = Expectations::read();
        let age_of = |it: Subject| lists.of_subject(&it).iter().map(|it| it.age_max_ms).min();
        let own = sites::own_site(registry, &source.disks[0])?;
        let back = policy.route(&sites::place_of(registry, &source.disks[0], &own.dir));
        Ok(SentRecord {
            epoch: record.residence.epoch,
            is_exempt: record.residence.is_exempt,
            should_run: record.should_run
                || record.is_saved
                || self.has_stopped_with_its_machine(source)?
                || record.residence.awaits_start
                || !vm.is_absent && manager_of(name).is_running(name)?,
            is_switched: policy.is_switch,
            ha,
            is_excluded: record.is_excluded,
            excluded_drives,
            backup_age_ms: age_of(backup_of(&record.vm, "")),
            replica_age_ms: policy.age_max.map(time::ms).or(age_of(replication_of(&record.vm, ""))),
            volume: volume.identity.clone(),
            back: back.map(|route| Route { to: own.to_string(), ssh: String::new(), ..route }),
        })
    }
}
