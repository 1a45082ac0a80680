//! `san-held-write`: a dead machine's write, which the array's disk delays, replaces no newer data.
//!
//! The victim's write to a block is held below the target, and the victim is killed. The survivor
//! writes and syncs that block as soon as it can. The held write lands 25 s after the kill, and the
//! survivor's must stay. Version 0.3.0 lost it on LIO, which reports an abort without awaiting the
//! write, or, for the machine that created the reservation, removes the key and then stalls.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::cluster::{self, Cluster, DIR};
use crate::prove::{Measurement, Params};
use crate::san::{Bed, COMMAND_LIMIT, Layout, Machine, Settings};

const HOLD: Duration = Duration::from_secs(25);
const BLOCK: usize = 4096;
/// Machine 1 mounts first. It is killed last, since it would be the second to mount afterwards.
const VICTIMS_AND_SURVIVORS: [[u8; 2]; 2] = [[2, 1], [1, 2]];

/// The block of a round, at the start of a file. It repeats a line that names its writer.
struct Block {
    path: String,
    seed: u64,
}

/// Kills each machine once.
pub fn run(params: &Params) -> Result<Measurement> {
    let layout = if params.san.array.is_nvme() { Layout::Nvme } else { Layout::Lio };
    let settings = Settings { layout, can_hold_writes: true, ..cluster::settings(&params.san, 2) };
    let cluster = Cluster::mounted_on("san-held-write", &params.san, &settings)?;
    let (mut rounds, mut passed) = (Vec::new(), true);
    for (numbers, seed) in VICTIMS_AND_SURVIVORS.into_iter().zip(params.seed..) {
        let pair = numbers.map(|number| cluster.bed.machine(number));
        let (took, has_stayed) = round(&cluster.bed, pair, seed)?;
        let (name, fate) = (pair[1].name(), if has_stayed { "stayed" } else { "was LOST" });
        rounds.push(format!("{name}'s write, synced after {:.1} s, {fate}", took.as_secs_f64()));
        passed &= has_stayed;
    }
    if passed {
        cluster.finish()?;
    }
    Ok(Measurement {
        measured: format!("writes held for {} s; {}", HOLD.as_secs(), rounds.join("; ")),
        bound: "the survivor's write stays, clean".into(),
        passed,
    })
}

/// Returns the time from the kill to the survivor's sync, and whether both machines read its data.
fn round(bed: &Bed, [victim, survivor]: [Machine; 2], seed: u64) -> Result<(Duration, bool)> {
    let block = Block { path: format!("{DIR}/disk-{seed}"), seed };
    victim.shell().check(&format!("{}; sync {DIR}", block.write("first")))?;
    let offset = bed.find_block(block.contents("first").as_bytes())?;
    let mut held = bed.hold_write(offset, || victim.shell().spawn(&block.write("victim")))?;
    held.ensure_running()?;
    victim.kill()?;
    let took = write_across_release(bed, survivor, &block)?;
    let at_once = block.read(survivor)?;
    // If the two writes went to different places, the round has shown nothing.
    ensure!(bed.find_block(at_once.as_bytes())? == offset, "the block has moved");
    victim.boot()?;
    cluster::mount(victim)?;
    let found = [at_once, block.read(victim)?];
    let lines = found.each_ref().map(|text| text.lines().next().unwrap_or_default());
    println!("{} killed; synced after {:.1} s; read {lines:?}", victim.name(), took.as_secs_f64());
    Ok((took, found.iter().all(|text| *text == block.contents("survivor"))))
}

/// Lets `survivor` write from now on, and releases the held write. Returns how long it took.
fn write_across_release(bed: &Bed, survivor: Machine, block: &Block) -> Result<Duration> {
    let began = Instant::now();
    let mut write = survivor.shell().spawn(&block.write("survivor"))?;
    let early = write.wait(HOLD).is_ok().then(|| began.elapsed());
    std::thread::sleep(HOLD.saturating_sub(began.elapsed()));
    let released = bed.release_write();
    bed.ensure_no_oops().and(released)?;
    cluster::poll("the survivor's write", || {
        bed.ensure_no_oops().map(|()| write.ensure_running().is_err())
    })?;
    write.succeed(COMMAND_LIMIT)?;
    Ok(early.unwrap_or_else(|| began.elapsed()))
}

impl Block {
    fn line(&self, writer: &str) -> String {
        format!("{writer} {}", self.seed)
    }

    fn contents(&self, writer: &str) -> String {
        (self.line(writer) + "\n").chars().cycle().take(BLOCK).collect()
    }

    /// The script that writes and syncs it, without the page cache.
    fn write(&self, writer: &str) -> String {
        format!(
            "yes {} | head -c {BLOCK} > /tmp/block
            dd if=/tmp/block of={} bs={BLOCK} oflag=direct conv=notrunc,fsync",
            self.line(writer),
            self.path
        )
    }

    fn read(&self, machine: Machine) -> Result<String> {
        machine.shell().check(&format!("dd if={} bs={BLOCK} count=1 iflag=direct", self.path))
    }
}
