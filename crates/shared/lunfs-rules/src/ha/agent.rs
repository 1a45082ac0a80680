//! What the agent of one machine does next: [`Agent::step`] turns an event into actions.
//!
//! Its state may be lost at any time: tickets say what runs here, and the table what should.
//!
//! ```text
//!  candidate --its turn: Claim--> queued --Start--> local --it ends--> gone
//!      ^                            |        |        `--Adopt, Stop, Resume, Migrate, ...
//!      `--a rule is against it now--'        `--it fails: one attempt less, or a setback
//! ```
//!
//! A workload has at most one job. `local` decides about the workloads that run here.

mod actions;
mod local;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use self::local::Local;
use super::cause::{Cause, Kind, shortened};
use super::placement::{Placement, TURN};
use super::records::{Report, Workload};
use super::rules;
use super::view::View;
use crate::Instant;

pub use self::actions::{Action, Edit, Event, Failure, Found, Job, Observation, Phase};

/// Domains that libvirt starts at once.
const STARTS_MAX: usize = 4;
/// The pause before a start, by the number of failed ones: a fault of seconds must not use up all.
const PAUSES: [Duration; 3] = [Duration::ZERO, Duration::from_secs(5), Duration::from_secs(30)];
/// How long the agent of a workload's last machine may take to count its end as a failure.
const GRACE: Duration = Duration::from_secs(3);
/// A machine that was not ready for a start leaves it to others for this long.
const SETBACK: Duration = Duration::from_secs(10);
/// Between two jobs for one workload. A guest that is still booting ignores a shutdown.
const RETRY: Duration = Duration::from_secs(5);

/// The state of an agent.
#[derive(Clone, Debug, Default)]
pub struct Agent {
    local: BTreeMap<String, Local>,
    /// The jobs in progress, by workload.
    jobs: BTreeMap<String, Job>,
    /// No job is begun for a workload before.
    next_job: BTreeMap<String, Instant>,
    /// Starts that hold their lock and wait for a job, first one first.
    queue: Vec<String>,
    /// The workloads that the plan may give this machine, and since when each one's lock is free.
    candidacies: BTreeMap<String, Option<Instant>>,
    /// Why starts were not possible, and until when that counts.
    setbacks: BTreeMap<String, (Cause, Instant)>,
}

/// One call of [`Agent::step`].
struct AgentTick<'s> {
    agent: &'s mut Agent,
    observation: &'s Observation,
    view: &'s View,
    now: Instant,
    actions: Vec<Action>,
}

impl Agent {
    /// Decides. The caller carries out the actions in order, and stores the edits before it makes
    /// the next observation.
    pub fn step(&mut self, observation: &Observation, event: Event) -> Vec<Action> {
        let (view, now) = (&observation.view, observation.now);
        let mut step = AgentTick { agent: self, observation, view, now, actions: Vec::new() };
        match event {
            Event::Tick => step.tick(),
            Event::Claimed(name, Ok(is_granted)) => {
                step.agent.queue.extend(is_granted.then_some(name));
            }
            Event::Claimed(name, Err(cause)) => step.set_back(name, cause),
            Event::Done(name, result) => step.end_job(name, result),
        }
        step.actions
    }

    /// The locks that the next observation must have, freshly read.
    pub fn locks_needed(&self, view: &View, found: &BTreeMap<String, Found>) -> BTreeSet<String> {
        let ended = self.local.keys().filter(|name| !found.contains_key(*name));
        let unguarded = found.iter().filter(|(_, found)| !found.is_guarded).map(|(name, _)| name);
        let rules = view.catalog.rules.values().map(|rule| &rule.workloads);
        let peers =
            rules.filter(|names| self.queue.iter().any(|name| names.contains(name))).flatten();
        ended.chain(unguarded).chain(peers).chain(self.candidacies.keys()).cloned().collect()
    }

    /// Whether a start is near, so that the view should be fresh.
    pub fn is_eager(&self) -> bool {
        !self.candidacies.is_empty() || !self.queue.is_empty()
    }

    /// Whether it may end without breaking a job, or leaving a command to a shutdown.
    pub fn may_end(&self, observation: &Observation) -> bool {
        let is_command = |name| {
            observation.view.table.workloads.get(name).is_some_and(|workload| !workload.is_domain)
        };
        let must_stop = observation.phase == Phase::Shutdown && self.local.keys().any(is_command);
        self.jobs.is_empty() && self.queue.is_empty() && !must_stop
    }

    /// Adds its workloads and setbacks to a report.
    pub fn describe(&self, now: Instant, report: &mut Report) {
        let jobs = self.jobs.iter().filter(|(_, job)| **job == Job::Start).map(|(name, _)| name);
        let empty =
            self.local.iter().filter(|(_, local)| !local.found.has_process).map(|(name, _)| name);
        report.starting = jobs.chain(&self.queue).chain(empty).cloned().collect();
        report.running = self.local.keys().chain(&report.starting).cloned().collect();
        let unguarded = self.local.iter().filter(|(_, local)| local.is_unguarded(now));
        report.unguarded = unguarded.map(|(name, _)| name.clone()).collect();
        let rejected =
            |(name, local): (&String, &Local)| Some((name.clone(), local.rejection.clone()?));
        report.rejected = self.local.iter().filter_map(rejected).collect();
        for (name, (cause, _)) in &self.setbacks {
            report.obstacles.entry(name.clone()).or_insert_with(|| cause.clone());
        }
    }
}

impl AgentTick<'_> {
    fn tick(&mut self) {
        let now = self.now;
        self.agent.setbacks.retain(|_, (_, until)| now < *until);
        self.agent.next_job.retain(|_, at| now < *at);
        if self.view.is_copy() || self.observation.phase == Phase::Shutdown {
            self.agent.candidacies.clear();
            self.actions.extend(self.agent.queue.drain(..).map(Action::Release));
        }
        if self.view.is_copy() {
            return self.agent.local.clear();
        }
        self.follow_local();
        if self.observation.phase != Phase::Shutdown {
            self.start_queued();
            self.take_turns();
            self.reconcile();
        }
    }

    /// Whether this step has changed a workload in the table, so that the view is behind.
    fn has_edited(&self, name: &str) -> bool {
        let is_edit = |action: &Action| matches!(action, Action::Edit(of, _) if of == name);
        self.actions.iter().any(is_edit)
    }

    fn is_busy(&self, name: &str) -> bool {
        self.agent.jobs.contains_key(name) || self.agent.queue.iter().any(|queued| queued == name)
    }

    /// Asks for the locks of the workloads for which it is this machine's turn.
    fn take_turns(&mut self) {
        let mut old = std::mem::take(&mut self.agent.candidacies);
        for Placement { name, candidates, .. } in self.view.plan() {
            let Some(rank) = candidates.iter().position(|host| *host == self.observation.host)
            else {
                continue;
            };
            let is_here = self.agent.local.contains_key(&name) || self.is_busy(&name);
            if is_here || self.has_edited(&name) || self.agent.setbacks.contains_key(&name) {
                continue;
            }
            let is_free = self.view.locks.get(&name).is_some_and(|lock| lock.is_free);
            let since = is_free.then(|| old.remove(&name).flatten().unwrap_or(self.now));
            if since.is_some_and(|since| self.now >= since + self.delay(&name, rank)) {
                self.actions.push(Action::Claim(name));
            } else {
                self.agent.candidacies.insert(name, since);
            }
        }
    }

    fn delay(&self, name: &str, rank: usize) -> Duration {
        let failures = self.view.table.workloads[name].failed_on.len();
        let lists = |report: &Report| report.running.contains(name) && self.view.is_current(report);
        let grace = if self.view.reports.iter().any(lists) { GRACE } else { Duration::ZERO };
        TURN * rank as u32 + PAUSES[failures.min(PAUSES.len() - 1)] + grace
    }

    /// Two machines may have followed different plans, so rules are checked again with the locks.
    fn start_queued(&mut self) {
        let is_start = |job: &&Job| **job == Job::Start;
        // Equivalent mutation (with false): the early return only saves work.
        let mut hosts = if self.agent.queue.is_empty() { return } else { self.view.hosts() };
        hosts.retain(|name, _| !self.agent.queue.contains(name));
        while !self.agent.queue.is_empty()
            && self.agent.jobs.values().filter(is_start).count() < STARTS_MAX
        {
            let name = self.agent.queue.remove(0);
            let host = &self.observation.host;
            // A group that is told to move is apart until its last member has arrived.
            let is_ordered = |workload: &Workload| workload.move_to.as_ref() == Some(host);
            let rule = rules::forbidding(&self.view.catalog.rules, &name, host, &hosts);
            let workload = self.view.table.workloads.get(&name);
            if workload.is_some_and(|workload| is_ordered(workload) || rule.is_none()) {
                hosts.insert(name.clone(), host.clone());
                self.run(&name, Job::Start);
            } else {
                self.actions.push(Action::Release(name));
            }
        }
    }

    /// Compares the definitions that have changed here with the stored ones, unless a domain runs
    /// elsewhere or is about to start. Few at a time, since an agent begins with all.
    fn reconcile(&mut self) {
        // Equivalent mutation (with false): the early return only saves work.
        let hosts = if self.observation.changed.is_empty() { return } else { self.view.hosts() };
        for name in &self.observation.changed {
            let found = self.observation.found.get(name);
            let is_here = found.is_some_and(|found| found.is_guarded && found.has_process);
            let is_idle = !hosts.contains_key(name) && !self.agent.candidacies.contains_key(name);
            let is_claimed = self.actions.contains(&Action::Claim(name.clone()));
            let count = self.agent.jobs.values().filter(|job| **job == Job::Reconcile).count();
            if (is_here || is_idle) && !is_claimed && count < STARTS_MAX {
                self.run_if_due(name, Job::Reconcile);
            }
        }
    }

    fn run(&mut self, name: &str, job: Job) {
        let old = self.agent.jobs.insert(name.into(), job.clone());
        assert!(old.is_none(), "a workload has one job");
        self.actions.push(Action::Run(name.into(), job));
    }

    /// Begins a job, unless the workload has one, or must pause after its last.
    fn run_if_due(&mut self, name: &str, job: Job) {
        if !self.is_busy(name) && !self.agent.next_job.contains_key(name) {
            self.run(name, job);
        }
    }

    fn end_job(&mut self, name: String, result: Result<(), Failure>) {
        let job = self.agent.jobs.remove(&name).expect("it has a job");
        let host = &self.observation.host;
        if job != Job::Start && (job != Job::Reconcile || result.is_err()) {
            self.agent.next_job.insert(name.clone(), self.now + RETRY);
        }
        if let Some(local) = self.agent.local.get_mut(&name).filter(|_| job == Job::Reconcile) {
            local.rejection = result.as_ref().err().map(|failure| shortened(&failure.to_string()));
        }
        // Equivalent mutation (`result.is_err()` with true): a success makes the entry anew.
        if job == Job::Start && result.is_err() {
            self.agent.local.remove(&name);
        }
        match (job, result) {
            (Job::Start, Ok(())) => {
                self.agent.local.entry(name.clone()).or_insert(Local::new(self.now)).is_own = true;
                self.note(&name, "started", format!("{name} has started on host {host}"));
                self.edit_if(&name, |workload| workload.move_to.is_some(), Edit::Started);
            }
            (_, Ok(()) | Err(Failure::Unwanted)) => {}
            (Job::Start, Err(Failure::NotReady(cause))) => self.set_back(name, cause),
            (Job::Start, Err(Failure::Refused(why))) => self.count_failure(&name, &why, true),
            (Job::Start, Err(Failure::Error(why))) => self.count_failure(&name, &why, false),
            (Job::Migrate(to), Err(failure)) => {
                let why = format!("it could not move to host {to}: {failure}");
                self.note(&name, "move_failed", format!("{name} stays on host {host}: {why}"));
                self.actions.push(Action::Edit(name, Edit::MoveFailed(why)));
            }
            (_, Err(failure)) => self.actions.push(Action::Warn(name, failure.to_string())),
        }
    }

    fn set_back(&mut self, name: String, cause: Cause) {
        let until = self.now + if cause.kind == Kind::NoLock { SETBACK } else { RETRY };
        self.actions.push(Action::Warn(name.clone(), cause.text.clone()));
        self.agent.setbacks.insert(name, (cause, until));
    }

    fn count_failure(&mut self, name: &str, why: &str, is_final: bool) {
        let Some(old) = self.view.table.workloads.get(name) else { return };
        let host = self.observation.host.clone();
        // A refusal has nothing to do with the machine that meets it.
        let why = if is_final { why.into() } else { format!("on host {host}, {why}") };
        let mut new = old.clone();
        let edit = Edit::Failed { host, why: why.clone(), is_final };
        edit.apply(&mut new);
        self.actions.push(Action::Edit(name.into(), edit));
        match new.has_failed() {
            true => self.note(name, "failed", format!("{name} stays down: {why}")),
            false => self.note(name, "start_failed", format!("{name} is tried again: {why}")),
        }
    }

    fn edit_if(&mut self, name: &str, is_due: impl Fn(&Workload) -> bool, edit: Edit) {
        if self.view.table.workloads.get(name).is_some_and(is_due) {
            self.actions.push(Action::Edit(name.into(), edit));
        }
    }

    fn note(&mut self, name: &str, state: &'static str, message: String) {
        self.actions.push(Action::Note { name: name.into(), state, message });
    }
}
