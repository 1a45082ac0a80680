//! `san-lost-answers`: lost answers to compare-and-writes cause no fence and no second owner.
//!
//! Two machines contend for locks, while `lunfs-array` executes some of their compare-and-writes
//! without answering. `--rounds` is the number of compare-and-writes.

use std::time::Duration;

use anyhow::{Result, ensure};
use lunfs_array::control::Client;
use lunfs_array::{Fault, Operation, Rule};

use super::Locking;
use super::cluster::{self, Cluster};
use super::contention::Contention;
use crate::prove::{Measurement, Params};

/// The default of `--rounds`.
pub const COMPARE_AND_WRITES: u32 = 2000;
const LOST_SHARE: f64 = 0.05;
const PROGRESS_EVERY: u32 = 1000;

/// Compare-and-writes in the array's log.
#[derive(Default)]
struct Count {
    all: u32,
    lost: u32,
}

/// Lets two machines contend while answers are lost.
pub fn run(params: &Params) -> Result<Measurement> {
    ensure!(params.san.locking != Some(Locking::Intents), "intents send no compare-and-write");
    let settings = cluster::own_settings(&params.san, &[])?;
    let cluster = Cluster::mounted_on("san-lost-answers", &params.san, &settings)?;
    let array = cluster.array()?;
    let mut contention = Contention::start(&cluster.bed)?;

    let rule = Rule::new(Fault::LoseAnswer).operation(Operation::CompareAndWrite);
    array.inject(rule.probability(LOST_SHARE, params.seed))?;
    let count = watch(&array, &mut contention, params.rounds.unwrap_or(COMPARE_AND_WRITES))?;
    array.clear_faults()?;

    let records = contention.finish(&cluster.bed)?;
    cluster.finish()?;
    Ok(Measurement {
        measured: format!(
            "{} compare-and-writes, {} answers lost; {} records and names, each once; no fence",
            count.all, count.lost, records
        ),
        bound: "no fence, no second owner, clean".into(),
        passed: count.lost > 0,
    })
}

/// Follows the array's log until it has `wanted` compare-and-writes.
fn watch(array: &Client, contention: &mut Contention, wanted: u32) -> Result<Count> {
    let mut next = array.state()?.next_sequence;
    let mut count = Count::default();
    while count.all < wanted {
        let before = count.all;
        cluster::poll("the next compare-and-write", || {
            contention.ensure_running()?;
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
