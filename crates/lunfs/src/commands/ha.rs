//! `lunfs ha`: VMs and commands that are started again when their machine dies.

pub mod moves;
mod status;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use clap::{Args, Subcommand};
use lunfs_api::ha::{self, WorkloadState};
use lunfs_core::ha::lock::{Mode, Outcome};
use lunfs_ha::site::Site;
use lunfs_ha::table::{self, Definition, Table, Wanted, Workload};
use lunfs_ha::view::View;
use lunfs_ha::{agent, domains, locks};
use lunfs_host::sys::text::encode;

use super::guard::{self, Volume};
use crate::output::out::{self, errln, outln};
use crate::output::size::Size;
use crate::systemd;

const ATTEMPTS: u32 = 3;
const STOP_MS: u64 = 120_000;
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
    Add(Add),
    /// Take a workload out of HA. A domain keeps running; a command must be stopped
    #[command(alias = "rm")]
    Remove(Named),
    /// Start a workload on the best machine, also after it has failed
    Start(Switch),
    /// Shut a workload down, and keep it down
    Stop {
        #[command(flatten)]
        switch: Switch,
        /// End it without a shutdown
        #[arg(long)]
        force: bool,
    },
    /// Show workloads, machines and problems: exit code 0 ok, 1 warning, 2 critical
    #[command(alias = "ls", alias = "list")]
    Status {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Move the workloads of a machine away, and give it no new ones
    Evacuate(moves::Evacuate),
    /// Migrate domains from busy machines to idle ones
    Balance(moves::Balance),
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

#[derive(Args)]
struct Add {
    #[command(flatten)]
    named: Named,
    /// The command [default: the domain NAME of this machine's libvirt]
    #[arg(last = true)]
    command: Vec<OsString>,
    /// Higher ones start first, and get the room [default: 0]
    #[arg(long, allow_negative_numbers = true)]
    priority: Option<i32>,
    /// What a machine must have free [default: the domain's memory; none for a command]
    #[arg(long, value_name = "SIZE")]
    memory: Option<Size>,
    /// Failed starts in a row after which it stays down [default: 3]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100))]
    attempts: Option<u32>,
    /// Let it run for this long after the lease has ended, from its next start on; its failover
    /// takes as much longer [default: 0]
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(..=240))]
    delay: Option<u32>,
    /// End it if its shutdown takes longer [default: 120]
    #[arg(long, value_name = "SECONDS")]
    stop_timeout: Option<u32>,
    /// Do not start a new workload that is not running
    #[arg(long)]
    stopped: bool,
}

impl Options {
    /// Whether the output is its only result.
    pub fn only_prints(&self) -> bool {
        matches!(self.action, Action::Status { .. })
    }
}

/// Runs the subcommand.
pub fn run(options: &Options) -> Result<ExitCode> {
    ensure!(rustix::process::geteuid().is_root(), "only root may use HA; see `lunfs status`");
    let site = || options.volume.site();
    match &options.action {
        Action::Add(options) => add(&site()?, options)?,
        Action::Remove(named) => remove(&site()?, named)?,
        Action::Start(options) => switch(&site()?, options, Wanted::Started)?,
        Action::Stop { switch: options, force } => {
            switch(&site()?, options, if *force { Wanted::Killed } else { Wanted::Stopped })?;
        }
        Action::Status { json } => return status::run(&site()?, *json),
        Action::Evacuate(options) => return moves::evacuate(&site()?, options),
        Action::Balance(options) => return moves::balance(&site()?, options),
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

fn add(site: &Site, options: &Add) -> Result<()> {
    ensure_no_proxmox()?;
    let name = &options.named.name;
    let old = Table::read(site)?.workloads.remove(name);
    let is_domain = options.command.is_empty() && old.as_ref().is_none_or(|old| old.is_domain);
    if old.as_ref().is_some_and(|old| old.is_domain != is_domain) {
        bail!("{name} is a domain; remove it first to make it a command");
    }
    let is_here = is_domain && domains::is_running(name);
    let mut memory = options.memory.map(|size| size.0);
    // The definition comes first: after a crash in between, it is a file that nothing reads.
    if is_domain && (old.is_none() || is_here) {
        let domain = domains::describe(name)?;
        for file in &domain.local_files {
            errln!("{file} is on no lunfs volume: {name} starts only on machines that have it");
        }
        memory = memory.or(old.is_none().then_some(domain.memory));
        domains::store(site, name, &domain.definition)?;
    } else if !options.command.is_empty() {
        let command = options.command.iter().map(encode).collect();
        Definition { command, ..Definition::default() }.save(site, name)?;
    }
    let wanted = if options.stopped && !is_here { Wanted::Stopped } else { Wanted::Started };
    let new =
        Workload { is_domain, wanted, attempts: ATTEMPTS, stop_ms: STOP_MS, ..Workload::default() };
    let configure = |it: &mut Workload| {
        let ms = |seconds: Option<u32>| seconds.map(|seconds| u64::from(seconds) * 1000);
        it.priority = options.priority.unwrap_or(it.priority);
        it.memory = memory.unwrap_or(it.memory);
        it.attempts = options.attempts.unwrap_or(it.attempts);
        it.delay_ms = ms(options.delay).unwrap_or(it.delay_ms);
        it.stop_ms = ms(options.stop_timeout).unwrap_or(it.stop_ms);
    };
    // The lock comes before the table, or another machine would start a second copy.
    if is_here && domains::tickets(site, name)?.is_empty() {
        let mut running = old.unwrap_or_else(|| new.clone());
        configure(&mut running);
        let outcome =
            domains::claim(site, name, &running, Mode::Exclusive)?.ask_through_hold_off()?;
        if !matches!(outcome, Outcome::Granted(_)) {
            let holders = locks::holders(site, &table::lock_of(name));
            bail!("{name} runs here, but its lock is held by {holders}; end one of the two");
        }
    }
    let table = Table::change(site, |table| {
        configure(table.workloads.entry(name.clone()).or_insert(new));
        Ok(table.clone())
    })?;
    domains::mark(site, &table)?;
    let view = View::read(site)?;
    if !view.summary().machines.iter().any(|machine| machine.state == "active") {
        errln!("no machine runs an agent yet: run `systemctl enable --now lunfs-ha` on each");
    }
    print(&row(&view, name)?, options.named.json);
    Ok(())
}

fn remove(site: &Site, Named { name, json }: &Named) -> Result<()> {
    let last = row(&View::read(site)?, name)?;
    let is_free = matches!(locks::peek(site, &table::lock_of(name))?, Outcome::Granted(_));
    let table = Table::change(site, |table| {
        let it = table.get(name)?;
        ensure!(
            it.is_domain || is_free && (it.wanted != Wanted::Started || it.has_failed()),
            "{name} is a command that may be running; run `lunfs ha stop {name}` first"
        );
        table.workloads.remove(name);
        Ok(table.clone())
    })?;
    domains::mark(site, &table)?;
    site.shelf::<Definition>()?.remove(name)?;
    match json {
        true => out::json(last),
        false => outln!("{name} is no longer under HA"),
    }
    Ok(())
}

fn switch(site: &Site, Switch { named, no_wait }: &Switch, wanted: Wanted) -> Result<()> {
    let (name, mut limit) = (&named.name, WAIT);
    Table::edit(site, name, |it| {
        (it.wanted, it.failed_on, it.error, it.move_to) = (wanted, Vec::new(), None, None);
        limit += Duration::from_millis(it.stop_ms);
    })?;
    let (began, mut notice) = (Instant::now(), Some(Duration::from_secs(10)));
    loop {
        let row = row(&View::read(site)?, name)?;
        let is_reached = match wanted {
            Wanted::Started => row.state == WorkloadState::Running,
            // Reports lag, so only the lock proves that it has ended.
            _ => {
                let is_free =
                    matches!(locks::peek(site, &table::lock_of(name))?, Outcome::Granted(_));
                is_free && matches!(row.state, WorkloadState::Stopped | WorkloadState::Unknown)
            }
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
            // An agent that has just started has no report yet.
            WorkloadState::Unplaced if began.elapsed() > Duration::from_secs(10) => bail!(
                "no machine has both an agent and room for {name}; it starts when one has. See \
                 `lunfs ha status`"
            ),
            state if began.elapsed() > limit => {
                bail!("{name} is still {state}; the order stands. See `lunfs ha status`")
            }
            _ => std::thread::sleep(locks::POLL),
        }
    }
}

fn row(view: &View, name: &str) -> Result<ha::Workload> {
    view.table.clone().get(name)?;
    Ok(view.summary().workloads.into_iter().find(|row| row.name == name).unwrap_or_default())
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
