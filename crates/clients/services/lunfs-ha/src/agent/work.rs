//! The jobs of an agent. Each has a thread, and a workload has one job.

use std::os::unix::process::CommandExt as _;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_client::failure::require;
use lunfs_rules::ha::agent::{Failure, Job};
use lunfs_rules::ha::cause::{Cause, Kind};
use lunfs_rules::ha::lock::Mode;
use lunfs_rules::ha::records::{Needs, Report, Workload};
use lunfs_sys::text::decode;
use lunfs_vm::Hypervisor as _;
use lunfs_vm::libvirt::{self, Domain, Libvirt, Xml, pools};
use rustix::process::Signal;

use super::probe;
use crate::cgroup::Cgroup;
use crate::locks::{self, Claim, Request};
use crate::site::Site;
use crate::storage::Volumes;
use crate::table::{Definition, lock_of};
use crate::ticket::{Fact, Target, Ticket};
use crate::{domains, merge, reaper, snapshots, vm_records};

/// A workload, as a job needs it.
pub struct Work<'s> {
    pub site: &'s Site,
    /// Of a command, only the name counts.
    pub domain: Domain,
    pub workload: Workload,
    /// This machine.
    pub host: String,
}

fn failure(error: anyhow::Error) -> Failure {
    Failure::Error(format!("{error:#}"))
}

impl<'s> Work<'s> {
    /// Files the ticket for a start.
    pub fn claim(&self) -> Result<Claim<'s>> {
        let (site, name) = (self.site, &self.domain.name);
        // The guard could not end a ticket for a damaged lock.
        locks::peek(site, &lock_of(name))?;
        if self.workload.is_domain {
            let domain = site.stored_domain(name)?;
            return domains::claim(site, &domain, &self.workload, Mode::Exclusive);
        }
        let delay = Duration::from_millis(self.workload.delay_ms);
        let request = Request { delay, ..Request::new(lock_of(name)) };
        Claim::new(site, request, |id| Ok(Target::Cgroup(Cgroup::detached(&format!("{id:016x}"))?)))
    }

    /// Does a job. A start has its lock and token, and a migration the report of its destination.
    pub fn run(
        &self,
        job: Job,
        claim: Option<(Claim<'_>, u64)>,
        to: Option<Report>,
    ) -> Result<(), Failure> {
        match job {
            Job::Start => {
                let (claim, token) = claim.expect("a start has its lock");
                // The guard releases the lock, once there is no process.
                return self
                    .start(&claim, token)
                    .inspect_err(|_| drop(claim.ticket.note(Fact::Ended)));
            }
            Job::Adopt => self.adopt(),
            Job::Shutdown if self.workload.is_domain => self.domain.shut_down(),
            Job::Shutdown => self.signal(Signal::TERM),
            Job::Kill if self.workload.is_domain => self.domain.kill(),
            Job::Kill => self.signal(Signal::KILL),
            Job::Resume => self.domain.resume(),
            Job::Migrate(_) => to.context("it has no agent").and_then(|to| self.migrate(&to)),
            Job::Examine => self.examine(),
            Job::Reconcile => self.reconcile(),
        }
        .map_err(failure)
    }

    /// Takes the lock of a running domain, unless its records have moved since the last
    /// observation.
    fn adopt(&self) -> Result<()> {
        let is_listed = self.site.table()?.workloads.contains_key(&self.domain.name);
        if is_listed { self.claim()?.ask().map(drop) } else { Ok(()) }
    }

    fn tickets(&self) -> Result<Vec<Ticket>> {
        let mut all = Ticket::all_of(&self.site.point)?;
        all.retain(|ticket| {
            ticket.order.lock == lock_of(&self.domain.name) && ticket.is(Fact::Held)
        });
        Ok(all)
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        for ticket in self.tickets()? {
            if let Target::Cgroup(cgroup) = &ticket.order.target {
                cgroup.signal(signal, &mut None);
            }
        }
        Ok(())
    }

    /// Starts a workload whose lock is held.
    fn start(&self, claim: &Claim<'_>, token: u64) -> Result<(), Failure> {
        let (site, name, domain) = (self.site, &self.domain.name, claim.ticket.order.domain());
        claim.wait_for_guard().map_err(failure)?;
        // `ha stop` returns when it has changed the table and then found the lock free.
        if !site.table().map_err(failure)?.workloads.get(name).is_some_and(Workload::is_due) {
            return Err(Failure::Unwanted);
        }
        let stored = domain
            .as_ref()
            .map_or_else(|| site.read(name), |domain| merge::update_idle(site, domain));
        let stored = stored.map_err(failure)?;
        let needs = site.catalog().map_err(failure)?.needs.remove(name).unwrap_or_default();
        if let Some(why) = domains::refusal(name, &stored, &needs) {
            return Err(Failure::Refused(why));
        }
        let obstacle = || probe::obstacle(site, &mut Volumes::default(), domain.as_ref(), &needs);
        let cause = obstacle().or_else(|| domains::missing_state(name, &needs));
        cause.map_or(Ok(()), |cause| Err(Failure::NotReady(cause)))?;
        let Some(domain) = &domain else {
            return self.start_command(&claim.ticket, &stored, token).map_err(failure);
        };
        start_domain(domain, &stored).map_err(|error| {
            probe::libvirt_fault()
                .or_else(obstacle)
                .or_else(|| vm_records::site_obstacle(&domain.uuid))
                .or_else(|| inactive_pool(&needs))
                .map_or_else(|| failure(error), Failure::NotReady)
        })
    }

    fn start_command(&self, ticket: &Ticket, stored: &Definition, token: u64) -> Result<()> {
        let program = stored.command.first().context("it has no definition")?;
        let words = Vec::from_iter(stored.command.iter().map(|word| decode(word)));
        let mut command = reaper::command(ticket, &words)?;
        command.current_dir("/").stdin(Stdio::null()).process_group(0);
        command.env("LUNFS_TOKEN", token.to_string()).env("LUNFS_LOCK", &ticket.order.lock);
        command.env("LUNFS_HOST", &self.host).env("LUNFS_MOUNTPOINT", &self.site.point);
        let mut child = reaper::spawn(ticket, command)?;
        let has_started = reaper::has_started(ticket, &mut child)?;
        std::thread::spawn(move || child.wait());
        require!(has_started, Invalid, "cannot run {program}: it is missing or not executable");
        Ok(())
    }

    /// The agent of the destination restores the snapshots, or else this one's next `Reconcile`.
    fn migrate(&self, to: &Report) -> Result<()> {
        snapshots::lift(self.site, &self.domain)?;
        self.domain.migrate(&to.uri)
    }

    fn examine(&self) -> Result<()> {
        let is_unused = |ticket: &Ticket| !ticket.is(Fact::Attached) && !ticket.is_owned();
        let unused = Vec::from_iter(self.tickets()?.into_iter().filter(is_unused));
        // A libvirt that is down starts nothing, and the next one calls the hook again.
        let is_down = |error| if libvirt::has_daemon() { Err(error) } else { Ok(Vec::new()) };
        let active = Libvirt.list(true).or_else(is_down)?;
        if !active.contains(&self.domain.name) {
            unused.iter().try_for_each(|ticket| ticket.note(Fact::Ended))?;
        }
        Ok(())
    }

    fn reconcile(&self) -> Result<()> {
        let (site, domain, tickets) = (self.site, &self.domain, self.tickets()?);
        let status = domain.status()?.filter(|_| domain.is_running());
        let stored = match &status {
            Some(text) if Xml::parse(text)?.is_in_transit() => return Ok(()),
            _ if tickets.iter().any(|ticket| ticket.is(Fact::Reverting)) => return Ok(()),
            Some(_) => site.read(&domain.name)?,
            None if domain.config()?.is_none() => return Ok(()),
            None => {
                require!(
                    locks::peek(site, &lock_of(&domain.name))?.is_free,
                    Busy,
                    "its lock is held"
                );
                merge::update_idle(site, domain)?
            }
        };
        if merge::is_behind(domain, &stored, status.is_some())? {
            let name = &domain.name;
            tracing::info!(
                event = "ha_agent",
                name,
                "the stored definition replaces that of this machine"
            );
            // Its list may have a snapshot of the outdated definition, whose image the next start
            // would write.
            status.is_none().then(|| snapshots::disown(domain)).transpose()?;
            merge::define(domain, &stored)?;
        }
        let is_stored = snapshots::reconcile(site, domain)?;
        if is_stored && status.is_none() { merge::announce(site) } else { Ok(()) }
    }
}

/// A pool on a volume that was mounted late starts a moment after the mount.
fn inactive_pool(needs: &Needs) -> Option<Cause> {
    let pool = needs.pools.keys().find(|pool| matches!(pools::is_active(pool), Ok(false)))?;
    Some(Cause::new(Kind::NoFile, format!("the pool {pool} is not active")))
}

fn start_domain(domain: &Domain, stored: &Definition) -> Result<()> {
    snapshots::disown_if_untracked(domain)?;
    // This machine may have it under a former name. Its UUID finds it.
    merge::define(domain, stored).or_else(|error| {
        if domain.config()?.is_some() || domain.take_name().is_err() {
            return Err(error);
        }
        merge::define(domain, stored)
    })?;
    pools::refresh(&Xml::parse(&stored.xml)?);
    domain.boot()
}
