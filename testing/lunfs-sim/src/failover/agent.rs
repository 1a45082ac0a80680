//! The process of an agent: it takes sights, and carries out actions on a slow libvirt.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lunfs_core::env::Instant;
use lunfs_rules::ha::agent::{Action, Agent, Event, Failure, Found, Job, Observation, Phase};
use lunfs_rules::ha::cause::{Cause, Kind};
use lunfs_rules::ha::definition::Origin;
use lunfs_rules::ha::lock::Mode;
use lunfs_rules::ha::records::{AGENT_VERSION, Report};
use lunfs_rules::ha::rules;

use super::volume::Definition;
use super::{Checked, World};

const ALERT: Duration = Duration::from_secs(15);
const CALM_INTERVAL: Duration = Duration::from_secs(3);
const MEMORY: u64 = 100;

/// The config and the origin of a domain, and whether it runs.
type Stamp = (Option<Definition>, Option<Origin>, bool);

/// A job that waits for libvirt.
struct Pending {
    name: String,
    job: Job,
    due: Instant,
    /// The stored definition when it began, which it may give to libvirt.
    read: Option<Definition>,
    result: Option<Result<(), Failure>>,
}

/// A running agent.
#[derive(Default)]
pub struct Process {
    rules: Agent,
    pub observation: Observation,
    jobs: Vec<Pending>,
    /// The tickets that it has filed for starts.
    claims: BTreeSet<String>,
    changed: Instant,
    machines_read: Instant,
    reconciled: BTreeMap<String, Stamp>,
}

impl Process {
    /// The destinations of its migrations.
    pub fn migrations(&self) -> impl Iterator<Item = (&String, &String)> {
        self.jobs.iter().filter(|it| it.result.is_none()).filter_map(|it| match &it.job {
            Job::Migrate(to) => Some((&it.name, to)),
            _ => None,
        })
    }
}

fn error() -> Result<(), Failure> {
    Err(Failure::Error("libvirt has failed".into()))
}

impl World {
    pub(super) fn index_of(&self, host: &str) -> usize {
        self.machines.iter().position(|it| it.name == host).expect("it is a machine")
    }

    pub(super) fn tick_agent(&mut self, at: usize) -> Checked {
        let has_daemon = self.machines[at].has_daemon();
        let Some(mut agent) = self.machines[at].agent.take_if(|_| has_daemon) else {
            return Ok(());
        };
        agent.observation.now = self.now;
        for done in Vec::from_iter(agent.jobs.extract_if(.., |it| it.due <= self.now)) {
            let result = done.result.clone().map_or_else(|| self.finish(at, &done), Ok)?;
            agent.claims.remove(&done.name);
            if result.is_err() {
                agent.reconciled.remove(&done.name);
                let ticket = self.machines[at].tickets.get_mut(&done.name);
                ticket
                    .filter(|_| done.job == Job::Start)
                    .into_iter()
                    .for_each(|it| it.has_ended = true);
            }
            self.step(at, &mut agent, Event::Done(done.name, result))?;
        }
        self.look(at, &mut agent);
        self.publish(at, &mut agent, false);
        self.step(at, &mut agent, Event::Tick)?;
        let has_left =
            agent.observation.phase != Phase::Serving && agent.rules.may_end(&agent.observation);
        self.publish(at, &mut agent, has_left);
        self.machines[at].agent = (!has_left).then_some(agent);
        Ok(())
    }

    fn stamp(&self, at: usize, name: &str) -> Stamp {
        let on = &self.machines[at];
        let is_steady = on.guest(name).is_some_and(|it| !it.is_incoming);
        (on.files.configs.get(name).copied(), on.files.origins.get(name).cloned(), is_steady)
    }

    fn look(&self, at: usize, agent: &mut Process) {
        let (on, now) = (&self.machines[at], self.now);
        let found = on.tickets.iter().map(|(name, it)| {
            let is_abandoned =
                it.guest.is_none() && it.last.is_none() && !agent.claims.contains(name);
            (
                name.clone(),
                Found { is_guarded: true, has_process: it.guest.is_some(), is_abandoned },
            )
        });
        let (found, observation) = (found.collect(), &mut agent.observation);
        if self.volume.read_table(&mut observation.view, now)
            | (std::mem::replace(&mut observation.found, found) != observation.found)
        {
            agent.changed = now;
        }
        let is_alert = now.since(agent.changed) < ALERT || agent.rules.is_eager();
        if is_alert || now.since(agent.machines_read) > CALM_INTERVAL {
            self.volume.read_machines(&mut observation.view, now);
            agent.machines_read = now;
        }
        let is_changed = |it: &&String| agent.reconciled.get(*it) != Some(&self.stamp(at, it));
        observation.changed = on.files.configs.keys().filter(is_changed).cloned().collect();
        (observation.host, observation.mount) = (on.name.clone(), on.mount);
        let needed = agent.rules.locks_needed(&observation.view, &observation.found);
        self.volume.read_locks(&mut observation.view, needed, now);
    }

    fn publish(&mut self, at: usize, agent: &mut Process, has_left: bool) {
        let (on, view) = (&self.machines[at], &mut agent.observation.view);
        let obstacle = |name: &String| Some((name.clone(), on.obstacle(name)?));
        let mut report = Report {
            host: on.name.clone(),
            mount: on.mount,
            version: AGENT_VERSION,
            time_ms: view.now_ms,
            has_left,
            memory: MEMORY,
            libvirt: (!on.has_libvirt).then(|| Cause::new(Kind::NoLibvirt, "no libvirt")),
            obstacles: view.table.workloads.keys().filter_map(obstacle).collect(),
            ..Report::default()
        };
        agent.rules.describe(self.now, &mut report);
        report.free =
            MEMORY - report.running.iter().map(|it| view.table.workloads[it].memory).sum::<u64>();
        view.reports.retain(|it| it.host != report.host);
        view.reports.push(report.clone());
        self.volume.reports.insert(on.name.clone(), report);
    }

    fn step(&mut self, at: usize, agent: &mut Process, event: Event) -> Checked {
        for action in agent.rules.step(&agent.observation, event) {
            match action {
                Action::Claim(name) => {
                    let is_granted = self.claim(at, &name, Mode::Exclusive);
                    agent.claims.extend(is_granted.then(|| name.clone()));
                    self.step(at, agent, Event::Claimed(name, Ok(is_granted)))?;
                }
                Action::Release(name) => {
                    agent.claims.remove(&name);
                    self.note(at, "start given up", || name.clone());
                    self.machines[at].tickets.entry(name).and_modify(|it| it.has_ended = true);
                }
                Action::Run(name, job) => {
                    if job == Job::Reconcile {
                        agent.reconciled.insert(name.clone(), self.stamp(at, &name));
                    }
                    agent.jobs.push(self.begin(at, name, job)?);
                }
                Action::Edit(name, edit) => {
                    self.note(at, "edit of the table", || format!("{name} {edit:?}"));
                    self.volume.table.workloads.entry(name).and_modify(|it| edit.apply(it));
                }
                Action::Warn(..) => {}
                Action::Note { state, message, .. } => self.note(at, state, || message),
            }
        }
        Ok(())
    }

    /// Does what a job does before it waits for libvirt.
    fn begin(&mut self, at: usize, name: String, job: Job) -> Checked<Pending> {
        self.note(at, "job", || format!("{name} {job:?}"));
        let longest = if self.is_calm || self.rng.percent(85) { 2_000 } else { 20_000 };
        let due = self.now + Duration::from_millis(self.rng.below(longest));
        let mut pending = Pending { name, job, due, read: None, result: None };
        let (name, on) = (pending.name.as_str(), &self.machines[at]);
        match &pending.job {
            Job::Start => {
                self.check_rules(at, name)?;
                pending.result = self.examine_start(at, name).err().map(Err);
                pending.read = Some(self.volume.stored[name].0);
            }
            Job::Migrate(to) => {
                let is_begun =
                    on.has_libvirt && self.prepare_migration(at, self.index_of(to), name);
                pending.result = (!is_begun).then(error);
            }
            Job::Reconcile if on.guest(name).is_some_and(|it| it.is_incoming) => {}
            Job::Reconcile => {
                let is_running = on.guest(name).is_some();
                if !is_running && self.volume.lock(name, self.now).is_free {
                    self.merge(at, name, None, false);
                } else if !is_running {
                    pending.result = Some(error());
                }
                let is_behind =
                    self.decide(at, name, None, |it, origin| it.is_behind(origin, is_running));
                pending.read = is_behind.then(|| self.volume.stored[name].0);
            }
            _ => {}
        }
        Ok(pending)
    }

    /// An agent starts nothing against a strict rule, unless it was told where.
    fn check_rules(&self, at: usize, name: &str) -> Checked {
        let (mut hosts, mut moving) = (rules::Hosts::new(), BTreeSet::new());
        for (on, peer) in
            self.machines.iter().flat_map(|on| on.tickets.keys().map(move |it| (on, it)))
        {
            let runs = on.has_daemon() && on.guest(peer).is_some();
            moving.extend(
                runs.then(|| hosts.insert(peer.clone(), on.name.clone()).map(|_| peer)).flatten(),
            );
        }
        hosts.retain(|peer, _| !moving.contains(peer));
        let is_ordered = self.volume.table.workloads[name].move_to.is_some();
        match rules::forbidding(&self.volume.catalog.rules, name, &self.machines[at].name, &hosts) {
            Some(_) if !is_ordered => {
                Err(format!("m{at} starts {name} against the rule: {hosts:?}"))
            }
            _ => Ok(()),
        }
    }

    fn examine_start(&mut self, at: usize, name: &str) -> Result<(), Failure> {
        if !self.volume.table.workloads[name].is_due() {
            return Err(Failure::Unwanted);
        }
        self.merge(at, name, None, false);
        if let Some(doubt) = self.volume.stored[name].1.clone() {
            self.truth(name).has_had_mishap = true;
            self.note(at, "doubt", || name.into());
            return Err(Failure::Refused(doubt));
        }
        self.machines[at].obstacle(name).map_or(Ok(()), |cause| Err(Failure::NotReady(cause)))
    }

    /// Does what libvirt does for a job.
    fn finish(
        &mut self,
        at: usize,
        Pending { name, job, read, .. }: &Pending,
    ) -> Checked<Result<(), Failure>> {
        let is_domain = self.volume.table.workloads[name].is_domain;
        let has_libvirt = self.machines[at].has_libvirt || !is_domain;
        let (works, ends_at) =
            (has_libvirt && !self.fails(), self.now + Duration::from_secs(self.rng.below(30)));
        if let Job::Migrate(to) = job {
            let has_arrived = self.finish_migration([at, self.index_of(to)], name, true);
            return Ok(if has_arrived { Ok(()) } else { error() });
        }
        let ticket = self.machines[at].tickets.get_mut(name);
        match (job, read) {
            (Job::Start, _) if !has_libvirt => {
                return Ok(Err(Failure::NotReady(Cause::new(Kind::NoLibvirt, ""))));
            }
            (Job::Start, Some(read)) => return self.start(at, name, works.then_some(*read)),
            (Job::Kill, _) => self.end_guest(at, name),
            (Job::Examine, _) => {
                ticket.into_iter().for_each(|it| it.has_ended |= it.guest.is_none());
            }
            (Job::Reconcile, None) => {}
            _ if !works && is_domain => return Ok(error()),
            (Job::Reconcile, Some(read)) => self.define(at, name, *read),
            (Job::Shutdown, _) => drop(
                ticket.and_then(|it| it.guest.as_mut()).map(|it| it.ends_at.get_or_insert(ends_at)),
            ),
            (Job::Resume, _) => drop(
                ticket.and_then(|it| it.guest.as_mut()?.trouble.take_if(|it| *it == Kind::IoError)),
            ),
            (Job::Adopt | Job::Start | Job::Migrate(_), _) => {
                return Err(format!("m{at} has a needless job for {name}"));
            }
        }
        Ok(Ok(()))
    }

    /// `read`: the definition, unless the start fails by chance.
    fn start(
        &mut self,
        at: usize,
        name: &str,
        read: Option<Definition>,
    ) -> Checked<Result<(), Failure>> {
        let has_started = match read {
            None => false,
            Some(read) if !self.volume.table.workloads[name].is_domain => {
                self.launch(at, name, read).map(|()| true)?
            }
            Some(read) => {
                self.define(at, name, read);
                self.start_domain(at, name)?
            }
        };
        if has_started || self.machines[at].guest(name).is_some() {
            return Ok(Ok(()));
        }
        let obstacle = self.machines[at].obstacle(name);
        self.truth(name).has_had_mishap |= obstacle.is_none();
        Ok(obstacle.map_or_else(error, |cause| Err(Failure::NotReady(cause))))
    }
}
