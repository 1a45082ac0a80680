//! Evacuates and balances machines. This module plans and orders the moves, and the agent of each
//! source carries them out.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lunfs_api::ha::WorkloadState;
use lunfs_api::record;
use lunfs_rules::ha::placement::Move;
use lunfs_rules::ha::records::{Report, Table};
use lunfs_rules::ha::view::{Availability, Departure, Member, View};
use lunfs_terminal::out::errln;

use crate::locks::POLL;
use crate::site::Site;
use crate::{table, view};

/// Longer than an agent lets a migration take.
const MOVE_MAX: Duration = Duration::from_secs(7 * 3600);

record! {
    /// A move in the output.
    pub struct Row {
        /// The workload.
        pub name: String,
        /// Its host before.
        pub from: String,
        /// Its destination; null if none has room.
        pub to: Option<String>,
        /// Why it has not moved, or would not.
        pub error: Option<String>,
    }
}

/// How a plan is carried out.
pub struct Execution<'a> {
    /// The moves are only reported.
    pub is_dry_run: bool,
    /// Learns of each move when it has ended.
    pub report: &'a dyn Fn(&Row),
}

fn unknown(host: &str) -> String {
    format!("no agent has run on a host {host}; see `lunfs ha status`")
}

fn plan_evacuation(site: &Site, host: &str, restarts: bool) -> Result<Vec<Row>> {
    let departures = view::read(site)?.evacuation(host, restarts).with_context(|| unknown(host))?;
    let row =
        |Departure { name, to, obstacle }| Row { name, from: host.into(), to, error: obstacle };
    Ok(departures.into_iter().map(row).collect())
}

/// Empties a machine, and gives it no new workloads. With `restarts`, commands move too.
pub fn evacuate(
    site: &Site,
    host: &str,
    restarts: bool,
    execution: &Execution<'_>,
) -> Result<Vec<Row>> {
    view::ensure_no_copy(site)?;
    // This refuses an unknown host before anything is stored.
    plan_evacuation(site, host, restarts)?;
    if !execution.is_dry_run {
        // First, so that nothing starts there after the plan was made.
        site.change_table(|table| Ok(table.evacuated.insert(host.into())))?;
    }
    let mut rows = plan_evacuation(site, host, restarts)?;
    carry_out(site, &mut rows, execution)?;
    if !execution.is_dry_run {
        // One may have started there by hand meanwhile, or the source of a move may linger.
        let mut late = plan_evacuation(site, host, restarts)?;
        late.retain(|new| rows.iter().all(|old| old.name != new.name));
        carry_out(site, &mut late, execution)?;
        rows.extend(late);
    }
    let reports = view::read_with(site, |_| false)?.reports.into_iter();
    for name in reports.filter(|report| report.host == host).flat_map(|report| report.others) {
        errln!("the domain {name} is no workload of this volume, and stays on {host}");
    }
    Ok(rows)
}

/// Lets an evacuated machine take workloads again.
pub fn end_evacuation(site: &Site, host: &str) -> Result<()> {
    view::ensure_no_copy(site)?;
    if !site.table()?.evacuated.contains(host) {
        // This refuses an unknown host.
        plan_evacuation(site, host, false)?;
    }
    site.change_table(|table| Ok(table.evacuated.remove(host))).map(drop)
}

/// Removes a machine that is gone for good.
pub fn forget(site: &Site, host: &str) -> Result<()> {
    let view = view::read(site)?;
    let member = view.members().into_iter().find(|member| member.host == host);
    let member = member.with_context(|| unknown(host))?;
    let is_idle = matches!(member.availability, Availability::Down | Availability::NoAgent);
    ensure!(
        is_idle && member.running.is_empty(),
        "host {host} has an agent or workloads; nothing was done"
    );
    site.records::<Report>()?.remove(&table::report_of(host))?;
    site.change_table(|table| Ok(table.evacuated.remove(host))).map(drop)
}

/// Mends broken rules, and evens out the load.
pub fn balance(site: &Site, execution: &Execution<'_>) -> Result<Vec<Row>> {
    let view = view::read(site)?;
    // The timer of another machine may be carrying out the same plan.
    if view.table.workloads.values().any(|workload| workload.move_to.is_some()) {
        errln!("a workload of {} is moving, so no further one is", site.point.display());
        return Ok(Vec::new());
    }
    if view.is_copy() {
        return Ok(Vec::new());
    }
    let row = |Move { name, from, to }| Row { name, from, to: Some(to), error: None };
    let mut rows = Vec::from_iter(view.balance().into_iter().map(row));
    let Some(first) = rows.first() else { return Ok(rows) };
    if !execution.is_dry_run && !claim_plan(site, &view.table, &first.name)? {
        errln!("the plan is outdated");
        return Ok(Vec::new());
    }
    carry_out(site, &mut rows, execution).map(|()| rows)
}

/// Returns whether no other command has ordered a move since `seen` was read. If so, no command
/// that has read the same table will order one.
fn claim_plan(site: &Site, seen: &Table, first: &str) -> Result<bool> {
    let last_move =
        |table: &Table| table.workloads.values().map(|workload| workload.moved_ms).max();
    site.change_table(|table| {
        let is_current = last_move(table) == last_move(seen);
        let workload = table.workloads.get_mut(first).filter(|_| is_current);
        Ok(workload.map(|workload| workload.moved_ms = lunfs_sys::now_ms()).is_some())
    })
}

/// Makes one move at a time, so that an interrupted command leaves one order at most.
fn carry_out(site: &Site, rows: &mut [Row], execution: &Execution<'_>) -> Result<()> {
    for row in rows {
        if let (Some(to), None, false) = (&row.to, &row.error, execution.is_dry_run) {
            row.error = order(site, &row.name, to)?;
        }
        (execution.report)(row);
    }
    Ok(())
}

/// Whether the order to move a workload stands, and its machine has an agent for it.
fn is_ordered(view: &View, name: &str) -> bool {
    let has_agent = |member: &Member<'_>| {
        member.running.contains(name) && member.availability != Availability::NoAgent
    };
    let workload = view.table.workloads.get(name);
    workload.is_some_and(|workload| workload.move_to.is_some())
        && view.members().iter().any(has_agent)
}

/// Orders a move and waits for it. Returns why it has failed.
fn order(site: &Site, name: &str, to: &str) -> Result<Option<String>> {
    let now = lunfs_sys::now_ms();
    site.edit(name, |workload| {
        workload.move_to = Some(to.into());
        workload.error = None;
        workload.moved_ms = now;
    })?;
    let began = Instant::now();
    while began.elapsed() < MOVE_MAX {
        let view = view::read_with(site, |workload| workload == name)?;
        let mut rows = view::summary(&view).workloads.into_iter();
        let Some(row) = rows.find(|row| row.name == name) else { break };
        match row.state {
            WorkloadState::Moving | WorkloadState::Starting => std::thread::sleep(POLL),
            // A paused guest migrates too.
            WorkloadState::Paused | WorkloadState::Stalled if is_ordered(&view, name) => {
                std::thread::sleep(POLL);
            }
            WorkloadState::Running | WorkloadState::Paused if row.host.as_deref() == Some(to) => {
                return Ok(None);
            }
            state => {
                site.edit(name, |workload| workload.move_to = None)?;
                let host = row.host.unwrap_or_else(|| "none".into());
                return Ok(row.error.or(Some(format!("it is {state}, on host {host}"))));
            }
        }
    }
    Ok(Some("it has not arrived; see `lunfs ha status`".into()))
}
