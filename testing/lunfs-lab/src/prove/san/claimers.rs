//! `san-claimers`: two machines wait for the lock of a dead one, and exactly one recovers it.
//!
//! The victim rotates. Most rounds kill its daemon and parent, which other machines cannot tell
//! from a dead machine; every tenth kills the machine, whose boot takes long under emulation.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::cluster::{self, HELD};
use super::workload::BLOCKS_FILE;
use super::{lio, median_and_maximum};
use crate::prove::{Measurement, Params};
use crate::san::{COMMAND_LIMIT, Machine};

/// The default of `--rounds`.
pub const ROUNDS: u32 = 30;
const MACHINE_KILL_EVERY: u32 = 10;

/// Kills one of three machines in each round.
pub fn run(params: &Params) -> Result<Measurement> {
    let rounds = params.rounds.unwrap_or(ROUNDS);
    let mut waits = Vec::new();
    let hangs = lio::rounds("san-claimers", &params.san, 3, rounds, |bed, number| {
        let mut machines = [1, 2, 3].map(|number| bed.machine(number));
        machines.rotate_left((number as usize - 1) % 3);
        let seed = params.seed + u64::from(number);
        let (winner, took) = round(machines, number.is_multiple_of(MACHINE_KILL_EVERY), seed)?;
        let (victim, seconds) = (machines[0].name(), took.as_secs_f64());
        println!("round {number}: {winner} recovered {victim}; both wrote after {seconds:.1} s");
        waits.push(took);
        Ok(())
    })?;
    Ok(Measurement {
        measured: format!(
            "{rounds} rounds with one recovery each; both wrote after: {}{hangs}",
            median_and_maximum(&waits)
        ),
        bound: "one recovery a round, clean".into(),
        passed: rounds > 0,
    })
}

/// Returns the machine that recovered the victim, and the time until both others had written.
fn round(machines: [Machine; 3], is_machine_killed: bool, seed: u64) -> Result<(String, Duration)> {
    let [victim, claimers @ ..] = machines;
    let before = recoveries(claimers)?;
    let writer = cluster::hold(victim, seed)?;
    let killed = Instant::now();
    if is_machine_killed { victim.kill() } else { cluster::kill_mount(victim) }?;
    let write = format!("echo {seed} | dd of={HELD}/{BLOCKS_FILE} conv=notrunc,fsync");
    for job in claimers.map(|claimer| claimer.shell().spawn(&write)) {
        job?.succeed(COMMAND_LIMIT)?;
    }
    let took = killed.elapsed();
    drop(writer);

    // Counted after the victim's mount, so that a second recovery has had time to be logged.
    if is_machine_killed { victim.boot() } else { cluster::unmount(victim) }?;
    cluster::mount(victim)?;
    let after = recoveries(claimers)?;
    let new = [after[0] - before[0], after[1] - before[1]];
    ensure!(new[0] + new[1] == 1, "the two claimers logged {new:?} recoveries");
    Ok((claimers[new[1]].name(), took))
}

fn recoveries([first, second]: [Machine; 2]) -> Result<[usize; 2]> {
    Ok([cluster::events(first, "recovered")?.len(), cluster::events(second, "recovered")?.len()])
}
