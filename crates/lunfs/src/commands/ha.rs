//! `lunfs ha`: VMs and commands that are started again when their machine dies.

mod add;
pub mod moves;
mod records;
pub mod rules;
mod status;

use std::collections::BTreeMap;
use std::io::Write as _;
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand};
use lunfs_api::ha::{self, WorkloadState};
use lunfs_ha::site::Site;
use lunfs_ha::snapshots::Snapshots;
use lunfs_ha::table::{self, Definition};
use lunfs_ha::virsh::Domain;
use lunfs_ha::{agent, locks, markers, merge, view};
use lunfs_rules::ha::records::Wanted;
use lunfs_terminal::out::{self, errln, outln};

use super::guard::{self, Volume};
use crate::systemd;

/// How long a command waits for an agent, beyond the time for a shutdown.
const WAIT: Duration = Duration::from_secs(300);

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
    #[command(visible_alias = "rm", alias = "delete")]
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
    #[command(alias = "show")]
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
    ensure!(rustix::process::geteuid().is_root(), "only root may use HA; see `lunfs status`");
    let site = || options.volume.site();
    match &options.action {
        Action::Add(options) => add::run(&site()?, options)?,
        Action::Remove(named) => remove(&site()?, named)?,
        Action::Start { switch: options, force } => start(&site()?, options, *force)?,
        Action::Stop { switch: options, force } => {
            switch(&site()?, options, if *force { Wanted::Killed } else { Wanted::Stopped })?;
        }
        Action::Status { json } => return status::run(&site()?, *json),
        Action::Evacuate(options) => return moves::evacuate(&site()?, options),
        Action::Balance(balance) => return moves::balance(&options.volume, balance),
        Action::Rule(action) => rules::run(&site()?, action)?,
        Action::Info { name } => show(&site()?, name)?,
        Action::Activate { json } => activate(&site()?, *json)?,
        Action::MoveRecords(options) => records::run(&site()?, options)?,
        Action::Forget { host } => moves::forget(&site()?, host)?,
        Action::Agent { uri } => serve(&options.volume, uri.as_deref())?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Two managers would start the same VM twice.
fn ensure_no_proxmox() -> Result<()> {
    ensure!(
        !lunfs_ha::guard::proxmox::is_installed(),
        "this is Proxmox VE, whose own HA restarts VMs: use `ha-manager add`"
    );
    Ok(())
}

/// The workloads of a copy expect the copy where they had the original.
fn activate(site: &Site, is_json: bool) -> Result<()> {
    let view = view::read(site)?;
    if view.is_copy() {
        for (name, _) in view.table.workloads.iter().filter(|(_, it)| it.is_domain) {
            let uuid = site.read::<Definition>(name)?.uuid();
            add::ensure_unique(site, &Domain { name: name.clone(), uuid })?;
        }
        site.change_catalog(|catalog| {
            let old = std::mem::replace(&mut catalog.volume, view.volume.clone());
            let identities = catalog.needs.values_mut().flat_map(|it| it.volumes.values_mut());
            identities.filter(|it| **it == old).for_each(|it| it.clone_from(&view.volume));
            Ok(())
        })?;
    }
    match is_json {
        true => out::json(view::summary(&view::read(site)?)),
        false => outln!("the workloads belong to this volume; `lunfs ha status` shows them"),
    }
    Ok(())
}

/// Unescaped, since libvirt is to read it.
fn show(site: &Site, name: &str) -> Result<()> {
    table::get(&mut site.table()?, name)?;
    let Definition { xml, command, .. } = site.read(name)?;
    command.iter().for_each(|word| outln!("{word}"));
    let mut stdout = std::io::stdout();
    let written = stdout.write_all(xml.as_bytes()).and_then(|()| stdout.flush());
    written.context("cannot write the output")
}

fn remove(site: &Site, Named { name, json }: &Named) -> Result<()> {
    lunfs_ha::rehoming::give_up(site, name)?;
    let last = row(site, name)?;
    let is_free = locks::peek(site, &table::lock_of(name))?.is_free;
    let table = site.change_table(|table| {
        let it = table::get(table, name)?;
        ensure!(
            it.is_domain || is_free && !it.is_due() || last.state == WorkloadState::Dormant,
            "{name} is a command that may be running; run `lunfs ha stop {name}` first"
        );
        table.workloads.remove(name);
        Ok(table.clone())
    })?;
    // The table comes first: after a crash in between, these are records that nothing reads.
    site.change_catalog(|catalog| {
        catalog.needs.remove(name);
        if let Some(home) = &mut catalog.new_home {
            home.leaving.remove(name);
            home.confirmed.remove(name);
            home.moved.remove(name);
        }
        catalog.rules.retain(|_, rule| !rule.workloads.remove(name) || !rule.workloads.is_empty());
        Ok(())
    })?;
    markers::unmark_others(site, &table)?;
    site.records::<Definition>()?.remove(name)?;
    site.find::<Snapshots>()?.map(|records| records.remove(name)).transpose()?;
    if last.kind == "domain" && last.state != WorkloadState::Dormant {
        errln!("start or add {name} only where it has run last: elsewhere it may have old disks");
    }
    match json {
        true => out::json(last),
        false => outln!("{name} is no longer under HA"),
    }
    Ok(())
}

fn start(site: &Site, options: &Switch, is_forced: bool) -> Result<()> {
    let name = &options.named.name;
    view::ensure_no_copy(site)?;
    if table::get(&mut site.table()?, name)?.is_domain
        && locks::peek(site, &table::lock_of(name))?.is_free
    {
        // This machine may have an edit, and no agent that has stored it.
        let domain = Domain { name: name.clone(), uuid: site.read::<Definition>(name)?.uuid() };
        match merge::update_idle(site, &domain)?.refusal(name) {
            Some(_) if is_forced => {
                site.records()?
                    .update(name, |it: &mut Definition| Ok(it.doubt.take()))
                    .map(drop)?;
            }
            Some(why) => bail!("{name} is not started: {why}"),
            None => {}
        }
    }
    switch(site, options, Wanted::Started)
}

fn switch(site: &Site, Switch { named, no_wait }: &Switch, wanted: Wanted) -> Result<()> {
    let (name, mut limit) = (&named.name, WAIT);
    site.edit(name, |it| {
        it.switch(wanted);
        limit += Duration::from_millis(it.stop_ms);
    })?;
    let (began, mut notice) = (Instant::now(), Some(Duration::from_secs(10)));
    loop {
        let row = row(site, name)?;
        let is_reached = match wanted {
            Wanted::Started => row.state == WorkloadState::Running,
            // It may still run during a hold-off.
            _ => row.host.is_none() && locks::peek(site, &table::lock_of(name))?.is_free,
        };
        if is_reached || *no_wait {
            print(&row, named.json);
            return Ok(());
        }
        if notice.take_if(|after| began.elapsed() > *after).is_some() {
            errln!("waiting for the agent of {name}'s machine; see `lunfs ha status`");
        }
        match row.state {
            WorkloadState::Failed => bail!("{name} has failed: {}", row.error.unwrap_or_default()),
            WorkloadState::Paused | WorkloadState::Stalled => {
                bail!(
                    "{name} makes no progress: {}. See `lunfs ha status`",
                    row.error.unwrap_or_default()
                )
            }
            // An agent that has just started has no report yet.
            WorkloadState::Unplaced if began.elapsed() > Duration::from_secs(10) => bail!(
                "no machine can start {name}: {}. It starts when one can; see `lunfs ha status`",
                row.error.unwrap_or_default()
            ),
            state if began.elapsed() > limit => {
                bail!("{name} is still {state}; the order stands. See `lunfs ha status`")
            }
            _ => std::thread::sleep(locks::POLL),
        }
    }
}

fn row(site: &Site, name: &str) -> Result<ha::Workload> {
    let mut view = view::read_with(site, |it| it == name)?;
    table::get(&mut view.table, name)?;
    Ok(view::summary(&view).workloads.into_iter().find(|row| row.name == name).unwrap_or_default())
}

fn print(row: &ha::Workload, is_json: bool) {
    match &row.host {
        _ if is_json => out::json(row),
        Some(host) => outln!("{}: {} on host {host}", row.name, row.state),
        None => outln!("{}: {}", row.name, row.state),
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
                let (site, options) = (Site::new(point.clone(), guard::launch), &options);
                agents
                    .entry(point)
                    .or_insert_with(|| threads.spawn(move || agent::run(&site, options)));
            }
            // An agent has panicked. The service manager starts all again.
            if agents.values().any(std::thread::ScopedJoinHandle::is_finished) {
                stop.store(true, Ordering::Relaxed);
            }
            std::thread::sleep(Duration::from_millis(500));
            points = volume.points().unwrap_or_default();
        }
    });
    Ok(())
}
