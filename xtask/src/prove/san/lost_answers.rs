//! `san-lost-answers`: lost answers to compare-and-writes cause no fence and no second owner.
//!
//! Two machines append to the same files and create and rename in one directory, while
//! `lunfs-array` executes some of their compare-and-writes without answering. Two owners of a lock
//! would overwrite each other's records or names. `--rounds` is the number of compare-and-writes.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lunfs_array::control::Client;
use lunfs_array::{Fault, Operation, Rule};

use super::cluster::{self, Cluster, DIR};
use super::workload::{RUNNING, STOP_FILE, record};
use crate::prove::{Measurement, Params};
use crate::san::{COMMAND_LIMIT, Job, Layout, Machine};

const COMPARE_AND_WRITES: u32 = 10_000;
const LOST_SHARE: f64 = 0.05;
const PROGRESS_EVERY: u32 = 1000;
/// Events that show a takeover or a self-fence.
const FORBIDDEN: [&str; 3] = ["claim", "fenced", "stop"];

/// Compare-and-writes in the array's log.
#[derive(Default)]
struct Count {
    all: u32,
    lost: u32,
}

/// Lets two machines contend while answers are lost.
pub fn run(params: &Params) -> Result<Measurement> {
    ensure!(params.san.array == Layout::Own, "only lunfs-array can lose answers");
    let cluster = Cluster::mounted("san-lost-answers", &params.san, 2)?;
    let bed = &cluster.bed;
    let array = bed.own_array().context("the layout has lunfs-array")?;
    bed.machine(1).shell().check(&format!("mkdir {DIR}/names"))?;
    let start = |(machine, seed)| {
        let mut job = cluster::workload(machine, &format!("contend {DIR} {seed}"))?;
        job.wait_for(RUNNING, COMMAND_LIMIT).map(|()| job)
    };
    let mut jobs = bed.machines().zip(1_u64..).map(start).collect::<Result<Vec<_>>>()?;

    let rule = Rule::new(Fault::LoseAnswer).operation(Operation::CompareAndWrite);
    array.inject(rule.probability(LOST_SHARE, params.seed))?;
    let count = watch(&array, &mut jobs, params.rounds.unwrap_or(COMPARE_AND_WRITES))?;
    array.clear_faults()?;

    bed.on_all(|machine| machine.shell().check(&format!("touch {STOP_FILE}")))?;
    let written = written_records(&mut jobs)?;
    bed.on_all(|machine| verify(machine, &written))?;
    cluster.finish()?;
    Ok(Measurement {
        measured: format!(
            "{} compare-and-writes, {} answers lost; {} records and names, each once; no fence",
            count.all,
            count.lost,
            written.len()
        ),
        bound: "no fence, no second owner, clean".into(),
        passed: count.lost > 0,
    })
}

/// Follows the array's log until it has `wanted` compare-and-writes.
fn watch(array: &Client, jobs: &mut [Job], wanted: u32) -> Result<Count> {
    let mut next = array.state()?.next_sequence;
    let mut count = Count::default();
    while count.all < wanted {
        let before = count.all;
        cluster::poll("the next compare-and-write", || {
            jobs.iter_mut().try_for_each(Job::ensure_running)?;
            for record in array.log_since(next)? {
                let operation = record.operation;
                let is_fence = matches!(operation, Operation::Preempt | Operation::PreemptAndAbort);
                ensure!(!is_fence, "a live machine was fenced: {record:?}");
                count.all += u32::from(operation == Operation::CompareAndWrite);
                count.lost += u32::from(record.fault.is_some());
                next = record.sequence + 1;
            }
            Ok(count.all > before)
        })?;
        if count.all / PROGRESS_EVERY > before / PROGRESS_EVERY {
            println!("{} compare-and-writes, {} answers lost", count.all, count.lost);
        }
        std::thread::sleep(Duration::from_millis(500));
    }
    Ok(count)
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
    for event in FORBIDDEN {
        let found = cluster::events(machine, event)?;
        ensure!(found.is_empty(), "{} logged {}", machine.name(), found[0]);
    }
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
