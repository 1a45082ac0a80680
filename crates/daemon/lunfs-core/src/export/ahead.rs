//! Prepares the holes ahead of a client that fills its disk in sequence. The storage zeroes them,
//! and they are committed. The client's writes are then overwrites, which need no copy and no log.
//!
//! ```text
//!  start                 next        prepared
//!    |------ written ------|-- zeroes --|-- hole
//! ```
//!
//! What a stream does not reach stays allocated: a quarter of its length, and `LEAD_MAX` at most.
//! One that turns sparse is led no further once it spans half more than the client has written.

use std::ops::Range;

use super::BlockFile;
use crate::error::Result;
use crate::inode::map::EXTENT;

/// Streams that are followed at once.
const STREAMS: usize = 4;
/// A write this near continues a stream: guests reorder, and the core sees no cached writes.
const NEAR: u64 = 12 << 20;
/// Limits of the bytes that are prepared.
const LEAD_MIN: u64 = 8 << 20;
const LEAD_MAX: u64 = 256 << 20;
/// The percentage of the volume that must be free.
const RESERVE: u64 = 10;

#[derive(Clone, Copy, Default)]
struct Stream {
    start: u64,
    /// The `total` at its start.
    base: u64,
    next: u64,
    prepared: u64,
    written: u64,
}

/// The streams of one export.
#[derive(Default)]
pub(super) struct Streams {
    /// The most recent first.
    all: [Stream; STREAMS],
    /// The bytes that its clients have written, also through map caches.
    pub total: u64,
}

impl Streams {
    /// Notes a write. If its stream is led, returns the bytes to prepare now, which may be none.
    fn note(&mut self, write: &Range<u64>) -> Option<Range<u64>> {
        let found = self.all.iter().position(|it| it.next.abs_diff(write.start) <= NEAR);
        self.all[..=found.unwrap_or(STREAMS - 1)].rotate_right(1);
        let stream = &mut self.all[0];
        if found.is_none() {
            *stream = Stream {
                start: write.start,
                next: write.start,
                base: self.total,
                ..Stream::default()
            };
        }
        let advance = write.end.saturating_sub(stream.next);
        let own = advance.min(write.end - write.start);
        // Only where it is prepared may the gap have been written.
        let is_inside = write.start < stream.prepared;
        stream.written += if is_inside { advance } else { own };
        (stream.next, self.total) = (stream.next + advance, self.total + own);
        let (lead, from) = (LEAD_MAX.min(stream.written / 4), stream.prepared.max(stream.next));
        let is_dense = stream.next + lead - stream.start <= (self.total - stream.base) / 2 * 3;
        if is_dense && lead >= LEAD_MIN && from - stream.next < lead / 2 {
            stream.prepared = (stream.next + lead) / EXTENT * EXTENT;
            return Some(from..stream.prepared);
        }
        is_inside.then_some(0..0)
    }
}

impl BlockFile {
    /// Follows a write that has missed the map cache. The caller holds no guard.
    pub(super) async fn prepare_ahead(&self, write: &Range<u64>) {
        let is_on = self.volume.data.zeroes_ahead.get() && !self.refuses_writes();
        let Some(due) = is_on.then(|| self.streams.borrow_mut().note(write)).flatten() else {
            return;
        };
        // The other writes of the stream wait too. They would overtake, and be logged.
        let _preparing = self.preparing.lock().await;
        if !due.is_empty() {
            // An error that matters shows in the client's writes, or in its next flush.
            drop(Box::pin(self.prepare(due)).await);
        }
    }

    async fn prepare(&self, bytes: Range<u64>) -> Result<()> {
        let (space, extents) =
            (self.volume.store.space().await?, bytes.start.div_ceil(EXTENT)..bytes.end / EXTENT);
        if space.free > space.total * RESERVE / 100
            && self.volume.data.zero_holes(self.id, extents).await?
        {
            // R23: until this commit, writes to those blocks are logged.
            self.flush().await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// The MiB that are prepared for writes of one MiB.
    fn prepared(writes: impl Iterator<Item = u64>) -> Vec<(u64, u64)> {
        let mut streams = Streams::default();
        let all = writes.filter_map(|at| streams.note(&(at * MIB..(at + 1) * MIB)));
        all.filter(|it| !it.is_empty()).map(|it| (it.start / MIB, it.end / MIB)).collect()
    }

    #[test]
    fn a_stream_is_led_by_a_quarter_of_its_length_up_to_a_limit() {
        assert_eq!(prepared(0..31), []);
        assert_eq!(prepared(100..137), [(132, 140), (140, 145)]);
        let long = prepared(0..4000);
        assert!(long.windows(2).all(|pair| pair[0].1 == pair[1].0), "{long:?}");
        assert!(long.last().is_some_and(|(_, end)| (4120..=4256).contains(end)), "{long:?}");
    }

    #[test]
    fn rewriting_and_sparse_or_scattered_writes_are_no_streams() {
        assert_eq!(prepared((0..1000).map(|it| it % 8)), []);
        assert_eq!(prepared((0..300).step_by(10)), []);
        let thinning = prepared((0..100).chain((100..9000).step_by(4)));
        assert!(thinning.last().is_some_and(|(_, end)| *end < 180), "{thinning:?}");
        assert_eq!(prepared((0..1000).map(|it| it * 7919 % 100_003)), []);
        assert_eq!(prepared((0..32).flat_map(|it| [it, 500 + it, 9000 + 50 * it])).len(), 2);
    }
}
