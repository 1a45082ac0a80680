//! Runs the rounds of a scenario, and tells a hang of LIO from one of lunfs.
//!
//! The hang is recognised without lunfs, by the iSCSI sessions of the machines. Under
//! compare-and-write, the bed is then replaced and the round repeated. Any other failure ends the
//! scenario.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::cluster::Cluster;
use super::{Locking, Options};
use crate::san::{Bed, Layout, Machine};

/// The initiator's kernel drops a session after 10 s without a reply, and logs in again at once.
const OUTAGE_MAX: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_secs(15);
/// A round that hangs the target more often fails.
const ATTEMPTS: u32 = 3;

/// How often LIO hung.
pub struct Hangs(u32);

impl std::fmt::Display for Hangs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            0 => Ok(()),
            hangs => write!(f, "; LIO hung {hangs} times and was restarted"),
        }
    }
}

/// Runs `round` with the numbers 1 to `count` on a mounted cluster, and checks the volume.
pub fn rounds(
    scenario: &str,
    options: &Options,
    machines: u8,
    count: u32,
    mut round: impl FnMut(&Bed, u32) -> Result<()>,
) -> Result<Hangs> {
    let mut hangs = 0;
    let mut running = None;
    let (mut number, mut attempts) = (1, 0);
    while number <= count {
        let cluster = match running.take() {
            Some(cluster) => cluster,
            None => Cluster::mounted(scenario, options, machines)?,
        };
        let (result, is_hung) = watched(&cluster.bed, || round(&cluster.bed, number));
        if is_hung {
            (hangs, attempts) = (hangs + 1, attempts + 1);
            let saved = crate::work_dir("prove")?.join(format!("{scenario}-hang-{hangs}.log"));
            std::fs::write(&saved, cluster.bed.lio_console())?;
            println!("round {number}: LIO has hung; its stacks: {}", saved.display());
            let is_expected = options.locking == Some(Locking::CompareAndWrite);
            ensure!(is_expected, "round {number} has hung LIO without any COMPARE AND WRITE");
            ensure!(attempts < ATTEMPTS, "round {number} has hung LIO {attempts} times");
            cluster.discard()?;
            continue;
        }
        result.with_context(|| format!("round {number}"))?;
        (number, attempts) = (number + 1, 0);
        running = Some(cluster);
    }
    running.map_or(Ok(()), Cluster::finish)?;
    Ok(Hangs(hangs))
}

/// Runs `work`, and tells whether LIO stopped answering meanwhile.
fn watched(bed: &Bed, work: impl FnOnce() -> Result<()>) -> (Result<()>, bool) {
    if bed.layout() != Layout::Lio {
        return (work(), false);
    }
    std::thread::scope(|scope| {
        let (working, done) = mpsc::channel();
        let watcher = scope.spawn(move || watch(bed, &done));
        let result = work();
        drop(working);
        (result, watcher.join().unwrap_or(false))
    })
}

/// Returns `true` once every machine has lacked a session for too long. It then turns the machines
/// off, so that commands on them fail instead of running into their time limits.
fn watch(bed: &Bed, done: &Receiver<()>) -> bool {
    let mut last_healthy = Instant::now();
    while done.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        if bed.machines().any(has_all_sessions) {
            last_healthy = Instant::now();
        } else if last_healthy.elapsed() > OUTAGE_MAX {
            bed.dump_lio_stacks();
            bed.machines().for_each(|machine| drop(machine.kill()));
            return true;
        }
    }
    false
}

fn has_all_sessions(machine: Machine) -> bool {
    let command = "! grep -qv LOGGED_IN /sys/class/iscsi_session/*/state";
    machine.is_running().unwrap_or(false)
        && machine.shell().run(command, POLL_INTERVAL).is_ok_and(|output| output.code == 0)
}
