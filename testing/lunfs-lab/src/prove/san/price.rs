//! `san-price`: what each locking method costs, counted in the command log of `lunfs-array`.
//!
//! One machine works while a second one is mounted. Heartbeats and polls go on meanwhile, so the
//! rate of an idle machine is subtracted. `tune` converts the volume between the two passes.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lunfs_array::control::Client;
use lunfs_array::{Operation, Record};

use super::Locking;
use super::cluster::{self, Cluster, DIR, HELD};
use super::order::Takeover;
use super::workload::OPERATIONS;
use crate::prove::{Measurement, Params};
use crate::san::{self, COMMAND_LIMIT, Machine};

const IDLE: Duration = Duration::from_secs(10);
/// Lock changes that opening a file may cost.
const OPENING_MAX: u64 = 20;

/// The name of a figure, and its value.
type Row = (&'static str, f64);

/// Counts the commands of one machine.
struct Meter<'a> {
    array: &'a Client,
    machine: Machine<'a>,
    idle_per_second: f64,
}

/// Measures both methods, and prints a table.
pub fn run(params: &Params) -> Result<Measurement> {
    let settings = cluster::own_settings(&params.san, &[])?;
    let cluster = Cluster::formatted("san-price", &params.san, &settings)?;
    let (swaps, intents) =
        (pass(&cluster, Locking::CompareAndWrite)?, pass(&cluster, Locking::Intents)?);
    cluster.finish()?;
    println!("| | compare-and-write | intents |\n|---|---|---|");
    for ((name, swaps), (_, intents)) in swaps.iter().zip(&intents) {
        println!("| {name} | {swaps:.1} | {intents:.1} |");
    }
    Ok(Measurement {
        measured: format!("the table above, of {OPERATIONS} operations each"),
        bound: "no COMPARE AND WRITE under intents, clean".into(),
        passed: true,
    })
}

/// Begins and ends with the volume unmounted.
fn pass(cluster: &Cluster, locking: Locking) -> Result<Vec<Row>> {
    let (array, name) = (cluster.array()?, san::name(&locking));
    let [a, b] = [1, 2].map(|number| cluster.bed.machine(number));
    a.shell().check(&format!("lunfs tune --locking {name} {}", a.lun()))?;
    let first = array.state()?.next_sequence;
    [a, b].into_iter().try_for_each(cluster::mount)?;
    let mut rows = Meter::new(&array, a)?.operations(&format!("{DIR}/{name}"))?;
    rows.push(("commands from the claim to the end of a takeover", takeover(&array, [a, b])?));
    [a, b].into_iter().try_for_each(cluster::unmount)?;
    let log = array.log_since(first)?;
    let has_swaps = log.iter().any(|record| record.operation == Operation::CompareAndWrite);
    ensure!(has_swaps == (locking == Locking::CompareAndWrite), "{name}: swaps: {has_swaps}");
    println!("{name}: {rows:.2?}");
    Ok(rows)
}

impl<'a> Meter<'a> {
    fn new(array: &'a Client, machine: Machine<'a>) -> Result<Meter<'a>> {
        let mut meter = Meter { array, machine, idle_per_second: 0.0 };
        std::thread::sleep(IDLE / 2);
        let ((), commands) = meter.count(|| {
            std::thread::sleep(IDLE);
            Ok(())
        })?;
        meter.idle_per_second = commands / IDLE.as_secs_f64();
        Ok(meter)
    }

    fn operations(&self, dir: &str) -> Result<Vec<Row>> {
        let machine = self.machine;
        let (create, _) = self.workload("create", dir)?;
        // A new mount holds no locks and has nothing cached.
        let remount = || cluster::unmount(machine).and_then(|()| cluster::mount(machine));
        remount()?;
        let (open, _) = self.workload("open", dir)?;
        remount()?;
        let (before, _) = cluster::lock_changes(machine)?;
        let (touch, seconds) = self.workload("touch", dir)?;
        let changes = cluster::lock_changes(machine)?.0 - before;
        cluster::take_over(machine, 1, Instant::now())?;
        let (before, _) = cluster::lock_changes(machine)?;
        let (write, _) = self.workload("write-blocks", HELD)?;
        let (read, _) = self.workload("read-blocks", HELD)?;
        // The methods differ only in lock changes and heartbeats.
        let of_io = cluster::lock_changes(machine)?.0 - before;
        ensure!(of_io <= OPENING_MAX, "direct I/O has changed locks {of_io} times");
        Ok(vec![
            ("commands a second of an idle host", self.idle_per_second),
            ("lock changes a second, one at a time", changes as f64 / seconds),
            ("commands per create", create),
            ("commands per first open and read", open),
            ("commands per first change of a file's times", touch),
            ("commands per direct write to an allocated block", write),
            ("commands per direct read", read),
            ("lock changes in all of that direct I/O", of_io as f64),
        ])
    }

    /// Returns the commands per operation, and the seconds that all operations took.
    fn workload(&self, name: &str, dir: &str) -> Result<(f64, f64)> {
        let run =
            || cluster::workload(self.machine, &format!("{name} {dir} 0"))?.succeed(COMMAND_LIMIT);
        let (seconds, commands) = self.count(run)?;
        Ok((commands / OPERATIONS as f64, seconds.trim().parse()?))
    }

    /// Returns the result of `work`, and the commands that it added.
    fn count<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<(T, f64)> {
        let (first, started) = (self.array.state()?.next_sequence, Instant::now());
        let result = work()?;
        let idle = self.idle_per_second * started.elapsed().as_secs_f64();
        Ok((result, commands(&self.array.log_since(first)?, self.machine) - idle))
    }
}

/// Kills the mount of `victim` while it writes. Returns the commands of `survivor`, which waits for
/// nothing, from its claim to the freeing of the slot.
fn takeover(array: &Client, [victim, survivor]: [Machine; 2]) -> Result<f64> {
    let writer = cluster::hold(victim, 1)?;
    let first = array.state()?.next_sequence;
    cluster::kill_mount(victim)?;
    drop(writer);
    cluster::poll("the recovery", || Ok(!cluster::events(survivor, "recovered")?.is_empty()))?;
    let takeover = Takeover::between(victim, survivor)?;
    let mut log = array.log_since(first)?;
    let changes = takeover.slot_changes(&log);
    let (claim, end) = changes.first().zip(changes.last()).context("no claim")?;
    let span = claim.sequence..=end.sequence;
    log.retain(|record| span.contains(&record.sequence));
    Ok(commands(&log, survivor))
}

fn commands(log: &[Record], machine: Machine) -> f64 {
    let initiator = machine.initiator();
    log.iter().filter(|record| record.nexus.initiator == initiator).count() as f64
}
