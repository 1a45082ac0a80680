//! `disk-many`: deleting a thousand clones and snapshots in any order frees exactly their space,
//! even if hosts are killed meanwhile. Also measures read latency by backing chain depth.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use xtask::shell;

use super::disk_sizes::median;
use super::world::{Host, World};
use super::writer::Rng;
use super::{Measurement, Params, wait_within};

/// The default of `--rounds`.
pub const MANY: u32 = 400;
/// Bytes of each disk.
const SIZE: u64 = 16 << 20;
const BLOCK: usize = 4096;
/// Random reads at each depth.
const READS: u64 = 2000;
/// Snapshot counts at which read latency is measured.
const DEPTHS: [u64; 4] = [0, 10, 100, 1000];
/// How long the merging of hundreds of layers may take.
const MERGED_WITHIN: Duration = Duration::from_secs(600);

/// Makes many clones and snapshots, deletes some, then all.
pub fn run(params: &Params) -> Result<Measurement> {
    let many = u64::from(params.rounds.unwrap_or(MANY));
    let mut rng = Rng(params.seed | 1);
    let mut world = World::new("disk-many", params.is_slice)?;
    world.format_image("8G")?;
    let mut host = world.mount("a")?;
    // Allocate the second host's journal before measuring: it is never freed.
    let other = world.mount("b")?;
    world.unmount(other)?;
    let base = host.point.join("base");
    create(&world, &base)?;
    let empty = free(&host)?;

    clones(&world, &host, many)?;
    wait_for_free("clones", &host, empty)?;
    println!("{many} clones: deleting them freed all their space");

    let disk = host.point.join("disk");
    create(&world, &disk)?;
    let mut contents = vec![vec![0; usize::try_from(SIZE)?]];
    let mut summary = Vec::new();
    for number in 0..=many {
        if DEPTHS.contains(&number) || number == many {
            summary.push(read_latency(&world, &disk, number, &mut rng)?);
        }
        let mut next = contents.last().context("the model is empty")?.clone();
        write_some(&disk, &mut next, &mut rng)?;
        contents.push(next);
        if number < many {
            shell::output(world.lunfs(["snapshot", "create"]).arg(at(&disk, number + 1)))?;
        }
    }

    let mut left: Vec<u64> = (1..=many).collect();
    for deleted in 0..many / 2 {
        if [many / 6, many / 3].contains(&deleted) {
            host.kill();
            world.clear_mount(&host)?;
            host = world.mount("a")?;
            println!("killed after {deleted} deletions, mounted again");
        }
        let index = usize::try_from(rng.below(left.len() as u64))?;
        shell::output(world.lunfs(["snapshot", "delete"]).arg(at(&disk, left.swap_remove(index))))?;
    }
    for _ in 0..20 {
        let number = left[usize::try_from(rng.below(left.len() as u64))?];
        let clone = host.point.join("clone");
        shell::output(world.lunfs(["clone"]).arg(at(&disk, number)).arg(&clone))?;
        if std::fs::read(&clone)? != contents[usize::try_from(number)?] {
            bail!("snapshot {number} has changed");
        }
        shell::output(world.lunfs(["disk", "delete"]).arg(&clone))?;
    }
    if std::fs::read(&disk)?.as_slice() != contents.last().context("the model is empty")?.as_slice()
    {
        bail!("the disk has changed");
    }
    println!("{} of {many} snapshots are deleted; 20 of the others are unchanged", many / 2);
    shell::output(world.lunfs(["disk", "delete"]).arg(&disk))?;
    wait_for_free("snapshots", &host, empty)?;
    world.unmount(host)?;
    world.check()?;
    world.done();
    Ok(Measurement {
        measured: format!(
            "free space exact after {many} clones and snapshots; {}",
            summary.join("; ")
        ),
        bound: "exact to the block, contents unchanged".into(),
        passed: true,
    })
}

fn create(world: &World, disk: &Path) -> Result<()> {
    let size = SIZE.to_string();
    shell::output(world.lunfs(["disk", "create", "--size", &size]).arg(disk)).map(drop)
}

/// The name of a snapshot of a disk.
fn at(disk: &Path, number: u64) -> String {
    format!("{}@{number}", disk.display())
}

/// Creates and writes `many` clones, checks that deleting one frees its space, then deletes the
/// rest.
fn clones(world: &World, host: &Host, many: u64) -> Result<()> {
    let name = |number: u64| host.point.join(format!("clone-{number}"));
    let mut before = 0;
    for number in 0..many {
        if number + 1 == many {
            before = stable_free(host)?;
        }
        shell::output(world.lunfs(["clone"]).args([&host.point.join("base"), &name(number)]))?;
        let clone = File::options().write(true).open(name(number))?;
        clone.write_all_at(&[9; BLOCK], number % 1000 * BLOCK as u64)?;
    }
    shell::output(world.lunfs(["disk", "delete"]).arg(name(many - 1)))?;
    wait_for_free("one clone", host, before)?;
    for number in 0..many - 1 {
        shell::output(world.lunfs(["disk", "delete"]).arg(name(number)))?;
    }
    Ok(())
}

/// Writes a few blocks to a disk and to its model.
fn write_some(disk: &Path, model: &mut [u8], rng: &mut Rng) -> Result<()> {
    let file = File::options().write(true).open(disk)?;
    for _ in 0..3 {
        let at = usize::try_from(rng.below(SIZE / BLOCK as u64))? * BLOCK;
        let block = rng.below(u64::MAX).to_le_bytes().repeat(BLOCK / 8);
        file.write_all_at(&block, at as u64)?;
        model[at..at + BLOCK].copy_from_slice(&block);
    }
    Ok(())
}

/// Measures the first read on a freshly mounted host and the median of later reads.
fn read_latency(world: &World, disk: &Path, depth: u64, rng: &mut Rng) -> Result<String> {
    let other = world.mount("b")?;
    let started = Instant::now();
    let file = File::open(other.point.join(disk.file_name().context("no file name")?))?;
    let mut block = [0; BLOCK];
    file.read_exact_at(&mut block, 0)?;
    let first = started.elapsed().as_secs_f64() * 1e3;
    let mut times = Vec::new();
    for _ in 0..READS {
        let at = rng.below(SIZE / BLOCK as u64) * BLOCK as u64;
        let started = Instant::now();
        file.read_exact_at(&mut block, at)?;
        times.push(started.elapsed().as_secs_f64() * 1e6);
    }
    drop(file);
    world.unmount(other)?;
    let summary =
        format!("depth {depth}: first read {first:.0} ms, others {:.0} us", median(&mut times));
    println!("{summary}");
    Ok(summary)
}

/// Free blocks of the volume as this host sees them now.
fn free(host: &Host) -> Result<u64> {
    shell::run_quietly(shell::command("sync", ["--file-system"]).arg(&host.point))?;
    Ok(rustix::fs::statvfs(&host.point)?.f_bfree)
}

/// The free block count once it has been stable for five seconds.
fn stable_free(host: &Host) -> Result<u64> {
    let (mut last, mut since) = (free(host)?, Instant::now());
    wait_within("stable free space", MERGED_WITHIN, || {
        let now = free(host)?;
        if now != last {
            (last, since) = (now, Instant::now());
        }
        std::thread::sleep(Duration::from_millis(200));
        Ok(since.elapsed() > Duration::from_secs(5))
    })?;
    Ok(last)
}

/// Waits until exactly `expected` blocks are free.
fn wait_for_free(what: &str, host: &Host, expected: u64) -> Result<()> {
    let mut last = 0;
    wait_within("the expected free space", MERGED_WITHIN, || {
        last = free(host)?;
        std::thread::sleep(Duration::from_millis(200));
        Ok(last == expected)
    })
    .with_context(|| format!("{what}: {last} blocks are free instead of {expected}"))
    .map(drop)
}
