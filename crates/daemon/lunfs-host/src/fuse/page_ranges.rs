//! Tracks the pages of one file that the kernel may have cached. Pure.
//!
//! - *Loaded*: the pages were read, or written whole, at this count of changes by other hosts. The
//!   next load of a page replaces its entry.
//! - *Missing*: the file has newer data here than the pages. A load that starts later clears this.
//!
//! The kernel refills a page only after all its earlier write-backs have completed. So the entry of
//! the last load determines what a write-back may write, however late it arrives, and must be
//! retained when the page is dropped.

use std::ops::Range;

/// Smallest page of any kernel; larger ones only make the superset larger.
pub const PAGE: u64 = 4096;
/// Most loaded ranges that are tracked separately.
const LOADED_MAX: usize = 256;
/// Most missing ranges. A write-back arrives before that many direct writes overtake it.
const MISSING_MAX: usize = 1024;
/// The change count of pages that may differ from the file at any time.
pub const STALE: u64 = lunfs_core::CHANGING;

#[derive(Clone, Debug, PartialEq, Eq)]
struct Loaded {
    bytes: Range<u64>,
    /// `Inodes::remote_changes` when the bytes were read or written.
    changes: u64,
    /// The kernel may still have the pages.
    is_cached: bool,
    /// Sequence number of the last load.
    event: u64,
}

struct Missing {
    bytes: Range<u64>,
    event: u64,
}

/// The tracked ranges of one file.
pub struct PageRanges {
    loaded: Vec<Loaded>,
    missing: Vec<Missing>,
    /// Count of changes before the first load.
    first: u64,
    last_event: u64,
}

pub fn overlap(a: &Range<u64>, b: &Range<u64>) -> bool {
    a.start < b.end && b.start < a.end
}

/// Subtracts `cut` from each range.
pub fn without(ranges: Vec<Range<u64>>, cut: &Range<u64>) -> Vec<Range<u64>> {
    let around = |part: Range<u64>| {
        let before = part.start..part.end.min(cut.start);
        let after = part.start.max(cut.end)..part.end;
        [before, after].into_iter().filter(|part| part.start < part.end)
    };
    ranges.into_iter().flat_map(around).collect()
}

/// Whole pages around a range.
pub fn pages_of(at: u64, len: u64) -> Range<u64> {
    let end = at.saturating_add(len).checked_next_multiple_of(PAGE).unwrap_or(u64::MAX);
    at / PAGE * PAGE..end
}

/// Whole pages inside a range.
pub fn pages_in(at: u64, len: u64) -> Range<u64> {
    at.next_multiple_of(PAGE)..at.saturating_add(len) / PAGE * PAGE
}

impl Loaded {
    fn without(self, cut: &Range<u64>) -> impl Iterator<Item = Loaded> {
        let rest = without(vec![self.bytes.clone()], cut);
        rest.into_iter().map(move |bytes| Loaded { bytes, ..self.clone() })
    }
}

impl PageRanges {
    /// `changes`: the count of changes before anything is loaded.
    pub fn new(changes: u64) -> PageRanges {
        PageRanges { loaded: Vec::new(), missing: Vec::new(), first: changes, last_event: 0 }
    }

    /// The current sequence number, for ordering events against a slow operation.
    pub fn last_event(&self) -> u64 {
        self.last_event
    }

    /// Tracks pages loaded at change count `changes`. `started` is the last event before their I/O
    /// started.
    pub fn add(&mut self, bytes: Range<u64>, changes: u64, started: u64) {
        if bytes.is_empty() {
            return;
        }
        self.clear_missing(&bytes, started);
        let is_replaced = |old: &mut Loaded| overlap(&old.bytes, &bytes);
        let replaced: Vec<Loaded> = self.loaded.extract_if(.., is_replaced).collect();
        self.loaded.extend(replaced.into_iter().flat_map(|old| old.without(&bytes)));
        self.last_event += 1;
        self.insert(Loaded { bytes, changes, is_cached: true, event: self.last_event });
    }

    /// Inserts an entry and merges it with adjacent ones in the same state.
    fn insert(&mut self, mut new: Loaded) {
        self.loaded.retain(|old| {
            let is_same_state = (old.changes, old.is_cached) == (new.changes, new.is_cached);
            let joins = is_same_state
                && old.bytes.start <= new.bytes.end
                && new.bytes.start <= old.bytes.end;
            if joins {
                new.bytes = old.bytes.start.min(new.bytes.start)..old.bytes.end.max(new.bytes.end);
                new.event = new.event.max(old.event);
            }
            !joins
        });
        self.loaded.push(new);
        if self.loaded.len() > LOADED_MAX {
            match self.loaded.iter().position(|old| !old.is_cached) {
                // No write-back stays in flight that long.
                Some(oldest) => drop(self.loaded.remove(oldest)),
                None => self.loaded = self.loaded.drain(..).reduce(merge).into_iter().collect(),
            }
        }
    }

    /// Tracks a range in which the file is newer than the pages.
    pub fn add_missing(&mut self, bytes: Range<u64>) {
        if bytes.is_empty() {
            return;
        }
        self.clear_missing(&bytes, u64::MAX);
        self.last_event += 1;
        self.missing.push(Missing { bytes, event: self.last_event });
    }

    /// Clears missing ranges that were added up to event `until`.
    fn clear_missing(&mut self, bytes: &Range<u64>, until: u64) {
        let is_found = |old: &mut Missing| old.event <= until && overlap(&old.bytes, bytes);
        let found: Vec<Missing> = self.missing.extract_if(.., is_found).collect();
        for Missing { bytes: old, event } in found {
            let rest = without(vec![old], bytes).into_iter();
            self.missing.extend(rest.map(|bytes| Missing { bytes, event }));
        }
        // Room for the next one.
        let too_many = self.missing.len().saturating_sub(MISSING_MAX - 1);
        self.missing.drain(..too_many);
    }

    fn cached(&self) -> impl Iterator<Item = &Loaded> {
        self.loaded.iter().filter(|old| old.is_cached)
    }

    pub fn is_empty(&self) -> bool {
        self.cached().next().is_none()
    }

    pub fn has(&self, bytes: &Range<u64>) -> bool {
        self.cached().any(|old| overlap(&old.bytes, bytes))
    }

    /// All pages that the kernel may have.
    pub fn all(&self) -> Vec<Range<u64>> {
        self.cached().map(|old| old.bytes.clone()).collect()
    }

    /// Marks pages as dropped if they were loaded up to event `until`.
    pub fn dropped(&mut self, bytes: &Range<u64>, until: u64) {
        let is_dropped =
            |old: &Loaded| old.is_cached && old.event <= until && overlap(&old.bytes, bytes);
        let (dropped, kept): (Vec<_>, Vec<_>) = self.loaded.drain(..).partition(is_dropped);
        self.loaded = kept;
        for old in dropped {
            let inside = old.bytes.start.max(bytes.start)..old.bytes.end.min(bytes.end);
            self.insert(Loaded { bytes: inside, is_cached: false, ..old.clone() });
            old.without(bytes).for_each(|rest| self.insert(rest));
        }
    }

    /// Whether some pages may be older than a file with this count of changes.
    pub fn has_stale(&self, changes: u64) -> bool {
        self.cached().any(|old| old.changes != changes || changes == STALE)
    }

    /// The smallest range that covers all cached pages with missing bytes below `size`.
    pub fn incomplete(&self, size: u64) -> Option<Range<u64>> {
        let missing = self.missing.iter().filter(|missing| missing.bytes.start < size);
        let pages = missing.map(|missing| {
            let end = missing.bytes.end.min(size);
            pages_of(missing.bytes.start, end - missing.bytes.start)
        });
        let found = pages.filter(|pages| self.has(pages));
        found.reduce(|a, b| a.start.min(b.start)..a.end.max(b.end))
    }

    /// The writable parts of a write-back, each with the change count that the file must still
    /// have.
    pub fn to_write(&self, bytes: &Range<u64>) -> Vec<(Range<u64>, u64)> {
        let missing = self.missing.iter().filter(|missing| overlap(&missing.bytes, bytes));
        let rest = missing.fold(vec![bytes.clone()], |rest, missing| without(rest, &missing.bytes));
        let mut parts: Vec<(Range<u64>, u64)> = Vec::new();
        for part in rest {
            let mut at = part.start;
            while at < part.end {
                let (end, changes) = (part.end.min((at / PAGE + 1) * PAGE), self.changes_at(at));
                match parts.last_mut() {
                    Some((last, same)) if last.end == at && *same == changes => last.end = end,
                    _ => parts.push((at..end, changes)),
                }
                at = end;
            }
        }
        parts
    }

    /// The count of changes at which a page was loaded last.
    fn changes_at(&self, at: u64) -> u64 {
        let mut found = self.loaded.iter().filter(|old| old.bytes.contains(&at));
        let Some(first) = found.next() else { return self.first };
        if found.all(|other| other.changes == first.changes) { first.changes } else { STALE }
    }
}

/// A range that covers both, and is stale unless their counts are equal.
fn merge(a: Loaded, b: Loaded) -> Loaded {
    Loaded {
        bytes: a.bytes.start.min(b.bytes.start)..a.bytes.end.max(b.bytes.end),
        changes: if a.changes == b.changes { a.changes } else { STALE },
        is_cached: true,
        event: a.event.max(b.event),
    }
}

#[cfg(test)]
#[expect(clippy::single_range_in_vec_init, reason = "a list of one range is meant")]
mod tests {
    use super::*;

    const ALL: Range<u64> = 0..u64::MAX;

    fn load(pages: &mut PageRanges, bytes: Range<u64>, changes: u64) {
        pages.add(bytes, changes, pages.last_event());
    }

    #[test]
    fn a_sequential_reader_leaves_one_range() {
        let mut pages = PageRanges::new(0);
        for index in 0..1000 {
            load(&mut pages, pages_of(index * PAGE + 5, 10), 3);
        }
        load(&mut pages, 5 * PAGE..7 * PAGE, 3);
        assert_eq!(pages.all(), [0..1000 * PAGE]);
        assert_eq!(pages.to_write(&(0..9 * PAGE)), [(0..9 * PAGE, 3)]);
        assert!(!pages.has_stale(3) && pages.has_stale(4) && pages.has_stale(STALE));
    }

    #[test]
    fn pages_loaded_during_an_invalidation_remain() {
        let mut pages = PageRanges::new(0);
        load(&mut pages, 0..PAGE, 1);
        let before = pages.last_event();
        load(&mut pages, 2 * PAGE..3 * PAGE, 1);
        pages.dropped(&ALL, before);
        assert_eq!(pages.all(), [2 * PAGE..3 * PAGE]);
        load(&mut pages, 3 * PAGE..6 * PAGE, 1);
        pages.dropped(&(3 * PAGE..4 * PAGE), pages.last_event());
        assert_eq!(pages.all(), [2 * PAGE..3 * PAGE, 4 * PAGE..6 * PAGE]);
        pages.dropped(&ALL, pages.last_event());
        assert!(pages.is_empty() && !pages.has_stale(2));
    }

    /// A process had read the file before another host changed it. A second process's stores
    /// through a new mapping were then refused, along with the rest of that write-back.
    #[test]
    fn the_last_load_of_each_page_counts() {
        let mut pages = PageRanges::new(0);
        load(&mut pages, 0..4 * PAGE, 1);
        load(&mut pages, PAGE..2 * PAGE, 2);
        let parts = [(0..PAGE, 1), (PAGE..2 * PAGE, 2), (2 * PAGE..3 * PAGE, 1)];
        assert_eq!(pages.to_write(&(0..3 * PAGE)), parts);
        assert!(pages.has_stale(2));
        load(&mut pages, 0..4 * PAGE, 2);
        assert_eq!(pages.to_write(&(0..3 * PAGE)), [(0..3 * PAGE, 2)]);
        assert!(!pages.has_stale(2));
    }

    /// Before Linux 6.16 a page can be dropped while its write-back is queued. It was treated as
    /// freshly read, and overwrote newer data from another host.
    #[test]
    fn a_late_write_back_has_the_count_of_its_dropped_page() {
        let mut pages = PageRanges::new(1);
        load(&mut pages, 0..2 * PAGE, 4);
        pages.dropped(&ALL, pages.last_event());
        assert!(pages.is_empty());
        load(&mut pages, 0..PAGE, 5);
        assert_eq!(pages.to_write(&(0..2 * PAGE)), [(0..PAGE, 5), (PAGE..2 * PAGE, 4)]);
        assert_eq!(pages.to_write(&(8 * PAGE..9 * PAGE)), [(8 * PAGE..9 * PAGE, 1)], "unknown");
    }

    #[test]
    fn a_write_back_skips_missing_bytes() {
        let mut pages = PageRanges::new(0);
        load(&mut pages, 0..PAGE, 0);
        let started = pages.last_event();
        pages.add_missing(10..20);
        pages.add_missing(15..40);
        assert_eq!(pages.to_write(&(0..PAGE)), [(0..10, 0), (40..PAGE, 0)]);
        pages.add(0..PAGE, 0, started);
        assert_eq!(pages.to_write(&(0..30)), [(0..10, 0)], "it may have been read before");
        load(&mut pages, 0..PAGE, 0);
        assert_eq!(pages.to_write(&(0..30)), [(0..30, 0)]);
    }

    #[test]
    fn a_page_is_incomplete_if_it_lacks_bytes_below_the_end() {
        let mut pages = PageRanges::new(0);
        load(&mut pages, 0..2 * PAGE, 0);
        pages.add_missing(PAGE + 100..2 * PAGE);
        assert_eq!(pages.incomplete(PAGE + 100), None);
        assert_eq!(pages.incomplete(PAGE + 101), Some(PAGE..2 * PAGE));
        assert_eq!(pages.incomplete(u64::MAX), Some(PAGE..2 * PAGE));
        pages.dropped(&(PAGE..2 * PAGE), pages.last_event());
        assert_eq!(pages.incomplete(u64::MAX), None, "it is not there");
    }

    #[test]
    fn too_many_ranges_are_merged_into_one() {
        let mut pages = PageRanges::new(0);
        load(&mut pages, 5000 * PAGE..5001 * PAGE, 6);
        pages.dropped(&ALL, pages.last_event());
        for index in 0..=LOADED_MAX as u64 {
            load(&mut pages, index * 2 * PAGE..(index * 2 + 1) * PAGE, 7);
        }
        assert_eq!(pages.all().len(), 1);
        assert_eq!(pages.to_write(&(PAGE..2 * PAGE)), [(PAGE..2 * PAGE, 7)]);
        (0..=MISSING_MAX as u64).for_each(|index| pages.add_missing(index * 9..index * 9 + 1));
        assert_eq!(pages.missing.len(), MISSING_MAX);
    }

    #[test]
    fn ranges_are_rounded_to_whole_pages() {
        assert!(pages_in(1, PAGE).is_empty() && pages_in(5, 10).is_empty());
        assert_eq!(pages_in(1, 3 * PAGE), PAGE..3 * PAGE);
        assert_eq!(pages_of(1, PAGE), 0..2 * PAGE);
    }
}
