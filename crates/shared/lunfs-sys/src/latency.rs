//! Counts and latency histograms of this process's requests to the LUN.
//!
//! Recording costs two clock reads and five relaxed additions, and never waits. Threads add to
//! different shards, so that they rarely share a cache line.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::{Duration, Instant};

use lunfs_api::watch::{BOUNDS_US, BUCKETS, Histogram};

const SHARDS: usize = 16;

/// A kind of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    /// A read.
    Read,
    /// A write.
    Write,
    /// A flush of the write cache.
    Flush,
    /// A compare-and-write, of a lock or a heartbeat.
    CompareAndWrite,
    /// A discard.
    Unmap,
}

/// The names of `Op`, in its order.
const NAMES: [&str; 5] = ["read", "write", "flush", "compare_and_write", "unmap"];

#[repr(align(64))]
struct Cells {
    buckets: [AtomicU64; BUCKETS],
    nanos: AtomicU64,
    bytes: AtomicU64,
    errors: AtomicU64,
    /// Requests that began on this shard, less those that ended on it. It may wrap.
    in_flight: AtomicU64,
}

static CELLS: [[Cells; NAMES.len()]; SHARDS] =
    [const { [const { Cells::new() }; NAMES.len()] }; SHARDS];
static NEXT_SHARD: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static SHARD: usize = NEXT_SHARD.fetch_add(1, Relaxed) % SHARDS;
}

impl Cells {
    const fn new() -> Cells {
        Cells {
            buckets: [const { AtomicU64::new(0) }; BUCKETS],
            nanos: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            errors: AtomicU64::new(0),
            in_flight: AtomicU64::new(0),
        }
    }
}

/// A request in flight.
pub struct Timer {
    op: Op,
    began: Instant,
}

fn cells(op: Op) -> &'static Cells {
    &CELLS[SHARD.with(|shard| *shard)][op as usize]
}

impl Drop for Timer {
    fn drop(&mut self) {
        cells(self.op).in_flight.fetch_sub(1, Relaxed);
    }
}

impl Timer {
    /// Starts a request.
    pub fn start(op: Op) -> Timer {
        cells(op).in_flight.fetch_add(1, Relaxed);
        Timer { op, began: Instant::now() }
    }

    /// Starts a read or a write.
    pub fn start_transfer(is_write: bool) -> Timer {
        Timer::start(if is_write { Op::Write } else { Op::Read })
    }

    /// Records the request with the bytes that it moved; `None` if it failed. Returns its latency.
    pub fn finish(&self, bytes: Option<u64>) -> Duration {
        let latency = self.began.elapsed();
        let nanos = u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX);
        let cells = cells(self.op);
        cells.buckets[bucket_of(nanos)].fetch_add(1, Relaxed);
        cells.nanos.fetch_add(nanos, Relaxed);
        match bytes {
            Some(bytes) => cells.bytes.fetch_add(bytes, Relaxed),
            None => cells.errors.fetch_add(1, Relaxed),
        };
        latency
    }
}

/// Runs and records a request of `bytes` bytes.
pub async fn timed<T, E>(
    op: Op,
    bytes: u64,
    request: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let timer = Timer::start(op);
    let result = request.await;
    timer.finish(result.is_ok().then_some(bytes));
    result
}

fn bucket_of(nanos: u64) -> usize {
    BOUNDS_US.partition_point(|bound| bound * 1000 < nanos)
}

/// All histograms since the process started.
pub fn histograms() -> Vec<Histogram> {
    let histogram = |(op, name): (usize, &&str)| {
        let mut sum = Histogram { op: (*name).into(), ..Histogram::default() };
        for cells in CELLS.iter().map(|shard| &shard[op]) {
            for (sum, cell) in sum.buckets.iter_mut().zip(&cells.buckets) {
                *sum += cell.load(Relaxed);
            }
            sum.nanos = sum.nanos.wrapping_add(cells.nanos.load(Relaxed));
            sum.bytes = sum.bytes.wrapping_add(cells.bytes.load(Relaxed));
            sum.errors += cells.errors.load(Relaxed);
        }
        sum
    };
    NAMES.iter().enumerate().map(histogram).collect()
}

/// The kinds of request of which some are in flight, each with its number of completions.
pub fn in_flight() -> Vec<(&'static str, u64)> {
    let is_busy = |op: usize| {
        let counts = CELLS.iter().map(|shard| shard[op].in_flight.load(Relaxed));
        counts.fold(0, u64::wrapping_add) != 0
    };
    let completed =
        NAMES.into_iter().zip(histograms().into_iter().map(|histogram| histogram.count()));
    completed.enumerate().filter(|(op, _)| is_busy(*op)).map(|(_, kind)| kind).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_belongs_to_its_bucket() {
        assert_eq!([0, 25_000, 25_001, 1_000_000, u64::MAX].map(bucket_of), [0, 0, 1, 5, 18]);
    }
}
