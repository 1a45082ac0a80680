//! `san-locks`: locks exclude on a LIO whose COMPARE AND WRITE does not.
//!
//! LIO loses the command's atomicity when it refuses one. The scenario provokes that without lunfs,
//! and proves it by a race of equal commands, of which only one may succeed. Two machines then
//! contend for locks on that target. `--rounds` is the number of lock changes.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::cluster::{self, Cluster};
use super::contention::Contention;
use crate::prove::{Measurement, Params};
use crate::san::{Bed, COMMAND_LIMIT, Layout, Machine, Settings};

/// The default of `--rounds`.
pub const LOCK_CHANGES: u32 = 5000;
const REFUSALS: u32 = 3;
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Defines `swap`, which changes the first sector from zeroes to random bytes, on one path.
const SWAP: &str = "(head -c 512 /dev/zero; head -c 512 /dev/urandom) > /tmp/swap
    swap() {
        sg_raw -t 60 -s 1024 -i /tmp/swap /dev/sda 89 0 0 0 0 0 0 0 0 0 0 0 0 1 0 0 2>&1
    }
    sg_turs /dev/sda > /dev/null || sg_turs /dev/sda";
const ERASE: &str = "dd if=/dev/zero of=/dev/sda bs=512 count=1 oflag=direct 2> /dev/null";
/// Other writes queue up first, so that each swap waits for seconds between its read and its write.
const RACE: &str = "for at in 1 2 3 4 5 6 7 8; do
        dd if=/dev/zero of=/dev/sdb bs=4096 seek=$((at * 2)) count=1 oflag=direct 2> /dev/null &
    done
    sleep 1
    for racer in 1 2 3 4; do swap > /dev/null && echo won & done
    wait";

/// Provokes the fault, and changes locks.
pub fn run(params: &Params) -> Result<Measurement> {
    let settings = Settings { layout: Layout::Lio, ..cluster::settings(&params.san, 2) };
    let cluster = Cluster::blank("san-locks", &settings)?;
    let bed = &cluster.bed;
    let fresh = race(bed)?;
    ensure!(fresh == 1, "{fresh} swaps succeeded on a fresh target");
    provoke([bed.machine(1), bed.machine(2)])?;
    let winners = race(bed)?;
    ensure!(winners > 1, "the fault was not provoked: {winners} swaps succeeded");
    println!("of 4 equal swaps, 1 succeeded before {REFUSALS} refusals and {winners} after them");

    cluster.format(&params.san)?;
    bed.machines().try_for_each(cluster::mount)?;
    let mut contention = Contention::start(bed)?;
    let wanted = params.rounds.unwrap_or(LOCK_CHANGES).into();
    let (changes, transfers) = watch(bed, &mut contention, wanted)?;
    let records = contention.finish(bed)?;
    cluster.finish()?;
    Ok(Measurement {
        measured: format!(
            "{winners} of 4 equal compare-and-writes succeed; {changes} lock changes, {transfers} \
             of them transfers; {records} records and names, each once"
        ),
        bound: "the target's fault is present; no second owner, no fence, clean".into(),
        passed: true,
    })
}

/// Returns how many of the equal swaps succeed.
fn race(bed: &Bed) -> Result<usize> {
    let shell = bed.machine(1).shell();
    bed.limit_writes(1)?;
    let statuses = shell.run(&format!("{SWAP}\n{RACE}"), COMMAND_LIMIT)?.stdout;
    bed.limit_writes(0)?;
    shell.check(ERASE)?;
    Ok(statuses.matches("won").count())
}

/// `holder` reserves the LUN while `other` sends swaps.
fn provoke([holder, other]: [Machine; 2]) -> Result<()> {
    let persist = |action| holder.shell().check(&format!("sg_persist -n --out {action} /dev/sda"));
    persist("--register --param-sark=1")?;
    persist("--reserve --param-rk=1 --prout-type=1")?;
    for _ in 0..REFUSALS {
        let status = other.shell().run(&format!("{SWAP}\nswap"), COMMAND_LIMIT)?.stdout;
        ensure!(status.contains("Reservation Conflict"), "a swap was not refused: {status}");
    }
    persist("--register --param-rk=1").map(drop)
}

/// Waits for `wanted` lock changes. Returns their number, and that of the transfers among them.
fn watch(bed: &Bed, contention: &mut Contention, wanted: u64) -> Result<(u64, u64)> {
    let (mut last, mut progressed) = (0, Instant::now());
    loop {
        std::thread::sleep(POLL_INTERVAL);
        contention.ensure_running()?;
        let counts = bed.on_all(cluster::lock_changes)?;
        let (changes, transfers) = counts.iter().fold((0, 0), |a, b| (a.0 + b.0, a.1 + b.1));
        if changes >= wanted {
            return Ok((changes, transfers));
        }
        if changes > last {
            println!("{changes} lock changes, {transfers} of them transfers");
            (last, progressed) = (changes, Instant::now());
        }
        ensure!(progressed.elapsed() < COMMAND_LIMIT, "no lock changes any more");
    }
}
