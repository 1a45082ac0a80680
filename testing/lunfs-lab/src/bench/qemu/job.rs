//! The workloads, and one run of `qemu-img bench`.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::process::Pid;
use xtask::shell;

use crate::bench::cpu;

/// The size of every disk.
pub const SIZE: u64 = 2 << 30;
const BLOCK: u64 = 4096;
const MIB: u64 = 1 << 20;
/// The blocks from one scattered request to the next. They are primes, so no block comes twice.
const WRITE_STEP: u64 = 40_009;
const READ_STEP: u64 = 200_003;
const SNAPSHOT_STEP: u64 = 70_001;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Read,
    /// To blocks that the first writes have reached.
    Overwrite,
    /// Just after a snapshot.
    FirstWrite,
}

/// A workload: one row of the table.
#[derive(Clone, Copy)]
pub struct Job {
    pub operation: Operation,
    pub depth: u64,
    count: u64,
    len: u64,
    start: u64,
    step: u64,
    /// A flush follows each write.
    flushes: bool,
}

/// In the order in which they run.
pub const JOBS: [Job; 10] = [
    Job::sequential(Operation::FirstWrite, 256),
    Job::scattered(Operation::FirstWrite, 1, 1000).flushed(),
    Job::scattered(Operation::FirstWrite, 1, 4000),
    Job::DAY,
    Job::scattered(Operation::Overwrite, 32, Job::DAY.count),
    Job::scattered(Operation::Overwrite, 1, 30_000),
    Job::scattered(Operation::Overwrite, 1, 4000).flushed(),
    Job::scattered(Operation::Read, 1, 30_000),
    Job::scattered(Operation::Read, 32, 60_000),
    Job::sequential(Operation::Read, 512),
];

/// What QEMU opens.
pub struct Image {
    pub path: PathBuf,
    pub format: &'static str,
    /// The process that serves it.
    pub daemon: Option<Pid>,
}

/// Microseconds for each request.
#[derive(Clone, Copy)]
pub struct Sample {
    pub elapsed: f64,
    pub qemu_cpu: f64,
    pub daemon_cpu: f64,
}

impl Job {
    /// Writes the whole disk.
    pub const FILL: Job = Job::sequential(Operation::FirstWrite, SIZE / MIB);
    /// The changes since the last snapshot.
    pub const DAY: Job = Job::scattered(Operation::FirstWrite, 32, 40_000);

    pub const fn scattered(operation: Operation, depth: u64, count: u64) -> Job {
        let step = if matches!(operation, Operation::Read) { READ_STEP } else { WRITE_STEP };
        Job { operation, depth, count, len: BLOCK, start: 0, step: step * BLOCK, flushes: false }
    }

    const fn sequential(operation: Operation, count: u64) -> Job {
        Job { operation, depth: 8, count, len: MIB, start: 0, step: MIB, flushes: false }
    }

    const fn flushed(self) -> Job {
        Job { flushes: true, ..self }
    }

    /// The changes that an older snapshot holds.
    pub fn of_snapshot(number: u64) -> Job {
        Job { count: 10_000, start: number * MIB, step: SNAPSHOT_STEP * BLOCK, ..Job::DAY }
    }

    pub fn is_small(self) -> bool {
        self.len == BLOCK
    }

    pub fn name(self) -> String {
        let access = if self.is_small() { "4 KiB" } else { "1 MiB sequential" };
        let operation = match self.operation {
            Operation::Read => "read",
            Operation::Overwrite => "overwrite",
            Operation::FirstWrite => "first write",
        };
        let flush = if self.flushes { " + flush" } else { "" };
        format!("{access} {operation}{flush} at depth {}", self.depth)
    }

    /// The processor times include opening and closing the image; the elapsed time does not.
    pub fn run(self, image: &Image, aio: &str) -> Result<Sample> {
        let Job { operation, depth, count, len, start, step, flushes } = self;
        let mut qemu = shell::command("qemu-img", ["bench", "-t", "none", "-i", aio]);
        qemu.args(format!("-d {depth} -c {count} -s {len} -o {start} -S {step}").split(' '));
        // Huge pages, like the buffers of lunfs and the memory of most guests.
        qemu.env("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1");
        if operation != Operation::Read {
            qemu.args(["-w", "--pattern=90"]).args(flushes.then_some("--flush-interval=1"));
        }
        let before = (cpu::of_children(), cpu::of_process(image.daemon)?);
        let text = shell::output(qemu.args(["-f", image.format]).arg(&image.path))?;
        let each = |time: Duration| time.as_secs_f64() * 1e6 / count as f64;
        Ok(Sample {
            elapsed: each(elapsed(&text).with_context(|| format!("no time in {text:?}"))?),
            qemu_cpu: each(cpu::of_children() - before.0),
            daemon_cpu: each(cpu::of_process(image.daemon)? - before.1),
        })
    }
}

fn elapsed(output: &str) -> Option<Duration> {
    let seconds = output.split_once("completed in ")?.1.split(' ').next()?;
    Duration::try_from_secs_f64(seconds.parse().ok()?).ok()
}
