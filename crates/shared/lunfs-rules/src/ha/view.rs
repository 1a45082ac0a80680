//! What runs where, from the records that one machine has read, and the plans that follow.
//!
//! A lock is the truth, but reading all of them is costly. So a workload counts as running without
//! that while both the agent and the guard of a machine list it.

use std::collections::{BTreeMap, BTreeSet};

use super::MountId;
use super::cause::{Cause, Kind};
use super::placement::{self, Machine, Move, Placement};
use super::records::{Catalog, Report, Roster, Table, Wanted};
use super::rules::Hosts;

/// A report of this age comes from an agent that has died or hangs. It allows for unequal clocks.
const STALE_MS: u64 = 90_000;
/// `balance` moves no workload for its load within this time of its last move.
const REST_MS: u64 = 3_600_000;

/// The lock of a workload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lock {
    /// The holders whose mounts have their slots, with the names of their hosts; oldest first.
    pub holders: Vec<(MountId, String)>,
    /// It has no holder, and no hold-off is left.
    pub is_free: bool,
}

/// The state of HA as one machine has read it.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// The identity of the volume.
    pub volume: String,
    /// The volume has had another identity.
    pub is_resignatured: bool,
    /// The table.
    pub table: Table,
    /// The catalog.
    pub catalog: Catalog,
    /// The reports of the agents.
    pub reports: Vec<Report>,
    /// The rosters of the guards.
    pub rosters: Vec<Roster>,
    /// The locks by workload: at least those of [`View::unconfirmed`].
    pub locks: BTreeMap<String, Lock>,
    /// The mounts that have a slot, and whether each seems alive.
    pub mounts: BTreeMap<MountId, bool>,
    /// This machine's time of day.
    pub now_ms: u64,
}

/// The state of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Availability {
    /// It takes workloads.
    Active,
    /// An administrator keeps workloads away.
    Evacuated,
    /// It is mounted, but has no agent.
    NoAgent,
    /// It is silent or unmounted.
    Down,
}

/// A machine that has had an agent, or holds the lock of a workload.
#[derive(Clone, Debug)]
pub struct Member<'v> {
    /// The name of its host.
    pub host: &'v str,
    /// Its last known mount.
    pub mount: MountId,
    /// The last report of that mount.
    pub report: Option<&'v Report>,
    /// Its state.
    pub availability: Availability,
    /// Its workloads.
    pub running: BTreeSet<&'v str>,
}

/// A workload of a machine that is evacuated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Departure {
    /// Its name.
    pub name: String,
    /// A machine that has room for it.
    pub to: Option<String>,
    /// Why it stays.
    pub obstacle: Option<String>,
}

impl View {
    /// Whether the workloads belong to the volume of which this one is a copy.
    pub fn is_copy(&self) -> bool {
        match self.catalog.volume.as_str() {
            _ if self.table.workloads.is_empty() => false,
            "" => self.is_resignatured,
            owner => owner != self.volume,
        }
    }

    /// Whether a mount sends heartbeats.
    pub fn is_alive(&self, mount: MountId) -> bool {
        self.mounts.get(&mount) == Some(&true)
    }

    /// Whether the agent of a report still runs, as far as that shows.
    pub fn is_current(&self, report: &Report) -> bool {
        let is_recent = self.now_ms.saturating_sub(report.time_ms) < STALE_MS;
        self.mounts.contains_key(&report.mount) && !report.has_left && is_recent
    }

    /// What the guard of a mount has published.
    pub fn roster(&self, mount: MountId) -> Option<&Roster> {
        self.rosters.iter().find(|roster| roster.mount == mount)
    }

    /// The workloads of a report, unless its guard disagrees.
    fn confirmed<'v>(&'v self, report: &'v Report) -> impl Iterator<Item = &'v String> {
        let (roster, is_current) = (self.roster(report.mount), self.is_current(report));
        let agrees =
            move |name: &&String| roster.is_none_or(|roster| roster.workloads.contains_key(*name));
        report.running.iter().filter(move |_| is_current).filter(agrees)
    }

    /// The workloads that may be running or due, and whose locks must tell.
    pub fn unconfirmed(&self) -> BTreeSet<String> {
        let is_mounted = |mount: &MountId| self.mounts.contains_key(mount);
        let reported = self.reports.iter().filter(|report| is_mounted(&report.mount));
        let guarded = self.rosters.iter().filter(|roster| is_mounted(&roster.mount));
        let due =
            self.table.workloads.iter().filter(|(_, workload)| workload.wanted == Wanted::Started);
        let mut names: BTreeSet<_> = due.map(|(name, _)| name).collect();
        names.extend(reported.flat_map(|report| &report.running));
        names.extend(guarded.flat_map(|roster| roster.workloads.keys()));
        for name in self.reports.iter().flat_map(|report| self.confirmed(report)) {
            names.remove(name);
        }
        names.into_iter().filter(|name| self.table.workloads.contains_key(*name)).cloned().collect()
    }

    fn member<'v>(&self, host: &'v str, mount: MountId, report: Option<&'v Report>) -> Member<'v> {
        let plain =
            host.rsplit_once('@').filter(|_| report.is_some_and(|report| report.has_namesake));
        let mut names = plain.map(|(name, _)| name).into_iter().chain([host]);
        let availability = match report {
            _ if !self.is_alive(mount) => Availability::Down,
            _ if !report.is_some_and(|report| self.is_current(report)) => Availability::NoAgent,
            _ if names.any(|name| self.table.evacuated.contains(name)) => Availability::Evacuated,
            _ => Availability::Active,
        };
        Member { host, mount, report, availability, running: BTreeSet::new() }
    }

    /// All machines, by name.
    pub fn members(&self) -> Vec<Member<'_>> {
        let mut all = Vec::new();
        for report in &self.reports {
            let listed = self.confirmed(report).filter(|name| !self.locks.contains_key(*name));
            let names = listed.chain(report.unguarded.iter().filter(|_| self.is_current(report)));
            let known = names.filter(|name| self.table.workloads.contains_key(*name));
            let running = known.map(String::as_str).collect();
            all.push(Member { running, ..self.member(&report.host, report.mount, Some(report)) });
        }
        let listed = self.locks.iter().filter(|(name, _)| self.table.workloads.contains_key(*name));
        for (name, lock) in listed {
            for (mount, host) in &lock.holders {
                if all.iter().all(|member| member.mount != *mount) {
                    all.retain(|member| {
                        member.host != host || self.mounts.contains_key(&member.mount)
                    });
                    all.push(self.member(host, *mount, None));
                }
                let holder = all.iter_mut().filter(|member| member.mount == *mount);
                holder.for_each(|member| member.running.extend([name.as_str()]));
            }
        }
        all.sort_by_key(|member| member.host);
        all
    }

    /// The host of each workload that runs, or else that of its migration's destination.
    pub fn hosts(&self) -> Hosts {
        let mut hosts = Hosts::new();
        for Member { host, running, .. } in self.members() {
            for name in running {
                let goes_here = self.table.workloads[name].move_to.as_deref() == Some(host);
                if goes_here || !hosts.contains_key(name) {
                    hosts.insert(name.into(), host.into());
                }
            }
        }
        hosts
    }

    fn workload(&self, name: &str) -> placement::Workload {
        let workload = &self.table.workloads[name];
        let is_free = workload.wanted == Wanted::Started && workload.move_to.is_none();
        placement::Workload {
            name: name.into(),
            priority: workload.priority,
            memory: workload.memory,
            failed_on: workload.failed_on.clone(),
            is_movable: workload.is_domain && is_free,
            is_resting: self.now_ms.abs_diff(workload.moved_ms) <= REST_MS,
        }
    }

    fn obstacles(&self, report: &Report) -> BTreeMap<String, Cause> {
        let obstacle = |(name, workload)| {
            Some((String::clone(name), report.obstacle(name, workload)?.clone()))
        };
        match report.libvirt {
            Some(_) => self.table.workloads.iter().filter_map(obstacle).collect(),
            None => report.obstacles.clone(),
        }
    }

    /// The machines as placement sees them.
    pub fn machines(&self) -> Vec<Machine> {
        let machine = |member: Member<'_>| Machine {
            name: member.host.into(),
            memory: member.report.map_or(0, |report| report.memory),
            free: member.report.map_or(0, |report| report.free),
            pressure: member.report.map_or(0, |report| report.pressure),
            running: member.running.iter().map(|name| self.workload(name)).collect(),
            is_closed: member.availability != Availability::Active,
            obstacles: member.report.map(|report| self.obstacles(report)).unwrap_or_default(),
        };
        self.members().into_iter().map(machine).collect()
    }

    /// The workloads that should run and do not, in the order of their start.
    pub fn plan(&self) -> Vec<Placement> {
        let members = self.members();
        let placed: BTreeSet<_> = members.iter().flat_map(|member| &member.running).collect();
        let all = self.table.workloads.iter();
        let waiting =
            all.filter(|(name, workload)| workload.is_due() && !placed.contains(&name.as_str()));
        let waiting: Vec<_> = waiting.map(|(name, _)| self.workload(name)).collect();
        // Equivalent mutation (`waiting.is_empty()` with false): it only saves work.
        if waiting.is_empty() || self.is_copy() {
            return Vec::new();
        }
        let mut plan = placement::place(waiting, &self.machines(), &self.catalog.rules);
        for Placement { name, candidates, .. } in &mut plan {
            if let Some(to) = &self.table.workloads[name].move_to {
                candidates.retain(|host| host != to);
                candidates.insert(0, to.clone());
            }
        }
        plan
    }

    /// Whether some machine could start a workload, if that ended now.
    pub fn can_restart(&self, name: &str) -> bool {
        let mut machines = self.machines();
        for machine in &mut machines {
            let own = machine.running.extract_if(.., |workload| workload.name == name);
            machine.free =
                own.fold(machine.free, |free, workload| free.saturating_add(workload.memory));
        }
        let plan = placement::place(vec![self.workload(name)], &machines, &self.catalog.rules);
        plan[0].cause.is_none()
    }

    /// What becomes of each workload of a host; `None` if that is unknown. `restarts`: commands
    /// move too.
    pub fn evacuation(&self, host: &str, restarts: bool) -> Option<Vec<Departure>> {
        let member = self.members().into_iter().find(|member| member.host == host)?;
        let obstacle = |name: &str| match (&self.table.workloads[name], member.availability) {
            (_, Availability::Down) => Some("its machine is silent"),
            (_, Availability::NoAgent) => Some("its machine has no agent: start lunfs-ha there"),
            (workload, _) if workload.wanted != Wanted::Started => Some("it has not stopped yet"),
            (workload, _) if !workload.is_domain && !restarts => {
                Some("a command cannot migrate: add --restart")
            }
            _ => None,
        };
        let plan = |is_movable: &dyn Fn(&str) -> bool| {
            let mut machines = self.machines();
            let all = machines.iter_mut().flat_map(|machine| &mut machine.running);
            all.for_each(|workload| workload.is_movable = is_movable(&workload.name));
            placement::evacuate(host, &machines, &self.catalog.rules).into_iter()
        };
        let departure = |Placement { name, candidates, cause }| {
            let no_room = cause.map(|cause| match cause.kind {
                Kind::NoAgent => "no other machine has room".into(),
                _ => format!("no other machine has room: {}", cause.text),
            });
            let obstacle = obstacle(&name).map(Into::into).or(no_room);
            Departure { name, to: candidates.into_iter().next(), obstacle }
        };
        let held = plan(&|_| true).filter(|placement| obstacle(&placement.name).is_some());
        Some(plan(&|name| obstacle(name).is_none()).chain(held).map(departure).collect())
    }

    /// The moves that mend rules and even out the load.
    pub fn balance(&self) -> Vec<Move> {
        placement::balance(&self.machines(), &self.catalog.rules)
    }
}
