//! `san-return`: on LIO, a silent machine that returns before its claim loses nothing.
//!
//! There a takeover preempts the key, waits for late writes, and only then claims the slot. A guest
//! writes on each machine. One machine is paused, or cut off, until the other has preempted it. It
//! must register again, and its guest must continue without an error.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::cluster::{self, Cluster};
use super::guest;
use super::wake::Outage;
use crate::prove::{Measurement, Params};
use crate::san::{Layout, Machine, Settings};

const DISK_MB: u64 = 32;

/// Pauses one machine, then cuts the other off.
pub fn run(params: &Params) -> Result<Measurement> {
    let settings = Settings { layout: Layout::Lio, ..cluster::settings(&params.san, 2) };
    let cluster = Cluster::mounted_on("san-return", &params.san.with_protected_cache(), &settings)?;
    let [a, b] = [1, 2].map(|number| cluster.bed.machine(number));
    let mut guests = guest::start_all(&cluster.bed, DISK_MB)?;
    for (outage, pair) in [(Outage::Stop, [b, a]), (Outage::Cut, [a, b])] {
        let took = until_preempted(outage, pair)?.as_secs_f64();
        let resumed = guest::wait_for_all(&mut guests);
        let verdict = cluster::ensure_nobody_fenced(&cluster.bed).and(resumed);
        verdict.with_context(|| format!("the return of {}", pair[0].name()))?;
        println!("{} was preempted after {took:.1} s, and continues", pair[0].name());
    }
    let measured = guest::finish(&cluster.bed, guests)?;
    cluster.finish()?;
    Ok(Measurement { measured, bound: "no guest error, no fence, clean".into(), passed: true })
}

/// Silences `victim` until `other` waits for its late writes. Returns how long that took.
fn until_preempted(outage: Outage, [victim, other]: [Machine; 2]) -> Result<Duration> {
    let waits = || cluster::events(other, "late_writes").map(|events| events.len());
    let (before, began) = (waits()?, Instant::now());
    outage.begin(victim)?;
    cluster::poll("the preemption", || Ok(waits()? > before))?;
    outage.end(victim)?;
    Ok(began.elapsed())
}
