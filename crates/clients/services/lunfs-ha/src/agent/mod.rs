//! The agent of one mount: it observes its machine and the volume, and carries out what
//! `lunfs_rules::ha::agent` decides. It may be killed or replaced under running workloads.
//!
//! | file | contents |
//! |---|---|
//! | `mod.rs` | the loop, and the actions |
//! | `observation` | reading the volume, the tickets and libvirt's files |
//! | `report` | what it tells the other machines and its daemon |
//! | `probe` | the thread that finds out what this machine could start |
//! | `work` | jobs, which have threads of their own |
//! | `load` | free memory and processor pressure |

mod load;
mod observation;
mod probe;
mod report;
mod work;

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{Scope, ScopedJoinHandle};
use std::time::Duration;

use anyhow::Result;
use lunfs_api::ha::Change;
use lunfs_rules::ha::agent::{self, Action, Edit, Event, Job, Observation, Phase};
use lunfs_rules::ha::cause::{Cause, Kind};
use lunfs_rules::ha::lock::Outcome;
use lunfs_sys::boottime;

use self::observation::Reader;
use self::probe::Probe;
use self::report::Published;
use self::work::Work;
use crate::locks::Claim;
use crate::site::Site;
use crate::{guard, rehoming};

const TICK: Duration = Duration::from_millis(200);
const REHOMING_PAUSE: Duration = Duration::from_secs(1);
const EVENTS_MAX: usize = 256;

/// How an agent runs.
pub struct Options<'o> {
    /// How the libvirt of other machines reaches this one.
    pub uri: &'o str,
    /// Ends the agent.
    pub stop: &'o AtomicBool,
    /// Whether the machine is shutting down, so that its commands must end too.
    pub is_shutdown: fn() -> bool,
}

struct Agent<'a, 'e> {
    site: &'e Site,
    options: &'e Options<'e>,
    threads: &'a Scope<'a, 'e>,
    rules: agent::Agent,
    observation: Observation,
    reader: Reader,
    published: Published,
    probe: Probe,
    /// The last attempt to move workloads to the records of another volume. It returns warnings.
    rehoming: Option<ScopedJoinHandle<'a, BTreeMap<String, String>>>,
    /// Where each job sends the event of its end.
    job_sender: Sender<Event>,
    ended_jobs: Receiver<Event>,
    /// The locks of the starts that wait for a job, with their tokens.
    claims: BTreeMap<String, (Claim<'e>, u64)>,
    /// The edits of the table that are not stored yet, oldest first.
    edits: VecDeque<(String, Edit)>,
    events: Vec<Change>,
    /// The last warning about each workload, which is not logged again.
    warnings: BTreeMap<String, String>,
}

/// Serves a mount point until it is told to stop. It waits while there is no daemon.
pub fn run(site: &Site, options: &Options<'_>) {
    std::thread::scope(|threads| {
        let (job_sender, ended_jobs) = channel();
        let mut agent = Agent {
            site,
            options,
            threads,
            rules: agent::Agent::default(),
            observation: Observation::default(),
            reader: Reader::default(),
            published: Published::default(),
            probe: Probe::start(site.point.clone()),
            rehoming: None,
            job_sender,
            ended_jobs,
            claims: BTreeMap::new(),
            edits: VecDeque::new(),
            events: Vec::new(),
            warnings: BTreeMap::new(),
        };
        agent.serve();
        // Workloads go on without their agent, and others may start those that end.
        drop(agent.publish(true).and_then(|()| agent.tell_daemon(false)));
    });
}

impl<'e> Agent<'_, 'e> {
    fn serve(&mut self) {
        let mut last_error = None;
        loop {
            if self.observation.phase == Phase::Serving && self.options.stop.load(Ordering::Relaxed)
            {
                let is_shutdown = (self.options.is_shutdown)();
                self.observation.phase = if is_shutdown { Phase::Shutdown } else { Phase::Leaving };
            }
            let error = self.tick().err().map(|error| format!("{error:#}"));
            if self.observation.phase != Phase::Serving
                && (error.is_some() || self.rules.may_end(&self.observation))
            {
                return;
            }
            if error.is_some() && error != last_error {
                tracing::warn!(event = "ha_agent", error, "the agent waits");
            }
            last_error = error;
            std::thread::sleep(TICK);
        }
    }

    fn tick(&mut self) -> Result<()> {
        guard::ensure(self.site.launch)?;
        if self.site.lease()?.is_leaving {
            return Ok(());
        }
        self.observation.now = boottime();
        while let Ok(event) = self.ended_jobs.try_recv() {
            self.reader.note(&event);
            self.step(event);
        }
        let stored = self.store_edits();
        // A new lease, which announces those edits and all that the jobs have written.
        self.observe(&self.site.lease()?)?;
        self.rehome();
        // A full volume may refuse the report, and yet allow a start.
        let published = self.publish(false);
        if stored.is_ok() {
            self.step(Event::Tick);
        }
        let stored = stored.and_then(|()| self.store_edits());
        published.and_then(|()| self.publish(false)).and(self.tell_daemon(true)).and(stored)
    }

    fn rehome(&mut self) {
        let ended = self.rehoming.take_if(|thread| thread.is_finished());
        for (name, error) in ended.and_then(|thread| thread.join().ok()).unwrap_or_default() {
            self.warn(&name, &error);
        }
        let (view, site) = (&self.observation.view, self.site);
        let home = view.catalog.new_home.as_ref();
        let is_due = home.is_some_and(|home| home.is_active || !home.leaving.is_empty());
        if is_due && self.rehoming.is_none() && view.catalog.volume == view.volume {
            self.rehoming = Some(self.threads.spawn(move || {
                let left = rehoming::work(site);
                std::thread::sleep(REHOMING_PAUSE);
                left.unwrap_or_else(|error| [(String::new(), format!("{error:#}"))].into())
            }));
        }
    }

    fn warn(&mut self, name: &str, error: &str) {
        if self.warnings.insert(name.into(), error.into()).as_deref() != Some(error) {
            tracing::warn!(event = "ha_agent", name, error, "retrying");
        }
    }

    fn store_edits(&mut self) -> Result<()> {
        while let Some((name, edit)) = self.edits.front() {
            self.site.change_table(|table| {
                Ok(table.workloads.get_mut(name).map(|workload| edit.apply(workload)))
            })?;
            self.edits.pop_front();
        }
        Ok(())
    }

    fn step(&mut self, event: Event) {
        for action in self.rules.step(&self.observation, event) {
            match action {
                Action::Claim(name) => {
                    let no_lock = |error| Cause::new(Kind::NoLock, format!("{error:#}"));
                    let result = self.claim(&name).map_err(no_lock);
                    self.step(Event::Claimed(name, result));
                }
                Action::Release(name) => {
                    drop(self.claims.remove(&name).map(|(claim, _)| claim.release()));
                }
                Action::Run(name, job) => self.spawn(name, job),
                Action::Edit(name, edit) => self.edits.push_back((name, edit)),
                Action::Warn(name, error) => self.warn(&name, &error),
                Action::Note { name, state, message } => {
                    tracing::info!(event = "ha", name, state, "{message}");
                    self.warnings.remove(&name);
                    self.events.drain(..self.events.len().saturating_sub(EVENTS_MAX));
                    self.events.push(Change { name, state: state.into(), message });
                }
            }
        }
    }

    fn work(&self, name: &str) -> Work<'e> {
        let workload = self.observation.view.table.workloads.get(name).cloned().unwrap_or_default();
        let (domain, host) = (self.reader.domain(name), self.observation.host.clone());
        Work { site: self.site, domain, workload, host }
    }

    fn claim(&mut self, name: &str) -> Result<bool> {
        let claim = self.work(name).claim()?;
        let Outcome::Granted(token) = claim.ask()? else { return Ok(false) };
        self.claims.insert(name.into(), (claim, token));
        Ok(true)
    }

    fn spawn(&mut self, name: String, job: Job) {
        let (work, done) = (self.work(&name), self.job_sender.clone());
        let claim = self.claims.remove(&name);
        let is_destination = |host: &String| job == Job::Migrate(host.clone());
        let reports = &self.observation.view.reports;
        let destination = reports.iter().find(|report| is_destination(&report.host)).cloned();
        if job == Job::Reconcile {
            self.reader.begin_reconcile(&name);
        }
        self.threads
            .spawn(move || drop(done.send(Event::Done(name, work.run(job, claim, destination)))));
    }
}
