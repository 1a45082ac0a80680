//! `lunfs vm`: lists the VMs. `lunfs-operations` has its other commands.

use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use lunfs_cli::vm::VmCommand;
use lunfs_client::failure::require;
use lunfs_client::terminal::out::{self, errln, outln};
use lunfs_client::terminal::table::Table;
use lunfs_client::terminal::time::duration;
use lunfs_health::VmRow;
pub use lunfs_health::VmTable as Listing;
use lunfs_sys::timeout::with_timeout;
use lunfs_vm::census;

use super::status;

const TITLES: [&str; 8] =
    ["VM", "state", "machine", "attachment", "HA", "backup", "replica", "attention"];

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    #[command(subcommand)]
    command: Command,
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Subcommand)]
enum Command {
    /// List the VMs of all machines: where each runs, what protects it, and what needs attention
    #[command(visible_alias = "ls")]
    List,
    #[command(flatten)]
    Other(VmCommand),
}

impl Options {
    /// Whether it changes nothing.
    pub fn only_prints(&self) -> bool {
        matches!(self.command, Command::List)
    }
}

/// Runs the subcommand.
pub fn run(options: &Options) -> Result<ExitCode> {
    match &options.command {
        Command::List => list(options.json)?,
        Command::Other(command) => lunfs_operations::run_vm(command, options.json)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Publishes the VMs of this machine, and reads those of the others.
pub fn publish() -> Result<ExitCode> {
    let (_, published) = census::refresh()?;
    published.map(|()| ExitCode::SUCCESS)
}

fn list(json: bool) -> Result<()> {
    if rustix::process::geteuid().is_root() {
        let refresh = || Some(census::refresh().and_then(|(_, published)| published));
        let refreshed = with_timeout(status::TIMEOUT, refresh).context("a volume does not answer");
        refreshed.flatten().unwrap_or_else(|why| errln!("{why:#}"));
    }
    let diagnosis = status::diagnose(&[], status::TIMEOUT);
    let mut listing = diagnosis.vms();
    let silent = diagnosis.reports.iter().filter(|report| report.facts().is_none());
    let notes = silent.map(|report| format!("VMs may be missing, since {} is down", report.point));
    listing.vm_notes.extend(notes);
    require!(diagnosis.unexamined.is_none(), NotFound, "{}", diagnosis.summary());
    match json {
        true => out::json(listing),
        false => {
            lines(listing, diagnosis.now_ms, usize::MAX).iter().for_each(|line| outln!("{line}"));
        }
    }
    Ok(())
}

fn cells(vm: &VmRow, now_ms: u64) -> [String; 8] {
    let list = |all: &[String]| if all.is_empty() { "-".into() } else { all.join(",") };
    let age = |is_expected, last_ms: Option<u64>| match last_ms {
        Some(ms) => format!("{} ago", duration(now_ms.saturating_sub(ms) / 1000)),
        None if is_expected => "not yet".into(),
        None => "no".into(),
    };
    [
        vm.title.as_ref().map_or_else(|| vm.name.clone(), |title| format!("{} ({title})", vm.name)),
        vm.state.clone(),
        list(&vm.machines),
        list(&vm.attachments),
        if vm.ha { "yes" } else { "no" }.into(),
        age(vm.has_backup, vm.last_backup_ms),
        age(vm.has_replica, vm.last_replica_ms),
        vm.attention.join("; "),
    ]
}

/// The table for people. If it has more rows than `rows_max`, those that need attention come first.
pub fn lines(Listing { mut vms, vm_notes }: Listing, now_ms: u64, rows_max: usize) -> Vec<String> {
    let count = vms.len();
    let unprotected = vms.iter().filter(|vm| !vm.has_backup && !vm.has_replica).count();
    if count > rows_max {
        vms.sort_by_key(|vm| (vm.attention.is_empty(), vm.has_backup || vm.has_replica));
        vms.truncate(rows_max);
    }
    let mut table = Table::new(&TITLES);
    for vm in &vms {
        table.add(&cells(vm, now_ms).each_ref().map(|cell| cell as _));
    }
    let mut lines = table.lines();
    lines.extend((count > rows_max).then(|| {
        format!("`lunfs vm list` shows all {count} VMs; {unprotected} have no backup or replica")
    }));
    lines.extend(vm_notes.iter().map(|note| format!("note: {note}")));
    lines
}
