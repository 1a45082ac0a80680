//! `lunfs ha evacuate`, `balance` and `forget`.

use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_api::record;
use lunfs_client::terminal::out::{self, outln};
use lunfs_ha::admin::moves::{self, Execution, Row};
use lunfs_ha::mount_points;
use lunfs_ha::site::Site;
use lunfs_rules::advice;

use crate::commands::guard::{self, Volume};

/// Arguments of `balance`.
#[derive(Args)]
pub struct Balance {
    /// On each volume of this machine, and succeed if there is none, as lunfs-balance.timer does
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
}

/// Empties a machine, or lets it take workloads again.
pub fn evacuate(sites: &[Site], options: &Evacuate) -> Result<ExitCode> {
    let Evacuate { host, restart, undo, common } = options;
    let execution = Execution { is_dry_run: common.dry_run, report: &|row| print(row, common) };
    let mut others = mount_points::writable()?;
    others.retain(|point| sites.iter().all(|site| site.point != *point));
    let others = Vec::from_iter(others.into_iter().map(Site::for_records));
    let rows = match undo {
        true => moves::end_evacuation(sites, host).map(|()| Vec::new())?,
        false => moves::evacuate(sites, &others, host, *restart, &execution)?,
    };
    let code = conclude(rows, common);
    match (common.json || common.dry_run, undo) {
        (true, _) => {}
        (false, true) => outln!("host {host} takes workloads again"),
        (false, false) => {
            let which = if others.is_empty() { "" } else { " of that volume" };
            outln!(
                "host {host} takes no workloads{which} until {evacuate}",
                evacuate = advice!("lunfs ha evacuate --undo {}", host)
            );
        }
    }
    Ok(code)
}

/// Removes a machine that is gone for good.
pub fn forget(sites: &[Site], host: &str) -> Result<()> {
    moves::forget(sites, host)?;
    outln!("host {host} is forgotten until an agent runs there");
    Ok(())
}

/// Mends broken rules, and evens out the load.
pub fn balance(volume: &Volume, Balance { all, common }: &Balance) -> Result<ExitCode> {
    let sites = match all {
        true => volume.points()?.into_iter().map(|point| Site::new(point, guard::launch)).collect(),
        false => volume.sites()?,
    };
    let execution = Execution { is_dry_run: common.dry_run, report: &|row| print(row, common) };
    let mut rows = Vec::new();
    for site in sites {
        rows.extend(moves::balance(&site, &execution)?);
    }
    if rows.is_empty() && !common.json {
        outln!("no migration would help");
    }
    Ok(conclude(rows, common))
}

fn print(Row { name, from, to, error }: &Row, options: &Common) {
    match (to, error) {
        _ if options.json => {}
        (Some(to), None) if options.dry_run => outln!("{name} would move from {from} to {to}"),
        (Some(to), None) => outln!("{name} has moved from {from} to {to}"),
        (_, why) => outln!("{name} stays on {from}: {}", why.as_deref().unwrap_or_default()),
    }
}

fn conclude(moves: Vec<Row>, options: &Common) -> ExitCode {
    let has_failed = moves.iter().any(|row| row.error.is_some());
    if options.json {
        out::json(Output { moves });
    }
    if has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}
