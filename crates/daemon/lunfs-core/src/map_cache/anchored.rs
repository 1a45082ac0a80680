//! The whole map of an anchored disk, and the path of its direct requests (R49).
//!
//! Invariant: the map only grows, and no part of it ever changes.

use std::ops::Range;
use std::sync::Arc;

use super::{CachedIo, FileIo, MapCache, Route, Segment, State, are_aligned};
use crate::env::Instant;

/// Bytes of the disk that are contiguous on the LUN, up to the start of the next run.
#[derive(Clone, Copy, Debug)]
struct Run {
    /// Its offset in the disk.
    start: u64,
    /// Its offset on the LUN.
    at: u64,
}

/// Where a range of a disk lies on the LUN. It has no holes.
#[derive(Debug, Default)]
pub(crate) struct AnchoredMap {
    runs: Vec<Run>,
    end: u64,
}

impl AnchoredMap {
    /// The map of no bytes, at this offset of the disk.
    pub fn empty_at(end: u64) -> AnchoredMap {
        AnchoredMap { runs: Vec::new(), end }
    }

    /// The offset of the disk up to which it reaches.
    pub fn end(&self) -> u64 {
        self.end
    }

    /// Adds bytes at its end, which lie at `at` on the LUN.
    pub fn push(&mut self, at: u64, len: u64) {
        if self.runs.last().is_none_or(|last| last.at + (self.end - last.start) != at) {
            self.runs.push(Run { start: self.end, at });
        }
        self.end += len;
    }

    /// `None`: the range ends beyond the map.
    fn locate(&self, range: &Range<u64>) -> Option<Vec<Segment>> {
        let first = self.runs.partition_point(|run| run.start <= range.start).saturating_sub(1);
        let (mut segments, mut next) = (Vec::new(), range.start);
        for (index, run) in self.runs.iter().enumerate().skip(first) {
            let end = self.runs.get(index + 1).map_or(self.end, |run| run.start).min(range.end);
            if end <= next {
                break;
            }
            segments.push(Segment { at: Some(run.at + (next - run.start)), len: end - next });
            next = end;
        }
        (next == range.end).then_some(segments)
    }
}

impl MapCache {
    /// Adds the map of an anchored disk from the end of the known part on.
    pub(crate) fn extend_anchored(&self, more: AnchoredMap) {
        let mut state = self.lock();
        let known = state.anchored.get_or_insert_default();
        assert_eq!(more.runs.first().map_or(more.end, |run| run.start), known.end, "it follows");
        known.runs.extend(more.runs);
        known.end = more.end;
    }

    /// The size up to which it has the map of an anchored disk.
    pub(crate) fn anchored_size(&self) -> u64 {
        self.lock().anchored.as_ref().map_or(0, AnchoredMap::end)
    }

    /// `None`: the range ends beyond that size.
    pub(crate) fn locate_anchored(&self, range: &Range<u64>) -> Option<Vec<Segment>> {
        self.lock().anchored.as_ref()?.locate(range)
    }

    pub(super) fn route_anchored(
        self: &Arc<Self>,
        state: &mut State,
        access: FileIo,
        now: Instant,
    ) -> Route {
        let until = if access.is_write { state.writes_until } else { state.reads_until };
        if now >= until {
            return Route::LookUp;
        }
        let segments = state.anchored.as_ref().and_then(|map| map.locate(&access.range));
        let Some(segments) = segments.filter(|all| are_aligned(all, state.unit)) else {
            return Route::Core;
        };
        state.list(&access, &segments);
        let cache = Arc::clone(self);
        Route::Cached(CachedIo { segments, until, access, logged: None, record: None, cache })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_split_where_the_lun_is_not_contiguous_and_ends_with_the_map() {
        let (cache, mut first) = (MapCache::default(), AnchoredMap::default());
        [(100, 10), (110, 10), (500, 2), (502, 3)]
            .into_iter()
            .for_each(|(at, len)| first.push(at, len));
        assert_eq!(first.runs.len(), 2);
        let mut growth = AnchoredMap::empty_at(first.end());
        growth.push(50, 5);
        [first, growth].into_iter().for_each(|map| cache.extend_anchored(map));
        let locate = |range| {
            let all = cache.locate_anchored(&range)?.into_iter();
            Some(Vec::from_iter(all.map(|Segment { at, len }| (at.unwrap(), len))))
        };
        assert_eq!(locate(5..15), Some(vec![(105, 10)]));
        assert_eq!(locate(19..30), Some(vec![(119, 1), (500, 5), (50, 5)]));
        assert_eq!(locate(20..21), Some(vec![(500, 1)]));
        assert_eq!([locate(29..31), locate(30..31), locate(40..41)], [None, None, None]);
    }
}
