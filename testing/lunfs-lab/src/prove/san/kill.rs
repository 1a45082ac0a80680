//! `san-kill`: a machine dies, and the other one has all that it synced.
//!
//! Machine A writes and syncs a tree, then overwrites files until it is killed. B writes to those
//! files, verifies the tree and writes one of its own, which A verifies after it has mounted again.
//! The second round kills only A's daemon.

use std::time::{Duration, Instant};

use anyhow::Result;

use super::cluster::{self, Cluster};
use crate::prove::{Measurement, Params, format_duration};
use crate::san::Machine;

const MACHINE_PLANNED: Duration = Duration::from_secs(8);
const DAEMON_PLANNED: Duration = Duration::from_secs(2);
/// The default of `--tree-mb`.
pub const TREE_MB: u64 = 60;
const SURVIVOR_TREE_MB: u64 = 2;

/// What is killed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Victim {
    /// The whole machine.
    Machine,
    /// Only the daemon.
    Daemon,
}

/// Kills a machine, then a daemon.
pub fn run(params: &Params) -> Result<Measurement> {
    let cluster = Cluster::mounted("san-kill", &params.san, 2)?;
    let pair = [cluster.bed.machine(1), cluster.bed.machine(2)];
    let mb = params.san.tree_mb.unwrap_or(TREE_MB);
    let machine = round(pair, Victim::Machine, params.seed, mb)?;
    let daemon = round(pair, Victim::Daemon, params.seed + 2, mb)?;
    cluster.finish()?;
    let wait = params.san.takeover_wait();
    Ok(Measurement {
        measured: format!(
            "{mb} MB there after each kill; first write {} after the machine's, {} after the \
             daemon's",
            format_duration(machine, MACHINE_PLANNED + wait),
            format_duration(daemon, DAEMON_PLANNED + wait)
        ),
        bound: "all synced data, clean".into(),
        passed: true,
    })
}

/// Kills `a` and brings it back. Uses `seed` and the next one. Returns the time from the kill to
/// the first write of `b`.
pub fn round([a, b]: [Machine; 2], victim: Victim, seed: u64, mb: u64) -> Result<Duration> {
    cluster::tree(a, "write", seed, mb)?;
    let writer = cluster::hold(a, seed)?;
    let killed = Instant::now();
    match victim {
        Victim::Machine => a.kill()?,
        Victim::Daemon => cluster::kill_daemon(a)?,
    }
    let took = cluster::take_over(b, seed + 1, killed)?;
    println!("{} wrote {:.1} s after the kill", b.name(), took.as_secs_f64());
    drop(writer);
    cluster::tree(b, "verify", seed, mb)?;
    cluster::tree(b, "write", seed + 1, SURVIVOR_TREE_MB)?;
    match victim {
        Victim::Machine => a.boot()?,
        Victim::Daemon => cluster::unmount(a)?,
    }
    cluster::mount(a)?;
    cluster::tree(a, "verify", seed + 1, SURVIVOR_TREE_MB)?;
    cluster::ensure_no_stale_bytes(a, seed + 1)?;
    Ok(took)
}
