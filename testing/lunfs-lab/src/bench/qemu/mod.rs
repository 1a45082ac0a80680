//! `bench qemu`: both attachments of a lunfs disk beside what its users would pick instead. In each
//! round, every workload runs on all sides in direct succession.

mod client;
mod export;
mod guest;
pub mod shared;
mod sides;
mod slow_lun;
mod storage;
mod workload;

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use xtask::{shell, tools};

use self::export::Protocol;
use self::sides::{SIDES, Sample, Sides, VOLUME_SIZE};
use self::slow_lun::Commands;
use self::storage::Storage;
use self::workload::{WORKLOADS, Workload};
use super::{Binary, select};
use crate::prove::median;
use crate::prove::world::keep_redo_logs_in_memory;

const HEAD: &str = "| | raw, per second | qcow2 / raw | file / raw | vhost / raw \
    | 99 %, us | commands | CPU, us |\n\
    |---|--:|--:|--:|--:|--:|--:|--:|";

/// Options of `bench qemu`. It needs 12 GiB of memory.
#[derive(Args)]
pub struct Options {
    /// The time in which the devices answer
    #[arg(long, value_name = "MICROSECONDS", default_value_t = 200)]
    latency: u64,
    /// Rounds; the tables have their medians
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..))]
    rounds: u64,
    /// The length of each run
    #[arg(long, default_value_t = 1000)]
    millis: u64,
    /// Run only the workloads whose name contains one of these, as in "database,first"
    #[arg(long, value_delimiter = ',')]
    points: Vec<String>,
    /// How QEMU reaches lunfs on the side `file`
    #[arg(long, value_enum, default_value_t = Protocol::FileExport)]
    protocol: Protocol,
    /// How QEMU submits requests to a file of lunfs
    #[arg(long, default_value = "io_uring", value_parser = ["io_uring", "native", "threads"])]
    aio: String,
    #[command(flatten)]
    binary: Binary,
}

/// The rows of the tables without and with a write cache.
type Tables = [Vec<String>; 2];

pub fn run(options: &Options) -> Result<()> {
    let (workloads, mut tables) =
        (select(&WORKLOADS, &options.points, Workload::name)?, Tables::default());
    tools::install_disk_benchmark()?;
    keep_redo_logs_in_memory()?;
    for alike in workloads.chunk_by(|one, next| one.disks == next.disks) {
        run_on_new_disks(options, alike, &mut tables)?;
    }
    print!("\n{}", shell::output(&mut shell::command("qemu-img", ["--version"]))?);
    println!(
        "\nMedians. The last three columns have raw; qcow2; file; vhost, the last two per request."
    );
    for (rows, cache) in tables.iter().zip(["Without", "With"]) {
        println!("\n{cache} a volatile write cache:\n\n{HEAD}\n{}", rows.join("\n"));
    }
    Ok(())
}

/// Runs workloads that have the same number of disks.
fn run_on_new_disks(options: &Options, workloads: &[Workload], tables: &mut Tables) -> Result<()> {
    let mut world = options.binary.world("bench-qemu")?;
    let (mut storage, commands) = (Storage::new(&world), Commands::default());
    world.format_device(storage.add(VOLUME_SIZE, true, &commands)?)?;
    let (host, disks) = (world.mount("a")?, workloads[0].disks);
    let mut sides = Sides::create(&world, &host, &mut storage, commands, disks, options)?;
    storage.calibrate(Duration::from_micros(options.latency))?;
    for (rows, has_cache) in tables.iter_mut().zip([false, true]) {
        storage.set_write_cache(has_cache)?;
        let concerned = workloads.iter().filter(|workload| !has_cache || workload.flushes());
        let mut results = Vec::from_iter(concerned.map(|workload| (*workload, Vec::new())));
        for round in 0..options.rounds as usize {
            println!("{disks} disks, write cache: {has_cache}, round {}", round + 1);
            for (workload, rounds) in &mut results {
                rounds.push(measure(&mut sides, *workload, round, options)?);
            }
            sides.stop_guests()?;
        }
        rows.extend(results.iter().map(|(workload, rounds)| row(*workload, rounds)));
    }
    drop(sides);
    world.unmount(host)?;
    world.check()?;
    drop(storage);
    world.done();
    Ok(())
}

/// Returns a sample of each side. Each round begins with another of them.
fn measure(
    sides: &mut Sides<'_>,
    workload: Workload,
    round: usize,
    options: &Options,
) -> Result<Vec<Sample>> {
    sides.prepare(workload.state)?;
    let time = Duration::from_millis(options.millis);
    let samples = (round..round + SIDES).map(|side| sides.measure(side % SIDES, workload, time));
    let mut samples = samples.collect::<Result<Vec<_>>>()?;
    samples.rotate_right(round % SIDES);
    Ok(samples)
}

fn row(workload: Workload, rounds: &[Vec<Sample>]) -> String {
    let medians = |value: fn(Sample) -> f64| {
        let of_side = |side: usize| Vec::from_iter(rounds.iter().map(|round| value(round[side])));
        std::array::from_fn::<_, SIDES, _>(|side| median(&mut of_side(side)))
    };
    let cell =
        |value, digits: usize| medians(value).map(|median| format!("{median:.digits$}")).join("; ");
    let [raw, qcow2, file, vhost] = medians(|sample| sample.per_second);
    format!(
        "| {} | {raw:.0} | {:.2} | {:.2} | {:.2} | {} | {} | {} |",
        workload.name(),
        qcow2 / raw,
        file / raw,
        vhost / raw,
        cell(|sample| sample.p99_micros, 0),
        cell(|sample| sample.commands, 2),
        cell(|sample| sample.cpu_micros, 0),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_compares_medians() {
        let sample =
            |per_second| Sample { per_second, p99_micros: 9.0, commands: 1.5, cpu_micros: 10.0 };
        let round = |file| [5000.0, 2000.0, file, 4500.0].map(sample).to_vec();
        assert_eq!(
            row(WORKLOADS[0], &[100.0, 4000.0, 4100.0].map(round)),
            "| 4 KiB read at depth 1 | 5000 | 0.40 | 0.80 | 0.90 | 9; 9; 9; 9 \
             | 1.50; 1.50; 1.50; 1.50 | 10; 10; 10; 10 |"
        );
    }
}
