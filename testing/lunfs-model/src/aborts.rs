//! Aborts that take time or do not happen, and the wait for late writes (R16). `reservations` and
//! `intents` share this.
//!
//! A preemption removes the key first. Other hosts miss the key from then on, while the writes that
//! it admitted may still land. The answer comes later, or is lost.
//!
//! There is no clock. The bound on late writes may pass at any time at which no write is left that
//! is subject to it and was in the array when the wait began. A lease is shorter than the bound, so
//! it proves nothing about those writes.

use lunfs_core::env::Instant;
use lunfs_core::reservation::{Finding, Writes};

/// What a preemption does about the writes that the array has admitted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Aborts {
    /// It ends them in the same step. This keeps the cases about other rules small.
    #[default]
    Instant,
    /// It waits for them without bound, and later commands wait behind it: Linux's NVMe target.
    Awaited,
    /// It waits for them, or gives up with an error; they are subject to the bound: SPDK.
    GivenUp,
    /// It succeeds at once; they are subject to the bound: LIO.
    Never,
}

/// A part of the wait for late writes that a case can take out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// The next three together. Without them, a key that has vanished counts after one lease, and
    /// every preemption that succeeds is proof.
    Whole,
    /// Without proof, the bound passes first.
    Bound,
    /// After the bound, a command waits behind the running aborts.
    AwaitAborts,
    /// A preemption is proof only on an array that awaits its abort.
    Assurance,
    /// The wait begins anew when the key is listed, or its host has written.
    Restart,
}

/// A kind of array, and the part of the wait that is taken out.
#[derive(Clone, Copy)]
pub(crate) struct Waiting {
    pub aborts: Aborts,
    pub without: Option<Wait>,
}

/// A write in the array.
#[derive(Clone, Copy)]
pub(crate) struct Held {
    /// A preemption has begun to abort it.
    pub is_aborting: bool,
    /// The array held it while there was no reservation.
    pub is_unreserved: bool,
}

/// The core's `Writes` without the times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[repr(u8)]
pub(crate) enum Known {
    #[default]
    InUse,
    /// With a bit for each write that has been in the array since the wait began.
    Missing(u8),
    Drained,
}

impl Aborts {
    /// Whether a successful preemption has waited for the writes.
    pub(crate) fn are_awaited(self) -> bool {
        self != Aborts::Never
    }
}

impl Known {
    /// Drops the writes that are not `in_array` any more.
    pub fn retain(&mut self, in_array: u8) {
        if let Known::Missing(earlier) = self {
            *earlier &= in_array;
        }
    }
}

impl Waiting {
    fn has(self, part: Wait) -> bool {
        self.without != Some(part)
    }

    /// What a successful preemption proves.
    pub fn proof(self) -> Finding {
        let is_believed = !self.has(Wait::Assurance) || !self.has(Wait::Whole);
        if self.aborts.are_awaited() || is_believed { Finding::Ended } else { Finding::Removed }
    }

    /// Applies a finding that is newer than all that is known. A wait that it begins covers the
    /// writes that are `in_array`.
    pub fn learn(self, known: &mut Known, finding: Finding, in_array: u8) {
        if finding == Finding::Used && !self.has(Wait::Restart) {
            return;
        }
        let [earlier, now] = [0, 1].map(Instant);
        let before = match known {
            Known::InUse => Writes::InUse(earlier),
            Known::Missing(_) => Writes::Missing(earlier),
            Known::Drained => Writes::Drained(earlier),
        };
        *known = match before.after(finding, now, now) {
            after if after == before => *known,
            Writes::InUse(_) => Known::InUse,
            Writes::Missing(_) => Known::Missing(in_array),
            Writes::Drained(_) => Known::Drained,
        };
    }

    /// Whether the bound cannot pass before this earlier write has ended.
    pub fn outlasts(self, write: Held) -> bool {
        let is_bounded = match self.aborts {
            _ if !self.has(Wait::Whole) => write.is_unreserved,
            Aborts::Instant => write.is_unreserved,
            Aborts::Awaited => !write.is_aborting,
            Aborts::GivenUp | Aborts::Never => true,
        };
        is_bounded && self.has(Wait::Bound)
    }

    /// Whether the wait cannot end while any abort runs.
    pub fn awaits_aborts(self) -> bool {
        self.aborts == Aborts::Awaited && self.has(Wait::AwaitAborts) && self.has(Wait::Whole)
    }
}
