//! Latencies and fault rates of the LUN.

use crate::rng::SeededRng;

/// Nanoseconds of a millisecond.
pub const MILLISECOND: u64 = 1_000_000;
/// Nanoseconds of a second.
pub const SECOND: u64 = 1_000_000_000;

/// Request latency in the absence of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Latency {
    /// Shortest, in nanoseconds.
    pub low: u64,
    /// Longest.
    pub high: u64,
}

impl Latency {
    /// A fast array.
    pub const USUAL: Latency = Latency { low: 50_000, high: 500_000 };

    /// Draws the latency of an array.
    pub fn draw(rng: &SeededRng) -> Latency {
        match rng.below(10) {
            0 => Latency { low: 500_000, high: 8 * MILLISECOND },
            1 => Latency { low: 100_000, high: 20 * MILLISECOND },
            2 => Latency { low: 10_000, high: 100_000 },
            _ => Latency::USUAL,
        }
    }
}

/// Fault rates, in parts per million.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rates {
    /// A request stalls for 0.1 to 6 s.
    pub stall: u32,
    /// A read takes up to 256 ms longer.
    pub slow_read: u32,
    /// A plain write takes up to 256 ms longer, so that later requests overtake it.
    pub slow_write: u32,
    /// A flush takes up to 256 ms longer, so that it overlaps later writes and flushes.
    pub slow_flush: u32,
    /// A checkpoint or replay write of a tree node starts up to 256 ms late.
    pub slow_node: u32,
    /// A request executes at once but completes only after 4 to 20 s.
    pub late_completion: u32,
    /// A read fails.
    pub read_failed: u32,
    /// The blocks of a read are fetched one by one in any order.
    pub read_scattered: u32,
    /// A read returns metadata with a flipped bit, or from another address.
    pub read_corrupted: u32,
    /// A plain write ends in doubt.
    pub write_in_doubt: u32,
    /// A flush ends in doubt.
    pub flush_in_doubt: u32,
    /// A compare-and-write ends in doubt.
    pub compare_in_doubt: u32,
    /// A compare-and-write fails without executing.
    pub compare_failed: u32,
    /// A compare-and-write executes, but its flush fails. No later flush makes it durable.
    pub compare_unflushed: u32,
    /// A write executes twice; a compare-and-write reports the second result.
    pub doubled: u32,
    /// A fence reports an error.
    pub fence_failed: u32,
    /// The state of a process cannot be determined.
    pub state_unknown: u32,
    /// A reservation command fails without executing.
    pub command_failed: u32,
    /// A reservation command ends in doubt.
    pub command_in_doubt: u32,
}

impl Rates {
    /// No faults.
    pub const NONE: Rates = Rates {
        stall: 0,
        slow_read: 0,
        slow_write: 0,
        slow_flush: 0,
        slow_node: 0,
        late_completion: 0,
        read_failed: 0,
        read_scattered: 0,
        read_corrupted: 0,
        write_in_doubt: 0,
        flush_in_doubt: 0,
        compare_in_doubt: 0,
        compare_failed: 0,
        compare_unflushed: 0,
        doubled: 0,
        fence_failed: 0,
        state_unknown: 0,
        command_failed: 0,
        command_in_doubt: 0,
    };

    /// Draws the rates of one run: each fault is absent, rare or common.
    pub fn draw(rng: &SeededRng) -> Rates {
        let one = |common: u32| match rng.below(4) {
            0 | 1 => 0,
            2 => common / 10,
            _ => common,
        };
        Rates {
            stall: one(400),
            late_completion: one(300),
            read_failed: one(2_000),
            read_scattered: one(200_000),
            // Corrupted reads have a mode of their own.
            read_corrupted: 0,
            // Each of these makes a host self-fence, so a few per run suffice.
            write_in_doubt: one(120),
            flush_in_doubt: one(200),
            compare_in_doubt: one(10_000),
            compare_failed: one(5_000),
            doubled: one(20_000),
            fence_failed: one(200_000),
            state_unknown: one(200_000),
            compare_unflushed: one(150),
            ..Rates::NONE
        }
    }

    /// Adds slow reads, writes and flushes, at rates that scale with `max`.
    pub fn with_slow_requests(self, rng: &SeededRng, max: u32) -> Rates {
        let one = || *rng.pick(&[0, max / 8, max, max]);
        Rates {
            slow_read: one() / 4,
            slow_write: one(),
            slow_flush: 3 * one(),
            slow_node: 4 * one(),
            ..self
        }
    }
}

/// When a request in doubt actually executes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Execution {
    /// Never.
    Never,
    /// Long before the error is reported.
    Early,
    /// After the error is reported.
    Late,
}

impl Execution {
    /// Draws one uniformly.
    pub fn draw(rng: &SeededRng) -> Execution {
        match rng.below(3) {
            0 => Execution::Never,
            1 => Execution::Early,
            _ => Execution::Late,
        }
    }
}

/// The fault, if any, that a request suffers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// Executes and completes normally.
    Usual,
    /// Executes twice.
    Doubled,
    /// Executes, and completes much later.
    LateCompletion,
    /// Completes with an "in doubt" error.
    InDoubt(Execution),
    /// Fails without executing.
    Failed,
    /// Executes, and reports that it is not durable.
    Unflushed,
}

/// The kind of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Request {
    /// A read.
    Read,
    /// A plain write.
    Write,
    /// A compare-and-write.
    Compare,
    /// A flush.
    Flush,
    /// An unmap.
    Unmap,
}

impl Request {
    /// Its name in the trace.
    pub fn name(self) -> &'static str {
        match self {
            Request::Read => "read",
            Request::Write => "write",
            Request::Compare => "compare",
            Request::Flush => "flush",
            Request::Unmap => "unmap",
        }
    }

    /// Whether the request can modify the LUN.
    pub fn changes(self) -> bool {
        matches!(self, Request::Write | Request::Compare | Request::Unmap)
    }

    /// Draws the fate of a request of this kind.
    pub fn fate(self, rates: &Rates, rng: &SeededRng) -> Fate {
        let (in_doubt, failed, doubled) = match self {
            Request::Read => (0, rates.read_failed, 0),
            Request::Write | Request::Unmap => (rates.write_in_doubt, 0, rates.doubled),
            Request::Compare => (rates.compare_in_doubt, rates.compare_failed, rates.doubled),
            Request::Flush => (rates.flush_in_doubt, 0, 0),
        };
        if self == Request::Compare && rng.hits(rates.compare_unflushed) {
            Fate::Unflushed
        } else if rng.hits(in_doubt) {
            Fate::InDoubt(Execution::draw(rng))
        } else if rng.hits(failed) {
            Fate::Failed
        } else if rng.hits(doubled) {
            Fate::Doubled
        } else if rng.hits(rates.late_completion) {
            Fate::LateCompletion
        } else {
            Fate::Usual
        }
    }
}
