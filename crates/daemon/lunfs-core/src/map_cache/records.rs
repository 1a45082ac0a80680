//! Lets a guest thread send the records of a flush log, and flush without the core (R51).
//!
//! A record counts as a write of the cache, so each recall and each registration waits for it.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use lunfs_format::BLOCK;

use super::{CachedIo, FileIo, MapCache, Segment};
use crate::env::Instant;
use crate::log_buffer::RecordFlush;

/// For this long after a flush, a record is sent beside its writes. Later ones wait for a flush.
const EAGER: Duration = Duration::from_millis(50);

impl MapCache {
    /// The next record that is due, in memory from `allocate`. It ends like any write.
    pub fn begin_record<B: AsMut<[u8]>>(
        self: &Arc<Self>,
        now: Instant,
        allocate: impl FnOnce(usize) -> B,
    ) -> Option<(CachedIo, B)> {
        let mut state = self.lock();
        let until = state.writes_until;
        let is_due = now < until && state.last_flush.is_some_and(|last| now < last + EAGER);
        let (record, bytes) = state.terms.log.as_ref().filter(|_| is_due)?.take_record(allocate)?;
        let runs = record.runs.iter();
        let segments =
            runs.map(|(at, len)| Segment { at: Some(at.offset()), len: len * BLOCK as u64 });
        let segments = segments.collect();
        let access = FileIo { range: 0..0, is_write: true };
        state.in_flight.push(access.clone());
        let record = Some(record);
        let cache = Arc::clone(self);
        Some((CachedIo { segments, until, access, logged: None, record, cache }, bytes))
    }

    /// Begins a client's flush that needs no commit. `None`: it is left to the core.
    pub fn begin_record_flush(&self, now: Instant) -> Option<RecordFlush> {
        let mut state = self.lock();
        state.last_flush = Some(now);
        state.terms.log.as_ref()?.begin_record_flush()
    }

    /// Whether a guest thread may flush the LUN for such a flush.
    pub fn may_flush_records(&self, now: Instant) -> bool {
        let state = self.lock();
        now < state.writes_until && state.terms.may_flush
    }

    /// The number of writes in flight that overlap a range.
    pub(crate) fn writes_to(&self, range: &Range<u64>) -> usize {
        self.lock().in_flight.iter().filter(|access| access.writes_to(range)).count()
    }
}
