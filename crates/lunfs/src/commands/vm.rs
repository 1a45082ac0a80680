//! `lunfs vm`: lists the VMs. `lunfs-operations` has its other commands.

use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use lunfs_api::record;
use lunfs_cli::backup::{Access, RestoreVm};
use lunfs_cli::vm::VmCommand;
use lunfs_cli::vm_output::{VmDetails, VmFile};
use lunfs_client::failure::refuse;
use lunfs_client::failure::require;
use lunfs_client::terminal::out::or_dash;
use lunfs_client::terminal::out::{self, errln, outln};
use lunfs_client::terminal::size::Size;
use lunfs_client::terminal::table::Table;
use lunfs_client::terminal::time::duration;
use lunfs_health::VmRow;
pub use lunfs_health::VmTable as Listing;
use lunfs_operations::upkeep;
use lunfs_sys::timeout::with_timeout;

use super::status;

const TITLES: [&str; 8] =
    ["VM", "state", "machine", "attachment", "HA", "backup", "replica", "attention"];

record! {
    /// The output of `vm info`.
    pub struct DescribedVm {
        /// Its row of `vm list`.
        #[key(flatten)]
        pub row: VmRow,
        /// What it has on storage.
        #[key(flatten)]
        pub details: VmDetails,
    }
}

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
    /// Show a VM with its disks, their space, its snapshots, and what protects it
    Info {
        /// The name or the UUID of a domain, or the ID of a VM of Proxmox VE
        vm: String,
    },
    /// Return a VM to a backup, make a new VM of that, or fetch files of its guest
    ///
    /// A VM that exists must be shut off. It keeps its snapshots and its HA, and a new snapshot
    /// gets its present state. One that is gone is created again.
    Restore {
        #[command(flatten)]
        _restore: RestoreVm,
        #[command(flatten)]
        _access: Access,
    },
    #[command(flatten)]
    Other(VmCommand),
}

impl Options {
    /// Whether it changes nothing.
    pub fn only_prints(&self) -> bool {
        matches!(self.command, Command::List | Command::Info { .. })
    }
}

/// Runs the subcommand.
pub fn run(options: &Options) -> Result<ExitCode> {
    match &options.command {
        Command::List => list(options.json)?,
        Command::Info { vm } => info(vm, options.json)?,
        Command::Restore { .. } => return super::backup::run(),
        Command::Other(command) => lunfs_operations::run_vm(command, options.json)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Keeps the records of VMs and this machine's libvirt in step.
pub fn publish() -> Result<ExitCode> {
    lunfs_operations::run_upkeep().map(|()| ExitCode::SUCCESS)
}

/// The VMs of all machines, and the time.
fn listing() -> Result<(Listing, u64)> {
    if rustix::process::geteuid().is_root() {
        let exchanged = with_timeout(status::TIMEOUT, || Some(upkeep::exchange()));
        exchanged
            .context("a volume does not answer")
            .flatten()
            .unwrap_or_else(|why| errln!("{why:#}"));
    }
    let diagnosis = status::diagnose(&[], status::TIMEOUT);
    let mut listing = diagnosis.vms();
    let silent = diagnosis.reports.iter().filter(|report| report.facts().is_none());
    let notes = silent.map(|report| format!("VMs may be missing, since {} is down", report.point));
    listing.vm_notes.extend(notes);
    require!(diagnosis.unexamined.is_none(), NotFound, "{}", diagnosis.summary());
    Ok((listing, diagnosis.now_ms))
}

fn list(json: bool) -> Result<()> {
    let (listing, now_ms) = listing()?;
    match json {
        true => out::json(listing),
        false => lines(listing, now_ms, usize::MAX).iter().for_each(|line| outln!("{line}")),
    }
    Ok(())
}

fn info(word: &str, json: bool) -> Result<()> {
    let (vm, details) = lunfs_operations::details(word)?;
    let (Listing { vms, .. }, now_ms) = listing()?;
    let row = vms.into_iter().find(|row| row.name == vm.name && row.uuid == vm.uuid);
    let Some(row) = row else { refuse!(NotFound, "{} has no disk on a volume", vm.name) };
    if json {
        out::json(DescribedVm { row, details });
        return Ok(());
    }
    let used = details.files.iter().filter_map(|file| file.used).sum();
    let mut facts = Vec::from_iter(TITLES.into_iter().zip(cells(&row, now_ms)));
    facts.insert(1, ("UUID", row.uuid.unwrap_or_default()));
    facts.push(("used", Size(used).to_string()));
    let names = Vec::from_iter(details.snapshots.iter().map(|snapshot| &*snapshot.name));
    facts.push(("snapshots", if names.is_empty() { "none".into() } else { names.join(", ") }));
    for (title, text) in facts.iter().filter(|(_, text)| !text.is_empty()) {
        outln!("{title:12}{text}");
    }
    outln!("");
    let mut table = Table::new(&["drive", "role", ">size", ">used", "file"]);
    for VmFile { drive, role, path, size, used } in &details.files {
        let drive = if drive.is_empty() { "-" } else { drive };
        table.add(&[&drive, role, &or_dash(size.map(Size)), &or_dash(used.map(Size)), path]);
    }
    table.print();
    Ok(())
}

fn cells(vm: &VmRow, now_ms: u64) -> [String; 8] {
    let list = |all: &[String]| if all.is_empty() { "-".into() } else { all.join(",") };
    let age = |is_expected, last_ms: Option<u64>| match last_ms {
        Some(ms) => format!("{} ago", duration(now_ms.saturating_sub(ms) / 1000)),
        None if is_expected => "not yet".into(),
        None => "no".into(),
    };
    let mut backup = age(vm.has_backup, vm.last_backup_ms);
    if vm.backup_excluded {
        backup = "excluded".into();
    } else if !vm.excluded_drives.is_empty() {
        backup += &format!(" without {}", list(&vm.excluded_drives));
    }
    [
        vm.title.as_ref().map_or_else(|| vm.name.clone(), |title| format!("{} ({title})", vm.name)),
        vm.state.clone(),
        vm.site.clone().unwrap_or_else(|| list(&vm.machines)),
        list(&vm.attachments),
        if vm.ha { "yes" } else { "no" }.into(),
        backup,
        age(vm.has_replica, vm.last_replica_ms),
        vm.attention.join("; "),
    ]
}

/// The table for people. If it has more rows than `rows_max`, those that need attention come first.
pub fn lines(Listing { mut vms, vm_notes }: Listing, now_ms: u64, rows_max: usize) -> Vec<String> {
    let count = vms.len();
    let is_unprotected = |vm: &&VmRow| !vm.has_backup && !vm.has_replica && vm.site.is_none();
    let unprotected = vms.iter().filter(is_unprotected).count();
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
