//! Evacuates and balances machines. This module plans and orders the moves, and the agent of each
//! source carries them out.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use lunfs_api::ha::WorkloadState;
use lunfs_api::record;
use lunfs_client::failure::require;
use lunfs_client::terminal::out::errln;
use lunfs_rules::ha::placement::Move;
use lunfs_rules::ha::records::{Report, Table};
use lunfs_rules::ha::view::{Availability, Departure, Member, View};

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

/// Runs `work` for each volume that knows a host. A failure on one holds up no other, and is
/// returned at the end.
fn on_volumes_of(
    sites: &[Site],
    host: &str,
    mut work: impl FnMut(&Site) -> Result<()>,
) -> Result<()> {
    let mut is_known = false;
    let mut result = Ok(());
    for site in sites {
        let done = view::read_with(site, |_| false).and_then(|view| {
            let knows_host = view.table.evacuated.contains(host)
                || view.members().iter().any(|member| member.host == host);
            if sites.len() > 1 && (view.is_copy() || !knows_host) {
                return Ok(());
            }
            is_known |= knows_host;
            work(site)
        });
        result = result.and(done.with_context(|| site.point.display().to_string()));
    }
    result?;
    require!(is_known, NotFound, "{}", unknown(host));
    Ok(())
}

/// Empties a machine of the workloads of these volumes, and gives it no new ones. With `restarts`,
/// commands move too. Each workload that stays has a row with an error, also one of `others`, the
/// further volumes of this machine.
pub fn evacuate(
    sites: &[Site],
    others: &[Site],
    host: &str,
    restarts: bool,
    execution: &Execution<'_>,
) -> Result<Vec<Row>> {
    // First, and on all volumes, so that nothing starts in the room that the moves leave.
    let closed = on_volumes_of(sites, host, |site| {
        view::ensure_no_copy(site)?;
        // This refuses an unknown host before anything is stored.
        plan_evacuation(site, host, restarts)?;
        match execution.is_dry_run {
            true => Ok(()),
            false => site.change_table(|table| Ok(table.evacuated.insert(host.into()))).map(drop),
        }
    });
    let mut rows = Vec::new();
    let emptied = on_volumes_of(sites, host, |site| {
        view::ensure_no_copy(site)?;
        rows.extend(move_all(site, host, restarts, execution)?);
        Ok(())
    });
    closed.and(emptied)?;
    for row in left_behind(sites, others, host)? {
        (execution.report)(&row);
        rows.push(row);
    }
    Ok(rows)
}

fn move_all(
    site: &Site,
    host: &str,
    restarts: bool,
    execution: &Execution<'_>,
) -> Result<Vec<Row>> {
    let mut rows = plan_evacuation(site, host, restarts)?;
    carry_out(site, &mut rows, execution)?;
    if !execution.is_dry_run {
        // One may have started there by hand meanwhile, or the source of a move may linger.
        let mut late = plan_evacuation(site, host, restarts)?;
        late.retain(|new| rows.iter().all(|old| old.name != new.name));
        carry_out(site, &mut late, execution)?;
        rows.extend(late);
    }
    Ok(rows)
}

/// The workloads that stay on a host because their volumes were not evacuated. Its agent also knows
/// those of volumes that this machine lacks. Names the domains that are not under HA.
fn left_behind(sites: &[Site], others: &[Site], host: &str) -> Result<Vec<Row>> {
    let mut staying = BTreeMap::new();
    let mut domains = BTreeSet::new();
    let mut known = BTreeSet::new();
    for site in sites {
        let view = view::read_with(site, |_| false)?;
        for report in view.reports.iter().filter(|report| report.host == host) {
            let why = "it belongs to a volume that is not mounted here: evacuate from its host";
            let names = report.of_other_volumes.iter().filter(|_| view.is_current(report));
            staying.extend(names.map(|name| (name.clone(), why.to_owned())));
            domains.extend(report.others.clone());
        }
        known.extend(view.table.workloads.into_keys());
    }
    staying.retain(|name, _| !known.contains(name));
    for site in others {
        let point = site.point.display();
        let view = view::read(site).with_context(|| format!("{point} may have workloads there"))?;
        staying.retain(|name, _| !view.table.workloads.contains_key(name));
        let members = view.members().into_iter().filter(|_| !view.is_copy());
        for name in members.filter(|member| member.host == host).flat_map(|member| member.running) {
            staying.insert(name.into(), format!("it belongs to {point}: omit --volume"));
        }
        known.extend(view.table.workloads.keys().cloned());
    }
    for name in domains.difference(&known).filter(|name| !staying.contains_key(*name)) {
        errln!("the domain {name} is no workload, and stays on {host}");
    }
    let row = |(name, why)| Row { name, from: host.into(), to: None, error: Some(why) };
    Ok(staying.into_iter().map(row).collect())
}

/// Lets an evacuated machine take the workloads of these volumes again.
pub fn end_evacuation(sites: &[Site], host: &str) -> Result<()> {
    on_volumes_of(sites, host, |site| {
        view::ensure_no_copy(site)?;
        match site.table()?.evacuated.contains(host) {
            true => site.change_table(|table| Ok(table.evacuated.remove(host))).map(drop),
            false => Ok(()),
        }
    })
}

/// Removes a machine that is gone for good from these volumes.
pub fn forget(sites: &[Site], host: &str) -> Result<()> {
    on_volumes_of(sites, host, |site| {
        let view = view::read(site)?;
        let member = view.members().into_iter().find(|member| member.host == host);
        let member = member.with_context(|| unknown(host))?;
        let is_idle = matches!(member.availability, Availability::Down | Availability::NoAgent);
        require!(
            is_idle && member.running.is_empty(),
            NotEmpty,
            "host {host} has an agent or workloads; nothing was done"
        );
        site.records::<Report>()?.remove(&table::report_of(host))?;
        site.change_table(|table| Ok(table.evacuated.remove(host))).map(drop)
    })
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
