//! Requests and the faults that a rule can inject into them.

use std::rc::Rc;
use std::time::Duration;

use lunfs_core::env::Instant;
use lunfs_format::kind_of;

/// The type of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    /// A read.
    Read,
    /// A write, with or without FUA.
    Write,
    /// A cache flush.
    Flush,
    /// A compare-and-write.
    CompareAndWrite,
}

/// A request, as rules and the log see it.
#[derive(Clone, Debug)]
pub struct Request {
    /// Counts from 1 in order of submission, across all paths.
    pub id: u32,
    /// The type of the request.
    pub op: Op,
    /// Byte offset; 0 for a flush.
    pub at: u64,
    /// Length in bytes; 0 for a flush.
    pub len: usize,
    /// The bytes to write; empty for a read or flush.
    pub data: Rc<[u8]>,
    /// Durable on completion. Always set for a compare-and-write.
    pub fua: bool,
    /// The end of the lease that came with a write. Not enforced, so that a leak in the core's
    /// own lease gate is visible.
    pub until: Instant,
}

impl Request {
    /// Whether the request includes the byte at `offset`.
    pub fn covers(&self, offset: u64) -> bool {
        offset >= self.at && offset - self.at < self.len as u64
    }

    /// Whether this is an [`Op::Write`] that begins with a structure of this `lunfs_format::kind`.
    pub fn writes(&self, kind: u16) -> bool {
        self.op == Op::Write && kind_of(&self.data) == Some(kind)
    }
}

/// A deviation from the normal course of a request. Durations count from submission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Lands at once and completes after the delay. A read returns data that is stale by then.
    Slow(Duration),
    /// Lands and completes after the delay, so later requests overtake it.
    Delayed(Duration),
    /// Neither lands nor completes until the test releases or fails it.
    Hold,
    /// Lands at once, but does not complete until the test releases or fails it.
    HoldCompletion,
    /// Never lands or completes.
    Hang,
    /// Lands in the cache, where the next flush covers it, and never completes.
    LandAndHang,
    /// Does not land and returns `Failed`.
    Fail,
    /// Does not land and returns `PoolFull`.
    PoolFull,
    /// Does not land and returns `Stray`.
    Stray,
    /// Does not land and returns `StrayUnit`.
    StrayUnit,
    /// Does not land and returns `Stray` after the delay.
    StrayAfter(Duration),
    /// Returns `InDoubt`.
    InDoubt {
        /// Whether it lands in the cache at once, or never.
        lands: bool,
        /// Delay of the error.
        after: Duration,
    },
    /// Returns `InDoubt` and lands later, even if its host has died by then.
    Late {
        /// Delay of the error.
        error: Duration,
        /// Delay of the landing.
        landing: Duration,
    },
    /// Only this many leading bytes of a write land; returns `InDoubt`.
    Torn(usize),
    /// Returns `Unflushed`. A write lands, but no flush will ever cover it. Does not affect reads,
    /// writes without FUA or miscompares.
    Unflushed,
    /// A compare-and-write is executed twice and returns the miscompare of the second attempt.
    Retried,
    /// A read returns a flipped bit in the sector at this LUN offset.
    FlipBit(u64),
    /// A read returns zeroes for the sector at this LUN offset.
    ZeroSector(u64),
}

/// A step in the life of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The host submitted it.
    Submitted,
    /// Its data became visible. Not logged for reads, flushes and miscompares.
    Landed,
    /// It returned `Ok`.
    Completed,
    /// It returned an error.
    Failed,
}

/// An entry of the request log.
#[derive(Clone, Debug)]
pub struct Event {
    /// Virtual time of the event.
    pub time: Instant,
    /// The stage that the request reached.
    pub stage: Stage,
    /// The request.
    pub request: Request,
}
