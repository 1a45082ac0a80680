//! `kill-group`: hosts repeatedly die while writing.
//!
//! Three hosts run one writer each. A round sends SIGKILL to all processes of one host and measures
//! the time until a survivor has listed the whole tree and written to every directory. All durable
//! files of the victim are then verified, and it mounts again. Every few rounds and at the end, all
//! hosts unmount and the volume is checked.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use super::ledger::Verified;
use super::workload::Workload;
use super::world::{Host, World};
use super::writer::Rng;
use super::{Measurement, Params, TIMEOUT, format_duration, wait_until};

const HOSTS: usize = 3;
/// The default of `--rounds`.
pub const ROUNDS: u32 = 50;
/// From the kill until the survivor has listed and written everywhere.
const TAKEOVER_PLANNED: Duration = Duration::from_secs(2);
const CHECK_EVERY: u32 = 10;
/// A kill right after a checkpoint leaves nothing to replay, so rounds are added until one does.
const EXTRA_ROUNDS_MAX: u32 = 20;

/// Runs the rounds on an image file.
pub fn run(params: &Params) -> Result<Measurement> {
    let mut world = World::new("kill-group", params.is_slice)?;
    world.format_image("2G")?;
    rounds(world, params)
}

/// A host with the writer that works on it.
struct Worker {
    host: Host,
    workload: Workload,
}

struct Fixture {
    world: World,
    workers: Vec<Worker>,
    rng: Rng,
    workloads_started: u32,
    verified: Verified,
}

/// Measurements of one kill.
struct Kill {
    takeover: Traversal,
    images: u64,
}

fn rounds(world: World, params: &Params) -> Result<Measurement> {
    let count = params.rounds.unwrap_or(ROUNDS);
    let mut fixture = Fixture {
        world,
        workers: Vec::new(),
        rng: Rng(params.seed | 1),
        workloads_started: 0,
        verified: Verified::default(),
    };
    fixture.start()?;
    let mut kills = Vec::new();
    for round in 1..=count + EXTRA_ROUNDS_MAX {
        let kill = fixture.kill_one(round).with_context(|| format!("round {round}"))?;
        println!("round {round:2}: {} images replayed, takeover {}", kill.images, kill.takeover);
        kills.push(kill);
        let has_replayed = kills.iter().any(|kill| kill.images > 0);
        let is_last = round >= count && (has_replayed || round == count + EXTRA_ROUNDS_MAX);
        if round % CHECK_EVERY == 0 || is_last {
            fixture.end().with_context(|| format!("after round {round}"))?;
            fixture.world.check()?;
            if is_last {
                break;
            }
            fixture.start()?;
        }
    }
    let Verified { files, bytes } = fixture.verified;
    println!("{files} durable files with {} MiB verified", bytes >> 20);
    fixture.world.done();
    Ok(measurement(&kills))
}

impl Fixture {
    /// Mounts all hosts and starts their writers.
    fn start(&mut self) -> Result<()> {
        for index in 0..HOSTS {
            let worker = self.worker(index)?;
            self.workers.push(worker);
        }
        Ok(())
    }

    fn worker(&mut self, index: usize) -> Result<Worker> {
        self.workloads_started += 1;
        let host = self.world.mount(&format!("host{index}"))?;
        let seed = self.rng.below(u64::MAX);
        let workload = Workload::private(&self.world, &host, self.workloads_started, seed)?;
        Ok(Worker { host, workload })
    }

    fn kill_one(&mut self, round: u32) -> Result<Kill> {
        let index = round as usize % HOSTS;
        self.wait_for_progress(index)?;
        let mut victim = self.workers.remove(index);
        let before = self.images_replayed()?;
        let killed = victim.host.kill();
        let survivor = &self.workers[index % (HOSTS - 1)].host;
        let takeover = touch_everywhere(&survivor.point, round, killed)?;
        let images = self.images_replayed()? - before;
        self.verify_and_clean_up(victim)?;
        let worker = self.worker(index)?;
        self.workers.insert(index, worker);
        self.ensure_writers_running()?;
        Ok(Kill { takeover, images })
    }

    /// Waits for progress of the victim's writer, plus a random delay.
    fn wait_for_progress(&mut self, index: usize) -> Result<()> {
        let workload = &self.workers[index].workload;
        wait_until("the first durable files", || Ok(workload.count_done()? >= 10))?;
        std::thread::sleep(Duration::from_millis(self.rng.below(700)));
        Ok(())
    }

    /// Verifies the durable files of a dead host on each survivor, then removes them.
    fn verify_and_clean_up(&mut self, mut victim: Worker) -> Result<()> {
        victim.workload.end()?;
        for survivor in &self.workers {
            self.verified.add(victim.workload.verify(&survivor.host)?);
        }
        self.world.clear_mount(&victim.host)?;
        victim.workload.remove(&self.workers[0].host)
    }

    /// Checks that the writers of all surviving hosts are still running.
    fn ensure_writers_running(&mut self) -> Result<()> {
        for worker in &mut self.workers {
            if let Some(text) = worker.workload.exit_message()? {
                bail!("the writer of {} ended: {text}", worker.host.name);
            }
        }
        Ok(())
    }

    /// Ends all writers and unmounts all hosts; every ledger is verified through another host.
    fn end(&mut self) -> Result<()> {
        for worker in &mut self.workers {
            worker.workload.end()?;
        }
        for (index, worker) in self.workers.iter().enumerate() {
            let other = &self.workers[(index + 1) % self.workers.len()].host;
            self.verified.add(worker.workload.verify(other)?);
        }
        for worker in &self.workers {
            worker.workload.remove(&self.workers[0].host)?;
        }
        for worker in self.workers.drain(..) {
            self.world.unmount(worker.host)?;
        }
        Ok(())
    }

    /// Images that the living hosts have replayed since they mounted.
    fn images_replayed(&self) -> Result<u64> {
        let mut images = 0;
        for worker in &self.workers {
            let info = self.world.json(["info"], &worker.host.point)?;
            let applied = info["counters"]["images_applied"].as_u64();
            images += applied.context("info without counters.images_applied")?;
        }
        Ok(images)
    }
}

/// Timings of listing a tree and writing to each directory.
#[derive(Default)]
pub struct Traversal {
    /// Total time.
    pub took: Duration,
    entries: u32,
    timings: Vec<DirectoryTiming>,
}

/// Timings for one directory.
struct DirectoryTiming {
    dir_path: PathBuf,
    listed: Duration,
    wrote: Duration,
}

impl std::fmt::Display for Traversal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let longest = self.timings.iter().max_by_key(|timing| timing.listed + timing.wrote);
        let longest = longest.map_or(String::new(), DirectoryTiming::to_string);
        let (took, directories) = (self.took.as_millis(), self.timings.len());
        let entries = self.entries;
        write!(f, "{took:4} ms ({directories} directories, {entries} entries, longest {longest})")
    }
}

impl std::fmt::Display for DirectoryTiming {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let DirectoryTiming { dir_path, listed, wrote } = self;
        let (dir_path, listed, wrote) = (dir_path.display(), listed.as_millis(), wrote.as_millis());
        write!(f, "/{dir_path} listed in {listed} ms, written in {wrote} ms")
    }
}

/// Lists the whole tree and makes a file durable in each of its directories; the time counts
/// from `since`.
pub fn touch_everywhere(top: &Path, round: u32, since: Instant) -> Result<Traversal> {
    let mut traversal = Traversal::default();
    let mut last = since;
    let mut waiting = vec![top.to_path_buf()];
    while let Some(dir) = waiting.pop() {
        traversal.entries += list(&dir, &mut waiting)?;
        let listed = last.elapsed();
        write_into(&dir, round)?;
        let wrote = last.elapsed() - listed;
        traversal.timings.push(DirectoryTiming {
            dir_path: dir.strip_prefix(top)?.to_path_buf(),
            listed,
            wrote,
        });
        last = Instant::now();
    }
    traversal.took = since.elapsed();
    Ok(traversal)
}

/// Stats every entry of a directory and queues its subdirectories.
fn list(dir: &Path, waiting: &mut Vec<PathBuf>) -> Result<u32> {
    let mut entries = 0;
    for entry in fs::read_dir(dir).with_context(|| format!("list {}", dir.display()))? {
        let entry = entry?;
        entries += 1;
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => waiting.push(entry.path()),
            // Concurrent writers may have removed a listed entry.
            Ok(_) => {}
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(error).context(entry.path().display().to_string()),
        }
    }
    Ok(entries)
}

fn write_into(dir: &Path, round: u32) -> Result<()> {
    let path = dir.join(format!("touched-{round}"));
    let mut file = fs::File::create(&path).with_context(|| path.display().to_string())?;
    file.write_all(b"here\n").with_context(|| path.display().to_string())?;
    file.sync_all().with_context(|| path.display().to_string())
}

fn measurement(kills: &[Kill]) -> Measurement {
    histogram(kills);
    let slowest = kills.iter().map(|kill| &kill.takeover).max_by_key(|takeover| takeover.took);
    println!("the slowest takeover, step by step:");
    for timing in slowest.iter().flat_map(|takeover| &takeover.timings) {
        println!("  {timing}");
    }
    let slowest = slowest.map_or(Duration::ZERO, |takeover| takeover.took);
    let replaying = kills.iter().filter(|kill| kill.images > 0).count();
    let percent = replaying * 100 / kills.len().max(1);
    Measurement {
        measured: format!(
            "{} kills, slowest takeover {}, {percent} % replayed images",
            kills.len(),
            format_duration(slowest, TAKEOVER_PLANNED)
        ),
        bound: "each host is taken over, some with images to replay".into(),
        passed: slowest < TIMEOUT && replaying > 0,
    }
}

/// Images replayed per kill, in powers of two.
fn histogram(kills: &[Kill]) {
    println!("images replayed per kill:");
    let class = |images: u64| u64::BITS - images.leading_zeros();
    let last = kills.iter().map(|kill| class(kill.images)).max().unwrap_or_default();
    for row in 0..=last {
        let count = kills.iter().filter(|kill| class(kill.images) == row).count();
        let (from, to) = if row == 0 { (0, 0) } else { (1 << (row - 1), (1_u64 << row) - 1) };
        println!("  {from:5} to {to:5}: {count:3} {}", "#".repeat(count));
    }
}
