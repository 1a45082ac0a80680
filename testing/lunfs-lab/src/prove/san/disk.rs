//! `san-disk`: a machine dies under its guests, and the other has every write that they flushed.
//!
//! One guest writes to an export, one to a file, and one commits so often that it gets a flush log.
//! The machines swap roles after each round.

use anyhow::{Result, ensure};

use super::cluster::DIR;
use super::guest::{Guest, Route};
use super::{cluster, lio, qemu_io};
use crate::prove::writer::Rng;
use crate::prove::{Measurement, Params};
use crate::san::Machine;

/// The default of `--rounds`.
pub const ROUNDS: u32 = 4;
const DISK_MB: u64 = 256;
/// The kill comes after this many writes, or up to twice as many.
const WRITES: u64 = 100;

/// Kills a machine in each round.
pub fn run(params: &Params) -> Result<Measurement> {
    let rounds = params.rounds.unwrap_or(ROUNDS);
    let (mut rng, mut verified) = (Rng(params.seed | 1), 0);
    let hangs = lio::rounds("san-disk", &params.san, 2, rounds, |bed, number| {
        let pair = if number % 2 == 1 { [1, 2] } else { [2, 1] }.map(|n| bed.machine(n));
        let writes = round(pair, WRITES + rng.below(WRITES))?;
        println!("round {number}: {} has all {writes} flushed writes", pair[1].name());
        verified += writes;
        Ok(())
    })?;
    Ok(Measurement {
        measured: format!("{rounds} kills, {verified} flushed writes of qemu-io, all there{hangs}"),
        bound: "every flushed write, clean".into(),
        passed: verified > 0,
    })
}

/// Returns the number of flushed writes.
fn round([victim, survivor]: [Machine; 2], writes: u64) -> Result<u64> {
    let start = |route| Guest::start(victim, route, DISK_MB);
    let replays = || Ok::<_, anyhow::Error>(cluster::events(survivor, "flush_log")?.len());
    let replays_before = replays()?;
    let mut guests = vec![start(Route::Export)?, start(Route::File)?];
    guests[1].wait_for_writes(writes)?;
    guests.push(start(Route::Database)?);
    cluster::poll("flushes by the records of a flush log", || {
        let info = cluster::json(victim, &format!("info {DIR}"))?;
        Ok(info["counters"]["flushes_by_record"].as_u64() >= Some(writes))
    })?;
    guests.iter_mut().try_for_each(Guest::ensure_running)?;
    victim.kill()?;
    let mut verified = 0;
    for mut guest in guests {
        // Writes that were not reported any more must not have replaced those that were.
        ensure!(guest.flushed() < qemu_io::places(DISK_MB) / 2, "the disk is too small");
        verified += guest.verify(survivor)?;
    }
    ensure!(replays()? > replays_before, "{} has replayed no flush log", survivor.name());
    victim.boot()?;
    cluster::mount(victim)?;
    Ok(verified)
}
