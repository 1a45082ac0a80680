//! The agent of one mount: it publishes its machine's report, and starts what the plan gives it.
//!
//! It keeps no state that matters: tickets say what runs here, and the table what should. So it may
//! be killed or replaced under running workloads.
//!
//! | file | contents |
//! |---|---|
//! | `mod.rs` | the loop, and the starts that the plan gives this machine |
//! | `local` | what follows for the workloads that run here |
//! | `work` | starts, stops and migrations, which have threads of their own |
//! | `load` | free memory and processor pressure |

mod load;
mod local;
mod work;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::Scope;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use lunfs_api::ha::{Change, Lease, Summary};
use lunfs_api::request;
use lunfs_core::env::Instant;
use lunfs_core::ha::lock::{Outcome, Presence};
use lunfs_core::ha::placement::{Placement, TURN};
use lunfs_host::{boottime, now_ms};

use self::local::Local;
use self::work::{Done, Job};
use crate::site::{Site, mount_of};
use crate::table::{Report, TABLE, Table, lock_of, report_of};
use crate::view::{View, read_reports};
use crate::{domains, guard, locks};

const TICK: Duration = Duration::from_millis(200);
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// After a change, reports are read at each tick for this long.
const ALERT: Duration = Duration::from_secs(15);
/// Otherwise at this interval, as is a lock whose holder is alive.
const CALM_INTERVAL: Duration = Duration::from_secs(3);
/// Domains that libvirt starts at once.
const STARTS_MAX: usize = 4;
const EVENTS_MAX: usize = 256;
/// The pause before a start, by the number of failed ones on this machine.
const PAUSES: [Duration; 3] = [Duration::ZERO, Duration::from_secs(5), Duration::from_secs(30)];

/// How an agent runs.
pub struct Options<'o> {
    /// How the libvirt of other machines reaches this one.
    pub uri: &'o str,
    /// Ends the agent.
    pub stop: &'o AtomicBool,
    /// Whether the machine is shutting down, so that its commands must end too.
    pub is_shutdown: fn() -> bool,
}

/// A workload that the plan may give this machine.
#[derive(Default)]
struct Candidacy {
    free_since: Option<Instant>,
    next_look: Instant,
}

struct Agent<'a, 'e> {
    site: &'e Site,
    options: &'e Options<'e>,
    threads: &'a Scope<'a, 'e>,
    done: (Sender<Done>, Receiver<Done>),
    view: View,
    table_stamp: Option<Vec<u8>>,
    /// When the mounts, the table or the plan last changed.
    changed: Instant,
    reports_read: Instant,
    /// Our report as last written, and when.
    report: (Report, Instant),
    /// The summary as last sent to the daemon, and when.
    summary: (Summary, Instant),
    events: Vec<Change>,
    local: BTreeMap<String, Local>,
    /// The jobs in progress, by workload.
    jobs: BTreeMap<String, Job>,
    /// Starts that hold their lock and wait for a thread, first one first.
    queue: Vec<(String, locks::Claim<'e>, u64)>,
    candidacies: BTreeMap<String, Candidacy>,
    /// When libvirt's file of each domain had last changed.
    definitions: BTreeMap<String, SystemTime>,
}

/// Serves a mount point until it is told to stop. It waits while there is no daemon.
pub fn run(site: &Site, options: &Options<'_>) {
    std::thread::scope(|threads| {
        let mut agent = Agent {
            site,
            options,
            threads,
            done: channel(),
            view: View::default(),
            table_stamp: None,
            changed: boottime(),
            reports_read: Instant(0),
            report: Default::default(),
            summary: Default::default(),
            events: Vec::new(),
            local: BTreeMap::new(),
            jobs: BTreeMap::new(),
            queue: Vec::new(),
            candidacies: BTreeMap::new(),
            definitions: BTreeMap::new(),
        };
        let mut last_error = None;
        while !options.stop.load(Ordering::Relaxed) {
            let error = agent.tick().err().map(|error| format!("{error:#}"));
            if error.is_some() && error != last_error {
                tracing::warn!(event = "ha_agent", error, "the agent waits");
            }
            last_error = error;
            std::thread::sleep(TICK);
        }
        drop(agent.leave());
    });
}

impl Agent<'_, '_> {
    fn tick(&mut self) -> Result<()> {
        guard::ensure(self.site.launch)?;
        let lease = self.site.lease()?;
        self.refresh(&lease)?;
        self.follow_local(&lease.host)?;
        self.publish(&lease, false)?;
        let started = self.take_turns(&lease.host);
        self.start_queued(&lease.host);
        self.publish(&lease, false)?;
        self.tell_daemon(true).and(started)
    }

    fn refresh(&mut self, lease: &Lease) -> Result<()> {
        let shelf = self.site.shelf::<Table>()?;
        let (stamp, mut has_changed) = (Some(shelf.stamp(TABLE)?), self.view.set_mounts(lease));
        if stamp != self.table_stamp {
            self.view.table = shelf.read(TABLE)?;
            domains::mark(self.site, &self.view.table)?;
            (self.table_stamp, has_changed) = (stamp, true);
        }
        let now = boottime();
        self.changed = if has_changed { now } else { self.changed };
        if now.since(self.changed) < ALERT || now.since(self.reports_read) > CALM_INTERVAL {
            (self.view.reports, self.reports_read) = (read_reports(self.site)?, now);
            for (mount, ms) in self.view.reports.iter().flat_map(|report| &report.departed) {
                self.site.learn(*mount, Duration::from_millis(*ms));
            }
        }
        Ok(())
    }

    /// Writes our report if it has changed or is due, and puts it into the view.
    fn publish(&mut self, lease: &Lease, has_left: bool) -> Result<()> {
        let (old, written) = &self.report;
        let of_job = |name: &&String| matches!(self.jobs.get(*name), Some(Job::Start));
        let starting = self.jobs.keys().filter(of_job).chain(self.queue.iter().map(|it| &it.0));
        let starting: BTreeSet<String> = starting.cloned().collect();
        let unguarded = self.local.iter().filter(|(_, local)| local.is_unguarded());
        let mut new = Report {
            host: lease.host.clone(),
            mount: mount_of(lease),
            has_left,
            uri: self.options.uri.into(),
            running: self.local.keys().chain(&starting).cloned().collect(),
            unguarded: unguarded.map(|(name, _)| name.clone()).collect(),
            starting,
            ..old.clone()
        };
        let departed = self.departed()?;
        let has_news = departed.iter().any(|it| old.departed.iter().all(|old| old.0 != it.0));
        if new != *old || has_news || boottime().since(*written) > REPORT_INTERVAL {
            let promised = new.running.iter().filter_map(|it| self.view.table.workloads.get(it));
            let promised = promised.fold(0, |sum, it| it.memory.saturating_add(sum));
            load::measure(&mut new, promised)?;
            (new.departed, new.time_ms) = (departed, now_ms());
            let (shelf, name) = (self.site.shelf::<Report>()?, report_of(&lease.host));
            if shelf.read(&name).is_err() {
                shelf.remove(&name)?;
            }
            shelf.update(&name, |stored| Ok(std::mem::replace(stored, new.clone())))?;
            self.report = (new, boottime());
        }
        self.view.reports.retain(|report| report.host != lease.host);
        self.view.reports.push(self.report.0.clone());
        self.view.reports.sort_by(|a, b| a.host.cmp(&b.host));
        Ok(())
    }

    /// The silence of the mounts that have ended under workloads.
    fn departed(&self) -> Result<Vec<(lunfs_core::ha::MountId, u64)>> {
        let mut all = Vec::new();
        let reports = self.view.reports.iter().filter(|report| !report.running.is_empty());
        for report in reports.filter(|report| !self.view.is_mounted(report)) {
            if let Presence::Gone(silence) = self.site.presence(report.mount)? {
                all.push((report.mount, silence.as_millis().try_into()?));
            }
        }
        Ok(all)
    }

    /// Takes the locks of the workloads for which it is this machine's turn. One that fails does
    /// not hold up the others.
    fn take_turns(&mut self, host: &str) -> Result<()> {
        let plan = self.view.plan();
        self.candidacies.retain(|name, _| plan.iter().any(|it| it.name == *name));
        let mut result = Ok(());
        for Placement { name, candidates } in plan {
            let Some(rank) = candidates.iter().position(|it| it == host) else { continue };
            if !self.candidacies.contains_key(&name) {
                self.changed = boottime();
            }
            let turn = self.take_turn(&name, TURN * u32::try_from(rank)? + self.pause(&name, host));
            result = result.and(turn.with_context(|| format!("cannot start {name}")));
        }
        result
    }

    /// A fault of seconds on this machine must not use up all attempts.
    fn pause(&self, name: &str, host: &str) -> Duration {
        let failed_on = self.view.table.workloads[name].failed_on.iter();
        PAUSES[failed_on.filter(|it| *it == host).count().min(PAUSES.len() - 1)]
    }

    fn take_turn(&mut self, name: &str, delay: Duration) -> Result<()> {
        let candidacy = self.candidacies.entry(name.into()).or_default();
        if boottime() < candidacy.next_look {
            return Ok(());
        }
        let outcome = locks::peek(self.site, &lock_of(name))?;
        let now = boottime();
        let Outcome::Granted(_) = outcome else {
            let is_calm = outcome == Outcome::Held && now.since(self.changed) > ALERT;
            let next_look = if is_calm { now + CALM_INTERVAL } else { now };
            *candidacy = Candidacy { free_since: None, next_look };
            return Ok(());
        };
        if now < *candidacy.free_since.get_or_insert(now) + delay {
            return Ok(());
        }
        self.candidacies.remove(name);
        let claim = work::claim(self.site, name, &self.view.table.workloads[name])?;
        if let Outcome::Granted(token) = claim.ask()? {
            self.queue.push((name.into(), claim, token));
        }
        Ok(())
    }

    fn start_queued(&mut self, host: &str) {
        let starts = self.jobs.values().filter(|job| matches!(job, Job::Start)).count();
        let count = STARTS_MAX.saturating_sub(starts).min(self.queue.len());
        for (name, claim, token) in self.queue.drain(..count).collect::<Vec<_>>() {
            let (site, host) = (self.site, host.to_owned());
            self.spawn(&name, Job::Start, move |name| {
                work::start(site, name, (claim, token), &host)
            });
        }
    }

    fn note(&mut self, name: &str, state: &str, message: String) {
        tracing::info!(event = "ha", name, state, "{message}");
        self.events.drain(..self.events.len().saturating_sub(EVENTS_MAX));
        self.events.push(Change { name: name.into(), state: state.into(), message });
    }

    /// Gives the daemon what `status`, the metrics, the page and the hooks show.
    fn tell_daemon(&mut self, is_running: bool) -> Result<()> {
        let age = boottime().since(self.summary.1);
        if self.events.is_empty() && is_running && age < TICK * 5 {
            return Ok(());
        }
        let summary = self.view.summary();
        if summary != self.summary.0
            || !self.events.is_empty()
            || !is_running
            || age > CALM_INTERVAL
        {
            let (events, sent) = (self.events.clone(), summary.clone());
            self.site.call(request::ReportHa { summary: sent, events, is_running })?;
            self.events.clear();
            self.summary = (summary, boottime());
        }
        Ok(())
    }

    /// Workloads go on without their agent, and others may start those that end.
    fn leave(&mut self) -> Result<()> {
        self.queue.drain(..).for_each(|(_, claim, _)| drop(claim.release()));
        if (self.options.is_shutdown)() {
            self.end_commands();
        }
        self.publish(&self.site.lease()?, true)?;
        self.tell_daemon(false)
    }
}
