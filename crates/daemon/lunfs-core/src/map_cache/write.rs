//! Decides the path of a write that begins in a map cache, and gives a first write its blocks.
//!
//! | the blocks of the write | path |
//! |---|---|
//! | are committed, and not in the redo log | straight to the LUN |
//! | have data otherwise | the same, with an entry in the redo log |
//! | have none, and are written whole | the same, to blocks of the file or from the pool |
//! | need a read first, or make their extent move | through the core |
//!
//! Invariants:
//! - R10: new blocks are allocated when the write begins, and valid only when it has completed.
//! - R45: either step is queued for the core, under the mutex and before any acknowledgement.

use std::ops::Range;
use std::sync::Arc;

use lunfs_format::{MapRun, ranges_of};

use super::region::{OwnBlocks, Region};
use super::{CachedIo, FileIo, MapCache, Route, State, are_aligned};
use crate::env::Instant;
use crate::log_buffer::layout::EntryKind;
use crate::log_buffer::{Entry, LogBuffer, SentRecord, Space};
use crate::placement::{Layout, Placement};
use crate::units::{EXTENT, ExtentRange, REGION, block_range, extent_ranges};

/// What the owner of a cache permits.
#[derive(Clone, Debug, Default)]
pub(crate) struct WriteTerms {
    /// Writes outside these bytes go through the core.
    pub range: Range<u64>,
    /// The file's redo log. What it names is not overwritten without an entry.
    pub log: Option<Arc<LogBuffer>>,
    /// Writes may add entries to that log, and change the map.
    pub may_log: bool,
    /// A flush of the LUN counts without the core (R43).
    pub may_flush: bool,
}

/// What the writes of a cache have changed in an extent, unknown to the core.
#[derive(Debug, Default)]
pub(crate) struct ExtentChange {
    /// Runs from the pool.
    pub runs: Vec<MapRun>,
    /// The blocks that have been written.
    pub written: u64,
}

/// The part of a write that needs an entry.
#[derive(Debug)]
pub(super) struct LoggedWrite {
    log: Arc<LogBuffer>,
    entry: Option<Entry>,
    /// Some of its blocks had no data.
    is_first: bool,
}

/// Why a write cannot begin in the cache.
enum Obstacle {
    /// A load may remove it.
    Unknown,
    Permanent,
}

/// The start of the next region, if a write of a stream covers the start of its own.
fn region_ahead(write: &Range<u64>, size: u64) -> Option<u64> {
    let entered = write.start.next_multiple_of(REGION * EXTENT);
    let next = entered + REGION * EXTENT;
    (entered < write.end && next < size).then_some(next)
}

impl MapCache {
    /// With `is_loaded`, the core has just brought the cache up to date for this write.
    pub(super) fn route_write(
        self: &Arc<Self>,
        range: Range<u64>,
        now: Instant,
        is_loaded: bool,
    ) -> Route {
        let mut state = self.lock();
        if state.anchored.is_some() {
            return self.route_anchored(&mut state, FileIo { range, is_write: true }, now);
        }
        if !is_loaded {
            state.streams.note(range.clone());
        }
        let logged = match self.prepare_write(&mut state, &range, now, is_loaded) {
            Ok(logged) => logged,
            Err(Obstacle::Unknown) => return Route::LookUp,
            Err(Obstacle::Permanent) => return Route::Core,
        };
        // An eviction does not wait for the mutex.
        let Some(segments) = self.locate(&range, true) else { return Route::LookUp };
        if !are_aligned(&segments, state.unit) {
            return Route::Core;
        }
        (state.last_write, state.is_logging) = (now, logged.is_some());
        let (access, until) = (FileIo { range, is_write: true }, state.writes_until);
        state.list(&access, &segments);
        let cache = Arc::clone(self);
        Route::Cached(CachedIo { segments, until, access, logged, record: None, cache })
    }

    fn prepare_write(
        &self,
        state: &mut State,
        range: &Range<u64>,
        now: Instant,
        is_loaded: bool,
    ) -> Result<Option<LoggedWrite>, Obstacle> {
        let (at, len) = (range.start, range.end - range.start);
        if now >= state.writes_until {
            return Err(Obstacle::Unknown);
        }
        if at < state.terms.range.start || range.end > state.terms.range.end.min(state.size) {
            return Err(Obstacle::Permanent);
        }
        let (mut is_first, mut is_committed) = (false, true);
        for part in extent_ranges(at, len) {
            let own = self.own_blocks(part.index)?;
            if part.touched_blocks() & !part.whole_blocks() & !own.valid != 0 {
                return Err(Obstacle::Permanent);
            }
            is_first |= part.touched_blocks() & !own.valid != 0;
            is_committed &= own.is_committed;
        }
        let log = state.terms.log.as_ref();
        if !is_first && log.is_none_or(|log| log.is_range_durable(at, len)) {
            match (is_committed, is_loaded) {
                (true, _) => return Ok(None),
                // A flush has probably committed them since their load.
                (false, false) => return Err(Obstacle::Unknown),
                (false, true) => {}
            }
        }
        let (layout, log) = state.layout.zip(log.cloned()).ok_or(Obstacle::Unknown)?;
        if is_first {
            let is_stream = state.streams.length_before(range) >= EXTENT;
            for part in extent_ranges(at, len) {
                self.allocate(state, &Layout { is_stream, ..layout }, &part)?;
            }
            if is_stream {
                state.wanted = region_ahead(range, state.size).or(state.wanted);
            }
        }
        Ok(Some(LoggedWrite { log, entry: None, is_first }))
    }

    fn own_blocks(&self, index: u64) -> Result<OwnBlocks, Obstacle> {
        self.regions
            .with(index / REGION, |region| region.own_blocks(index))
            .flatten()
            .ok_or(Obstacle::Unknown)
    }

    /// Gives space to the blocks of a part that have none. They keep it if the write never begins.
    fn allocate(
        &self,
        state: &mut State,
        layout: &Layout,
        part: &ExtentRange,
    ) -> Result<(), Obstacle> {
        let index = part.index;
        if !state.changes.contains_key(&index) {
            state.room = state.room.checked_sub(1).ok_or(Obstacle::Unknown)?;
        }
        if part.touched_blocks() & !self.own_blocks(index)?.allocated == 0 {
            return Ok(());
        }
        let top = self
            .regions
            .with(index / REGION, |region| region.top(index))
            .ok_or(Obstacle::Unknown)?;
        let missing = match layout.place(index, &top, &block_range(part.from, part.to)) {
            Placement::Add(missing) => missing,
            Placement::Replace(64) if top.runs.is_empty() => u64::MAX,
            Placement::Replace(_) => return Err(Obstacle::Permanent),
        };
        for gap in ranges_of(missing) {
            let len = gap.end - gap.start;
            let start = self.pool.take(len).ok_or(Obstacle::Unknown)?;
            let run = MapRun { first: gap.start, len, start };
            state.changes.entry(index).or_default().runs.push(run);
            self.change_extent(index, |region| region.add_space(index, run));
        }
        Ok(())
    }

    /// Changes an extent if it is cached. The caller holds the mutex.
    fn change_extent(&self, index: u64, change: impl FnOnce(&mut Region)) {
        self.regions.change(index / REGION, |region| {
            if region.knows(index) {
                change(region);
            }
            region.bytes()
        });
    }

    /// Memory in the redo log for the next write, if the last one was logged.
    pub fn reserve_ahead(&self, len: u64) -> Option<Space> {
        self.log_in_use()?.reserve(len).ok()?
    }

    /// Lets the redo log grow while the LUN executes a logged write, and not before the next one.
    pub fn grow_log_ahead(&self) {
        self.log_in_use().inspect(|log| log.grow_ahead());
    }

    fn log_in_use(&self) -> Option<Arc<LogBuffer>> {
        let state = self.lock();
        state.terms.log.clone().filter(|_| state.is_logging)
    }

    /// Whether a recent write continues a stream that has filled an extent.
    pub(crate) fn is_stream(&self, write: &Range<u64>) -> bool {
        self.lock().streams.length_before(write) >= EXTENT
    }
}

impl CachedIo {
    /// Whether it is a write that must get an entry before it is submitted.
    pub fn needs_entry(&self) -> bool {
        self.logged.as_ref().is_some_and(|logged| logged.entry.is_none())
    }

    /// Memory in the log for the data of such a write. `None`: the core must execute it, which
    /// waits for room or reports why there is none.
    pub fn reserve(&self) -> Option<Space> {
        let Range { start, end } = self.access.range;
        self.logged.as_ref()?.log.reserve(end - start).ok()?
    }

    /// Begins the entry, whose data is in `space`. `false`: the core must execute the write.
    pub fn begin_entry(&mut self, space: &mut Space) -> bool {
        let (Range { start, end }, Some(logged)) = (self.access.range.clone(), &mut self.logged)
        else {
            return false;
        };
        assert!(logged.entry.is_none(), "a write has one entry");
        logged.entry = space.begin(EntryKind::Write, start, end - start);
        // This write is one of them.
        let has_rival = || self.cache.writes_to(&(start..end)) > 1;
        logged.entry.as_ref().inspect(|entry| entry.check_rivals(has_rival)).is_some()
    }

    /// Both steps, for data that lies elsewhere.
    pub(crate) fn log_copy(&mut self, data: &[u8]) -> bool {
        self.reserve().is_some_and(|mut space| {
            space.fill(data);
            self.begin_entry(&mut space)
        })
    }

    /// Ends I/O that the LUN has completed. `false`: it must be repeated through the core.
    #[must_use]
    pub(crate) fn complete(mut self) -> bool {
        self.record.take().into_iter().for_each(SentRecord::complete);
        let Some(LoggedWrite { entry, is_first, .. }) = self.logged.take() else { return true };
        let entry = entry.expect("R23: a logged write has its entry");
        let Range { start, end } = self.access.range;
        let cache = &self.cache;
        let mut state = cache.lock();
        state.clean_until = None;
        for part in extent_ranges(start, end - start).filter(|_| is_first) {
            let (index, written) = (part.index, part.touched_blocks());
            state.changes.entry(index).or_default().written |= written;
            cache.change_extent(index, |region| region.set_valid(index, written));
        }
        drop(state); // Equivalent mutation (delete): the mutex is only held longer.
        // R24: after the change is queued. A flush that covers the entry must commit that change,
        // or a crash would leave neither.
        entry.publish()
    }
}
