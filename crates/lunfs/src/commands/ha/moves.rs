//! `lunfs ha evacuate` and `balance`: they plan, and the agent of each source moves its workloads.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Args;
use lunfs_api::ha::WorkloadState;
use lunfs_api::record;
use lunfs_core::ha::placement::Move;
use lunfs_ha::locks::POLL;
use lunfs_ha::site::Site;
use lunfs_ha::table::Table;
use lunfs_ha::view::View;

use crate::output::out::{self, outln};

/// Longer than an agent lets a migration take.
const MOVE_MAX: Duration = Duration::from_secs(7 * 3600);

/// Arguments of `balance`.
#[derive(Args)]
pub struct Balance {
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
    common: Balance,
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

/// Empties a machine.
pub fn evacuate(site: &Site, options: &Evacuate) -> Result<ExitCode> {
    let Evacuate { host, restart, undo, common } = options;
    View::read(site)?.evacuation(host)?;
    if !common.dry_run {
        // First, so that nothing starts there after the plan was made.
        Table::change(site, |Table { evacuated, .. }| {
            Ok(if *undo { evacuated.remove(host) } else { evacuated.insert(host.clone()) })
        })?;
    }
    let view = View::read(site)?;
    let (moves, stranded) = if *undo { Default::default() } else { view.evacuation(host)? };
    let mut rows: Vec<Row> = moves.into_iter().map(row).collect();
    for row in rows.iter_mut().filter(|it| !view.table.workloads[&it.name].is_domain && !restart) {
        row.error = Some("a command cannot migrate: add --restart".into());
    }
    let error = Some("no other machine has room".to_owned());
    rows.extend(stranded.into_iter().map(|name| Row {
        name,
        from: host.clone(),
        to: None,
        error: error.clone(),
    }));
    let code = carry_out(site, rows, common)?;
    match (common.json || common.dry_run, undo) {
        (true, _) => {}
        (false, true) => outln!("host {host} takes workloads again"),
        (false, false) => {
            outln!("host {host} takes no workloads until `lunfs ha evacuate --undo {host}`");
        }
    }
    Ok(code)
}

/// Evens out the load.
pub fn balance(site: &Site, options: &Balance) -> Result<ExitCode> {
    let rows: Vec<Row> = View::read(site)?.balance().into_iter().map(row).collect();
    if rows.is_empty() && !options.json {
        outln!("no migration would help");
    }
    carry_out(site, rows, options)
}

/// One at a time, so that an interrupted command leaves one order at most.
fn carry_out(site: &Site, mut moves: Vec<Row>, options: &Balance) -> Result<ExitCode> {
    for Row { name, from, to, error } in &mut moves {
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
    let has_failed = moves.iter().any(|row| row.error.is_some());
    if options.json {
        out::json(Output { moves });
    }
    Ok(if has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Orders a move and waits for it. Returns why it has failed.
fn order(site: &Site, name: &str, to: &str) -> Result<Option<String>> {
    let now = lunfs_host::now_ms();
    Table::edit(site, name, |it| {
        (it.move_to, it.error, it.moved_ms) = (Some(to.into()), None, now);
    })?;
    let began = Instant::now();
    while began.elapsed() < MOVE_MAX {
        let mut rows = View::read(site)?.summary().workloads.into_iter();
        let Some(row) = rows.find(|row| row.name == name) else { break };
        match row.state {
            WorkloadState::Moving | WorkloadState::Starting => std::thread::sleep(POLL),
            WorkloadState::Running if row.host.as_deref() == Some(to) => return Ok(None),
            state => {
                Table::edit(site, name, |workload| workload.move_to = None)?;
                let host = row.host.unwrap_or_else(|| "none".into());
                return Ok(row.error.or(Some(format!("it is {state}, on host {host}"))));
            }
        }
    }
    Ok(Some("it has not arrived; see `lunfs ha status`".into()))
}
