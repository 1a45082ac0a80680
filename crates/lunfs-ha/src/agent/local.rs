//! The workloads that run on this machine: their ends, stops, moves and definitions.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::Result;
use lunfs_core::env::Instant;
use lunfs_core::ha::lock::{Mode, Outcome};
use lunfs_host::boottime;
use rustix::process::Signal;

use super::Agent;
use super::work::{self, Job};
use crate::table::{Table, Wanted, Workload, lock_of, workload_of};
use crate::ticket::{Fact, Target, Ticket};
use crate::{domains, locks, virsh};

/// A workload that ends sooner has failed to start.
const STABLE: Duration = Duration::from_secs(60);
/// A guest that is still booting ignores a request to shut down, so that is repeated.
const RETRY: Duration = Duration::from_secs(5);
/// Characters of an error that the table keeps.
const ERROR_MAX: usize = 300;

/// A workload on this machine.
pub struct Local {
    /// `None`: a domain that was started without the hook.
    ticket: Option<Ticket>,
    since: Instant,
    /// This agent has started it, so an early end is a failure.
    is_own: bool,
    stopping_since: Option<Instant>,
    /// No job is begun for it before.
    next_job: Instant,
}

impl Local {
    fn new() -> Local {
        let since = boottime();
        Local { ticket: None, since, is_own: false, stopping_since: None, next_job: since }
    }

    /// Whether it has been running without its lock for longer than an adoption takes.
    pub fn is_unguarded(&self) -> bool {
        self.ticket.is_none() && boottime().since(self.since) > 2 * RETRY
    }
}

impl Agent<'_, '_> {
    /// Finds what runs here, and acts on it.
    pub(super) fn follow_local(&mut self, host: &str) -> Result<()> {
        while let Ok((name, result)) = self.done.1.try_recv() {
            self.end_job(&name, result, host)?;
        }
        let found = self.find_local()?;
        let is_gone = |name: &String| !found.contains_key(name) && !self.jobs.contains_key(name);
        let ended: Vec<_> = self.local.extract_if(.., |name, _| is_gone(name)).collect();
        for (name, local) in ended {
            self.note_end(&name, &local, host)?;
        }
        for (name, ticket) in found {
            self.local.entry(name.clone()).or_insert_with(Local::new).ticket = ticket;
            let is_queued = self.queue.iter().any(|it| it.0 == name);
            let workload = self.view.table.workloads.get(&name).cloned();
            if let Some(workload) = workload.filter(|_| !is_queued) {
                self.tend(&name, &workload, host)?;
            }
        }
        self.save_definitions();
        Ok(())
    }

    fn find_local(&self) -> Result<BTreeMap<String, Option<Ticket>>> {
        let workloads = &self.view.table.workloads;
        let mut found = BTreeMap::new();
        for ticket in Ticket::all_of(&self.site.point)?.into_iter().filter(|it| it.is(Fact::Held)) {
            let name = workload_of(&ticket.order.lock).filter(|name| workloads.contains_key(*name));
            found.extend(name.map(str::to_owned).map(|name| (name, Some(ticket))));
        }
        for name in domains::names_in(virsh::RUNNING, ".pid") {
            let is_ours = workloads.get(&name).is_some_and(|workload| workload.is_domain);
            if is_ours && !found.contains_key(&name) && domains::is_running(&name) {
                found.insert(name, None);
            }
        }
        Ok(found)
    }

    fn end_job(&mut self, name: &str, result: Result<()>, host: &str) -> Result<()> {
        match (self.jobs.remove(name), result) {
            (Some(Job::Start), Ok(())) => {
                self.local.entry(name.into()).or_insert_with(Local::new).is_own = true;
                self.note(name, "started", format!("{name} has started on host {host}"));
                if self.view.table.workloads.get(name).is_some_and(|it| it.move_to.is_some()) {
                    Table::edit(self.site, name, |workload| workload.move_to = None)?;
                }
            }
            (Some(Job::Start), Err(error)) => {
                self.local.remove(name);
                self.count_failure(name, host, &format!("{error:#}"))?;
            }
            (Some(Job::Migrate(to)), Err(error)) => {
                let why = shortened(&format!("it could not move to host {to}: {error:#}"));
                self.note(name, "move_failed", format!("{name} stays on host {host}: {why}"));
                Table::edit(self.site, name, |it| (it.move_to, it.error) = (None, Some(why)))?;
            }
            (_, Err(error)) => {
                tracing::warn!(event = "ha_agent", name, error = format!("{error:#}"), "retrying");
            }
            (_, Ok(())) => {}
        }
        Ok(())
    }

    fn note_end(&mut self, name: &str, local: &Local, host: &str) -> Result<()> {
        let Some(workload) = Table::read(self.site)?.workloads.remove(name) else { return Ok(()) };
        let is_early = local.is_own && boottime().since(local.since) < STABLE;
        // The lock names another mount, or this one in a previous incarnation.
        let has_moved = !matches!(locks::peek(self.site, &lock_of(name))?, Outcome::Granted(_));
        if workload.wanted != Wanted::Started || local.stopping_since.is_some() {
            self.note(name, "stopped", format!("{name} has stopped on host {host}"));
        } else if is_early && !has_moved {
            self.count_failure(name, host, "it ended within a minute of its start")?;
        } else {
            self.note(name, "ended", format!("{name} has ended on host {host}, or left it"));
        }
        Ok(())
    }

    fn count_failure(&mut self, name: &str, host: &str, why: &str) -> Result<()> {
        let why = shortened(&format!("on host {host}, {why}"));
        self.view.table = Table::change(self.site, |table| {
            if let Some(it) = table.workloads.get_mut(name) {
                it.failed_on.push(host.into());
                (it.error, it.move_to) = (Some(why.clone()), None);
            }
            Ok(table.clone())
        })?;
        match self.view.table.workloads.get(name).is_some_and(Workload::has_failed) {
            true => self.note(name, "failed", format!("{name} stays down: {why}")),
            false => self.note(name, "start_failed", format!("{name} is tried again: {why}")),
        }
        Ok(())
    }

    /// Moves a workload that runs here towards its wanted state.
    fn tend(&mut self, name: &str, workload: &Workload, host: &str) -> Result<()> {
        let (now, local) = (boottime(), &self.local[name]);
        let is_elsewhere = self.view.hosts_of(name).any(|report| report.host != host);
        let leaves = workload.move_to.as_ref().filter(|to| *to != host);
        if !workload.failed_on.is_empty() && now.since(local.since) > STABLE {
            Table::edit(self.site, name, |it| (it.failed_on, it.error) = (Vec::new(), None))?;
        }
        if workload.move_to.as_deref() == Some(host) && !is_elsewhere {
            Table::edit(self.site, name, |it| drop(it.move_to.take_if(|to| to == host)))?;
        }
        let ticket = local.ticket.clone();
        if workload.wanted == Wanted::Started && leaves.is_none() {
            // A stop that was revoked must not shorten the next one.
            self.local.entry(name.into()).and_modify(|local| local.stopping_since = None);
        }
        if self.jobs.contains_key(name) {
            return Ok(());
        }
        match (ticket, leaves) {
            (None, _) => self.adopt(name, workload),
            (Some(ticket), _) if workload.wanted != Wanted::Started => self.stop(&ticket, workload),
            (Some(ticket), Some(_)) if !workload.is_domain => self.stop(&ticket, workload),
            (Some(_), Some(to)) => {
                self.migrate(name, to);
                Ok(())
            }
            (Some(ticket), None) => {
                self.examine(name, ticket);
                Ok(())
            }
        }
    }

    /// Whether the pause after the previous job of a workload is over. If so, the next one begins.
    fn is_due(&mut self, name: &str) -> bool {
        let local = self.local.get_mut(name).filter(|local| boottime() >= local.next_job);
        local.map(|local| local.next_job = boottime() + RETRY).is_some()
    }

    /// Takes the lock for a domain that ran before it came under HA.
    fn adopt(&mut self, name: &str, workload: &Workload) -> Result<()> {
        if let Outcome::Granted(_) = locks::peek(self.site, &lock_of(name))? {
            domains::claim(self.site, name, workload, Mode::Exclusive)?.ask()?;
        }
        Ok(())
    }

    fn stop(&mut self, ticket: &Ticket, workload: &Workload) -> Result<()> {
        let name = workload_of(&ticket.order.lock).unwrap_or_default();
        let Some(local) = self.local.get_mut(name) else { return Ok(()) };
        let is_first = local.stopping_since.is_none();
        let waited = boottime().since(*local.stopping_since.get_or_insert_with(boottime));
        let is_forced =
            workload.wanted == Wanted::Killed || waited > Duration::from_millis(workload.stop_ms);
        match &ticket.order.target {
            Target::Cgroup(cgroup) if is_forced => cgroup.signal(Signal::KILL),
            Target::Cgroup(cgroup) if is_first => cgroup.signal(Signal::TERM),
            Target::Domain(_) if !domains::is_running(name) => self.examine(name, ticket.clone()),
            Target::Domain(_) if self.is_due(name) || is_first => {
                self.spawn(name, Job::Stop, move |name| work::stop_domain(name, is_forced));
            }
            _ => {}
        }
        Ok(())
    }

    /// One at a time, since migrations share the network.
    fn migrate(&mut self, name: &str, to: &str) {
        let is_busy = self.jobs.values().any(|job| matches!(job, Job::Migrate(_)));
        if is_busy || !domains::is_running(name) || !self.is_due(name) {
            return;
        }
        let destination = self.view.reports.iter().find(|report| report.host == to);
        let uri = destination.map(|report| report.uri.clone()).unwrap_or_default();
        self.spawn(name, Job::Migrate(to.into()), move |name| work::migrate(name, &uri));
    }

    /// A libvirt that dies between its hook and the start of QEMU calls no further hook.
    fn examine(&mut self, name: &str, ticket: Ticket) {
        if let Some(local) = self.local.get_mut(name).filter(|_| !ticket.is(Fact::Attached)) {
            local.next_job = local.next_job.max(local.since + 2 * RETRY);
        }
        let is_domain = matches!(ticket.order.target, Target::Domain(_));
        if is_domain && !ticket.is(Fact::Attached) && !ticket.is_owned() && self.is_due(name) {
            self.spawn(name, Job::Examine, move |name| match work::is_active(name)? {
                true => Ok(()),
                false => Ok(ticket.note(Fact::Ended)?),
            });
        }
    }

    /// Stores what `virsh edit` and hot-plug have changed here, unless the domain runs elsewhere.
    fn save_definitions(&mut self) {
        for name in domains::names_in(virsh::DEFINED, ".xml") {
            let is_ours = self.view.table.workloads.get(&name).is_some_and(|it| it.is_domain);
            let file = fs::metadata(format!("{}/{name}.xml", virsh::DEFINED));
            let changed = file.and_then(|file| file.modified()).ok();
            let Some(changed) = changed.filter(|_| is_ours && !self.jobs.contains_key(&name))
            else {
                continue;
            };
            let before = self.definitions.insert(name.clone(), changed);
            let is_here = self.local.contains_key(&name);
            let is_idle = before.is_some() && self.view.hosts_of(&name).next().is_none();
            if before != Some(changed) && (is_here || is_idle) {
                let site = self.site;
                self.spawn(&name, Job::SaveDefinition, |name| domains::reconcile(site, name));
            }
        }
    }

    /// Ends the commands before a shutdown. Domains are left to libvirt.
    pub(super) fn end_commands(&mut self) {
        let tickets: Vec<Ticket> = self.local.values().filter_map(|it| it.ticket.clone()).collect();
        let is_running = |ticket: &&Ticket| match &ticket.order.target {
            Target::Cgroup(cgroup) => !cgroup.is_empty(),
            _ => false,
        };
        let began = boottime();
        while tickets.iter().any(|it| is_running(&it)) && boottime().since(began) < STABLE {
            for ticket in tickets.iter().filter(is_running) {
                let name = workload_of(&ticket.order.lock).unwrap_or_default();
                let workload = self.view.table.workloads.get(name).cloned().unwrap_or_default();
                drop(self.stop(ticket, &workload));
            }
            std::thread::sleep(super::TICK);
        }
    }
}

fn shortened(text: &str) -> String {
    text.chars().take(ERROR_MAX).collect()
}
