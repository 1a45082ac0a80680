//! Runs a scenario in a child process, ends it at its limit, and removes what it leaves behind.
//!
//! The supervisor is a subreaper, so every process of the scenario stays its descendant. Mounts go
//! with the scenario's namespace; loop devices and cgroups are known from its notes.
//!
//! Invariants: only descendants are signalled, and only noted devices are detached. Nothing is
//! printed before the cleanup, because printing panics once the terminal or pipe is gone.

mod family;
mod signals;
#[cfg(test)]
mod tests;

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use lunfs_harness::notes::{self, Kind};
use lunfs_harness::{LoopDevice, isolation, wait_within};
use rustix::process::{Pid, Signal, WaitStatus};
use xtask::{TaskResult, shell};

use family::Family;

/// While one of these programs runs, the time counts as preparation.
const PREPARERS: [&str; 3] = ["cargo", "apt-get", "debootstrap"];
const PREPARATION_LIMIT: Duration = Duration::from_secs(3600);
/// For each step of the cleanup.
const CLEANUP_LIMIT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Reading all of /proc more often would disturb the scenarios that measure speed.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// Why the supervision ended.
enum End {
    Exited(WaitStatus),
    Interrupted(i32),
    Limit,
    PreparationLimit,
}

/// Whether this is the process of the scenario. If so, its namespace is ready on return.
pub fn enter() -> Result<bool> {
    let is_supervised = std::env::var_os(notes::DIR).is_some();
    if is_supervised {
        // After SIGKILL of the supervisor, nothing would enforce the limit.
        rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
        isolation::enter().context("cannot prepare the mount namespace")?;
    }
    Ok(is_supervised)
}

/// Runs this program again with the same arguments, for at most `limit`. There, [`enter`] returns
/// true. `what` starts each line of the report.
pub fn supervise(what: &str, limit: Duration) -> Result<TaskResult> {
    signals::catch()?;
    let family = Family::adopt()?;
    // In memory, so that a note never waits for a busy disk.
    let name = format!("lunfs-prove-{}-{}", std::process::id(), super::world::unique());
    let dir = Path::new("/dev/shm").join(name);
    fs::create_dir(&dir).with_context(|| dir.display().to_string())?;
    let started = Instant::now();
    let end = start(&dir).map(|scenario| watch(&family, scenario, limit));
    let (took, state) = (started.elapsed().as_secs(), describe(&family, &dir));
    let left = clean_up(&family, &dir);

    let (result, failure) = judge(&end?, limit);
    let details = state.iter().filter(|_| failure.is_some()).chain(&left);
    details.for_each(|line| println!("{what}: {line}"));
    let incomplete = (!left.is_empty()).then(|| "the cleanup is incomplete".to_owned());
    let Some(why) = failure.or(incomplete) else { return Ok(result) };
    println!("{what}: figure none; {took} s; FAIL: {why}");
    Ok(if matches!(result, TaskResult::Passed) { TaskResult::Failed } else { result })
}

fn start(dir: &Path) -> Result<Pid> {
    let program = crate::own_program();
    let is_root = rustix::process::geteuid().is_root();
    let mut command = if is_root { isolation::command(program) } else { Command::new(program) };
    command.args(std::env::args_os().skip(1)).env(notes::DIR, dir).stdin(Stdio::null());
    Ok(Pid::from_child(&command.spawn().context("cannot start the scenario")?))
}

fn watch(family: &Family, scenario: Pid, limit: Duration) -> End {
    let (mut running, mut preparing) = (Duration::ZERO, Duration::ZERO);
    let mut scanned = Instant::now();
    while running < limit {
        std::thread::sleep(POLL_INTERVAL);
        let exited = family.reap().into_iter().find(|(pid, _)| *pid == scenario);
        // First, because Ctrl-C also ends the scenario.
        if let Some(signal) = signals::caught() {
            return End::Interrupted(signal);
        }
        if let Some((_, status)) = exited {
            return End::Exited(status);
        }
        if scanned.elapsed() >= SCAN_INTERVAL {
            let clock = if family.runs_one_of(&PREPARERS) { &mut preparing } else { &mut running };
            *clock += std::mem::replace(&mut scanned, Instant::now()).elapsed();
        }
        if preparing >= PREPARATION_LIMIT {
            return End::PreparationLimit;
        }
    }
    End::Limit
}

/// The result, and the reason for a failure unless the scenario has printed its own verdict.
fn judge(end: &End, limit: Duration) -> (TaskResult, Option<String>) {
    let failed = |why| (TaskResult::Failed, Some(why));
    match end {
        End::Exited(status) => match (status.exit_status(), status.terminating_signal()) {
            (Some(0), _) => (TaskResult::Passed, None),
            (Some(1), _) => (TaskResult::Failed, None),
            (Some(code), _) => failed(format!("the scenario exited with {code}")),
            (None, signal) => failed(format!("signal {} ended the scenario", signal.unwrap_or(0))),
        },
        End::Interrupted(signal) => {
            let code = u8::try_from(128 + signal).unwrap_or(u8::MAX);
            (TaskResult::Exited(code), Some(format!("interrupted by signal {signal}")))
        }
        End::Limit => failed(format!("not finished within {} s; see --limit", limit.as_secs())),
        End::PreparationLimit => {
            failed(format!("building and installing took over {} s", PREPARATION_LIMIT.as_secs()))
        }
    }
}

/// The waits in progress and the processes.
fn describe(family: &Family, dir: &Path) -> Vec<String> {
    let waits = notes::read(dir, Kind::Wait).into_iter().map(|it| format!("waiting for: {it}"));
    waits.chain(family.describe().iter().map(|process| format!("running: {process}"))).collect()
}

/// Returns what could not be removed.
fn clean_up(family: &Family, dir: &Path) -> Vec<String> {
    let mut left = Vec::new();
    // Repeated, because a process may fork until it is killed.
    let killed = wait_within("the end of all processes", CLEANUP_LIMIT, || {
        family.reap();
        Ok(family.signal(Signal::KILL) == 0)
    });
    if killed.is_err() {
        left.extend(family.describe().iter().map(|process| format!("cannot kill {process}")));
    }
    let devices = notes::read(dir, Kind::LoopDevice);
    let devices = devices.iter().map(|note| LoopDevice::detach_noted(note, CLEANUP_LIMIT));
    let cgroups = notes::read(dir, Kind::Cgroup);
    let cgroups = cgroups.iter().map(|cgroup| remove_cgroup(Path::new(cgroup)));
    left.extend(devices.chain(cgroups).filter_map(Result::err).map(|error| format!("{error:#}")));
    let _ = fs::remove_dir_all(dir);
    left
}

/// Removes a cgroup and those below it, once their processes have exited.
pub fn remove_cgroup(cgroup: &Path) -> Result<()> {
    let mut remove = shell::command("find", [cgroup]);
    remove.args(["-depth", "-type", "d", "-delete"]);
    let is_gone = || Ok(!cgroup.exists() || shell::output(&mut remove).is_ok());
    wait_within(&format!("the removal of {}", cgroup.display()), CLEANUP_LIMIT, is_gone).map(drop)
}
