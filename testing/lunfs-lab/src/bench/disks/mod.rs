//! `bench disks`: a lunfs disk beside a bare file and qemu-storage-daemon, by each protocol.
//!
//! The raw files and the volume's image are on one file system. The protocols run one after the
//! other. In each round, every point is measured on all sides in direct succession.

mod client;
mod crowd;
mod nbd;
mod report;
mod statistics;
mod target;
mod workload;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use xtask::{shell, tools};

pub use self::client::{BlkioClient, Client, Request};
use self::report::Report;
pub use self::target::{Export, Protocol};
use self::target::{Side, Target};
use self::workload::{Access, DISK_SIZE, LARGE_SIZE, Operation, POINTS, Point};
use super::{Binary, select};
use crate::prove::world::{Host, World, keep_redo_logs_in_memory};

/// Sparse: a large disk without snapshots has an extent for each block.
const VOLUME_SIZE: &str = "64G";
/// The length of each point's first run on a connection, which is not recorded.
const WARM_UP: Duration = Duration::from_millis(30);
const SNAPSHOTS: usize = 30;

/// Options of `bench disks`.
#[derive(Args)]
pub struct Options {
    /// Rounds; the tables have their medians
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Length of one measurement, in milliseconds
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u64).range(1..))]
    millis: u64,
    /// Run only the protocols whose name contains one of these: vhost-user-blk, nbd, file,
    /// file-export
    #[arg(long, value_delimiter = ',', default_value = "vhost-user-blk,file-export")]
    protocols: Vec<String>,
    /// Run only the points whose name contains one of these, as in "depth 32,flush"
    #[arg(long, value_delimiter = ',')]
    points: Vec<String>,
    /// Leave out the large disks, with and without snapshots
    #[arg(long)]
    no_snapshots: bool,
    /// Give qemu-storage-daemon an I/O thread, which polls
    #[arg(long)]
    iothread: bool,
    /// Instead, compare so many busy disks with one
    #[arg(long, value_name = "DISKS", value_parser = clap::value_parser!(u32).range(2..=128))]
    crowd: Option<u32>,
    #[command(flatten)]
    binary: Binary,
}

/// The state of a run.
struct Bench<'a> {
    options: &'a Options,
    world: &'a World,
    host: &'a Host,
    qemu_has_fuse: bool,
    report: Report,
}

pub fn run(options: &Options) -> Result<()> {
    let protocols = select(&Protocol::ALL, &options.protocols, |it| it.name().into())?;
    let points = select(&POINTS, &options.points, Point::name)?;
    tools::install_disk_benchmark()?;
    let mut world = options.binary.world("bench-disks")?;
    world.format_image(VOLUME_SIZE)?;
    keep_redo_logs_in_memory()?;
    let host = world.mount("a")?;
    let (qemu_has_fuse, report) = (target::qemu_has_fuse()?, Report::default());
    let bench = Bench { options, world: &world, host: &host, qemu_has_fuse, report };
    let tables = match options.crowd {
        Some(count) => bench.run_crowd(&protocols, count)?,
        None => bench.run(&protocols, &points)?.markdown(),
    };
    println!("\n{tables}");
    world.unmount(host)?;
    world.check()?;
    world.done();
    Ok(())
}

/// Whether a point is measured on a side. A write would move data into the top layer.
fn applies(point: Point, side: Side) -> bool {
    match side {
        Side::Bare | Side::Qemu | Side::Lunfs => true,
        Side::Large | Side::LargeWithSnapshots => {
            (point.access, point.operation) == (Access::Random, Operation::Read)
        }
    }
}

impl Bench<'_> {
    fn run(mut self, protocols: &[Protocol], points: &[Point]) -> Result<Report> {
        for side in self.sides(points) {
            self.create_written(side).with_context(|| format!("cannot prepare {side:?}"))?;
        }
        for protocol in protocols {
            self.run_protocol(*protocol, points)?;
        }
        Ok(self.report)
    }

    /// The sides that `points` need.
    fn sides(&self, points: &[Point]) -> Vec<Side> {
        let mut sides = vec![Side::Bare, Side::Qemu, Side::Lunfs];
        if !self.options.no_snapshots {
            sides.extend([Side::Large, Side::LargeWithSnapshots]);
        }
        sides.retain(|side| points.iter().any(|point| applies(*point, *side)));
        sides
    }

    fn run_protocol(&mut self, protocol: Protocol, points: &[Point]) -> Result<()> {
        let sides = self.served_sides(protocol, points).into_iter();
        let targets = sides.map(|side| self.connect(protocol, side));
        let mut targets = targets.collect::<Result<Vec<_>>>()?;
        for target in &mut targets {
            warm_up(target, points)?;
        }
        println!("measuring {}", protocol.name());
        for round in 0..self.options.rounds {
            for point in points {
                self.measure_all(protocol, *point, round, &mut targets)?;
            }
        }
        Ok(())
    }

    fn measure_all(
        &mut self,
        protocol: Protocol,
        point: Point,
        round: u32,
        targets: &mut [Target],
    ) -> Result<()> {
        let mut targets = Vec::from_iter(targets.iter_mut().filter(|it| applies(point, it.side)));
        // Vary the order, to cancel drift in the machine's speed and effects of the previous side.
        let first = round as usize / 2 % targets.len();
        targets.rotate_left(first);
        if round % 2 == 1 {
            targets.reverse();
        }
        let duration = Duration::from_millis(self.options.millis);
        for target in targets {
            let (side, sample) = (target.side, target.measure(point, duration));
            let sample = sample.with_context(|| format!("{side:?}, {}", point.name()))?;
            self.report.add(protocol, point, side, sample);
        }
        Ok(())
    }

    fn served_sides(&self, protocol: Protocol, points: &[Point]) -> Vec<Side> {
        let mut sides = self.sides(points);
        sides.retain(|side| self.qemu_has_fuse || *side != Side::Qemu || !protocol.is_fuse());
        sides
    }

    fn connect(&self, protocol: Protocol, side: Side) -> Result<Target> {
        match (side, self.path(side, "written")) {
            (Side::Bare, file) => Target::bare(&file),
            (Side::Qemu, file) => Target::of_qemu(&file, protocol, self.options.iothread),
            (_, disk) => Target::of_lunfs(self.world, self.host, side, &disk, protocol),
        }
    }

    fn path(&self, side: Side, name: &str) -> PathBuf {
        let name = format!("{name}-{side:?}.raw");
        if side.is_raw_file() { self.world.path(&name) } else { self.host.point.join(name) }
    }

    /// Creates a sparse file or a thin disk.
    fn create(&self, side: Side, path: &Path, size: u64) -> Result<()> {
        if side.is_raw_file() {
            return Ok(File::create_new(path)?.set_len(size)?);
        }
        let size = format!("{}M", size >> 20);
        shell::output(self.world.lunfs(["disk", "create", "--size", &size]).arg(path)).map(drop)
    }

    fn create_written(&self, side: Side) -> Result<()> {
        let path = self.path(side, "written");
        self.create(side, &path, if side.is_large() { LARGE_SIZE } else { DISK_SIZE })?;
        let mut load = Protocol::File.connect(&path)?;
        if !side.is_large() {
            return load.run_pass(Operation::Write).and_then(|()| load.flush());
        }
        let (mut load, point) = (load.spread(), Point::random(Operation::Write, 32));
        for number in 0..SNAPSHOTS {
            load.run_count(point, point.one_pass().div_ceil(SNAPSHOTS))?;
            if side == Side::LargeWithSnapshots {
                let snapshot = format!("{}@s{number}", path.display());
                shell::output(&mut self.world.lunfs(["snapshot", "create", &snapshot]))?;
            }
        }
        load.flush()
    }
}

/// Loads the maps of the whole disk, and starts the threads that the points need.
fn warm_up(target: &mut Target, points: &[Point]) -> Result<()> {
    let whole = if target.side.is_large() {
        Point::random(Operation::Read, 32)
    } else {
        Point::sequential(Operation::Read)
    };
    target.load.run_count(whole, whole.one_pass())?;
    let side = target.side;
    let mut points = points.iter().filter(|point| applies(**point, side));
    points.try_for_each(|point| target.measure(*point, WARM_UP).map(drop))
}
