//! `san-power-cut`: three machines die while they append to one file, and boot together.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::cluster::{self, Cluster, DIR};
use super::median_and_maximum;
use crate::prove::{Measurement, Params};
use crate::san::{Bed, COMMAND_LIMIT, Job, Machine};

/// The default of `--rounds`.
pub const ROUNDS: u32 = 5;
/// Each machine has synced at least this many lines when it dies.
const LINES_MIN: u64 = 20;

/// All must mount again, and read every line that was synced.
pub fn run(params: &Params) -> Result<Measurement> {
    let rounds = params.rounds.unwrap_or(ROUNDS);
    let cluster = Cluster::mounted("san-power-cut", &params.san, 3)?;
    let (mut synced, mut waits) = (Vec::new(), Vec::new());
    for round in 1..=rounds {
        synced.extend(append_until_killed(&cluster.bed, round)?);
        cluster.bed.on_all(Machine::boot)?;
        let took = cluster.bed.on_all(|machine| mount_and_verify(machine, &synced))?;
        println!("round {round}: mounted and read {} lines after {took:.1?}", synced.len());
        waits.extend(took);
    }
    cluster.finish()?;
    Ok(Measurement {
        measured: format!("{rounds} rounds; mounted and read: {}", median_and_maximum(&waits)),
        bound: "all mount, no synced line is lost, clean".into(),
        passed: rounds > 0,
    })
}

/// Returns the lines that were reported as synced.
fn append_until_killed(bed: &Bed, round: u32) -> Result<Vec<String>> {
    let start = |machine: Machine| {
        let name = machine.name();
        machine.shell().spawn(&format!(
            "n=1; while echo {round}-{name}-$n >> {DIR}/log && sync {DIR}/log
            do echo $n; n=$((n + 1)); done"
        ))
    };
    let mut jobs: Vec<Job> = bed.machines().map(start).collect::<Result<_>>()?;
    jobs.iter_mut().try_for_each(|job| job.wait_for(&format!("{LINES_MIN}\n"), COMMAND_LIMIT))?;
    jobs.iter_mut().try_for_each(Job::ensure_running)?;
    bed.on_all(Machine::kill)?;
    let mut lines = Vec::new();
    for (machine, mut job) in bed.machines().zip(jobs) {
        let count: u64 = job.last_line().trim().parse()?;
        lines.extend((1..=count).map(|number| format!("{round}-{}-{number}", machine.name())));
    }
    Ok(lines)
}

fn mount_and_verify(machine: Machine, synced: &[String]) -> Result<Duration> {
    let began = Instant::now();
    cluster::mount(machine)?;
    let text = machine.shell().check(&format!("cat {DIR}/log"))?;
    let found: BTreeSet<&str> = text.lines().collect();
    let lost: Vec<_> = synced.iter().filter(|line| !found.contains(line.as_str())).collect();
    ensure!(lost.is_empty(), "{} misses the synced lines {lost:?}", machine.name());
    Ok(began.elapsed())
}
