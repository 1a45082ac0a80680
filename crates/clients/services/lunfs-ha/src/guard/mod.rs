//! The guard: one process for each machine, which freezes workloads at the end of their lease.
//!
//! Invariants:
//! - The timing loop waits for no daemon, no mount and no file in `/run`. Other threads hold the
//!   table only to change memory.
//! - The watchdog is fed only after a pass in which every verdict was enforced.
//! - A lock is released only after its workload has ended, and its last definition is stored.
//!
//! | file | thread |
//! |---|---|
//! | `mod.rs`, `watchdog` | the timing loop |
//! | `tickets` | follows the tickets and their processes |
//! | `leases` | one for each mount point: asks its daemon, regains and releases locks |
//! | `definitions` | stores the disks of running domains |
//! | `progress` | finds out why a workload makes no progress |
//! | `roster` | publishes that, with the workloads of each mount |
//! | `proxmox` | kills the VMs of a fenced node |

mod definitions;
mod leases;
mod progress;
pub mod proxmox;
mod roster;
mod tickets;
mod watchdog;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_client::failure::refuse;
use lunfs_client::process::{Families, Process};
use lunfs_rules::Instant;
use lunfs_rules::ha::cause::Cause;
use lunfs_rules::ha::ward::{Verdict, Ward};
use lunfs_sys::{boottime, locked};
use rustix::process::{Pid, Signal};

use self::watchdog::Watchdog;
use crate::cgroup::Cgroup;
use crate::site::Launch;
use crate::ticket::{self, DIRECTORY, Fact, Target, Ticket};

pub(crate) use self::leases::remove_entry;

const TICK: Duration = Duration::from_millis(25);
/// A guard that was started on demand exits after this time without a ticket.
const IDLE_MAX: Duration = Duration::from_secs(3);
const START_TIMEOUT: Duration = Duration::from_secs(60);
const START_INTERVAL: Duration = Duration::from_secs(2);
/// Locked by the one guard.
const ONLY: &str = "only";
/// Locked once it guards, and holds its watchdog's timeout in milliseconds.
const READY: &str = "ready";

/// How the guard runs.
pub struct Options<'o> {
    /// The watchdog device, which is used if it exists and is free.
    pub watchdog: &'o Path,
    /// An administrator has named it, so it is used also if nothing shows that it can be disarmed.
    pub is_watchdog_named: bool,
    /// No service manager runs it: it leaves the cgroup of its parent, and exits when it is idle.
    pub is_on_demand: bool,
    /// Ends it.
    pub stop: &'o AtomicBool,
}

/// A ticket and its state.
struct Guarded {
    ticket: Ticket,
    /// `None` until the record names it.
    ward: Option<Ward>,
    qemu: Option<Arc<Process>>,
    /// The verdict that was last carried out.
    enforced: Option<Verdict>,
    /// A running workload of the previous guard is left alone until then, or its first lease.
    quiet_until: Instant,
    /// Its workload and its owner are gone.
    has_ended: bool,
    /// A thread changes its record.
    is_busy: bool,
    /// The last change of its record has failed.
    has_failed: bool,
    /// The processes outside its cgroup that were last stopped.
    stopped: Vec<Pid>,
    /// The guest of its QEMU has begun to run, as after a migration.
    has_arrived: bool,
    /// Its disks may be others than the stored ones, so it must not write.
    is_exposed: bool,
    /// Its QEMU has ended, and its definition will not change any more.
    is_recorded: bool,
    /// The mount points of its disks.
    volumes: BTreeSet<PathBuf>,
    /// Why it makes no progress.
    trouble: Option<Cause>,
}

type Table = Arc<Mutex<BTreeMap<u64, Guarded>>>;

/// Starts the guard unless it runs. Returns the timeout of its watchdog, or zero.
pub fn ensure(launch: Launch) -> Result<Duration> {
    let (began, mut next_start) = (boottime(), Instant(0));
    let path = Path::new(DIRECTORY).join(READY);
    while !File::open(&path).is_ok_and(|file| file.try_lock_shared().is_err()) {
        if boottime().since(began) > START_TIMEOUT {
            refuse!(
                Failed,
                "the guard does not start; see `journalctl -u lunfs-guard` or /run/lunfs/log"
            );
        }
        if boottime() >= next_start {
            launch().context("cannot start the guard")?;
            next_start = boottime() + START_INTERVAL;
        }
        sleep(TICK / 5);
    }
    watchdog_timeout()
}

/// Kills the workloads whose locks are on the volume at `point`. The guard keeps them frozen while
/// that has no lease, so they cannot follow a request to stop.
pub fn kill_workloads(point: &Path) -> Result<()> {
    let kill = |ticket: &Ticket| {
        // So that the owner can tell why its workload has died.
        let note_loss = || drop(ticket.note(Fact::Lost));
        if let Target::Cgroup(cgroup) = &ticket.order.target {
            note_loss();
            cgroup.signal(Signal::KILL, &mut None);
        } else if let Some(domain) = ticket.order.domain() {
            note_loss();
            domain.qemu()?.map(|qemu| qemu.signal(Signal::KILL)).transpose()?;
        }
        Ok(())
    };
    // One failure must not spare the others.
    Vec::from_iter(Ticket::all_of(point)?.iter().map(kill)).into_iter().collect()
}

fn watchdog_timeout() -> Result<Duration> {
    let text = fs::read_to_string(Path::new(DIRECTORY).join(READY))?;
    Ok(Duration::from_millis(text.parse().context("the guard has ended")?))
}

/// Guards until it is stopped or idle. Returns at once if another guard runs.
pub fn run(options: &Options<'_>) -> Result<()> {
    ticket::create_directory()?;
    let open = |name| File::options().create(true).append(true).open(format!("{DIRECTORY}/{name}"));
    let only = open(ONLY)?;
    if only.try_lock().is_err() {
        // A service takes over when the guard that was started on demand has ended.
        match options.is_on_demand {
            true => return Ok(()),
            false => only.lock()?,
        }
    }
    protect(options.is_on_demand);
    let watchdog = Watchdog::open(options.watchdog, options.is_watchdog_named);
    let timeout = watchdog.as_ref().map_or(Duration::ZERO, Watchdog::timeout);
    fs::write(Path::new(DIRECTORY).join(READY), timeout.as_millis().to_string())?;
    let (ready, table) = (open(READY)?, Table::default());
    let mut follower = tickets::Follower::new(&table);
    // The watchdog must not be fed before the workloads of a previous guard are known.
    follower.scan()?;
    ready.lock()?;
    let observers = [definitions::run, progress::run].map(|run| {
        let table = Arc::clone(&table);
        std::thread::spawn(move || run(&table))
    });
    let mut threads = Vec::from(observers);
    threads.push(std::thread::spawn(move || follower.run()));
    let mut idle_since = boottime();
    loop {
        let has_panicked = threads.iter().any(std::thread::JoinHandle::is_finished);
        let is_leaving = options.stop.load(Ordering::Relaxed) || has_panicked;
        let mut all = locked(&table);
        let now = boottime();
        let mut families = None;
        let enforce = |guarded: &mut Guarded| guarded.enforce(now, is_leaving, &mut families).err();
        let failures = all.values_mut().filter_map(enforce).count();
        idle_since = if all.is_empty() { idle_since } else { now };
        drop(all);
        if failures == 0 {
            watchdog.iter().for_each(Watchdog::feed);
            if is_leaving || options.is_on_demand && now.since(idle_since) > IDLE_MAX {
                watchdog.into_iter().for_each(Watchdog::disarm);
                return Ok(());
            }
        }
        sleep(TICK);
    }
}

/// Keeps this process running under load, as far as the machine allows.
fn protect(is_on_demand: bool) {
    use rustix::mm::{MlockAllFlags, mlockall};
    // `pkill lunfs` must not end the daemon and its guard together.
    let _ = rustix::thread::set_name(c"lease-guard");
    if is_on_demand {
        let _ = rustix::process::setsid();
        drop(Cgroup::detached("guard").map(|cgroup| cgroup.enter()));
    }
    let _ = rustix::process::setpriority_process(None, -20);
    drop(fs::write("/proc/self/oom_score_adj", "-1000"));
    let locks = MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT;
    if let Err(error) = mlockall(locks) {
        tracing::warn!(event = "limits", %error, "the guard cannot lock its memory");
    }
}

impl Guarded {
    fn new(ticket: Ticket, quiet_until: Instant) -> Guarded {
        Guarded {
            ticket,
            ward: None,
            qemu: None,
            enforced: None,
            quiet_until,
            has_ended: false,
            is_busy: false,
            has_failed: false,
            stopped: Vec::new(),
            has_arrived: false,
            is_exposed: false,
            is_recorded: false,
            volumes: BTreeSet::new(),
            trouble: None,
        }
    }

    /// The workload of HA whose lock it holds.
    fn workload(&self) -> Option<&str> {
        crate::table::workload_of(&self.ticket.order.lock).filter(|_| self.ward.is_some())
    }

    /// Freezes a domain at once, or lets it continue, for a change of its disks.
    fn expose(&mut self, is_exposed: bool) {
        let has_changed = std::mem::replace(&mut self.is_exposed, is_exposed) != is_exposed;
        if has_changed
            && self.enforced == Some(Verdict::Run)
            && self.apply_to_qemu(Verdict::Run).is_err()
        {
            self.enforced = None;
        }
    }

    /// Carries out the verdict. A guard that leaves freezes everything, and the next one thaws it.
    fn enforce(
        &mut self,
        now: Instant,
        is_leaving: bool,
        families: &mut Option<Families>,
    ) -> io::Result<()> {
        let verdict = match self.ward.map(|ward| ward.verdict(now)) {
            None => return Ok(()),
            Some(Verdict::Run | Verdict::Freeze) if is_leaving => Verdict::Freeze,
            Some(Verdict::Freeze) if now < self.quiet_until => return Ok(()),
            Some(verdict) => verdict,
        };
        // A kill is repeated, since a process may have forked meanwhile.
        let is_half_frozen = verdict == Verdict::Run && !self.stopped.is_empty();
        if self.enforced != Some(verdict) || verdict == Verdict::Kill || is_half_frozen {
            match self.ticket.order.target.clone() {
                Target::Cgroup(cgroup) => self.apply_to_command(&cgroup, verdict, families)?,
                _ => self.apply_to_qemu(verdict)?,
            }
        }
        let name = &self.ticket.order.lock;
        match (self.enforced.replace(verdict), verdict) {
            (Some(Verdict::Run), Verdict::Freeze) => {
                tracing::warn!(event = "frozen", name, "no lease: the workload is frozen");
            }
            (Some(Verdict::Freeze), Verdict::Run) => {
                tracing::info!(event = "thawed", name, "the workload runs under a lease");
            }
            (before, Verdict::Kill) if before != Some(verdict) => {
                let what = "its lock or one of its volumes is lost: the workload is killed";
                tracing::error!(event = "killed", name, "{what}");
            }
            _ => {}
        }
        Ok(())
    }

    /// Fails, and so is repeated, until a pass finds no stray that it has not stopped before.
    fn apply_to_command(
        &mut self,
        cgroup: &Cgroup,
        verdict: Verdict,
        families: &mut Option<Families>,
    ) -> io::Result<()> {
        cgroup.freeze(verdict != Verdict::Run)?;
        let strays = cgroup.strays(families);
        let before = std::mem::take(&mut self.stopped);
        match verdict {
            Verdict::Kill => cgroup.signal(Signal::KILL, families),
            // Children first: `su` stops itself when it finds its child stopped.
            Verdict::Run => strays.iter().rev().try_for_each(|stray| stray.signal(Signal::CONT))?,
            Verdict::Freeze => {
                strays.iter().try_for_each(Process::stop)?;
                self.stopped = strays.iter().map(Process::id).collect();
            }
        }
        match self.stopped.iter().all(|pid| before.contains(pid)) {
            true => Ok(()),
            false => Err(io::ErrorKind::Interrupted.into()),
        }
    }

    fn apply_to_qemu(&self, verdict: Verdict) -> io::Result<()> {
        match (&self.qemu, verdict) {
            (None, _) => Ok(()),
            (Some(qemu), Verdict::Run) if !self.is_exposed => qemu.signal(Signal::CONT),
            (Some(qemu), Verdict::Run | Verdict::Freeze) => qemu.stop(),
            (Some(qemu), Verdict::Kill) => qemu.signal(Signal::KILL),
        }
    }
}
