//! `bench qemu`: a file export beside what its users would pick instead, all through QEMU's own
//! block layer.
//!
//! | side | stands for |
//! |---|---|
//! | raw | a thick logical volume, without snapshots |
//! | qcow2 | a chain of such volumes, made with the options of Proxmox VE 9 |
//! | lunfs | a disk with the same snapshots |
//!
//! In each round, every job runs on all sides in direct succession.

mod job;
mod slow_lun;
mod storage;

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;
use lunfs_harness::LoopDevice;
use xtask::{shell, tools};

use self::job::{Image, JOBS, Job, Operation, SIZE, Sample};
use self::storage::Storage;
use super::disks::{Export, Protocol};
use super::{Binary, select};
use crate::prove::median;
use crate::prove::world::{Host, World, keep_redo_logs_in_memory};

const SNAPSHOTS: u64 = 3;
/// With room for its tables.
const QCOW2_SIZE: u64 = SIZE + (16 << 20);
/// What the first writes of one round take from the volume.
const ROUND_SIZE: u64 = 512 << 20;
const HEAD: &str = "| | raw, IOPS | qcow2, IOPS | lunfs, IOPS | lunfs / raw | lunfs / qcow2 \
    | added us | CPU us: raw | qcow2 | lunfs | daemon's share of a core |\n\
    |---|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|";

/// Options of `bench qemu`.
#[derive(Args)]
pub struct Options {
    /// Use devices that answer in this many microseconds instead of files; needs 12 GiB of memory
    #[arg(long, value_name = "MICROSECONDS")]
    latency: Option<u32>,
    /// Rounds; the table has their medians
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    rounds: u64,
    /// Run only the points whose name contains one of these, as in "depth 32,first"
    #[arg(long, value_delimiter = ',')]
    points: Vec<String>,
    /// How QEMU submits requests
    #[arg(long, default_value = "io_uring", value_parser = ["io_uring", "native", "threads"])]
    aio: String,
    #[command(flatten)]
    binary: Binary,
}

struct Sides<'a> {
    world: &'a World,
    aio: &'a str,
    raw: Image,
    qcow2: Image,
    lunfs: Image,
    /// The last snapshot of the qcow2 chain.
    backing: PathBuf,
    /// The disk that has the snapshots.
    disk: PathBuf,
    /// Of its latest clone.
    export: Option<Export>,
    clones: u32,
    /// The current layers have the writes of `Job::DAY`.
    is_changed: bool,
}

pub fn run(options: &Options) -> Result<()> {
    // qemu-img does not align its buffer, so a part of it has small pages. On a local disk that
    // slows large requests of the other sides; `bench disks` measures those.
    let fair = JOBS.into_iter().filter(|job| job.is_small() || options.latency.is_some());
    let jobs = select(&Vec::from_iter(fair), &options.points, Job::name)?;
    tools::install_disk_benchmark()?;
    let mut world = options.binary.world("bench-qemu")?;
    keep_redo_logs_in_memory()?;
    let mut storage = Storage::new(&world, options.latency);
    storage.format(&mut world, SIZE + (options.rounds + 1) * ROUND_SIZE)?;
    let host = world.mount("a")?;
    let mut sides = Sides::create(&world, &host, &mut storage, &options.aio)?;
    storage.calibrate(&sides.raw, &options.aio)?;
    let mut samples = vec![Vec::new(); jobs.len()];
    for round in 0..options.rounds {
        println!("round {}", round + 1);
        for (job, samples) in jobs.iter().zip(&mut samples) {
            samples.push(sides.measure(*job, round as usize)?);
        }
    }
    print!("\n{}", shell::output(&mut shell::command("qemu-img", ["--version"]))?);
    println!("\nMedians. CPU is the time of QEMU and the daemon for one request.\n\n{HEAD}");
    jobs.iter().zip(&samples).rev().for_each(|(job, samples)| println!("{}", row(*job, samples)));
    drop(sides);
    world.unmount(host)?;
    world.check()?;
    world.done();
    Ok(())
}

impl<'a> Sides<'a> {
    /// Fills the disks, and takes their snapshots.
    fn create(world: &'a World, host: &Host, storage: &mut Storage, aio: &'a str) -> Result<Self> {
        let image = |path, format| Image { path, format, daemon: None };
        let (raw, disk) = (image(storage.add("raw", SIZE, false)?, "raw"), host.point.join("disk"));
        Job::FILL.run(&raw, aio)?;
        let size = format!("{}M", SIZE >> 20);
        shell::output(world.lunfs(["disk", "create", "--size", &size]).arg(&disk))?;
        let lunfs = Image { daemon: host.daemon(), ..image(disk.clone(), "raw") };
        let mut backing = PathBuf::new();
        for number in 1..=SNAPSHOTS {
            let layer = image(storage.add(&format!("s{number}"), QCOW2_SIZE, false)?, "qcow2");
            create_qcow2(&layer.path, (number > 1).then_some(&backing))?;
            let job = if number > 1 { Job::of_snapshot(number) } else { Job::FILL };
            job.run(&layer, aio).and_then(|_| job.run(&lunfs, aio))?;
            shell::output(&mut world.lunfs(["snapshot", "create", &snapshot(&disk, number)]))?;
            backing = layer.path;
        }
        let qcow2 = image(storage.add("top", QCOW2_SIZE, true)?, "qcow2");
        let (export, clones, is_changed) = Default::default();
        Ok(Sides { world, aio, raw, qcow2, lunfs, backing, disk, export, clones, is_changed })
    }

    /// Puts empty layers on the last snapshots. Unlike a rollback, a clone leaves the daemon no
    /// space to free during a measurement.
    fn begin_layers(&mut self) -> Result<()> {
        create_qcow2(&self.qcow2.path, Some(&self.backing))?;
        self.clones += 1;
        let clone = self.disk.with_file_name(format!("clone-{}", self.clones));
        shell::output(self.world.lunfs(["clone", &snapshot(&self.disk, SNAPSHOTS)]).arg(&clone))?;
        (self.lunfs.path, self.export) = Export::start(self.world, &clone, Protocol::FileExport)?;
        Ok(())
    }

    /// Returns a sample of raw, qcow2 and lunfs. Each round begins with another of them.
    fn measure(&mut self, job: Job, round: usize) -> Result<Vec<Sample>> {
        if job.operation == Operation::FirstWrite {
            self.begin_layers()?;
            self.is_changed = job.name() == Job::DAY.name();
        } else if !self.is_changed {
            self.measure(Job::DAY, round)?;
        }
        let mut images = [&self.raw, &self.qcow2, &self.lunfs];
        let first = round % images.len();
        images.rotate_left(first);
        let samples = images.iter().map(|image| job.run(image, self.aio));
        let mut samples = samples.collect::<Result<Vec<_>>>()?;
        samples.rotate_right(first);
        Ok(samples)
    }
}

fn snapshot(disk: &Path, number: u64) -> String {
    format!("{}@s{number}", disk.display())
}

fn create_qcow2(path: &Path, backing: Option<&PathBuf>) -> Result<()> {
    // qemu-img would truncate a file, and so free its blocks.
    let device = path.is_file().then(|| LoopDevice::over(path)).transpose()?;
    let mut create = shell::command("qemu-img", ["create", "-f", "qcow2"]);
    create.args(["-o", "preallocation=metadata"]);
    if let Some(backing) = backing {
        create.args(["-o", "extended_l2=on,cluster_size=128k", "-F", "qcow2", "-b"]).arg(backing);
    }
    create.arg(device.as_ref().map_or(path, LoopDevice::path)).arg(SIZE.to_string());
    shell::output(&mut create).map(drop)
}

fn row(job: Job, rounds: &[Vec<Sample>]) -> String {
    let medians = |value: fn(Sample) -> f64| {
        [0, 1, 2].map(|side| median(&mut Vec::from_iter(rounds.iter().map(|it| value(it[side])))))
    };
    let cells = |values: [f64; 3]| values.map(|value| format!("{value:.0}")).join(" | ");
    let times @ [raw, qcow2, lunfs] = medians(|it| it.elapsed);
    let added = if job.depth == 1 { format!("{:.0}", lunfs - raw) } else { String::new() };
    let (iops, cpu) = (times.map(|time| 1e6 / time), medians(|it| it.qemu_cpu + it.daemon_cpu));
    let [.., share] = medians(|it| it.daemon_cpu / it.elapsed);
    let ratios = format!("{:.2} | {:.2}", raw / lunfs, qcow2 / lunfs);
    let (name, iops, cpu) = (job.name(), cells(iops), cells(cpu));
    format!("| {name} | {iops} | {ratios} | {added} | {cpu} | {share:.2} |")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_compares_medians_and_counts_the_daemon() {
        let sample = |elapsed, daemon_cpu| Sample { elapsed, qemu_cpu: 10.0, daemon_cpu };
        let round = |lunfs| vec![sample(200.0, 0.0), sample(500.0, 0.0), sample(lunfs, 50.0)];
        assert_eq!(
            row(Job::scattered(Operation::Read, 1, 1), &[9000.0, 250.0, 240.0].map(round)),
            "| 4 KiB read at depth 1 | 5000 | 2000 | 4000 | 0.80 | 2.00 | 50 | 10 | 10 | 60 \
             | 0.20 |"
        );
    }
}
