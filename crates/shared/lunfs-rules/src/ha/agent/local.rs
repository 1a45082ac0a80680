//! The workloads that run on this machine: their ends, stops, moves and troubles.

use std::time::Duration;

use super::{AgentTick, Edit, Found, Job, Phase, RETRY};
use crate::Instant;
use crate::ha::cause::{Cause, Kind, Remedy};
use crate::ha::records::{Wanted, Workload};

/// A workload that ends sooner has failed to start.
const STABLE: Duration = Duration::from_secs(60);
/// A shutdown of the machine waits no longer for a command.
const SHUTDOWN_MAX: Duration = Duration::from_secs(60);

/// A workload on this machine.
#[derive(Clone, Debug)]
pub struct Local {
    since: Instant,
    /// This agent has started it, so an early end is a failure.
    pub is_own: bool,
    /// Why its last `Reconcile` has failed.
    pub rejection: Option<String>,
    /// Its ticket and process, as last observed.
    pub found: Found,
    stopping_since: Option<Instant>,
    /// Its trouble as last noted.
    trouble: Option<Kind>,
    /// Since when a restart would help, and is possible.
    curable_since: Option<Instant>,
}

impl Local {
    pub fn new(since: Instant) -> Local {
        let (is_own, rejection, stopping_since, trouble, curable_since) = Default::default();
        // Equivalent mutation (false with true): `is_abandoned` is read only from an observation.
        let found = Found { is_guarded: true, has_process: true, is_abandoned: false };
        Local { since, is_own, rejection, found, stopping_since, trouble, curable_since }
    }

    /// Whether it has been running without its lock for longer than an adoption takes.
    pub fn is_unguarded(&self, now: Instant) -> bool {
        !self.found.is_guarded && now.since(self.since) > 2 * RETRY
    }
}

impl AgentTick<'_> {
    /// Notes what has ended, and tends what runs.
    pub(super) fn follow_local(&mut self) {
        let (found, jobs) = (&self.observation.found, &self.agent.jobs);
        let is_gone = |name: &String| !found.contains_key(name) && !jobs.contains_key(name);
        let ended: Vec<_> = self.agent.local.extract_if(.., |name, _| is_gone(name)).collect();
        ended.iter().for_each(|(name, local)| self.note_end(name, local));
        for (name, found) in found {
            let Some(workload) = self.view.table.workloads.get(name) else { continue };
            let is_starting = self.agent.jobs.get(name) == Some(&Job::Start);
            if !is_starting && !self.agent.queue.contains(name) {
                let local = self.agent.local.entry(name.clone()).or_insert(Local::new(self.now));
                local.found = *found;
                self.tend(name, workload, *found);
            }
        }
    }

    fn local(&mut self, name: &str) -> &mut Local {
        self.agent.local.get_mut(name).expect("it runs here")
    }

    fn note_end(&mut self, name: &str, local: &Local) {
        let Some(workload) = self.view.table.workloads.get(name) else { return };
        let host = &self.observation.host;
        let is_early = local.is_own && self.now.since(local.since) < STABLE;
        // The lock names another mount, or this one in a previous incarnation.
        let has_moved = !self.view.locks.get(name).is_some_and(|lock| lock.is_free);
        if workload.wanted != Wanted::Started || local.stopping_since.is_some() {
            self.note(name, "stopped", format!("{name} has stopped on host {host}"));
        } else if is_early && !has_moved {
            self.count_failure(name, "it ended within a minute of its start", false);
        } else {
            self.note(name, "ended", format!("{name} has ended on host {host}, or left it"));
        }
    }

    /// Moves a workload that runs here towards its wanted state.
    fn tend(&mut self, name: &str, workload: &Workload, found: Found) {
        let (host, since) = (&self.observation.host, self.local(name).since);
        let roster = self.view.roster(self.observation.mount);
        let trouble = roster.and_then(|roster| roster.workloads.get(name)?.as_ref());
        let is_stable = self.now.since(since) > STABLE && found.has_process && trouble.is_none();
        self.edit_if(name, |workload| is_stable && !workload.failed_on.is_empty(), Edit::Stable);
        if workload.move_to.as_ref() == Some(host) {
            let members = self.view.members();
            let is_alone =
                members.iter().all(|member| member.host == host || !member.running.contains(name));
            let is_there = is_alone && trouble.is_none_or(|cause| cause.kind != Kind::Starting);
            self.edit_if(name, |_| is_there, Edit::Arrived(host.clone()));
        }
        let leaves = workload.move_to.as_ref().filter(|to| *to != host);
        let is_evicted = leaves.is_some() || self.observation.phase == Phase::Shutdown;
        let must_stop = workload.wanted != Wanted::Started || is_evicted && !workload.is_domain;
        if !must_stop {
            // A stop that was revoked must not shorten the next one.
            self.local(name).stopping_since = None;
        }
        let is_free = self.view.locks.get(name).is_some_and(|lock| lock.is_free);
        match leaves {
            _ if !found.is_guarded && is_free => self.run_if_due(name, Job::Adopt),
            _ if !found.is_guarded => {}
            // A libvirt that dies between its hook and the start of QEMU calls no further hook.
            _ if found.is_abandoned && self.now.since(since) > 2 * RETRY => {
                self.run_if_due(name, Job::Examine);
            }
            _ if !found.has_process => {}
            _ if must_stop => self.stop(name, workload),
            Some(to) if trouble.is_none_or(|cause| cause.kind.remedy().is_none()) => {
                self.migrate(name, to);
            }
            Some(_) => {
                let why = trouble.map(|cause| cause.text.clone()).unwrap_or_default();
                let is_idle = !self.is_busy(name);
                self.edit_if(name, |_| is_idle, Edit::MoveFailed(why));
            }
            None => self.treat(name, trouble.filter(|cause| cause.kind != Kind::Starting)),
        }
    }

    fn stop(&mut self, name: &str, workload: &Workload) {
        if self.is_busy(name) {
            return;
        }
        let (now, mut limit) = (self.now, Duration::from_millis(workload.stop_ms));
        if self.observation.phase == Phase::Shutdown {
            limit = limit.min(SHUTDOWN_MAX);
        }
        let is_first = self.local(name).stopping_since.is_none();
        let waited = now.since(*self.local(name).stopping_since.get_or_insert(now));
        let is_forced = workload.wanted == Wanted::Killed || waited > limit;
        let job = if is_forced { Job::Kill } else { Job::Shutdown };
        match job {
            _ if is_first => self.run(name, job),
            // A second SIGTERM tells some programs to give up.
            Job::Shutdown if !workload.is_domain => {}
            Job::Kill if !workload.is_domain => self.run(name, job),
            _ => self.run_if_due(name, job),
        }
    }

    /// Migrates one workload at a time, since migrations share the network.
    fn migrate(&mut self, name: &str, to: &str) {
        let is_busy = self.agent.jobs.values().any(|job| matches!(job, Job::Migrate(_)));
        if !is_busy && self.observation.phase == Phase::Serving {
            self.run_if_due(name, Job::Migrate(to.into()));
        }
    }

    /// Resumes or restarts a workload that makes no progress, where that helps.
    fn treat(&mut self, name: &str, trouble: Option<&Cause>) {
        let (host, now) = (&self.observation.host, self.now);
        let kind = trouble.map(|cause| cause.kind);
        let is_new = std::mem::replace(&mut self.local(name).trouble, kind) != kind;
        if let Some(Cause { text, .. }) = trouble.filter(|_| is_new) {
            self.note(name, "stalled", format!("{name} makes no progress on host {host}: {text}"));
        }
        let since = self.local(name).curable_since.take().filter(|_| !is_new).unwrap_or(now);
        match kind.and_then(Kind::remedy) {
            Some(Remedy::Resume) => self.run_if_due(name, Job::Resume),
            Some(Remedy::Restart(after)) if self.view.can_restart(name) => {
                self.local(name).curable_since = Some(since);
                if now.since(since) >= after {
                    self.run_if_due(name, Job::Kill);
                }
            }
            _ => {}
        }
    }
}
