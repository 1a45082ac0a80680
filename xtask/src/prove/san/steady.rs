//! `san-steady`: the traffic of mounted machines never forms the deadlock of SCST.
//!
//! That needs a PERSISTENT RESERVE IN, so none may be sent. Two machines idle for half of the time,
//! then run guests and contend for locks. Monitoring asks both throughout.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::cluster::{self, Cluster};
use super::contention::Contention;
use super::guest::{self, Guest};
use crate::prove::{Measurement, Params};

const MINUTES: u64 = 60;
const DISK_MB: u64 = 32;
const SCRAPE_INTERVAL: Duration = Duration::from_secs(15);
/// A mount makes the other hosts read the keys.
const SETTLING: Duration = Duration::from_secs(15);

/// Watches two machines on an array with SCST's rule.
pub fn run(params: &Params) -> Result<Measurement> {
    let minutes = params.san.minutes.unwrap_or(MINUTES);
    let half = Duration::from_secs(30 * minutes);
    let settings = cluster::own_settings(&params.san, &["--scst-deadlock", "2"])?;
    let cluster = Cluster::mounted_on("san-steady", &params.san, &settings)?;
    let array = cluster.array()?;
    scrape(&cluster)?;
    std::thread::sleep(SETTLING);
    let before = array.state()?;

    watch(&cluster, half, &mut [], before.statistics.reserve_in)?;
    let mut guests = guest::start_all(&cluster.bed, DISK_MB)?;
    let contention = Contention::start(&cluster.bed)?;
    watch(&cluster, half, &mut guests, before.statistics.reserve_in)?;
    let commands = array.state()?.next_sequence - before.next_sequence;

    contention.finish(&cluster.bed)?;
    let summary = guest::finish(&cluster.bed, guests)?;
    cluster.finish()?;
    Ok(Measurement {
        measured: format!(
            "{minutes} min, {commands} commands, no PERSISTENT RESERVE IN; {summary}"
        ),
        bound: "no PERSISTENT RESERVE IN, no deadlock, clean".into(),
        passed: commands > 0,
    })
}

/// Fails as soon as the array has counted more than `reserve_in` of those commands.
fn watch(cluster: &Cluster, time: Duration, guests: &mut [Guest], reserve_in: u64) -> Result<()> {
    let started = Instant::now();
    while started.elapsed() < time {
        std::thread::sleep(SCRAPE_INTERVAL);
        let statistics = cluster.array()?.state()?.statistics;
        ensure!(statistics.deadlocks == 0, "the array is deadlocked");
        let sent = statistics.reserve_in - reserve_in;
        ensure!(sent == 0, "{sent} PERSISTENT RESERVE IN in the steady state");
        guest::wait_for_all(guests)?;
        scrape(cluster)?;
    }
    Ok(())
}

fn scrape(cluster: &Cluster) -> Result<()> {
    // A stall of an emulated machine may make `status` warn.
    cluster
        .bed
        .on_all(|machine| machine.shell().check("lunfs metrics; lunfs status || :"))
        .map(drop)
}
