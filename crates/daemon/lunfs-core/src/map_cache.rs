//! A cache of one file's map, from which another thread does direct I/O without calling the core.
//!
//! ```text
//!  core: load under shared guards --> open --> other thread: begin, I/O, drop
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
//! other thread may send that too (R43). Each of these events ends that.
//!
//! The mutex is held only for lookups, never while guest memory is touched.

use std::cell::RefCell;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use tokio::sync::Notify;

use crate::budget::{Budget, Cache};
use crate::env::Instant;

/// Bytes of the file whose runs are kept and evicted together. A multiple of an extent.
const REGION: u64 = 16 << 20;
/// After this many declined lookups in a row, only one unknown write in `LOOKUP_INTERVAL` is looked
/// up. That spares a client that fills its disk one of two lookups. An overwrite among them may be
/// logged, which is merely slower.
const STREAK_MIN: u32 = 8;
/// Odd, so that a sequential overwrite gets a lookup at the start of a chunk that is not logged.
const LOOKUP_INTERVAL: u32 = 7;
/// After this time without a write, a write-back ends the writes from a cache.
const WRITER_IDLE: Duration = Duration::from_millis(300);
/// The change time of a file is committed this long after a client's flush.
pub(crate) const TIMES_DELAY: Duration = Duration::from_millis(100);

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
    segments.iter().all(|it| it.len.is_multiple_of(unit) && it.at.unwrap_or(0).is_multiple_of(unit))
}

/// Whether all segments end within a LUN of `size` bytes. A write to a corrupt address beyond it
/// would grow an image file; the copying path reports that address instead.
pub(crate) fn are_inside(segments: &[Segment], size: u64) -> bool {
    let is_inside = |at: u64, len| at.checked_add(len).is_some_and(|end| end <= size);
    segments.iter().all(|it| it.at.is_none_or(|at| is_inside(at, it.len)))
}

/// A cached part of one extent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Run {
    pub segment: Segment,
    pub is_writable: bool,
}

/// A run as it is stored, in 16 bytes.
#[derive(Clone, Copy, Debug)]
struct Packed {
    /// Offsets in its region.
    from: u32,
    to: u32,
    /// 0 for a hole; otherwise one more than the offset on the LUN, doubled, plus 1 if writable.
    place: u64,
}

impl Packed {
    fn of(Run { segment, is_writable }: Run, from: u64) -> Packed {
        let [from, to] = [from, from + segment.len].map(|it| it as u32);
        Packed {
            from,
            to,
            place: segment.at.map_or(0, |at| (at + 1) << 1 | u64::from(is_writable)),
        }
    }
}

/// The indices of the runs of a region that begin in an extent.
fn within(runs: &[Packed], extent: &Range<u64>) -> Range<usize> {
    let index = |at| runs.partition_point(|run| u64::from(run.from) < at);
    let from = extent.start % REGION;
    index(from)..index(from + extent.end - extent.start)
}

/// The way of a request to an export.
#[derive(Debug)]
pub enum Route {
    /// Directly to the LUN.
    Cached(CachedIo),
    /// The same if `BlockFile::map_direct` permits it.
    LookUp,
    /// A write goes through the core and the redo log.
    Logged,
}

/// A read or an overwrite that a map cache could have served.
#[derive(Clone, Debug)]
pub struct CacheMiss {
    /// The bytes of the file.
    pub range: Range<u64>,
    /// Whether they were overwritten.
    pub is_write: bool,
}

/// The known parts of a file's map. `DataPath::load_cache` loads it, always for the same file.
#[derive(Debug, Default)]
pub struct MapCache {
    state: Mutex<State>,
    /// By region, in order. A lookup holds `state` too.
    runs: Arc<Cache<u64, Vec<Packed>>>,
    /// Notified when an I/O ends.
    ended: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The lease deadlines for reads and for writes; zero while they are suspended.
    until: [Instant; 2],
    /// The lease deadline for flushes. `None`: the file may not be clean.
    clean_until: Option<Instant>,
    /// The flushes before this time are followed by a commit of the file's times.
    times_due: Instant,
    /// When the last write began, or was permitted.
    last_write: Instant,
    /// The logical block size of the LUN.
    unit: u64,
    /// The lookups of writes that were declined since the last flush or successful one.
    streak: u32,
    /// The writes of unknown ranges during streaks.
    unknown: u32,
    /// The bytes of the writes that began here since `take_written`.
    written: u64,
    /// The file range of each I/O in flight, and whether it writes.
    in_flight: Vec<(Range<u64>, bool)>,
}

impl State {
    /// The route of a request whose range is not in the map, or not as writable.
    fn route_unknown(&mut self, is_write: bool) -> Route {
        if !is_write || self.streak < STREAK_MIN {
            return Route::LookUp;
        }
        self.unknown = self.unknown.wrapping_add(1);
        if self.unknown.is_multiple_of(LOOKUP_INTERVAL) { Route::LookUp } else { Route::Logged }
    }
}

/// A direct I/O that began from a cache. It is dropped once the LUN has completed it, and before a
/// guest is acknowledged.
#[derive(Debug)]
pub struct CachedIo {
    /// The whole range, in order. Offsets and lengths are multiples of the logical block size.
    pub segments: Vec<Segment>,
    /// R1: nothing is submitted at this moment or later, and a later read is not delivered.
    pub until: Instant,
    access: (Range<u64>, bool),
    cache: Arc<MapCache>,
}

impl Drop for CachedIo {
    fn drop(&mut self) {
        let mut state = self.cache.lock();
        let index = state.in_flight.iter().position(|access| *access == self.access);
        state.in_flight.swap_remove(index.expect("`begin` has listed it"));
        drop(state);
        self.cache.ended.notify_waiters();
    }
}

impl MapCache {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no thread panics while it holds the cache")
    }

    /// Decides how a request begins, on any thread.
    pub fn route(self: &Arc<Self>, range: Range<u64>, is_write: bool, now: Instant) -> Route {
        let mut state = self.lock();
        let Some(segments) = self.lookup(&range, is_write) else {
            return state.route_unknown(is_write);
        };
        let until = state.until[usize::from(is_write)];
        if now >= until || !are_aligned(&segments, state.unit) {
            return Route::LookUp;
        }
        if is_write {
            (state.written, state.last_write) = (state.written + range.end - range.start, now);
        }
        state.in_flight.push((range.clone(), is_write));
        let cache = Arc::clone(self);
        Route::Cached(CachedIo { segments, until, access: (range, is_write), cache })
    }

    /// Begins a read that the core has looked up.
    pub(crate) fn begin_mapped_read(
        self: &Arc<Self>,
        range: Range<u64>,
        segments: Vec<Segment>,
        until: Instant,
    ) -> CachedIo {
        self.lock().in_flight.push((range.clone(), false));
        CachedIo { segments, until, access: (range, false), cache: Arc::clone(self) }
    }

    /// Whether a flush of the LUN that begins now is all that a client's flush needs.
    pub fn is_clean(&self, now: Instant) -> bool {
        self.lock().clean_until.is_some_and(|until| now < until)
    }

    /// Notes a client's flush. Returns whether `BlockFile::commit_times_later` must follow.
    pub fn note_flush(&self, now: Instant) -> bool {
        let mut state = self.lock();
        let is_first = now >= state.times_due;
        if is_first {
            state.times_due = now + TIMES_DELAY;
        }
        is_first
    }

    pub(crate) fn set_clean(&self, until: Instant) {
        self.lock().clean_until = Some(until);
    }

    /// Accepts no more writes if there has been none for a while. Returns whether any may complete.
    fn close_if_idle(&self, now: Instant) -> bool {
        let mut state = self.lock();
        if now >= state.last_write + WRITER_IDLE {
            state.until[1] = Instant(0);
        }
        state.until[1] != Instant(0) || state.in_flight.iter().any(|(_, is_write)| *is_write)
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
            Route::LookUp | Route::Logged => None,
        }
    }

    /// The core has declined to write a range directly.
    pub(crate) fn extend_streak(&self) {
        let mut state = self.lock();
        state.streak = state.streak.saturating_add(1);
    }

    /// A lookup has succeeded, or a flush commits the blocks of earlier writes.
    pub fn end_streak(&self) {
        self.lock().streak = 0;
    }

    pub(crate) fn take_written(&self) -> u64 {
        std::mem::take(&mut self.lock().written)
    }

    /// Whether any I/O is in flight.
    pub fn is_in_use(&self) -> bool {
        !self.lock().in_flight.is_empty()
    }

    /// Drops the map. I/O in flight continues.
    pub fn clear(&self) {
        let _state = self.lock();
        self.runs.clear();
    }

    /// Whether a run starts at this file offset.
    pub(crate) fn contains(&self, at: u64) -> bool {
        self.runs.with(at / REGION, |runs| !within(runs, &(at..at + 1)).is_empty()) == Some(true)
    }

    /// Replaces the runs of an extent by consecutive ones from its start.
    pub(crate) fn insert(&self, budget: &Budget, extent: &Range<u64>, runs: Vec<Run>) {
        let new = runs.into_iter().scan(extent.start % REGION, |from, run| {
            Some(Packed::of(run, std::mem::replace(from, *from + run.segment.len)))
        });
        self.runs.put(budget, extent.start / REGION, |old| {
            let mut all = old.unwrap_or_default();
            all.splice(within(&all, extent), new);
            let bytes = all.capacity() * size_of::<Packed>();
            (all, bytes)
        });
    }

    /// Lets reads begin before `until`, and after a write at the time `written` also writes.
    pub(crate) fn open(&self, until: Instant, unit: u64, written: Option<Instant>) {
        let mut state = self.lock();
        (state.until[0], state.unit) = (until, unit);
        state.clean_until = state.clean_until.map(|_| until);
        if let Some(at) = written {
            (state.until[1], state.last_write) = (until, at);
        }
    }

    /// Waits until no I/O in flight satisfies the predicate.
    async fn drain(&self, is_awaited: impl Fn(&Range<u64>, bool) -> bool) {
        loop {
            let ended = self.ended.notified();
            if !self.lock().in_flight.iter().any(|(range, is_write)| is_awaited(range, *is_write)) {
                return;
            }
            ended.await;
        }
    }

    /// The segments of a range, if all of it is cached.
    fn lookup(&self, range: &Range<u64>, is_write: bool) -> Option<Vec<Segment>> {
        let (mut segments, mut next) = (Vec::new(), range.start);
        while next < range.end {
            let from = next % REGION;
            let find = |runs: &mut Vec<Packed>| {
                runs.get(runs.partition_point(|run| u64::from(run.to) <= from)).copied()
            };
            let run = self.runs.with(next / REGION, find)??;
            let skipped = from.checked_sub(run.from.into())?;
            if is_write && run.place & 1 == 0 {
                return None;
            }
            let len = (u64::from(run.to) - from).min(range.end - next);
            add_segment(&mut segments, (run.place >> 1).checked_sub(1).map(|at| at + skipped), len);
            next += len;
        }
        Some(segments)
    }

    fn forget(&self, extent: &Range<u64>) {
        // An I/O that has found the old runs is listed before this returns.
        let mut state = self.lock();
        state.clean_until = None;
        self.runs.with(extent.start / REGION, |runs| drop(runs.drain(within(runs, extent))));
    }
}

/// What a recall does to the cached map and its I/O.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recall {
    /// The map may change.
    DropMap,
    /// Every visible block stays where it is.
    KeepMap,
    /// The I/O continues, since no block is freed either.
    Nothing,
}

/// The caches that depend on a guard or on the gate.
#[derive(Default)]
pub(crate) struct MapCaches(RefCell<Vec<Weak<MapCache>>>);

impl MapCaches {
    pub fn add(&self, cache: &Arc<MapCache>) {
        let (mut caches, new) = (self.0.borrow_mut(), Arc::downgrade(cache));
        caches.retain(|known| known.strong_count() > 0 && !known.ptr_eq(&new));
        caches.push(new);
    }

    pub fn is_empty(&self) -> bool {
        self.0.borrow().iter().all(|cache| cache.strong_count() == 0)
    }

    fn all(&self) -> Vec<Arc<MapCache>> {
        self.0.borrow().iter().filter_map(Weak::upgrade).collect()
    }

    /// No I/O begins until the next load.
    pub fn suspend(&self) {
        for cache in self.all() {
            let mut state = cache.lock();
            (state.until, state.clean_until) = ([Instant(0); 2], None);
        }
    }

    /// Ends the writes of idle caches. Returns whether any write may still complete.
    pub fn close_idle(&self, now: Instant) -> bool {
        self.all().iter().fold(false, |is_open, cache| cache.close_if_idle(now) | is_open)
    }

    /// Suspends all I/O and waits for it. The caller excludes loads.
    pub async fn recall(&self, recall: Recall) {
        if recall == Recall::Nothing {
            return;
        }
        self.suspend();
        for cache in self.all() {
            cache.drain(|_, _| true).await;
        }
        if recall == Recall::DropMap {
            self.all().iter().for_each(|cache| cache.clear());
            self.0.take();
        }
    }

    /// Drops an extent.
    pub fn forget(&self, extent: &Range<u64>) {
        self.0.borrow().iter().filter_map(Weak::upgrade).for_each(|cache| cache.forget(extent));
    }

    /// Waits for the writes to a range, which is suspended or dropped.
    pub async fn drain_writes(&self, to: &Range<u64>) {
        for cache in self.all() {
            let overlaps = |range: &Range<u64>| range.start < to.end && to.start < range.end;
            cache.drain(|range, is_write| is_write && overlaps(range)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of these writes are looked up.
    fn lookups(cache: &Arc<MapCache>, writes: usize) -> usize {
        let routes = (0..writes).map(|_| cache.route(0..4096, true, Instant(0)));
        routes.filter(|route| matches!(route, Route::LookUp)).count()
    }

    #[test]
    fn a_streak_of_first_writes_thins_out_the_lookups() {
        let cache = Arc::<MapCache>::default();
        (1..STREAK_MIN).for_each(|_| cache.extend_streak());
        assert_eq!(lookups(&cache, 70), 70, "a deep queue on a cold cache is no streak");
        cache.extend_streak();
        assert_eq!(lookups(&cache, 70), 10);
        assert!(matches!(cache.route(0..4096, false, Instant(0)), Route::LookUp));
        cache.end_streak();
        assert_eq!(lookups(&cache, 70), 70);
    }

    /// Each write-back suspends the cache. Most of a deep queue then went through the redo log.
    #[test]
    fn known_overwrites_are_looked_up_while_the_cache_is_suspended() {
        let (cache, budget) = (Arc::<MapCache>::default(), Budget::default());
        let segment = Segment { at: Some(4096), len: 4096 };
        cache.insert(&budget, &(0..4096), vec![Run { segment, is_writable: true }]);
        (0..STREAK_MIN).for_each(|_| cache.extend_streak());
        assert_eq!(lookups(&cache, 70), 70);
    }

    #[test]
    fn a_lookup_crosses_regions_but_no_gap() {
        let (cache, budget) = (MapCache::default(), Budget::default());
        let run = |at, len, is_writable| Run { segment: Segment { at, len }, is_writable };
        let [before, last, first] = [0, 100, 200].map(|it| REGION - 200 + it..REGION - 100 + it);
        cache.insert(&budget, &first, vec![run(Some(100), 60, true), run(None, 40, false)]);
        cache.insert(&budget, &before, vec![run(None, 100, false)]);
        cache.insert(&budget, &last, vec![run(Some(0), 100, true)]);
        let joined = Segment { at: Some(90), len: 70 };
        assert_eq!(cache.lookup(&(REGION - 10..REGION + 60), true), Some(vec![joined]));
        assert_eq!(cache.lookup(&(REGION - 10..REGION + 61), true), None);
        assert_eq!(cache.lookup(&(REGION + 70..REGION + 101), false), None);
        cache.forget(&before);
        assert_eq!(cache.lookup(&(REGION - 101..REGION), false), None);
        assert!(cache.contains(last.start) && !cache.contains(before.start));
    }
}
