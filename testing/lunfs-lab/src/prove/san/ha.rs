//! `san-ha`: a workload goes on where it was after an outage of the whole array, and starts on the
//! other machine when its own dies. `san-watchdog`: it does so only after a reset, if its guard
//! hangs.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::cluster::{self, Cluster};
use crate::prove::{Measurement, Params};
use crate::san::{Job, Machine, PATHS, Settings};
use crate::vm::kernel::Release;

/// The default of `--minutes`.
pub const OUTAGE_MINUTES: u32 = 2;
/// An observer of an outage allows other hosts more silence for this long.
const AFTERMATH: Duration = Duration::from_secs(80);
/// After this time, a guard that runs has frozen its workloads.
const LEASE_OVER: Duration = Duration::from_millis(5500);

/// Waits until the workload `name` runs on `machine`, and returns its token.
pub(super) fn token(machine: Machine, name: &str) -> Result<String> {
    let wait = format!("rm -f /tmp/{name}; until [ -s /tmp/{name} ]; do sleep 0.1; done");
    machine.shell().check(&format!("{wait}; head -n 1 /tmp/{name}"))
}

pub(super) fn start_agent(machine: Machine) -> Result<Job> {
    let shell = machine.shell();
    shell.check(
        "mkdir -p /tmp; grep -q cgroup2 /proc/mounts || mount -t cgroup2 x /sys/fs/cgroup",
    )?;
    let agent = shell.spawn("exec lunfs ha agent 2>/var/log/agent")?;
    let has_report = || Ok(shell.check("lunfs ha status || :")?.contains(&machine.name()));
    cluster::poll("its report", has_report).map(|_| agent)
}

/// Adds a workload, which must start on `machine`.
pub(super) fn add(machine: Machine, name: &str) -> Result<()> {
    let script = format!("while :; do echo $LUNFS_TOKEN >>/tmp/{name}; sleep 0.3; done");
    machine.shell().check(&format!("lunfs ha add {name} -- sh -c '{script}'"))?;
    ensure!(token(machine, name)?.trim() == "1", "{name} was started twice");
    Ok(())
}

/// Stops the guard of a machine and kills its daemon, so that the other one takes over at once,
/// and nothing but the reset ends the workload.
pub fn watchdog(params: &Params) -> Result<Measurement> {
    // The cloud kernel has no driver for a watchdog that QEMU emulates.
    let settings = Settings { kernel: Release::Backports, ..cluster::settings(&params.san, 2) };
    let cluster = Cluster::mounted_on("san-watchdog", &params.san, &settings)?;
    let [victim, other] = [1, 2].map(|number| cluster.bed.machine(number));
    let first = start_agent(victim)?;
    add(victim, "one")?;
    let agents = (first, start_agent(other)?);
    victim.shell().check("grep -x active /sys/class/watchdog/watchdog0/state")?;
    let hung = Instant::now();
    victim.shell().check(
        "kill -STOP $(pidof lease-guard)
        kill -KILL $(ps -o pid,args | awk '$3 == \"daemon\" { print $1 }')",
    )?;
    std::thread::sleep(LEASE_OVER.saturating_sub(hung.elapsed()));
    token(victim, "one").context("it must outlive its lease, or the watchdog is not tested")?;
    let (mut reset, mut started) = (None, None);
    cluster::poll("the start", || {
        // In this order: a reset in between must not excuse an early start.
        reset = reset.or((!victim.is_running().unwrap_or(false)).then(|| hung.elapsed()));
        let has_started = other.shell().check("[ -s /tmp/one ]").is_ok();
        started = has_started.then(|| hung.elapsed());
        Ok(has_started)
    })?;
    let (reset, started) =
        reset.zip(started).context("the workload has started before the reset")?;
    drop(agents);
    cluster.discard()?;
    Ok(Measurement {
        measured: format!("the reset {reset:.1?} and the start {started:.1?} after the guard hung"),
        bound: "the reset comes first".into(),
        passed: true,
    })
}

/// Cuts all paths, then kills a machine.
pub fn run(params: &Params) -> Result<Measurement> {
    let cluster = Cluster::mounted("san-ha", &params.san, 2)?;
    let placed = [(cluster.bed.machine(1), "one"), (cluster.bed.machine(2), "two")];
    let mut agents = Vec::new();
    for (machine, name) in placed {
        agents.push(start_agent(machine)?);
        if name == "two" {
            machine.shell().check(&format!("lunfs ha evacuate {} || :", placed[0].0.name()))?;
        }
        add(machine, name)?;
    }
    placed[0].0.shell().check(&format!("lunfs ha evacuate --undo {}", placed[0].0.name()))?;

    let outage = Duration::from_secs(60) * params.minutes.unwrap_or(OUTAGE_MINUTES);
    cluster.bed.on_all(|machine| machine.cut(&PATHS))?;
    std::thread::sleep(outage / 2);
    cluster.bed.on_all(|machine| machine.shell().check("rm -f /tmp/one /tmp/two"))?;
    std::thread::sleep(outage / 2);
    cluster.bed.on_all(|machine| machine.shell().check("[ ! -e /tmp/one -a ! -e /tmp/two ]"))?;
    cluster.bed.on_all(|machine| machine.restore(&PATHS))?;
    let restored = Instant::now();
    for (machine, name) in placed {
        ensure!(token(machine, name)?.trim() == "1", "{name} was started again");
    }
    let resumed = restored.elapsed().as_secs_f64();
    cluster::ensure_nobody_fenced(&cluster.bed)?;

    std::thread::sleep(AFTERMATH);
    let killed = Instant::now();
    placed[0].0.kill()?;
    ensure!(token(placed[1].0, "one")?.trim() == "2", "its token did not rise");
    let started = killed.elapsed().as_secs_f64();
    drop(agents);
    cluster.discard()?;
    Ok(Measurement {
        measured: format!(
            "both workloads went on {resumed:.1} s after an outage of {} s; a start {started:.1} s \
             after the kill (aim 10 s)",
            outage.as_secs()
        ),
        bound: "frozen in the outage, the same tokens after it, a higher one after the kill".into(),
        passed: true,
    })
}
