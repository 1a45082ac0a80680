//! The counters of an export, which its guest thread and the core thread raise.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use lunfs_api::reply::ExportIo;
use lunfs_sys::boottime;

/// A guest repeats a request that found no space within this time.
const RETRY_MAX: Duration = Duration::from_secs(10);

/// A kind of request.
#[derive(Clone, Copy, Debug)]
pub enum IoKind {
    Read,
    Write,
    Flush,
    /// Zeroing or discarding.
    Zero,
}

/// The names of `IoKind`, in its order.
const NAMES: [&str; 4] = ["read", "write", "flush", "zero"];

#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    pub fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[derive(Debug, Default)]
struct OfKind {
    requests: Counter,
    errors: Counter,
    bytes: Counter,
    nanos: Counter,
}

/// The requests of an export's clients.
#[derive(Debug, Default)]
pub struct IoCounts {
    /// Reads and writes that bypassed the core thread.
    pub direct: Counter,
    /// The others.
    pub copied: Counter,
    /// The last guest has shared memory that is not on hugetlbfs.
    pub has_small_pages: AtomicBool,
    kinds: [OfKind; NAMES.len()],
    /// Until when a guest counts as waiting for space.
    waits_until: AtomicU64,
}

impl IoCounts {
    /// Records a request that ends now, with its bytes; `None` if it failed.
    pub fn record(&self, kind: IoKind, began: Instant, bytes: Option<u64>) {
        let counts = &self.kinds[kind as usize];
        counts.requests.add(1);
        counts.nanos.add(u64::try_from(began.elapsed().as_nanos()).unwrap_or(0));
        match bytes {
            Some(bytes) => counts.bytes.add(bytes),
            None => counts.errors.add(1),
        }
    }

    pub fn describe(&self) -> Vec<ExportIo> {
        let describe = |(op, counts): (&str, &OfKind)| ExportIo {
            op: op.into(),
            requests: counts.requests.get(),
            errors: counts.errors.get(),
            bytes: counts.bytes.get(),
            time_us: counts.nanos.get() / 1000,
        };
        NAMES.into_iter().zip(&self.kinds).map(describe).collect()
    }

    pub fn note_no_space(&self) {
        self.waits_until.store((boottime() + RETRY_MAX).0, Ordering::Relaxed);
    }

    /// Whether a guest waits for space.
    pub fn waits_for_space(&self) -> bool {
        boottime().0 < self.waits_until.load(Ordering::Relaxed)
    }
}
