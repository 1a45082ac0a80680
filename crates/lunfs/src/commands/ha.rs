//! `lunfs ha`: VMs and commands that are started again when their machine dies.

mod add;
pub mod moves;
mod records;
pub mod rules;
mod status;

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::thread::ScopedJoinHandle;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use lunfs_api::ha;
use lunfs_client::failure::require;
use lunfs_client::terminal::out::{self, outln};
use lunfs_ha::admin::{ensure_no_proxmox, scope, workloads};
use lunfs_ha::site::Site;
use lunfs_ha::table::{self, Definition};
use lunfs_ha::{agent, view};
use lunfs_rules::ha::records::Wanted;
use lunfs_sys::mount_table::mounted_at;

use super::guard::{self, Volume};
use crate::{logging, systemd};

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    volume: Volume,
}

#[derive(Subcommand)]
enum Action {
    /// Put a libvirt domain or a command under HA, or change its settings
    Add(add::Options),
    /// Take a workload out of HA. A domain keeps running; a command must be stopped
    #[command(visible_alias = "rm")]
    Remove(Named),
    /// Start a workload on the best machine, also after it has failed
    Start {
        #[command(flatten)]
        switch: Switch,
        /// Use the stored definition although its disks are in doubt
        #[arg(long)]
        force: bool,
    },
    /// Shut a workload down, and keep it down
    Stop {
        #[command(flatten)]
        switch: Switch,
        /// End it without a shutdown
        #[arg(long)]
        force: bool,
    },
    /// Show workloads, machines and problems: exit code 0 ok, 1 warning, 2 critical
    #[command(visible_aliases = ["list", "ls"])]
    Status {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Print the stored XML of a domain, or the words of a command
    Info {
        /// Name of the workload
        #[arg(value_parser = table::name)]
        name: String,
    },
    /// Move the workloads of a machine away, and give it no new ones
    Evacuate(moves::Evacuate),
    /// Migrate domains to mend broken rules, and from busy machines to idle ones
    Balance(moves::Balance),
    /// Keep workloads apart, together, or on named machines
    #[command(subcommand)]
    Rule(rules::Action),
    /// Let the workloads of a copy of a volume run, in place of those of its original
    Activate {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Move the locks and definitions of all workloads to another volume; domains keep running
    MoveRecords(records::Options),
    /// Remove a machine that is gone for good from the list
    Forget {
        /// Name of its host
        host: String,
    },
    /// Run the workloads of this machine, as lunfs-ha.service does [default: of all volumes]
    Agent {
        /// How libvirt on other machines reaches this one [default: qemu+ssh://HOSTNAME/system]
        #[arg(long)]
        uri: Option<String>,
    },
}

#[derive(Args)]
struct Named {
    /// Name of the workload, and of its domain
    #[arg(value_parser = table::name)]
    name: String,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
struct Switch {
    #[command(flatten)]
    named: Named,
    /// Return when the wanted state is stored
    #[arg(long)]
    no_wait: bool,
}

impl Options {
    /// Whether the output is its only result.
    pub fn only_prints(&self) -> bool {
        matches!(
            self.action,
            Action::Status { .. } | Action::Info { .. } | Action::Rule(rules::Action::List { .. })
        )
    }
}

/// Runs the subcommand.
pub fn run(options: &Options) -> Result<ExitCode> {
    require!(
        rustix::process::geteuid().is_root(),
        Denied,
        "only root may use HA; see `lunfs status`"
    );
    let volume = &options.volume;
    if let Action::Agent { uri } = &options.action {
        return serve(volume, uri.as_deref()).map(|()| ExitCode::SUCCESS);
    }
    let sites = &volume.sites()?;
    let site_of = |name: &str| scope::of_workload(sites, name);
    match &options.action {
        Action::Add(options) => add::run(sites, options)?,
        Action::Remove(named) => remove(sites, named)?,
        Action::Start { switch, force } => start(site_of(&switch.named.name)?, switch, *force)?,
        Action::Stop { switch: options, force } => {
            let wanted = if *force { Wanted::Killed } else { Wanted::Stopped };
            switch(site_of(&options.named.name)?, options, wanted)?;
        }
        Action::Status { json } => return status::run(sites, *json),
        Action::Evacuate(options) => return moves::evacuate(sites, options),
        Action::Balance(balance) => return moves::balance(volume, balance),
        Action::Rule(action) => rules::run(sites, action)?,
        Action::Info { name } => show(site_of(name)?, name)?,
        Action::Activate { json } => activate(&volume.site()?, *json)?,
        Action::MoveRecords(options) => records::run(&volume.site()?, options)?,
        Action::Forget { host } => moves::forget(sites, host)?,
        Action::Agent { .. } => unreachable!("it needs no mounted volume"),
    }
    Ok(ExitCode::SUCCESS)
}

fn activate(site: &Site, is_json: bool) -> Result<()> {
    workloads::activate(site)?;
    match is_json {
        true => out::json(view::summary(&view::read(site)?)),
        false => outln!("the workloads belong to this volume; `lunfs ha status` shows them"),
    }
    Ok(())
}

/// Prints the XML unescaped, since libvirt is to read it.
fn show(site: &Site, name: &str) -> Result<()> {
    table::get(&mut site.table()?, name)?;
    let Definition { xml, command, .. } = site.read(name)?;
    command.iter().for_each(|word| outln!("{word}"));
    let mut stdout = std::io::stdout();
    let written = stdout.write_all(xml.as_bytes()).and_then(|()| stdout.flush());
    written.context("cannot write the output")
}

fn remove(sites: &[Site], Named { name, json }: &Named) -> Result<()> {
    let site = scope::of_workload(sites, name)?;
    let last = workloads::remove(site, name)?;
    match json {
        true => out::json(last),
        false => outln!("{name} is no longer under HA"),
    }
    Ok(())
}

fn start(site: &Site, options: &Switch, is_forced: bool) -> Result<()> {
    workloads::prepare_start(site, &options.named.name, is_forced)?;
    switch(site, options, Wanted::Started)
}

fn switch(site: &Site, Switch { named, no_wait }: &Switch, wanted: Wanted) -> Result<()> {
    print(&workloads::switch(site, &named.name, wanted, !no_wait)?, named.json);
    Ok(())
}

fn print(row: &ha::Workload, is_json: bool) {
    match &row.host {
        _ if is_json => out::json(row),
        Some(host) => outln!("{}: {} on host {host}", row.name, row.state),
        None => outln!("{}: {}", row.name, row.state),
    }
}

/// Waits for the agents of the mounted volumes. That of a volume that the shutdown has given up may
/// still wait for libvirt, and has nothing to store.
fn exit_once_unmounted(agents: &BTreeMap<PathBuf, ScopedJoinHandle<'_, ()>>) {
    let is_unmounted = |point: &Path| matches!(mounted_at(point), Ok(None));
    while agents.iter().any(|(point, agent)| !agent.is_finished() && !is_unmounted(point)) {
        std::thread::sleep(Duration::from_millis(100));
    }
    if !agents.values().all(ScopedJoinHandle::is_finished) {
        logging::finish();
        std::process::exit(0);
    }
}

/// Runs an agent for each mount point, also for those that appear later.
fn serve(volume: &Volume, uri: Option<&str>) -> Result<()> {
    ensure_no_proxmox()?;
    let stop = guard::begin_service("agent", true)?;
    let machine = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let uri = uri.map_or_else(|| format!("qemu+ssh://{machine}/system"), str::to_owned);
    let options = agent::Options { uri: &uri, stop, is_shutdown: systemd::is_stopping };
    let mut points = volume.points()?;
    std::thread::scope(|threads| {
        let mut agents = BTreeMap::new();
        while !stop.load(Ordering::Relaxed) {
            for point in points {
                let site = Site::new(point.clone(), guard::launch);
                let options = &options;
                agents
                    .entry(point)
                    .or_insert_with(|| threads.spawn(move || agent::run(&site, options)));
            }
            // An agent has panicked. The service manager starts all again.
            if agents.values().any(ScopedJoinHandle::is_finished) {
                stop.store(true, Ordering::Relaxed);
            }
            std::thread::sleep(Duration::from_millis(500));
            // After an error the running agents go on, and the next round finds new mounts.
            points = volume.points().unwrap_or_default();
        }
        if systemd::is_stopping() {
            exit_once_unmounted(&agents);
        }
    });
    Ok(())
}
