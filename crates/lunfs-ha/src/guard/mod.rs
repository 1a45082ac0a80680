//! The guard: one process for each machine, which freezes workloads at the end of their lease.
//!
//! Invariants:
//! - The timing loop waits for no daemon, no mount and no file in `/run`. Other threads hold the
//!   table only to change memory.
//! - The watchdog is fed only after a pass in which every verdict was enforced.
//! - A lock is released only after its workload has ended.
//!
//! | file | thread |
//! |---|---|
//! | `mod.rs`, `watchdog` | the timing loop |
//! | `tickets` | follows the tickets and their processes |
//! | `leases` | one for each mount point: asks its daemon, regains and releases locks |
//! | `proxmox` | kills the VMs of a fenced node |

mod leases;
pub mod proxmox;
mod tickets;
mod watchdog;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use lunfs_core::env::Instant;
use lunfs_core::ha::ward::{Verdict, Ward};
use lunfs_host::boottime;
use rustix::process::Signal;

pub(crate) use self::leases::remove_entry;
use self::watchdog::Watchdog;
use crate::cgroup::Cgroup;
use crate::process::Process;
use crate::site::{Launch, locked};
use crate::ticket::{self, DIRECTORY, Target, Ticket};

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
}

type Table = Arc<Mutex<BTreeMap<u64, Guarded>>>;

/// Starts the guard unless it runs. Returns the timeout of its watchdog, or zero.
pub fn ensure(launch: Launch) -> Result<Duration> {
    let (began, mut next_start) = (boottime(), Instant(0));
    let path = Path::new(DIRECTORY).join(READY);
    while !File::open(&path).is_ok_and(|file| file.try_lock_shared().is_err()) {
        if boottime().since(began) > START_TIMEOUT {
            bail!("the guard does not start; see `journalctl -u lunfs-guard` or /run/lunfs/log");
        }
        if boottime() >= next_start {
            launch().context("cannot start the guard")?;
            next_start = boottime() + START_INTERVAL;
        }
        sleep(TICK / 5);
    }
    Ok(Duration::from_millis(fs::read_to_string(path)?.parse().context("the guard has ended")?))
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
    let watchdog = Watchdog::open(options.watchdog);
    let timeout = watchdog.as_ref().map_or(Duration::ZERO, Watchdog::timeout);
    fs::write(Path::new(DIRECTORY).join(READY), timeout.as_millis().to_string())?;
    let (ready, table) = (open(READY)?, Table::default());
    let mut follower = tickets::Follower::new(&table);
    // The watchdog must not be fed before the workloads of a previous guard are known.
    follower.scan()?;
    ready.lock()?;
    let follower = std::thread::spawn(move || follower.run());
    let mut idle_since = boottime();
    loop {
        let is_leaving = options.stop.load(Ordering::Relaxed) || follower.is_finished();
        let (mut all, now) = (locked(&table), boottime());
        let failures = all.values_mut().filter_map(|it| it.enforce(now, is_leaving).err()).count();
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
    /// Carries out the verdict. A guard that leaves freezes everything, and the next one thaws it.
    fn enforce(&mut self, now: Instant, is_leaving: bool) -> io::Result<()> {
        let verdict = match self.ward.map(|ward| ward.verdict(now)) {
            None => return Ok(()),
            Some(Verdict::Run | Verdict::Freeze) if is_leaving => Verdict::Freeze,
            Some(Verdict::Freeze) if now < self.quiet_until => return Ok(()),
            Some(verdict) => verdict,
        };
        // A kill is repeated, since a process may have forked meanwhile.
        if self.enforced != Some(verdict) || verdict == Verdict::Kill {
            self.apply(verdict)?;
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
                tracing::error!(event = "killed", name, "the lock is lost: the workload is killed");
            }
            _ => {}
        }
        Ok(())
    }

    fn apply(&self, verdict: Verdict) -> io::Result<()> {
        match (&self.ticket.order.target, &self.qemu, verdict) {
            (Target::Cgroup(cgroup), _, _) => {
                cgroup.freeze(verdict != Verdict::Run)?;
                if verdict == Verdict::Kill {
                    cgroup.signal(Signal::KILL);
                }
                Ok(())
            }
            (_, Some(qemu), Verdict::Run) => qemu.signal(Signal::CONT),
            (_, Some(qemu), Verdict::Freeze) => qemu.stop(),
            (_, Some(qemu), Verdict::Kill) => qemu.signal(Signal::KILL),
            (_, None, _) => Ok(()),
        }
    }
}
