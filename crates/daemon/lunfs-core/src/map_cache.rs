//! A cache of one file's map, from which another thread does direct I/O without calling the core.
//!
//! ```text
//!  core: load under shared guards --> open --> other thread: route, I/O, complete
//!                 ^                     |
//!                 +--- suspended <------+  recall: no I/O begins; wait for the I/O in flight
//! ```
//!
//! An open cache stands for the shared guards of its file and extents, and for an open lease gate.
//! It holds none of them. Instead, it is recalled by whatever they would have excluded (R19):
//!
//! | event | recalled | the map |
//! |---|---|---|
//! | a write guard of the file or its top; unmount | all I/O | dropped |
//! | a write-back for `fsync`, or one that frees blocks | all I/O | kept |
//! | an exclusive extent guard | writes to the extent | the extent is dropped |
//! | a copied write completes | nothing | the extent is dropped |
//! | the gate closes | no I/O begins; a registration waits for the writes | kept |
//!
//! While the file is *clean*, a flush of the LUN makes all its acknowledged changes durable, so the
//! other thread may send that too (R43). Each of these events ends that, as does a logged write.
//!
//! The cache of an anchored disk has its whole map instead, and depends only on the gate (R49).
//!
//! | file | contents |
//! |---|---|
//! | `anchored` | that map, and the path of its requests |
//! | `write` | the path of a write, and first writes |
//! | `records` | the records of a flush log |
//! | `region` | the cached runs |
//! | `pool` | the free blocks that first writes take |
//! | `recall` | the caches of a guard |
//!
//! The mutex is held only for lookups, never while guest memory is touched.

mod anchored;
pub(crate) mod pool;
mod recall;
mod records;
mod region;
#[cfg(test)]
mod tests;
mod write;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

pub(crate) use self::anchored::AnchoredMap;
use self::pool::Pool;
pub(crate) use self::recall::MapCaches;
pub use self::recall::Recall;
pub(crate) use self::region::KnownExtent;
use self::region::Region;
use self::write::LoggedWrite;
pub(crate) use self::write::{ExtentChange, WriteTerms};
use crate::budget::{Budget, Cache};
use crate::env::Instant;
use crate::log_buffer::{LogBuffer, SentRecord};
use crate::placement::{Layout, Streams};
use crate::sync::{Mutex, MutexGuard};
use crate::units::{REGION, extent_ranges};

/// After this time without a write, a write-back ends the writes from a cache.
const WRITER_IDLE: Duration = Duration::from_millis(300);
/// The change time of a file is committed this long after a client's flush.
pub(crate) const TIMES_DELAY: Duration = Duration::from_millis(100);

/// The regions of a file that may be loaded at once.
const LOADS: usize = 32;

/// A contiguous part of a direct I/O.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Segment {
    /// Byte offset on the LUN; `None` for a hole, which reads as zeroes.
    pub at: Option<u64>,
    /// Length in bytes.
    pub len: u64,
}

/// Appends a range, merging it with the last one if they are contiguous.
pub(crate) fn add_segment(segments: &mut Vec<Segment>, at: Option<u64>, len: u64) {
    match segments.last_mut() {
        _ if len == 0 => {}
        Some(last) if at == last.at.map(|at| at + last.len) => last.len += len,
        _ => segments.push(Segment { at, len }),
    }
}

/// Whether all offsets and lengths are multiples of `unit`.
pub(crate) fn are_aligned(segments: &[Segment], unit: u64) -> bool {
    let is_aligned = |bytes: u64| bytes.is_multiple_of(unit);
    segments.iter().all(|segment| is_aligned(segment.len) && segment.at.is_none_or(is_aligned))
}

/// Whether all segments end within a LUN of `size` bytes. A write to a corrupt address beyond it
/// would grow an image file; the copying path reports that address instead.
pub(crate) fn are_inside(segments: &[Segment], size: u64) -> bool {
    let is_inside = |at: u64, len| at.checked_add(len).is_some_and(|end| end <= size);
    segments.iter().all(|segment| segment.at.is_none_or(|at| is_inside(at, segment.len)))
}

/// The way of a request to an export.
#[derive(Debug)]
pub enum Route {
    /// Directly to the LUN.
    Cached(CachedIo),
    /// The same if `BlockFile::map_direct` permits it.
    LookUp,
    /// Through the core.
    Core,
}

/// A read or write, in flight or for which a cache is loaded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileIo {
    /// The bytes of the file.
    pub range: Range<u64>,
    /// Whether they are written.
    pub is_write: bool,
}

impl FileIo {
    fn writes_to(&self, range: &Range<u64>) -> bool {
        self.is_write && self.range.start < range.end && range.start < self.range.end
    }
}

/// The known parts of a file's map. `DataPath::load_cache` loads it, always for the same file.
#[derive(Debug, Default)]
pub struct MapCache {
    state: Mutex<State>,
    /// A lookup or a change holds `state` too.
    regions: Arc<Cache<u64, Region>>,
    pub(crate) pool: Pool,
    /// The core loads a region only with the one of these that its number selects.
    loads: [tokio::sync::Mutex<()>; LOADS],
    /// Notified when an I/O ends.
    ended: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The lease deadlines for reads and for writes; zero while they are suspended.
    reads_until: Instant,
    writes_until: Instant,
    /// The lease deadline for flushes. `None`: the file may not be clean.
    clean_until: Option<Instant>,
    /// The flushes before this time are followed by a commit of the file's times.
    times_due: Instant,
    /// When a client last flushed.
    last_flush: Option<Instant>,
    /// When the last write began, or was permitted.
    last_write: Instant,
    /// The logical block size of the LUN, and the size of the file.
    unit: u64,
    size: u64,
    /// Takes the place of the regions. No recall drops it.
    anchored: Option<AnchoredMap>,
    in_flight: Vec<FileIo>,
    terms: WriteTerms,
    /// Set while it has a loan, and so may log writes.
    layout: Option<Layout>,
    streams: Streams,
    /// By extent. They outlast the map, until the core has taken them (R45).
    changes: BTreeMap<u64, ExtentChange>,
    /// How many more extents may change, and below which number the core is asked for more.
    room: usize,
    room_low: usize,
    /// The start of a region that a stream is about to enter.
    wanted: Option<u64>,
    /// The last write was logged.
    is_logging: bool,
    /// `BlockFile::replenish` is about to run.
    is_replenishing: bool,
}

impl State {
    /// Makes recalls wait for a request (R19).
    fn list(&mut self, access: &FileIo, segments: &[Segment]) {
        let FileIo { range, is_write } = access;
        let len: u64 = segments.iter().map(|segment| segment.len).sum();
        assert_eq!(len, range.end - range.start, "the segments are those of the request");
        assert!(
            !is_write || segments.iter().all(|segment| segment.at.is_some()),
            "R10: each block of a write is allocated"
        );
        self.in_flight.push(access.clone());
    }

    fn suspend(&mut self) {
        self.reads_until = Instant(0);
        self.close_writes();
        self.clean_until = None;
    }

    fn close_writes(&mut self) {
        (self.writes_until, self.layout, self.is_logging) = (Instant(0), None, false);
    }
}

/// What a load permits.
pub(crate) struct Opening {
    pub until: Instant,
    pub unit: u64,
    pub size: u64,
    /// `None` leaves writes as they are.
    pub writes: Option<WriteOpening>,
}

pub(crate) struct WriteOpening {
    pub now: Instant,
    pub terms: WriteTerms,
    /// With a loan: where first writes go, and how many extents they may change.
    pub loan: Option<(Layout, usize)>,
}

/// A direct I/O that began from a cache. It is completed or dropped once the LUN has ended it, and
/// before a guest is acknowledged.
#[derive(Debug)]
pub struct CachedIo {
    /// The whole range, in order. Offsets and lengths are multiples of the logical block size.
    pub segments: Vec<Segment>,
    /// R1: nothing is submitted at this moment or later, and a later read is not delivered.
    pub until: Instant,
    access: FileIo,
    logged: Option<LoggedWrite>,
    /// Set if it writes a record instead of bytes of the file.
    record: Option<SentRecord>,
    cache: Arc<MapCache>,
}

impl Drop for CachedIo {
    fn drop(&mut self) {
        // Equivalent mutation (delete): the entry of a failed write then ends a moment later.
        self.logged = None;
        // R19: before the recall ends, after which the flush log may be closed.
        // Equivalent mutation (delete): only a second thread could see the order.
        self.record = None;
        let mut state = self.cache.lock();
        let index = state.in_flight.iter().position(|access| *access == self.access);
        state.in_flight.swap_remove(index.expect("it was listed when it began"));
        drop(state); // Equivalent mutation (delete): the mutex is only held longer.
        self.cache.ended.notify_waiters();
    }
}

impl MapCache {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no thread panics while it holds the cache")
    }

    /// Decides how a request begins, on any thread.
    pub fn route(self: &Arc<Self>, range: Range<u64>, is_write: bool, now: Instant) -> Route {
        if is_write { self.route_write(range, now, false) } else { self.route_read(range, now) }
    }

    /// The same for a request that has missed, right after its load.
    pub(crate) fn route_again(self: &Arc<Self>, access: &FileIo, now: Instant) -> Route {
        match access.is_write {
            true => self.route_write(access.range.clone(), now, true),
            false => self.route_read(access.range.clone(), now),
        }
    }

    fn route_read(self: &Arc<Self>, range: Range<u64>, now: Instant) -> Route {
        let mut state = self.lock();
        if state.anchored.is_some() {
            return self.route_anchored(&mut state, FileIo { range, is_write: false }, now);
        }
        let is_open = now < state.reads_until && range.end <= state.size;
        let segments = is_open.then(|| self.locate(&range, false)).flatten();
        let Some(segments) = segments.filter(|all| are_aligned(all, state.unit)) else {
            return Route::LookUp;
        };
        let until = state.reads_until;
        Route::Cached(self.list_read(&mut state, range, segments, until))
    }

    /// Begins a read or an overwrite. `None`: the caller must ask the core.
    pub fn begin(
        self: &Arc<Self>,
        range: Range<u64>,
        is_write: bool,
        now: Instant,
    ) -> Option<CachedIo> {
        match self.route(range, is_write, now) {
            Route::Cached(cached) => Some(cached),
            Route::LookUp | Route::Core => None,
        }
    }

    /// Begins a read that the core has looked up.
    pub(crate) fn begin_mapped_read(
        self: &Arc<Self>,
        range: Range<u64>,
        segments: Vec<Segment>,
        until: Instant,
    ) -> CachedIo {
        self.list_read(&mut self.lock(), range, segments, until)
    }

    fn list_read(
        self: &Arc<Self>,
        state: &mut State,
        range: Range<u64>,
        segments: Vec<Segment>,
        until: Instant,
    ) -> CachedIo {
        let access = FileIo { range, is_write: false };
        state.list(&access, &segments);
        CachedIo { segments, until, access, logged: None, record: None, cache: Arc::clone(self) }
    }

    /// The segments of a range, if all of it is cached.
    fn locate(&self, range: &Range<u64>, is_write: bool) -> Option<Vec<Segment>> {
        let mut segments = Vec::new();
        let is_known = extent_ranges(range.start, range.end - range.start).all(|part| {
            let locate = |region: &mut Region| region.locate(&part, is_write, &mut segments);
            self.regions.with(part.index / REGION, locate) == Some(true)
        });
        is_known.then_some(segments)
    }

    /// Whether a flush of the LUN that begins now is all that a client's flush needs.
    pub fn is_clean(&self, now: Instant) -> bool {
        self.lock().clean_until.is_some_and(|until| now < until)
    }

    /// Notes a client's flush. Returns whether `BlockFile::commit_times_later` must follow.
    pub fn note_flush(&self, now: Instant) -> bool {
        let mut state = self.lock();
        state.last_flush = Some(now);
        let is_first = now >= state.times_due;
        if is_first {
            state.times_due = now + TIMES_DELAY;
        }
        is_first
    }

    /// Follows a logged write. Returns whether `BlockFile::replenish` must run.
    pub fn begin_replenishing(&self) -> bool {
        let mut state = self.lock();
        let is_due = !state.is_replenishing
            && state.layout.is_some()
            && (state.room < state.room_low
                || state.wanted.is_some()
                || self.pool.is_low()
                || state.terms.log.as_ref().is_some_and(|log| log.is_flush_due()));
        state.is_replenishing |= is_due;
        is_due
    }

    /// Whether any I/O is in flight.
    pub fn is_in_use(&self) -> bool {
        !self.lock().in_flight.is_empty()
    }

    /// Drops the map, and all permissions. I/O in flight continues.
    pub fn clear(&self) {
        let mut state = self.lock();
        state.suspend();
        self.regions.clear();
    }
}

/// The core's side.
impl MapCache {
    /// Waits for other loads of a region. The requests of a stream all miss it at once, and only
    /// the first need read and decode the maps of all layers.
    pub(crate) async fn begin_load(&self, region: u64) -> tokio::sync::MutexGuard<'_, ()> {
        self.loads[region as usize % LOADS].lock().await
    }

    /// The start of a region that a stream is about to enter, and that is not cached.
    pub(crate) fn take_wanted(&self) -> Option<u64> {
        self.lock().wanted.take()
    }

    /// The extents of a range that are not cached, all of one region.
    pub(crate) fn missing(&self, extents: Range<u64>) -> Vec<u64> {
        let unknown =
            |region: &mut Region| extents.clone().filter(|index| !region.knows(*index)).collect();
        self.regions.with(extents.start / REGION, unknown).unwrap_or_else(|| extents.collect())
    }

    /// Caches extents of one region. It leaves out those that have changed since the core took
    /// their changes (R45).
    pub(crate) fn insert(&self, budget: &Budget, extents: Vec<KnownExtent>) {
        let (state, Some(first)) = (self.lock(), extents.first()) else { return };
        let number = first.index / REGION;
        assert!(extents.iter().all(|extent| extent.index / REGION == number), "one region");
        self.regions.put(budget, number, |old| {
            let mut region = old.unwrap_or_default();
            let current =
                extents.into_iter().filter(|extent| !state.changes.contains_key(&extent.index));
            current.for_each(|extent| region.insert(extent));
            let bytes = region.bytes();
            (region, bytes)
        });
    }

    pub(crate) fn open(&self, Opening { until, unit, size, writes }: Opening) {
        let mut state = self.lock();
        (state.reads_until, state.unit, state.size) = (until, unit, size);
        state.clean_until = state.clean_until.map(|_| until);
        if let Some(WriteOpening { now, terms, loan }) = writes {
            assert!(
                loan.is_none() || (terms.may_log && terms.log.is_some()),
                "R23: each first write can get an entry"
            );
            (state.writes_until, state.last_write, state.terms) = (until, now, terms);
            state.layout = loan.map(|(layout, _)| layout);
            state.room = loan.map_or(0, |(_, room)| room);
            state.room_low = state.room / 2;
        }
    }

    /// Forgets the lent blocks. Its changes were taken, or are discarded with the file's data.
    pub(crate) fn end_loan(&self) {
        let mut state = self.lock();
        state.close_writes();
        state.changes.clear();
        self.pool.take_all();
    }

    /// Follows `BlockFile::replenish`, or a request for it that was dropped.
    pub fn end_replenishing(&self) {
        self.lock().is_replenishing = false;
    }

    /// Has no effect while the file's log has entries, which only a flush through the core drops
    /// (R24). A write that gets one later takes the mark away when it completes.
    pub(crate) fn set_clean(&self, until: Instant, log: &LogBuffer) {
        let mut state = self.lock();
        let is_clean = log.unflushed().is_empty();
        assert!(
            !is_clean || state.changes.values().all(|change| change.written == 0),
            "R45: an entry outlasts its queued change"
        );
        state.clean_until = is_clean.then_some(until);
    }

    pub(crate) fn changed_extents(&self) -> Vec<u64> {
        self.lock().changes.keys().copied().collect()
    }

    pub(crate) fn changed_count(&self) -> usize {
        self.lock().changes.len()
    }

    /// The blocks that its changes allocate.
    pub(crate) fn growth(&self) -> u64 {
        self.lock().changes.values().flat_map(|change| &change.runs).map(|run| run.len).sum()
    }

    pub(crate) fn take_change(&self, index: u64) -> Option<ExtentChange> {
        self.lock().changes.remove(&index)
    }

    /// Accepts no more writes if there has been none for a while. Returns whether any may complete,
    /// or has left a change.
    fn close_if_idle(&self, now: Instant) -> bool {
        let mut state = self.lock();
        if now >= state.last_write + WRITER_IDLE {
            state.close_writes();
        }
        state.writes_until != Instant(0)
            || state.in_flight.iter().any(|access| access.is_write)
            || !state.changes.is_empty()
    }

    /// Waits until no I/O in flight satisfies the predicate.
    pub(crate) async fn drain(&self, is_awaited: impl Fn(&FileIo) -> bool) {
        loop {
            let ended = self.ended.notified();
            if !self.lock().in_flight.iter().any(&is_awaited) {
                return;
            }
            ended.await;
        }
    }

    fn forget(&self, index: u64) {
        // An I/O that has found the old runs is listed before this returns.
        let mut state = self.lock();
        state.clean_until = None;
        self.regions.with(index / REGION, |region| region.forget(index));
    }
}
