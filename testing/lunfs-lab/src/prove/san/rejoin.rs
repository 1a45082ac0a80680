//! `san-rejoin`: a machine that was cut off and taken over mounts again by itself.
//!
//! A runs a workload of HA and overwrites files until its paths are cut, so its multipath map
//! queues writes. B takes both over. A is reconnected, must mount without help, and gets the
//! workload back; B's data must be intact. Then A is cut off again and fenced by order, and must
//! stay out. On `lunfs-array`, the command log must show no write of A while it is out.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lunfs_array::control::Client;
use lunfs_array::{Operation, Record, Status};

use super::cluster::{self, Cluster};
use super::ha;
use crate::prove::{Measurement, Params};
use crate::san::{COMMAND_LIMIT, Job, Machine, PATHS};

/// Runs both halves once.
pub fn run(params: &Params) -> Result<Measurement> {
    let cluster =
        Cluster::formatted("san-rejoin", &params.san, &cluster::settings(&params.san, 2))?;
    let ([a, b], array) =
        ([1, 2].map(|number| cluster.bed.machine(number)), cluster.bed.own_array());
    let parent = cluster::mount_as_service(a)?;
    cluster::mount(b)?;
    let first = ha::start_agent(a)?;
    ha::add(a, "one")?;
    let agents = (first, ha::start_agent(b)?);

    let took = rejoin([a, b], array.as_ref(), params.seed)?;
    println!("{} has rejoined {took:.1?} after its paths", a.name());
    let evacuate = format!("lunfs ha evacuate --restart {}", b.name());
    cluster::poll("the evacuation", || Ok(b.shell().run(&evacuate, COMMAND_LIMIT)?.code == 0))?;
    ensure!(ha::token(a, "one")?.trim() == "3", "the workload has not returned with a new token");
    b.shell().check("lunfs ha stop one")?;
    drop(agents);

    stay_out([a, b], array.as_ref(), parent)?;
    cluster.finish()?;
    Ok(Measurement {
        measured: format!("mounted {took:.1?} after its paths returned, 0 stale bytes"),
        bound: "it rejoins and takes a workload, no queued write lands, an order holds".into(),
        passed: true,
    })
}

/// Returns the time from the return of the paths to the mount.
fn rejoin([a, b]: [Machine; 2], array: Option<&Client>, seed: u64) -> Result<Duration> {
    let mut writer = cluster::hold(a, seed)?;
    a.cut(&PATHS)?;
    cluster::take_over(b, seed + 1, Instant::now())?;
    ensure!(ha::token(b, "one")?.trim() == "2", "the workload has not moved");
    let (since, restored) = (next_record(array)?, Instant::now());
    a.restore(&PATHS)?;
    let failure = writer.wait(COMMAND_LIMIT).context("the victim's writer got no error")?;
    ensure!(failure.code == 1, "the victim's writer ended with {}", failure.code);
    cluster::poll("the rejoin", || Ok(!cluster::events(a, "rejoined")?.is_empty()))?;
    let took = restored.elapsed();
    if let Some(array) = array {
        let key = cluster::json(a, &format!("info {}", cluster::DIR))?["key"].take();
        let key =
            u64::from_str_radix(key.as_str().context("no key")?.trim_start_matches("0x"), 16)?;
        let (landed, refused) = writes_of(a, array, since)?;
        let old = landed.iter().find(|write| write.registered_key != Some(key));
        ensure!(old.is_none(), "a write has landed without the new key: {old:?}");
        println!("the array has refused {} writes of {}", refused.len(), a.name());
    }
    cluster::ensure_no_stale_bytes(a, seed + 1)?;
    cluster::ensure_no_stale_bytes(b, seed + 1).map(|()| took)
}

fn stay_out([a, b]: [Machine; 2], array: Option<&Client>, mut parent: Job) -> Result<()> {
    a.cut(&PATHS)?;
    b.shell().check(&format!("lunfs fence --absent {}", a.name()))?;
    let since = next_record(array)?;
    a.restore(&PATHS)?;
    ensure!(parent.wait(COMMAND_LIMIT)?.code == 1, "the service has not failed");
    a.shell().check("(lunfs status || :) | grep 'an administrator has fenced'")?;
    if let Some(array) = array {
        let (landed, _) = writes_of(a, array, since)?;
        ensure!(landed.is_empty(), "it has written in spite of the order: {landed:?}");
    }
    Ok(())
}

fn next_record(array: Option<&Client>) -> Result<u64> {
    Ok(array.map(Client::state).transpose()?.map_or(0, |state| state.next_sequence))
}

/// The writes of a machine that have succeeded, and the others.
fn writes_of(machine: Machine, array: &Client, since: u64) -> Result<(Vec<Record>, Vec<Record>)> {
    let mut log = array.log_since(since)?;
    log.retain(|record| {
        record.nexus.initiator == machine.initiator()
            && matches!(record.operation, Operation::Write | Operation::CompareAndWrite)
    });
    Ok(log.into_iter().partition(|write| write.status == Status::Good))
}
