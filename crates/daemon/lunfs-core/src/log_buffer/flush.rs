//! Drops the entries that a flush covers (R24).
//!
//! The header drops all entries before the oldest one in flight. Those that have overtaken it are
//! withdrawn one by one. They must not stay: the LUN may execute overlapping changes in another
//! order than that of their entries, so a replay could change what a client has flushed.

use super::{LogBuffer, Records, State};

/// A flush in progress. It covers the changes that had ended when it began.
#[derive(Clone, Copy, Debug)]
pub struct Flush {
    /// No change before this sequence number was in flight.
    pub(crate) upto: u64,
    /// How many overtakers the log had ever had.
    overtakers: u64,
}

/// An entry that was published while an older one was in flight.
struct Overtaker {
    /// How many were published before it.
    number: u64,
    sequence: u64,
    descriptor_at: u64,
}

/// The overtakers that the next daemon would replay.
#[derive(Default)]
pub(super) struct Overtakers {
    published: Vec<Overtaker>,
    count: u64,
}

impl Overtakers {
    pub fn add(&mut self, sequence: u64, descriptor_at: u64) {
        self.published.push(Overtaker { number: self.count, sequence, descriptor_at });
        self.count += 1;
    }

    /// Forgets the entries before `sequence`, whose descriptors may be reused.
    pub fn forget_before(&mut self, sequence: u64) {
        // Equivalent mutation (>= with >): no older entry is in flight, so the header drops it.
        self.published.retain(|entry| entry.sequence >= sequence);
    }
}

impl State {
    fn drop_before(&mut self, sequence: u64) {
        assert!(sequence <= self.next, "no later entry counts as durable");
        // Equivalent mutation (> with >=): nothing changes then.
        if sequence > self.durable {
            self.durable = sequence;
            self.chunks.retain(|_, last| *last >= sequence);
            self.overtakers.forget_before(sequence);
        }
    }
}

impl LogBuffer {
    /// Precedes a flush of the file.
    pub(crate) fn start_flush(&self) -> Flush {
        let state = self.lock();
        Flush { upto: state.ended_before(), overtakers: state.overtakers.count }
    }

    /// Extends a flush that has ended over the entries for which its commit has waited.
    pub(crate) fn extend_flush(&self, flush: Flush) -> Flush {
        let retired = self.lock().records.as_ref().map_or(0, Records::retired);
        Flush { upto: flush.upto.max(retired), ..flush }
    }

    /// Follows the flush, once the header no longer counts the entries before `flush.upto`.
    pub(crate) fn drop_flushed(&self, flush: Flush) {
        let state = &mut *self.lock();
        assert!(flush.upto <= state.ended_before(), "R24: a flush covers no change in flight");
        state.drop_before(flush.upto);
        let is_covered = |entry: &mut Overtaker| entry.number < flush.overtakers;
        let mut covered = Vec::from_iter(state.overtakers.published.extract_if(.., is_covered));
        // Oldest first: a crash in between must not leave an entry without the later ones, whose
        // data its replay would overwrite.
        covered.sort_unstable_by_key(|entry| entry.sequence);
        for Overtaker { sequence, descriptor_at, .. } in covered {
            assert!(sequence >= state.durable, "R46: its descriptor has not been reused");
            let segments = state.segments.as_ref().expect("a log with entries has its file");
            segments.file.publish(descriptor_at, 0);
        }
    }

    /// Disarms the log and drops all its entries, also those in flight.
    pub(crate) fn drop_all(&self) {
        let next = self.disarm();
        self.lock().drop_before(next);
    }
}
