//! `lunfs ha evacuate`, `balance` and `forget`. They plan, and the agent of each source moves.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use lunfs_api::ha::WorkloadState;
use lunfs_api::record;
use lunfs_ha::locks::POLL;
use lunfs_ha::site::Site;
use lunfs_ha::{table, view};
use lunfs_rules::ha::placement::Move;
use lunfs_rules::ha::records::{Report, Table};
use lunfs_rules::ha::view::{Availability, Departure, Member};
use lunfs_terminal::out::{self, errln, outln};

use crate::commands::guard::{self, Volume};

/// Longer than an agent lets a migration take.
const MOVE_MAX: Duration = Duration::from_secs(7 * 3600);

/// Arguments of `balance`.
#[derive(Args)]
pub struct Balance {
    /// On each volume of this machine, as lunfs-balance.timer does
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    common: Common,
}

#[derive(Args)]
struct Common {
    /// Only print the plan
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Arguments of `evacuate`.
#[derive(Args)]
pub struct Evacuate {
    /// Name of the host
    host: String,
    /// Also move commands, by stopping and starting them
    #[arg(long)]
    restart: bool,
    /// Let the machine take workloads again
    #[arg(long, conflicts_with_all = ["restart", "dry_run"])]
    undo: bool,
    #[command(flatten)]
    common: Common,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// In the order of the plan.
        pub moves: Vec<Row>,
    }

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

fn row(Move { name, from, to }: Move) -> Row {
    Row { name, from, to: Some(to), error: None }
}

fn unknown(host: &str) -> String {
    format!("no agent has run on a host {host}; see `lunfs ha status`")
}

/// Empties a machine.
pub fn evacuate(site: &Site, options: &Evacuate) -> Result<ExitCode> {
    let Evacuate { host, restart, undo, common } = options;
    view::ensure_no_copy(site)?;
    let plan = || view::read(site)?.evacuation(host, *restart).with_context(|| unknown(host));
    if !*undo || !site.table()?.evacuated.contains(host) {
        plan()?;
    }
    if !common.dry_run {
        // First, so that nothing starts there after the plan was made.
        site.change_table(|Table { evacuated, .. }| {
            Ok(if *undo { evacuated.remove(host) } else { evacuated.insert(host.clone()) })
        })?;
    }
    let row =
        |Departure { name, to, obstacle }| Row { name, from: host.clone(), to, error: obstacle };
    let mut rows = Vec::from_iter(if *undo { Vec::new() } else { plan()? }.into_iter().map(row));
    carry_out(site, &mut rows, common)?;
    if !*undo && !common.dry_run {
        // One may have started there by hand meanwhile, or the source of a move may linger.
        let is_new = |it: &Row| rows.iter().all(|old| old.name != it.name);
        let mut late = Vec::from_iter(plan()?.into_iter().map(row).filter(is_new));
        carry_out(site, &mut late, common)?;
        rows.extend(late);
    }
    let reports = view::read_with(site, |_| false)?.reports.into_iter();
    for name in reports.filter(|it| it.host == *host && !*undo).flat_map(|it| it.others) {
        errln!("the domain {name} is no workload of this volume, and stays on {host}");
    }
    let code = conclude(rows, common);
    match (common.json || common.dry_run, undo) {
        (true, _) => {}
        (false, true) => outln!("host {host} takes workloads again"),
        (false, false) => {
            let undo = format!("lunfs ha evacuate --undo {host} --volume {}", site.point.display());
            outln!("host {host} takes no workloads until `{undo}`");
        }
    }
    Ok(code)
}

/// Removes a machine that is gone for good.
pub fn forget(site: &Site, host: &str) -> Result<()> {
    let view = view::read(site)?;
    let member =
        view.members().into_iter().find(|it| it.host == host).with_context(|| unknown(host))?;
    let is_idle = matches!(member.availability, Availability::Down | Availability::NoAgent);
    ensure!(
        is_idle && member.running.is_empty(),
        "host {host} has an agent or workloads; nothing was done"
    );
    site.records::<Report>()?.remove(&table::report_of(host))?;
    site.change_table(|table| Ok(table.evacuated.remove(host)))?;
    outln!("host {host} is forgotten until an agent runs there");
    Ok(())
}

/// Mends broken rules, and evens out the load.
pub fn balance(volume: &Volume, Balance { all, common }: &Balance) -> Result<ExitCode> {
    let sites = match all {
        true => volume.points()?.into_iter().map(|it| Site::new(it, guard::launch)).collect(),
        false => vec![volume.site()?],
    };
    let mut rows = Vec::new();
    for site in sites {
        let view = view::read(&site)?;
        // The timer of another machine may be carrying out the same plan.
        if view.table.workloads.values().any(|it| it.move_to.is_some()) {
            errln!("a workload of {} is moving, so no further one is", site.point.display());
        } else if !view.is_copy() {
            let mut planned = Vec::from_iter(view.balance().into_iter().map(row));
            let is_first = |it: &Row| common.dry_run || claim_plan(&site, &view.table, &it.name);
            planned.truncate(if planned.first().is_some_and(is_first) { usize::MAX } else { 0 });
            carry_out(&site, &mut planned, common)?;
            rows.extend(planned);
        }
    }
    if rows.is_empty() && !common.json {
        outln!("no migration would help");
    }
    Ok(conclude(rows, common))
}

/// Whether no other command has ordered a move since `seen` was read. None that has read the same
/// will then.
fn claim_plan(site: &Site, seen: &Table, first: &str) -> bool {
    let times = |table: &Table| table.workloads.values().map(|it| it.moved_ms).max();
    let claim = |table: &mut Table| {
        ensure!(times(table) == times(seen), "the plan is outdated");
        table::get(table, first).map(|it| it.moved_ms = lunfs_sys::now_ms())
    };
    site.change_table(claim).inspect_err(|error| errln!("{error:#}")).is_ok()
}

/// One at a time, so that an interrupted command leaves one order at most.
fn carry_out(site: &Site, moves: &mut [Row], options: &Common) -> Result<()> {
    for Row { name, from, to, error } in moves {
        if let (Some(to), None, false) = (&to, &error, options.dry_run) {
            *error = order(site, name, to)?;
        }
        match (to, error) {
            _ if options.json => {}
            (Some(to), None) if options.dry_run => outln!("{name} would move from {from} to {to}"),
            (Some(to), None) => outln!("{name} has moved from {from} to {to}"),
            (_, why) => outln!("{name} stays on {from}: {}", why.as_deref().unwrap_or_default()),
        }
    }
    Ok(())
}

fn conclude(moves: Vec<Row>, options: &Common) -> ExitCode {
    let has_failed = moves.iter().any(|row| row.error.is_some());
    if options.json {
        out::json(Output { moves });
    }
    if has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Orders a move and waits for it. Returns why it has failed.
fn order(site: &Site, name: &str, to: &str) -> Result<Option<String>> {
    let now = lunfs_sys::now_ms();
    site.edit(name, |it| {
        (it.move_to, it.error, it.moved_ms) = (Some(to.into()), None, now);
    })?;
    let began = Instant::now();
    while began.elapsed() < MOVE_MAX {
        let view = view::read_with(site, |it| it == name)?;
        let has_agent =
            |it: &Member<'_>| it.running.contains(name) && it.availability != Availability::NoAgent;
        let is_ordered = view.table.workloads.get(name).is_some_and(|it| it.move_to.is_some());
        let is_ordered = is_ordered && view.members().iter().any(has_agent);
        let mut rows = view::summary(&view).workloads.into_iter();
        let Some(row) = rows.find(|row| row.name == name) else { break };
        match row.state {
            WorkloadState::Moving | WorkloadState::Starting => std::thread::sleep(POLL),
            // A paused guest migrates too.
            WorkloadState::Paused | WorkloadState::Stalled if is_ordered => {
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
