//! What the table and the reports mean: the states of workloads, plans and problems.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use lunfs_api::ha::{self, Lease, Summary, WorkloadState};
use lunfs_core::ha::MountId;
use lunfs_core::ha::placement::{self, Machine, Move, Placement};
use lunfs_host::now_ms;

use crate::site::Site;
use crate::table::{Report, Table, Wanted, Workload};

/// A report of this age comes from an agent that has died or hangs. It allows for unequal clocks.
const STALE_MS: u64 = 90_000;
/// `balance` leaves a workload alone for this long after a move.
const REST_MS: u64 = 3_600_000;

/// The state of HA as one machine sees it.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// The table.
    pub table: Table,
    /// The reports.
    pub reports: Vec<Report>,
    /// The mounts that have a slot, and whether each seems alive.
    mounts: Vec<(MountId, bool)>,
    now_ms: u64,
}

/// Reads all reports. A damaged one is left out, and its agent replaces it.
pub(crate) fn read_reports(site: &Site) -> Result<Vec<Report>> {
    let Some(shelf) = site.find::<Report>()? else { return Ok(Vec::new()) };
    let all = shelf.names()?.into_iter().filter_map(|name| shelf.read(&name).ok());
    Ok(all.filter(|report| !report.host.is_empty()).collect())
}

impl View {
    /// Reads everything.
    pub fn read(site: &Site) -> Result<View> {
        let (table, reports) = (Table::read(site)?, read_reports(site)?);
        let mut view = View { table, reports, ..View::default() };
        view.set_mounts(&site.lease()?);
        Ok(view)
    }

    /// Returns whether they have changed.
    pub(crate) fn set_mounts(&mut self, lease: &Lease) -> bool {
        let mount =
            |it: &ha::Peer| (MountId { slot: it.slot, incarnation: it.incarnation }, it.is_alive);
        self.now_ms = now_ms();
        let mounts = lease.mounts.iter().map(mount).collect();
        std::mem::replace(&mut self.mounts, mounts) != self.mounts
    }

    /// Whether the mount of a report still has its slot.
    pub(crate) fn is_mounted(&self, report: &Report) -> bool {
        self.mounts.iter().any(|(mount, _)| *mount == report.mount)
    }

    fn has_agent(&self, report: &Report) -> bool {
        !report.has_left && self.now_ms.saturating_sub(report.time_ms) < STALE_MS
    }

    fn machine_state(&self, report: &Report) -> &'static str {
        match report {
            _ if !self.mounts.contains(&(report.mount, true)) => "down",
            _ if !self.has_agent(report) => "no_agent",
            _ if self.table.evacuated.contains(&report.host) => "evacuated",
            _ => "active",
        }
    }

    /// The reports of mounted hosts that list a workload.
    pub fn hosts_of(&self, name: &str) -> impl Iterator<Item = &Report> {
        self.reports.iter().filter(move |it| it.running.contains(name) && self.is_mounted(it))
    }

    fn workload(&self, name: &str) -> Option<placement::Workload> {
        let Workload { priority, memory, failed_on, moved_ms, .. } =
            self.table.workloads.get(name)?;
        let it = &self.table.workloads[name];
        let is_free = it.wanted == Wanted::Started && it.move_to.is_none();
        Some(placement::Workload {
            name: name.into(),
            priority: *priority,
            memory: *memory,
            failed_on: failed_on.clone(),
            is_movable: it.is_domain && is_free && self.now_ms.abs_diff(*moved_ms) > REST_MS,
        })
    }

    fn machine(&self, report: &Report) -> Machine {
        let Report { host, memory, free, pressure, running, .. } = report;
        let running = running.iter().filter_map(|name| self.workload(name)).collect();
        Machine { name: host.clone(), memory: *memory, free: *free, pressure: *pressure, running }
    }

    fn active(&self) -> Vec<Machine> {
        let active = self.reports.iter().filter(|it| self.machine_state(it) == "active");
        active.map(|report| self.machine(report)).collect()
    }

    /// The workloads that should run and that no agent reports, in the order of their start.
    pub(crate) fn plan(&self) -> Vec<Placement> {
        let current = self.reports.iter().filter(|it| self.is_mounted(it) && self.has_agent(it));
        let placed: BTreeSet<&String> = current.flat_map(|report| &report.running).collect();
        let waiting = self.table.workloads.iter().filter(|(name, it)| {
            it.wanted == Wanted::Started && !it.has_failed() && !placed.contains(name)
        });
        let waiting = waiting.filter_map(|(name, _)| self.workload(name)).collect();
        let mut plan = placement::place(waiting, &self.active());
        for Placement { name, candidates } in &mut plan {
            if let Some(to) = &self.table.workloads[name].move_to {
                candidates.retain(|host| host != to);
                candidates.insert(0, to.clone());
            }
        }
        plan
    }

    /// The moves that empty a machine, and the workloads that find no room.
    pub fn evacuation(&self, host: &str) -> Result<(Vec<Move>, Vec<String>)> {
        let report = self.reports.iter().find(|report| report.host == host);
        ensure!(report.is_some(), "no agent has run on a host {host}; see `lunfs ha status`");
        let mounted = report.filter(|report| self.is_mounted(report));
        let mut running = mounted.map(|report| self.machine(report).running).unwrap_or_default();
        running.retain(|it| self.table.workloads[&it.name].wanted == Wanted::Started);
        let mut others = self.active();
        others.retain(|machine| machine.name != host);
        let (mut moves, mut stranded) = (Vec::new(), Vec::new());
        for Placement { name, candidates } in placement::place(running, &others) {
            match candidates.into_iter().next() {
                Some(to) => moves.push(Move { name, from: host.into(), to }),
                None => stranded.push(name),
            }
        }
        Ok((moves, stranded))
    }

    /// The moves that even out the load.
    pub fn balance(&self) -> Vec<Move> {
        placement::balance(&self.active())
    }

    fn state(&self, name: &str, it: &Workload, plan: &[Placement]) -> WorkloadState {
        let has_no_room = plan.iter().any(|it| it.name == name && it.candidates.is_empty());
        match self.hosts_of(name).collect::<Vec<_>>()[..] {
            [] if it.wanted != Wanted::Started => WorkloadState::Stopped,
            [] if it.has_failed() => WorkloadState::Failed,
            [] if has_no_room => WorkloadState::Unplaced,
            [] => WorkloadState::Starting,
            [on] if matches!(self.machine_state(on), "down" | "no_agent") => WorkloadState::Unknown,
            _ if it.wanted != Wanted::Started => WorkloadState::Stopping,
            [on] if on.starting.contains(name) => WorkloadState::Starting,
            [_] if it.move_to.is_none() => WorkloadState::Running,
            _ => WorkloadState::Moving,
        }
    }

    /// The states of all workloads and machines, and what is wrong.
    pub fn summary(&self) -> Summary {
        let plan = self.plan();
        let workloads = self.table.workloads.iter().map(|(name, it)| ha::Workload {
            name: name.clone(),
            kind: if it.is_domain { "domain" } else { "command" }.into(),
            state: self.state(name, it, &plan),
            host: self.hosts_of(name).next().map(|report| report.host.clone()),
            priority: it.priority,
            memory: it.memory,
            error: it.error.clone(),
        });
        let machines = self.reports.iter().map(|report| ha::Machine {
            host: report.host.clone(),
            state: self.machine_state(report).into(),
            memory: report.memory,
            free: report.free,
            pressure: report.pressure / 10,
            workloads: if self.is_mounted(report) { report.running.len() } else { 0 },
        });
        let workloads: Vec<_> = workloads.collect();
        let mut problems: Vec<_> = workloads.iter().filter_map(problem_of).collect();
        problems.extend(self.problems_of_machines());
        problems.sort_by_key(|problem| !problem.is_critical);
        Summary { workloads, machines: machines.collect(), problems }
    }

    fn problems_of_machines(&self) -> Vec<ha::Problem> {
        let (mut problems, active) = (Vec::new(), self.active());
        for report in self.reports.iter().filter(|report| self.is_mounted(report)) {
            let host = &report.host;
            if self.machine_state(report) == "no_agent" {
                let what =
                    format!("the HA agent of host {host} does not run, or its clock is wrong");
                let advice = "run `systemctl start lunfs-ha` there, and check its clock";
                problems.push(problem("ha_no_agent", what, advice));
            }
            for name in &report.unguarded {
                let what = format!("{name} runs on host {host} without its lock");
                let advice = "`lunfs locks` names the holder: end one of the two copies";
                problems.push(ha::Problem {
                    is_critical: true,
                    ..problem("ha_unguarded", what, advice)
                });
            }
            let stranded = placement::stranded(&self.machine(report), &active);
            if let Some(first) = stranded.first() {
                let what = format!(
                    "the loss of host {host} could not be absorbed: {} of its workloads, such as \
                     {first}, would find no room",
                    stranded.len()
                );
                let advice =
                    "bring missing or evacuated machines back, add memory, or stop workloads";
                problems.push(problem("ha_no_reserve", what, advice));
            }
        }
        problems
    }
}

fn problem(code: &str, what: String, advice: &str) -> ha::Problem {
    ha::Problem { code: code.into(), is_critical: false, what, advice: advice.into() }
}

fn problem_of(ha::Workload { name, state, error, .. }: &ha::Workload) -> Option<ha::Problem> {
    let critical = |problem| ha::Problem { is_critical: true, ..problem };
    Some(match state {
        WorkloadState::Failed => critical(problem(
            "ha_failed",
            format!("{name} has failed: {}", error.as_deref().unwrap_or_default()),
            &format!("remove the cause, then run `lunfs ha start {name}`"),
        )),
        WorkloadState::Unplaced => critical(problem(
            "ha_unplaced",
            format!("{name} is down: no machine with an agent has room for it"),
            "start lunfs-ha, free memory, or undo an evacuation",
        )),
        WorkloadState::Starting | WorkloadState::Unknown => problem(
            "ha_pending",
            format!("{name} is not known to run yet"),
            "wait; `lunfs ha status` and `lunfs locks` show what it waits for",
        ),
        _ => return None,
    })
}
