//! All machines append to the same files, and create and rename in one directory.
//!
//! Two owners of a lock would overwrite each other's records or names.

use anyhow::{Context, Result, ensure};

use super::cluster::{self, DIR};
use super::workload::{RUNNING, STOP_FILE, record};
use crate::san::{Bed, COMMAND_LIMIT, Job, Machine};

/// The workload `contend` of each machine.
pub struct Contention(Vec<Job>);

impl Contention {
    /// Returns when every machine has written a record.
    pub fn start(bed: &Bed) -> Result<Contention> {
        bed.machine(1).shell().check(&format!("mkdir {DIR}/names"))?;
        let start = |(machine, seed)| {
            let mut job = cluster::workload(machine, &format!("contend {DIR} {seed}"))?;
            job.wait_for(RUNNING, COMMAND_LIMIT).map(|()| job)
        };
        bed.machines().zip(1_u64..).map(start).collect::<Result<_>>().map(Contention)
    }

    /// Fails if a machine has had an error.
    pub fn ensure_running(&mut self) -> Result<()> {
        self.0.iter_mut().try_for_each(Job::ensure_running)
    }

    /// Ends it. Every machine must find each record and name once, and none may have been fenced.
    /// Returns the number of records.
    pub fn finish(mut self, bed: &Bed) -> Result<usize> {
        bed.on_all(|machine| machine.shell().check(&format!("touch {STOP_FILE}")))?;
        let written = written_records(&mut self.0)?;
        bed.on_all(|machine| verify(machine, &written))?;
        cluster::ensure_nobody_fenced(bed)?;
        Ok(written.len())
    }
}

/// The records of all `jobs`, sorted. Each job ends by printing their number.
fn written_records(jobs: &mut [Job]) -> Result<Vec<String>> {
    let mut records = Vec::new();
    for (job, seed) in jobs.iter_mut().zip(1..) {
        let output = job.succeed(COMMAND_LIMIT)?;
        let count = output.lines().last().unwrap_or_default().parse().context(output)?;
        records.extend((0..count).map(|number| record(seed, number)));
    }
    records.sort();
    Ok(records)
}

fn verify(machine: Machine, written: &[String]) -> Result<()> {
    for command in [format!("cat {DIR}/shared-*"), format!("ls {DIR}/names")] {
        let output = machine.shell().check(&command)?;
        let mut found: Vec<_> = output.lines().collect();
        found.sort_unstable();
        let difference = found.iter().zip(written).find(|(found, written)| found != written);
        ensure!(
            found == written,
            "{}: `{command}` shows {} of {} records; first difference: {difference:?}",
            machine.name(),
            found.len(),
            written.len()
        );
    }
    Ok(())
}
