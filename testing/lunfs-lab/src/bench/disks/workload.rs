//! The points of the benchmark, and the loop that keeps their requests in flight.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::client::{Client, Request};
use super::statistics::SEED;
use crate::prove::writer::Rng;

/// The size of a large disk. It has as many written blocks as another, far apart.
pub const LARGE_SIZE: u64 = 64 << 30;
/// The size of the other disks.
pub const DISK_SIZE: u64 = 512 << 20;
const BLOCK: usize = 4096;
const MIB: usize = 1 << 20;

/// The numbers of all blocks of a disk, in random order.
static SHUFFLED: LazyLock<Vec<u64>> = LazyLock::new(|| {
    let mut blocks: Vec<u64> = (0..DISK_SIZE / BLOCK as u64).collect();
    let mut random = Rng(SEED);
    (1..blocks.len()).for_each(|last| blocks.swap(last, random.below(last as u64 + 1) as usize));
    blocks
});

/// The size and order of requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// 4 KiB each.
    Random,
    /// 1 MiB each.
    Sequential,
}

/// The kind of requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Read,
    Write,
    /// 70 % reads.
    Mixed,
    /// A write and a flush count as one operation.
    WriteFlush,
}

/// A workload: one row of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Point {
    pub access: Access,
    pub operation: Operation,
    pub depth: usize,
}

/// All points.
pub const POINTS: [Point; 8] = [
    Point::random(Operation::Read, 1),
    Point::random(Operation::Write, 1),
    Point::random(Operation::Read, 32),
    Point::random(Operation::Write, 32),
    Point::random(Operation::Mixed, 32),
    Point::sequential(Operation::Read),
    Point::sequential(Operation::Write),
    Point::random(Operation::WriteFlush, 1),
];

impl Point {
    pub const fn random(operation: Operation, depth: usize) -> Point {
        Point { access: Access::Random, operation, depth }
    }

    pub const fn sequential(operation: Operation) -> Point {
        Point { access: Access::Sequential, operation, depth: 8 }
    }

    pub fn name(self) -> String {
        let access = match self.access {
            Access::Random => "4 KiB random",
            Access::Sequential => "1 MiB sequential",
        };
        let operation = match self.operation {
            Operation::Read => "read",
            Operation::Write => "write",
            Operation::Mixed => "70/30",
            Operation::WriteFlush => "write + flush",
        };
        format!("{access} {operation} at depth {}", self.depth)
    }

    /// The number of requests that cover a disk once.
    pub fn one_pass(self) -> usize {
        DISK_SIZE as usize / if self.access == Access::Random { BLOCK } else { MIB }
    }
}

/// A client and its position. Each run continues where the last one of its kind stopped, so no
/// block is used twice before all were used.
pub struct Load {
    client: Box<dyn Client>,
    /// The requests so far, by `Access`.
    positions: [usize; 2],
    /// Requests stay below this offset.
    span: u64,
    /// The blocks lie this many times further apart.
    spread: u64,
    random: Rng,
    /// Those of the last run.
    latencies: Vec<Duration>,
}

impl Load {
    pub fn new(client: Box<dyn Client>) -> Load {
        LazyLock::force(&SHUFFLED);
        Load {
            client,
            positions: [0; 2],
            span: u64::MAX,
            spread: 1,
            random: Rng(SEED),
            latencies: Vec::new(),
        }
    }

    /// Uses only the start of the disk.
    pub fn within(self, span: u64) -> Load {
        Load { span, ..self }
    }

    /// Spreads the blocks of random requests over a large disk.
    pub fn spread(self) -> Load {
        Load { spread: LARGE_SIZE / DISK_SIZE, ..self }
    }

    /// The 99th percentile of the last run's latencies.
    pub fn p99(&mut self) -> Duration {
        let index = self.latencies.len() * 99 / 100;
        *self.latencies.select_nth_unstable(index).1
    }

    /// Submits requests for `duration`. Returns their number when all are complete.
    pub fn run_for(&mut self, point: Point, duration: Duration) -> Result<usize> {
        let started = Instant::now();
        self.run_while(point, |count| count == 0 || started.elapsed() < duration)
    }

    /// Runs `count` requests.
    pub fn run_count(&mut self, point: Point, count: usize) -> Result<()> {
        self.run_while(point, |submitted| submitted < count).map(drop)
    }

    /// Covers the whole disk with sequential requests.
    pub fn run_pass(&mut self, operation: Operation) -> Result<()> {
        let point = Point::sequential(operation);
        self.run_count(point, point.one_pass())
    }

    pub fn flush(&mut self) -> Result<()> {
        self.client.flush()
    }

    fn run_while(&mut self, point: Point, wants_more: impl Fn(usize) -> bool) -> Result<usize> {
        let (mut submitted, mut completed) = (0, 0);
        self.latencies.clear();
        loop {
            while submitted - completed < point.depth && wants_more(submitted) {
                let request = self.next_request(point);
                self.client.submit(request);
                submitted += 1;
            }
            if completed == submitted {
                return Ok(completed);
            }
            self.client.wait(&mut self.latencies)?;
            completed = self.latencies.len();
            if point.operation == Operation::WriteFlush {
                let began = Instant::now();
                self.flush()?;
                self.latencies[completed - 1] += began.elapsed();
            }
        }
    }

    fn next_request(&mut self, point: Point) -> Request {
        let position = &mut self.positions[point.access as usize];
        let index = *position % point.one_pass();
        *position += 1;
        let (at, len) = match point.access {
            Access::Random => {
                ((SHUFFLED[index] * self.spread + index as u64 % self.spread) * BLOCK as u64, BLOCK)
            }
            Access::Sequential => ((index * MIB) as u64, MIB),
        };
        let at = at % self.span;
        match point.operation {
            Operation::Read => Request::Read { at, len },
            Operation::Mixed if self.random.below(10) < 7 => Request::Read { at, len },
            _ => Request::Write { at, len },
        }
    }
}
