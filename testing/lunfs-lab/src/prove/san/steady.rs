//! `san-steady`: the traffic of mounted machines never forms the deadlock of SCST.
//!
//! That needs a PERSISTENT RESERVE IN, which hosts send only after a stall. Two machines idle for
//! half of the time, then run guests and contend for locks. Monitoring asks both throughout.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::cluster::{self, Cluster};
use super::contention::Contention;
use super::guest::{self, Guest};
use crate::prove::{Measurement, Params};

/// The default of `--minutes`.
pub const MINUTES: u32 = 10;
const DISK_MB: u64 = 32;
const SCRAPE_INTERVAL: Duration = Duration::from_secs(15);
/// The share of those intervals in which an overloaded test machine may cause a stall. A short
/// run may have one.
const STALLED_PERCENT_MAX: u64 = 2;
/// A mount makes the other hosts read the keys.
const SETTLING: Duration = Duration::from_secs(15);

/// Watches two machines on an array with SCST's rule.
pub fn run(params: &Params) -> Result<Measurement> {
    let minutes = u64::from(params.minutes.unwrap_or(MINUTES));
    let half = Duration::from_secs(30 * minutes);
    let settings = cluster::own_settings(&params.san, &["--scst-deadlock", "2"])?;
    let cluster = Cluster::mounted_on("san-steady", &params.san, &settings)?;
    let array = cluster.array()?;
    scrape(&cluster)?;
    std::thread::sleep(SETTLING);
    let before = array.state()?;

    let mut queried = watch(&cluster, half, &mut [])?;
    let mut guests = guest::start_all(&cluster.bed, DISK_MB)?;
    let contention = Contention::start(&cluster.bed)?;
    queried += watch(&cluster, half, &mut guests)?;
    let intervals = 60 * minutes / SCRAPE_INTERVAL.as_secs();
    let allowed = (intervals * STALLED_PERCENT_MAX / 100).max(1);
    let commands = array.state()?.next_sequence - before.next_sequence;

    contention.finish(&cluster.bed)?;
    let summary = guest::finish(&cluster.bed, guests)?;
    cluster.finish()?;
    Ok(Measurement {
        measured: format!(
            "{minutes} min, {commands} commands, PERSISTENT RESERVE IN in {queried} of {intervals} \
             intervals; {summary}"
        ),
        bound: format!("no deadlock, such queries in at most {allowed} of them, clean"),
        passed: commands > 0 && queried <= allowed,
    })
}

/// Returns the number of intervals with a PERSISTENT RESERVE IN.
fn watch(cluster: &Cluster, time: Duration, guests: &mut [Guest]) -> Result<u64> {
    let (started, mut queried) = (Instant::now(), 0);
    let mut sent = cluster.array()?.state()?.statistics.reserve_in;
    while started.elapsed() < time {
        std::thread::sleep(SCRAPE_INTERVAL);
        let statistics = cluster.array()?.state()?.statistics;
        ensure!(statistics.deadlocks == 0, "the array is deadlocked");
        queried += u64::from(std::mem::replace(&mut sent, statistics.reserve_in) != sent);
        guest::wait_for_all(guests)?;
        scrape(cluster)?;
    }
    Ok(queried)
}

fn scrape(cluster: &Cluster) -> Result<()> {
    // A stall of an emulated machine may make `status` warn.
    cluster
        .bed
        .on_all(|machine| machine.shell().check("lunfs metrics; lunfs status || :"))
        .map(drop)
}
