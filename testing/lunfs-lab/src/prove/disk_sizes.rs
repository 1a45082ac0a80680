//! `disk-sizes`: a snapshot and a clone of 16 TiB take as long as those of 1 GiB.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::Result;
use xtask::shell;

use super::world::World;
use super::{Measurement, Params};

const SIZES: [(&str, u64); 3] = [("1G", 1 << 30), ("1T", 1 << 40), ("16T", 16 << 40)];
/// Blocks initially written across each disk, so that its map has several levels.
const WRITTEN: u64 = 4000;
/// Blocks written between two snapshots.
const BETWEEN: u64 = 20;
const BLOCK: u64 = 4096;
/// The default of `--rounds`.
pub const ROUNDS: u32 = 21;
/// Limit for the ratio of slowest to fastest median, while sizes differ by a factor of 16384. It
/// allows for noise: an idle machine stays below 2.
const RATIO_MAX: f64 = 20.0;

/// Takes snapshots and clones of disks of all sizes in turn, while they are written.
pub fn run(params: &Params) -> Result<Measurement> {
    let rounds = params.rounds.unwrap_or(ROUNDS);
    let mut world = World::new("disk-sizes", params.is_slice)?;
    world.format_image("64G")?;
    let host = world.mount("a")?;
    let mut disks = Vec::new();
    for (name, size) in SIZES {
        let path = host.point.join(name);
        shell::run(world.lunfs(["disk", "create", "--size", name]).arg(&path))?;
        write_spread(&path, size, 0, WRITTEN)?;
        disks.push(Disk { path, size, snapshots: Vec::new(), clones: Vec::new() });
    }
    for round in 0..rounds {
        for disk in &mut disks {
            write_spread(&disk.path, disk.size, WRITTEN + u64::from(round) * BETWEEN, BETWEEN)?;
            let snapshot = format!("{}@{round}", disk.path.display());
            let clone = format!("{}-{round}", disk.path.display());
            disk.snapshots.push(timed(world.lunfs(["snapshot", "create"]).arg(&snapshot))?);
            disk.clones.push(timed(world.lunfs(["clone"]).args([&snapshot, &clone]))?);
        }
    }
    let medians: Vec<f64> =
        disks.iter_mut().flat_map(|d| [median(&mut d.snapshots), median(&mut d.clones)]).collect();
    for ((name, _), pair) in SIZES.iter().zip(medians.chunks(2)) {
        println!("{name:>4}: snapshot {:.1} ms, clone {:.1} ms", pair[0], pair[1]);
    }
    world.unmount(host)?;
    world.check()?;
    world.done();
    let (fastest, slowest) =
        medians.iter().fold((f64::MAX, 0.0_f64), |(a, b), m| (a.min(*m), b.max(*m)));
    Ok(Measurement {
        measured: format!("medians of {rounds} between {fastest:.1} and {slowest:.1} ms"),
        bound: format!("{RATIO_MAX} times the fastest"),
        passed: slowest <= RATIO_MAX * fastest,
    })
}

struct Disk {
    path: PathBuf,
    size: u64,
    snapshots: Vec<f64>,
    clones: Vec<f64>,
}

/// Writes elements `first..first + count` of a sequence of blocks spread across the disk.
fn write_spread(path: &Path, size: u64, first: u64, count: u64) -> Result<()> {
    let file = File::options().write(true).open(path)?;
    for number in first..first + count {
        // Steps of the golden ratio fill any range evenly.
        let block = number.wrapping_mul(0x9E37_79B9_7F4A_7C15) % (size / BLOCK);
        file.write_all_at(&[7; BLOCK as usize], block * BLOCK)?;
    }
    file.sync_data()?;
    Ok(())
}

/// Milliseconds that a command takes.
fn timed(command: &mut Command) -> Result<f64> {
    let started = Instant::now();
    shell::output(command)?;
    Ok(started.elapsed().as_secs_f64() * 1000.0)
}

/// The median of `values`.
pub fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}
