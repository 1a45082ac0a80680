//! `disk-verify`: fio verifies every block it wrote to a disk, and punched holes read as zeroes,
//! while snapshots and clones are created, deleted and merged.
//!
//! Host A has the disk and its writers. Each writer has a region and one of three access paths:
//!
//! ```text
//! MiB  0      16      48      112     128     144
//!      | trim | small | large | files | holes |   trim, small: NBD and a guest on vhost-user-blk,
//!             |--- fio blocks --------|             in turn; large: NBD; others: the mounted disk
//!               always valid, so also in each clone
//! ```
//!
//! Host B has the clones and writes to them. All clones of a snapshot must start out identical. A
//! snapshot taken between rounds, while no writer runs, must equal the disk.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use xtask::shell;

use super::guest::vm::{Attachment, Disk, Vm, boot_images};
use super::holes::Holes;
use super::ledger::Content;
use super::world::{Host, World};
use super::writer::Rng;
use super::{Measurement, Params, fio};
use crate::vm::{BOOT_LIMIT, Boot};

/// No new round starts after this time.
pub const MINUTES: u32 = 10;
/// Far more than a round takes, also with a guest under emulation on a loaded machine.
const ROUND_MAX: Duration = Duration::from_secs(1800);
const SIZE: &str = "144M";
const HOLES: std::ops::Range<u64> = 128 << 20..144 << 20;
/// The region in which every clone must have valid fio blocks, old or new.
const VERIFIED_REGION: [&str; 2] = ["--offset=16M", "--size=112M"];

const LARGE: &str = "--name=large --offset=48M --size=64M --rw=randwrite --bs=64k --iodepth=4";
const FILES: &str = "--name=files --offset=112M --size=16M --rw=randwrite --bs=4k --iodepth=4";

const SNAPSHOTS_MAX: usize = 12;
const CLONES_MAX: usize = 3;

struct Snapshot {
    name: String,
    /// For a snapshot taken during writes, unknown until its first clone is read.
    content: Option<Content>,
}

struct Fixture {
    world: World,
    a: Host,
    b: Host,
    boot: Boot,
    nbd: Disk,
    guest: Disk,
    rng: Rng,
    snapshots: Vec<Snapshot>,
    clones: Vec<PathBuf>,
    counts: Counts,
}

/// Counts of successful verifications.
#[derive(Default)]
struct Counts {
    writes: u64,
    holes: u64,
    snapshots: u32,
    clones: u32,
    /// Clones of snapshots whose contents were known.
    same: u32,
}

/// Writes and verifies with fio while snapshots are taken, cloned and deleted.
pub fn run(params: &Params) -> Result<Measurement> {
    let mut fixture = Fixture::new(params)?;
    let disk = File::options().read(true).write(true).open(&fixture.nbd.file)?;
    let mut holes = Holes::new(disk, HOLES, params.seed);
    let (started, rounds) = (Instant::now(), params.rounds.or(params.is_slice.then_some(1)));
    let length = super::minutes(params.minutes.unwrap_or(MINUTES));
    for round in 1.. {
        fixture.round(round, &mut holes).with_context(|| format!("round {round}"))?;
        if rounds.map_or(started.elapsed() >= length, |rounds| round >= rounds) {
            break;
        }
    }
    fixture.counts.holes = holes.punched;
    // Close the disk, or the unmount would fail.
    drop(holes);
    for snapshot in std::mem::take(&mut fixture.snapshots) {
        fixture.clone_and_verify(snapshot)?;
    }
    fixture.end()
}

impl Fixture {
    /// Prefills the region that clones are verified in.
    fn new(params: &Params) -> Result<Fixture> {
        let mut world = World::new("disk-verify", params.is_slice)?;
        let boot = boot_images(&world, &["/usr/bin/fio"])?;
        world.format_image("16G")?;
        let (a, b) = (world.mount("a")?, world.mount("b")?);
        let file = a.point.join("disk");
        shell::run(world.lunfs(["disk", "create", "--size", SIZE]).arg(&file))?;
        let mut fill = fio::verifying(1);
        fill.args(["--name=fill", "--rw=write", "--bs=1M", "--direct=1"]).args(VERIFIED_REGION);
        fio::run(fill.arg(filename(&file)))?;
        let [nbd, guest] = ["nbd", "vhost-user-blk"].map(|protocol| Disk {
            file: file.clone(),
            attachment: Attachment::Export(protocol),
            log: world.path(&format!("logs/{protocol}.console")),
        });
        // Otherwise its clients and the guest would exclude each other.
        let exporting = &mut world.lunfs(["export", "nbd", "--shared", "--socket"]);
        shell::output(exporting.arg(nbd.socket()).arg(&file))?;
        guest.export(&world)?;
        let rng = Rng(params.seed | 1);
        let (snapshots, clones, counts) = (Vec::new(), Vec::new(), Counts::default());
        Ok(Fixture { world, a, b, boot, nbd, guest, rng, snapshots, clones, counts })
    }

    fn round(&mut self, round: u32, holes: &mut Holes) -> Result<()> {
        let (action, job) =
            if round.is_multiple_of(2) { ("trim", fio::SMALL) } else { ("small", fio::TRIM) };
        let init = format!("--layout raw --seed {} {action}", self.rng.below(u64::from(u32::MAX)));
        let mut guest = Vm::start(&self.boot, &self.guest, &self.a, &init)?;
        let log = self.world.path(&format!("logs/fio-{round}.json"));
        let mut fio = self.spawn_fio(job, &log)?;
        let stop = AtomicBool::new(false);
        thread::scope(|scope| {
            let holes = scope.spawn(|| holes.run_until(&stop));
            let stepped = self.step_while_writing(&mut fio, &mut guest);
            stop.store(true, Ordering::Relaxed);
            let holes = holes.join().expect("the hole puncher does not panic");
            stepped.and(holes)
        })?;
        let errors = fs::read_to_string(log.with_extension("stderr"))?;
        let here = fio::verified_writes(&fio::jobs(&fs::read_to_string(&log)?).context(errors)?)?;
        let there = guest.wait_for_number("found", BOOT_LIMIT)?;
        guest.wait_for_power_off()?;
        println!(
            "round {round:2}: {here} writes verified on the host, {there} in the guest ({action})"
        );
        self.counts.writes += here + there;
        let disk = Content::of_file(&self.nbd.file, None)?;
        self.create_snapshot(Some(disk))
    }

    /// Starts the fio writers of host A.
    fn spawn_fio(&mut self, job: &str, log: &Path) -> Result<Child> {
        let mut fio = fio::verifying(self.rng.below(u64::from(u32::MAX)));
        let uri = format!("--uri=nbd+unix:///?socket={}", self.nbd.socket().display());
        for job in [job, LARGE] {
            fio.args(job.split_whitespace()).args(["--ioengine=nbd", &uri]);
        }
        fio.args(FILES.split_whitespace()).args(["--ioengine=libaio", "--direct=1"]);
        fio.arg(filename(&self.nbd.file));
        self.a.add_to_group(&mut fio);
        let (stdout, errors) = (File::create(log)?, File::create(log.with_extension("stderr"))?);
        fio.stdin(Stdio::null()).stdout(stdout).stderr(errors).spawn().context("cannot start fio")
    }

    fn step_while_writing(&mut self, fio: &mut Child, guest: &mut Vm) -> Result<()> {
        let started = Instant::now();
        while fio.try_wait()?.is_none() || guest.is_running()? {
            ensure!(started.elapsed() < ROUND_MAX, "still writing after {} s", ROUND_MAX.as_secs());
            self.step()?;
            thread::sleep(Duration::from_millis(self.rng.below(500)));
        }
        Ok(())
    }

    /// Performs a random snapshot operation.
    fn step(&mut self) -> Result<()> {
        match self.rng.below(10) {
            0..=4 => self.create_snapshot(None),
            5..=7 => self.delete_snapshot(),
            _ => match take_random(&mut self.snapshots, &mut self.rng) {
                Some(snapshot) => self.clone_and_verify(snapshot),
                None => Ok(()),
            },
        }
    }

    /// Takes a snapshot, with its content where that is known.
    fn create_snapshot(&mut self, content: Option<Content>) -> Result<()> {
        if self.snapshots.len() == SNAPSHOTS_MAX {
            self.delete_snapshot()?;
        }
        self.counts.snapshots += 1;
        let name = format!("disk@{}", self.counts.snapshots);
        let path = self.on_some_host(&name);
        shell::output(self.world.lunfs(["snapshot", "create"]).arg(path))?;
        self.snapshots.push(Snapshot { name, content });
        Ok(())
    }

    /// Deletes a random snapshot, which starts a merge concurrent with the writers.
    fn delete_snapshot(&mut self) -> Result<()> {
        let Some(old) = take_random(&mut self.snapshots, &mut self.rng) else { return Ok(()) };
        let path = self.on_some_host(&old.name);
        shell::output(self.world.lunfs(["snapshot", "delete"]).arg(path)).map(drop)
    }

    /// A path on a random host: snapshots can be managed from any host.
    fn on_some_host(&mut self, name: &str) -> PathBuf {
        let host = if self.rng.below(2) == 0 { &self.a } else { &self.b };
        host.point.join(name)
    }

    /// Clones a snapshot and verifies the clone. The clone is then written and may outlive the
    /// snapshot.
    fn clone_and_verify(&mut self, mut snapshot: Snapshot) -> Result<()> {
        if self.clones.len() == CLONES_MAX
            && let Some(old) = take_random(&mut self.clones, &mut self.rng)
        {
            self.verify(&old).context("a clone that was written")?;
            shell::output(self.world.lunfs(["disk", "delete"]).arg(&old))?;
        }
        self.counts.clones += 1;
        let clone = self.b.point.join(format!("clone-{}", self.counts.clones));
        shell::output(
            self.world.lunfs(["clone"]).args([&self.b.point.join(&snapshot.name), &clone]),
        )?;
        self.verify(&clone).with_context(|| format!("a new clone of {}", snapshot.name))?;
        let actual = Content::of_file(&clone, None)?;
        if let Some(expected) = &snapshot.content {
            ensure!(actual == *expected, "{} was {expected:?}, and is {actual:?}", snapshot.name);
            self.counts.same += 1;
        }
        snapshot.content = Some(actual);
        self.snapshots.push(snapshot);
        let mut write = fio::verifying(self.rng.below(u64::from(u32::MAX)));
        write
            .args(["--name=clone", "--rw=randwrite", "--bs=4k", "--io_size=8M"])
            .args(VERIFIED_REGION);
        fio::run(write.arg("--direct=1").arg(filename(&clone))).context("writes to a clone")?;
        self.clones.push(clone);
        Ok(())
    }

    /// Checks that every 4 KiB block is an intact fio block for its offset.
    fn verify(&self, clone: &Path) -> Result<()> {
        let mut read = fio::verifying(1);
        read.args(["--name=clone", "--rw=read", "--bs=1M", "--direct=1"]).args(VERIFIED_REGION);
        fio::run(read.arg(filename(clone))).map(drop)
    }

    /// The volume is checked with all snapshots and clones that are left.
    fn end(self) -> Result<Measurement> {
        self.nbd.unexport(&self.world)?;
        self.guest.unexport(&self.world)?;
        self.world.unmount(self.a)?;
        self.world.unmount(self.b)?;
        self.world.check()?;
        self.world.done();
        let Counts { writes, holes, snapshots, clones, same } = self.counts;
        Ok(Measurement {
            measured: format!(
                "{writes} writes and {holes} holes read; {snapshots} snapshots, {clones} clones \
                 intact, {same} of them compared with known contents"
            ),
            bound: "no mismatch".into(),
            passed: writes > 0 && holes > 0 && same > 0,
        })
    }
}

fn filename(disk: &Path) -> String {
    format!("--filename={}", disk.display())
}

/// Removes and returns a random element.
fn take_random<T>(from: &mut Vec<T>, rng: &mut Rng) -> Option<T> {
    let index = usize::try_from(rng.below(from.len().max(1) as u64)).ok()?;
    (index < from.len()).then(|| from.swap_remove(index))
}
