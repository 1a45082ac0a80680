//! Recalls the map caches that depend on a guard or on the gate (R19).

use std::cell::RefCell;
use std::ops::Range;
use std::sync::{Arc, Weak};

use super::MapCache;
use crate::env::Instant;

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
        self.all().iter().for_each(|cache| cache.lock().suspend());
    }

    /// Ends the writes of idle caches. Returns whether any write may still complete, or has
    /// changed the map without the core.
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
            cache.drain(|_| true).await;
        }
        if recall == Recall::DropMap {
            self.all().iter().for_each(|cache| cache.clear());
            self.0.take();
        }
    }

    /// Drops the maps of all caches but one.
    pub fn clear_others(&self, kept: &Arc<MapCache>) {
        self.all().iter().filter(|cache| !Arc::ptr_eq(cache, kept)).for_each(|cache| cache.clear());
    }

    /// Drops an extent.
    pub fn forget(&self, index: u64) {
        self.0.borrow().iter().filter_map(Weak::upgrade).for_each(|cache| cache.forget(index));
    }

    /// Waits for the writes to a range, which is suspended or dropped.
    pub async fn drain_writes(&self, to: &Range<u64>) {
        for cache in self.all() {
            cache.drain(|access| access.writes_to(to)).await;
        }
    }

    /// Waits for every write to the LUN. That of a record lies in no range of its file.
    pub async fn drain_all_writes(&self) {
        for cache in self.all() {
            cache.drain(|access| access.is_write).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_cache_is_listed_once_until_it_is_dropped_or_loses_its_map() {
        let caches = MapCaches::default();
        caches.add(&Arc::default());
        assert!(caches.is_empty());
        let cache = Arc::default();
        (0..2).for_each(|_| caches.add(&cache));
        assert_eq!((caches.0.borrow().len(), caches.is_empty()), (1, false));
        caches.recall(Recall::DropMap).now_or_never().expect("no I/O is in flight");
        assert!(caches.is_empty());
    }
}
