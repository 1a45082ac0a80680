//! Counts and latency histograms of this process's requests to the LUN.
//!
//! Recording costs two clock reads and five relaxed additions, and never waits. Threads add to
//! different shards, so that they rarely share a cache line.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Instant;

use serde::{Deserialize, Serialize};

/// The upper bounds of the buckets in microseconds. One more bucket has no bound.
pub const BOUNDS_US: [u64; 18] = [
    25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 5_000_000, 10_000_000,
];
const BUCKETS: usize = BOUNDS_US.len() + 1;
const SHARDS: usize = 16;

/// A kind of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Op {
    Read,
    Write,
    Flush,
    /// Of locks and heartbeats.
    CompareAndWrite,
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
pub(crate) struct Timer(Op, Instant);

fn cells(op: Op) -> &'static Cells {
    &CELLS[SHARD.with(|shard| *shard)][op as usize]
}

impl Drop for Timer {
    fn drop(&mut self) {
        cells(self.0).in_flight.fetch_sub(1, Relaxed);
    }
}

impl Timer {
    pub fn start(op: Op) -> Timer {
        cells(op).in_flight.fetch_add(1, Relaxed);
        Timer(op, Instant::now())
    }

    /// Starts a read or a write.
    pub fn start_transfer(is_write: bool) -> Timer {
        Timer::start(if is_write { Op::Write } else { Op::Read })
    }

    /// Records the request with the bytes that it moved; `None` if it failed.
    pub fn finish(&self, bytes: Option<u64>) {
        let nanos = u64::try_from(self.1.elapsed().as_nanos()).unwrap_or(u64::MAX);
        let cells = cells(self.0);
        cells.buckets[bucket_of(nanos)].fetch_add(1, Relaxed);
        cells.nanos.fetch_add(nanos, Relaxed);
        match bytes {
            Some(bytes) => cells.bytes.fetch_add(bytes, Relaxed),
            None => cells.errors.fetch_add(1, Relaxed),
        };
    }
}

/// Runs and records a request of `bytes` bytes.
pub(crate) async fn timed<T, E>(
    (op, bytes): (Op, u64),
    request: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let timer = Timer::start(op);
    request.await.inspect(|_| timer.finish(Some(bytes))).inspect_err(|_| timer.finish(None))
}

fn bucket_of(nanos: u64) -> usize {
    BOUNDS_US.partition_point(|bound| bound * 1000 < nanos)
}

/// The completed requests of one kind.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Histogram {
    /// The kind.
    pub op: String,
    /// Requests in each bucket of [`BOUNDS_US`], not cumulative.
    pub buckets: [u64; BUCKETS],
    /// The sum of their latencies.
    pub nanos: u64,
    /// The bytes of those that succeeded.
    pub bytes: u64,
    /// Those that failed.
    pub errors: u64,
}

/// All histograms since the process started.
pub(crate) fn histograms() -> Vec<Histogram> {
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
pub(crate) fn in_flight() -> Vec<(&'static str, u64)> {
    let is_busy = |op: usize| {
        let counts = CELLS.iter().map(|shard| shard[op].in_flight.load(Relaxed));
        counts.fold(0, u64::wrapping_add) != 0
    };
    let completed = NAMES.into_iter().zip(histograms().into_iter().map(|it| it.count()));
    completed.enumerate().filter(|(op, _)| is_busy(*op)).map(|(_, kind)| kind).collect()
}

impl Histogram {
    /// The number of requests.
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// The requests that came after `earlier`.
    pub(crate) fn since(&self, earlier: &Histogram) -> Histogram {
        Histogram {
            op: self.op.clone(),
            buckets: std::array::from_fn(|at| self.buckets[at] - earlier.buckets[at]),
            nanos: self.nanos.wrapping_sub(earlier.nanos),
            bytes: self.bytes.wrapping_sub(earlier.bytes),
            errors: self.errors - earlier.errors,
        }
    }

    /// Estimates a percentile in microseconds as Prometheus does: linearly within its bucket.
    pub(crate) fn percentile_us(&self, percent: u64) -> Option<u64> {
        // In hundredths of a request.
        let mut rank = u128::from(self.count()) * u128::from(percent);
        let mut lower = 0;
        for (count, upper) in self.buckets.iter().zip(BOUNDS_US) {
            let count = u128::from(*count) * 100;
            if count > 0 && rank <= count {
                return u64::try_from(u128::from(upper - lower) * rank / count)
                    .ok()
                    .map(|part| lower + part);
            }
            (rank, lower) = (rank - count, upper);
        }
        (self.count() > 0).then_some(lower)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_belongs_to_its_bucket() {
        assert_eq!([0, 25_000, 25_001, 1_000_000, u64::MAX].map(bucket_of), [0, 0, 1, 5, 18]);
    }

    #[test]
    fn percentiles_are_interpolated_within_their_bucket() {
        let mut histogram = Histogram::default();
        assert_eq!(histogram.percentile_us(50), None);
        (histogram.buckets[2], histogram.buckets[5]) = (80, 20);
        let percentiles = [40, 80, 90, 100].map(|percent| histogram.percentile_us(percent));
        assert_eq!(percentiles, [75, 100, 750, 1000].map(Some));
        histogram.buckets[BUCKETS - 1] = 100;
        assert_eq!(histogram.percentile_us(99), Some(10_000_000));
    }
}
