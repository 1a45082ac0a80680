//! `disks`: snapshots taken during writes are point-in-time consistent, and their clones on another
//! host are unaffected when the first host is killed.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use anyhow::{Context, Result, bail};
use xtask::shell;

use super::world::{Host, World};
use super::{Measurement, Params};

const WRITERS: usize = 8;
/// The default of `--rounds`.
pub const ROUNDS: u32 = 40;
/// Each block is filled with copies of one counter value.
const BLOCK: usize = 4096;
/// Distance between two writers' blocks, and between a writer's first and second block.
const STRIDE: u64 = 1 << 20;
const SECOND: u64 = 32 << 20;

/// The last acknowledged counter value of each writer.
#[derive(Default)]
struct Acknowledged {
    counts: [AtomicU64; WRITERS],
    stop: AtomicBool,
}

/// Takes snapshots on one host while its writers write, clones each on the other, and kills the
/// first.
pub fn run(params: &Params) -> Result<Measurement> {
    let rounds = params.rounds.unwrap_or(ROUNDS);
    let mut world = World::new("disks", params.is_slice)?;
    world.format_image("2G")?;
    let mut a = world.mount("a")?;
    let b = world.mount("b")?;
    let create = &mut world.lunfs(["disk", "create", "--size", "64M"]);
    shell::run(create.arg(a.point.join("disk")))?;
    let acknowledged = Acknowledged::default();
    let disk = File::options().write(true).open(a.point.join("disk"))?;
    let last = thread::scope(|scope| {
        for (index, count) in acknowledged.counts.iter().enumerate() {
            let (disk, stop) = (&disk, &acknowledged.stop);
            scope.spawn(move || write(disk, index as u64 * STRIDE, count, stop));
        }
        let last = (1..=rounds).try_fold(Vec::new(), |_, round| {
            run_round(&world, &a, &b, round, &acknowledged)
                .with_context(|| format!("round {round}"))
        });
        a.kill();
        acknowledged.stop.store(true, Ordering::Relaxed);
        last
    })?;
    drop(disk);
    world.clear_mount(&a)?;
    let again = clone(&world, &b, &format!("disk@{rounds}"))?;
    if again != last {
        bail!("a clone made after the death of the first host differs");
    }
    println!("the first host is dead: its snapshots are unchanged");
    shell::run(world.lunfs(["snapshot", "create"]).arg(b.point.join("disk@after")))?;
    shell::run(world.lunfs(["disk", "delete"]).arg(b.point.join("disk")))?;
    world.unmount(b)?;
    world.check()?;
    world.done();
    let writes: u64 = acknowledged.counts.iter().map(|count| count.load(Ordering::Relaxed)).sum();
    Ok(Measurement {
        measured: format!("{rounds} snapshots during {writes} pairs of writes, all consistent"),
        bound: "each has all acknowledged writes, and no second write without its first".into(),
        // Without writes the run shows nothing.
        passed: writes > 0,
    })
}

/// Writes an increasing counter to two blocks in order, until stopped or a write fails.
fn write(disk: &File, at: u64, count: &AtomicU64, stop: &AtomicBool) {
    for next in 1.. {
        let block = u64::to_le_bytes(next).repeat(BLOCK / 8);
        let done =
            disk.write_all_at(&block, at).and_then(|()| disk.write_all_at(&block, at + SECOND));
        if done.is_err() || stop.load(Ordering::Relaxed) {
            return;
        }
        count.store(next, Ordering::Release);
    }
}

/// Takes a snapshot, verifies a clone of it on the other host and returns its contents.
fn run_round(
    world: &World,
    a: &Host,
    b: &Host,
    round: u32,
    acknowledged: &Acknowledged,
) -> Result<Vec<u8>> {
    let now = || acknowledged.counts.each_ref().map(|count| count.load(Ordering::Acquire));
    let before = now();
    let snapshot = format!("disk@{round}");
    shell::output(world.lunfs(["snapshot", "create"]).arg(a.point.join(&snapshot)))?;
    let after = now();
    let bytes = clone(world, b, &snapshot)?;
    for (index, (before, after)) in before.into_iter().zip(after).enumerate() {
        let at = index * usize::try_from(STRIDE)?;
        let first = counter_at(&bytes, at)?;
        let second = counter_at(&bytes, at + usize::try_from(SECOND)?)?;
        let is_consistent = before <= second && second <= first && first <= second + 1;
        // One pair may be in flight, and another acknowledged but not yet counted.
        if !is_consistent || first > after + 2 {
            bail!("writer {index}: {before} acknowledged, found {first} and {second}");
        }
    }
    println!("round {round:2}: {} pairs acknowledged", before.iter().sum::<u64>());
    Ok(bytes)
}

/// Reads a snapshot through a temporary clone.
fn clone(world: &World, host: &Host, snapshot: &str) -> Result<Vec<u8>> {
    let path = host.point.join("clone");
    shell::output(world.lunfs(["clone"]).args([&host.point.join(snapshot), &path]))?;
    let bytes = read(&path)?;
    shell::output(world.lunfs(["disk", "delete"]).arg(&path))?;
    Ok(bytes)
}

fn read(path: &Path) -> Result<Vec<u8>> {
    fs::read(path).with_context(|| format!("cannot read {}", path.display()))
}

/// The counter value that fills a block.
fn counter_at(bytes: &[u8], at: usize) -> Result<u64> {
    let block = bytes.get(at..at + BLOCK).context("the clone is too short")?;
    let (first, rest) = block.split_first_chunk().context("an empty block")?;
    if rest.chunks(first.len()).any(|other| other != first) {
        bail!("the block at {at} is torn");
    }
    Ok(u64::from_le_bytes(*first))
}
