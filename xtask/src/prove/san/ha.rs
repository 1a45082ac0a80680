//! `san-ha`: a workload goes on where it was after an outage of the whole array, and starts on the
//! other machine when its own dies.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::cluster::{self, Cluster};
use crate::prove::{Measurement, Params};
use crate::san::{Machine, PATHS};

/// The default of `--minutes`.
pub const OUTAGE_MINUTES: u32 = 2;
/// An observer of an outage allows other hosts more silence for this long.
const AFTERMATH: Duration = Duration::from_secs(80);

/// Waits until the workload `name` runs on `machine`, and returns its token.
fn token(machine: Machine, name: &str) -> Result<String> {
    let wait = format!("rm -f /tmp/{name}; until [ -s /tmp/{name} ]; do sleep 0.1; done");
    machine.shell().check(&format!("{wait}; head -n 1 /tmp/{name}"))
}

/// Cuts all paths, then kills a machine.
pub fn run(params: &Params) -> Result<Measurement> {
    let cluster = Cluster::mounted("san-ha", &params.san, 2)?;
    let placed = [(cluster.bed.machine(1), "one"), (cluster.bed.machine(2), "two")];
    let mut agents = Vec::new();
    for (machine, name) in placed {
        let shell = machine.shell();
        shell.check(
            "mkdir -p /tmp; grep -q cgroup2 /proc/mounts || mount -t cgroup2 x /sys/fs/cgroup",
        )?;
        agents.push(shell.spawn("exec lunfs ha agent 2>/var/log/agent")?);
        let script = format!("while :; do echo $LUNFS_TOKEN >>/tmp/{name}; sleep 0.3; done");
        cluster::poll("its report", || {
            Ok(shell.check("lunfs ha status || :")?.contains(&machine.name()))
        })?;
        if name == "two" {
            shell.check(&format!("lunfs ha evacuate {} || :", placed[0].0.name()))?;
        }
        shell.check(&format!("lunfs ha add {name} -- sh -c '{script}'"))?;
        ensure!(token(machine, name)?.trim() == "1", "{name} was started twice");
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
