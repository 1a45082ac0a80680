//! Keeps the agent's observation current. While no host announces a change, it reads nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use anyhow::{Error, Result};
use lunfs_api::ha::{Lease, Peer};
use lunfs_client::local_files;
use lunfs_rules::Instant;
use lunfs_rules::ha::MountId;
use lunfs_rules::ha::agent::{Event, Found};
use lunfs_rules::ha::records::Table;
use lunfs_rules::ha::view::View;
use lunfs_sys::boottime;
use lunfs_vm::libvirt::{self, Domain};

use super::Agent;
use crate::machines::{Machines, are_changes_announced, mount_of_peer};
use crate::site::{Site, mount_of};
use crate::table::{CATALOG, TABLE, workload_of};
use crate::ticket::{Fact, Target, Ticket};
use crate::{markers, merge, view};

/// While some host announces nothing, all records are read at each tick for this long after a
/// change.
const ALERT: Duration = Duration::from_secs(15);
/// The interval at which the locks in doubt are read unless a start is near, and all records while
/// some host announces nothing.
const CALM_INTERVAL: Duration = Duration::from_secs(3);
/// The interval at which all records are read, in case an announcement was lost.
const SLOW_INTERVAL: Duration = Duration::from_secs(120);

/// Differs when a domain must be reconciled again.
#[derive(Clone, Copy, PartialEq)]
struct Stamp {
    /// When its config, snapshots and origin have last changed.
    times: [Option<SystemTime>; 3],
    /// The revision of the catalog, unless the domain runs steadily here.
    revision: Option<u64>,
}

/// What was read, and when.
#[derive(Default)]
pub struct Reader {
    /// The stamps of the table and the catalog.
    stamps: Option<[Vec<u8>; 2]>,
    /// When the mounts, the table or the workloads here last changed.
    changed: Instant,
    polled: Instant,
    /// When all records were read.
    read: Option<Instant>,
    /// What each mount had announced before they were last read.
    announced: BTreeMap<MountId, u32>,
    /// Some host announced nothing when the records were last read.
    is_blind: bool,
    pub machines: Machines,
    /// The domains of the table.
    domains: BTreeMap<String, Domain>,
    /// `domains` is current, and the hook and the probe know it.
    is_identified: bool,
    /// When to identify the domains again, since some have failed.
    retry_at: Option<Instant>,
    /// The stamp of each domain when its last `Reconcile` began.
    reconciled: BTreeMap<String, Stamp>,
    /// The current stamp of each domain.
    stamped: BTreeMap<String, Stamp>,
}

impl Reader {
    /// The domain of a workload.
    pub fn domain(&self, name: &str) -> Domain {
        self.domains.get(name).cloned().unwrap_or(Domain { name: name.into(), ..Domain::default() })
    }

    pub fn begin_reconcile(&mut self, name: &str) {
        self.reconciled.extend(self.stamped.get(name).map(|stamp| (name.into(), *stamp)));
    }

    /// Whether the other agents need regular reports.
    pub fn is_blind(&self) -> bool {
        self.is_blind
    }

    /// A job that has failed may have left its work undone.
    pub fn note(&mut self, event: &Event) {
        if let Event::Done(name, Err(_)) = event {
            self.reconciled.remove(name);
        }
    }

    /// Reads the records that may have changed, and the locks that must tell.
    fn read_volume(
        &mut self,
        site: &Site,
        view: &mut View,
        lease: &Lease,
        is_eager: bool,
    ) -> Result<()> {
        let now = boottime();
        let has_news = view::set_lease(view, lease);
        let changes = |peer: &Peer| (mount_of_peer(peer), peer.record_changes.unwrap_or(0));
        let announced: BTreeMap<_, _> = lease.mounts.iter().map(changes).collect();
        let has_written =
            |(mount, count): &(&MountId, &u32)| self.announced.get(mount).unwrap_or(&0) != *count;
        let mut writers: BTreeSet<_> =
            announced.iter().filter(has_written).map(|(mount, _)| *mount).collect();
        // The last changes of a mount may not have reached the board, or been read there.
        writers.extend(self.announced.keys().filter(|mount| !announced.contains_key(mount)));
        let is_blind = !are_changes_announced(lease);
        let is_due = self.read.is_none_or(|at| now.since(at) > SLOW_INTERVAL);
        let reads_all = is_due || (self.is_blind && !is_blind);
        let is_read = reads_all || !writers.is_empty();
        if ((is_blind || is_read) && self.read_table(site, view)?) || has_news {
            self.changed = now;
        }
        let is_alert = is_eager || has_news || (is_blind && now.since(self.changed) < ALERT);
        let is_polled = is_alert || now.since(self.polled) > CALM_INTERVAL;
        if reads_all || (is_blind && is_polled) {
            self.machines.read(site)?;
            self.read = Some(now);
        } else if is_read || (is_polled && self.machines.has_gaps) {
            self.machines.read_of(site, &writers, lease)?;
        }
        (self.announced, self.is_blind) = (announced, is_blind);
        self.machines.show(view, lease);
        if is_read || is_polled {
            for (mount, ms) in view.reports.iter().flat_map(|report| &report.departed) {
                site.learn(*mount, Duration::from_millis(*ms));
            }
            view.locks.clear();
            view::read_locks(site, view, view.unconfirmed())?;
            self.polled = now;
        }
        Ok(())
    }

    /// Reads the table and the catalog if they have changed, and returns that.
    fn read_table(&mut self, site: &Site, view: &mut View) -> Result<bool> {
        let records = site.records::<Table>()?;
        let stamps = Some([records.stamp(TABLE)?, records.stamp(CATALOG)?]);
        drop(records);
        if stamps == self.stamps {
            return Ok(false);
        }
        (view.table, view.catalog) = (site.table()?, site.catalog()?);
        (self.stamps, self.is_identified) = (stamps, false);
        Ok(true)
    }

    /// Learns the UUIDs of the table's domains, and tells the hook. A definition is read again only
    /// if libvirt has another UUID for its name. Returns the workloads that must be tried again,
    /// with their errors: one of them must not stop the agent for all others.
    fn identify(&mut self, site: &Site, table: &Table) -> Result<BTreeMap<String, Error>> {
        let is_domain =
            |name: &String| table.workloads.get(name).is_some_and(|workload| workload.is_domain);
        self.domains
            .retain(|name, domain| is_domain(name) && domain.has_uuid(&Domain::named(name).uuid));
        let mut failures = BTreeMap::new();
        for name in table.workloads.keys().filter(|name| is_domain(name)) {
            if !self.domains.contains_key(name) {
                match site.stored_domain(name) {
                    Ok(domain) => drop(self.domains.insert(name.clone(), domain)),
                    // By its name alone, the agent could adopt, store or kill a namesake.
                    Err(error) => drop(failures.insert(name.clone(), error)),
                }
            }
            match markers::rival(site, name) {
                Ok(None) => markers::write_marks(site, &self.domain(name))?,
                Ok(Some(_)) => {}
                Err(error) => drop(failures.insert(name.clone(), error)),
            }
        }
        markers::unmark_others(site, table).map(|()| failures)
    }

    /// The domains that libvirt has here, and that have changed since they were reconciled.
    fn changed(&mut self, view: &View, tickets: &[Ticket]) -> BTreeSet<String> {
        let stamp = |(name, domain): (&String, &Domain)| {
            let mut own =
                tickets.iter().filter(|ticket| workload_of(&ticket.order.lock) == Some(name));
            let is_steady =
                own.any(|ticket| ticket.is(Fact::Attached) && !ticket.is(Fact::Reverting));
            let config = domain.config_saved();
            let snapshots = local_files::modified(domain.snapshots());
            let times = [config, snapshots, local_files::modified(merge::origin_of(name))];
            let revision = (!is_steady).then_some(view.catalog.revision);
            (config.is_some() || is_steady).then(|| (name.clone(), Stamp { times, revision }))
        };
        self.stamped = self.domains.iter().filter_map(stamp).collect();
        // One that runs elsewhere may be changed there.
        let (hosts, stamped) = (view.hosts(), &self.stamped);
        let is_away =
            |name: &String, stamp: &Stamp| stamp.revision.is_some() && hosts.contains_key(name);
        self.reconciled
            .retain(|name, _| stamped.get(name).is_some_and(|stamp| !is_away(name, stamp)));
        let changed =
            self.stamped.iter().filter(|(name, stamp)| self.reconciled.get(*name) != Some(stamp));
        changed.map(|(name, _)| name.clone()).collect()
    }

    /// The workloads that have a ticket or a process here.
    fn find(&self, table: &Table, tickets: &[Ticket]) -> BTreeMap<String, Found> {
        // After an error, a domain is left alone until the next tick. Its guard keeps its lock.
        let running = libvirt::started().unwrap_or_default();
        let is_running = |name: &str| {
            running.contains(name) && self.domains.get(name).is_some_and(Domain::is_running)
        };
        let mut found = BTreeMap::new();
        for ticket in tickets {
            let name =
                workload_of(&ticket.order.lock).filter(|name| table.workloads.contains_key(*name));
            let Some(name) = name else { continue };
            let (has_process, is_abandoned) = match &ticket.order.target {
                Target::Cgroup(cgroup) => (!cgroup.is_empty(), false),
                _ => (is_running(name), !ticket.is(Fact::Attached) && !ticket.is_owned()),
            };
            found.insert(name.into(), Found { is_guarded: true, has_process, is_abandoned });
        }
        for name in &running {
            if !found.contains_key(name) && is_running(name) {
                found.insert(name.clone(), Found { has_process: true, ..Found::default() });
            }
        }
        found
    }
}

impl Agent<'_, '_> {
    /// Brings the observation up to date.
    pub(super) fn observe(&mut self, lease: &Lease) -> Result<()> {
        let site = self.site;
        if self.observation.view.volume != lease.volume {
            (self.reader, self.published) = Default::default();
        }
        let (reader, view) = (&mut self.reader, &mut self.observation.view);
        reader.read_volume(site, view, lease, self.rules.is_eager())?;
        let began = boottime();
        let is_due = !reader.is_identified || reader.retry_at.is_some_and(|at| began >= at);
        if is_due && !view.is_copy() {
            let failures = reader.identify(site, &view.table)?;
            self.probe.update(&view.table, &view.catalog, &reader.domains);
            reader.is_identified = true;
            // Waits for a silent daemon must leave the agent most of its time.
            let pause = CALM_INTERVAL.max(boottime().since(began) * 10);
            reader.retry_at = (!failures.is_empty()).then(|| boottime() + pause);
            failures.iter().for_each(|(name, error)| self.warn(name, &format!("{error:#}")));
        }
        self.observation.mount = mount_of(lease);
        self.take_name(lease)?;
        self.observe_machine(lease)
    }

    fn observe_machine(&mut self, lease: &Lease) -> Result<()> {
        let mut tickets = Ticket::all_of(&self.site.point)?;
        tickets.retain(|ticket| ticket.is(Fact::Held) && ticket.order.volume == lease.volume);
        let found = self.reader.find(&self.observation.view.table, &tickets);
        if std::mem::replace(&mut self.observation.found, found) != self.observation.found {
            self.reader.changed = boottime();
        }
        self.observation.changed = self.reader.changed(&self.observation.view, &tickets);
        for ticket in &tickets {
            let needs = workload_of(&ticket.order.lock)
                .and_then(|name| self.observation.view.catalog.needs.get(name));
            // It may just have ended.
            drop(needs.map(|needs| ticket.declare(&needs.declared)));
        }
        let needed = self.rules.locks_needed(&self.observation.view, &self.observation.found);
        view::read_locks(self.site, &mut self.observation.view, needed)?;
        self.observation.now = boottime();
        Ok(())
    }
}
