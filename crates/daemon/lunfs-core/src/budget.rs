//! The memory for the maps of all disks of a host, and the caches that share it.
//!
//! Eviction is a clock: it visits the caches in turn, and drops what was not used since its last
//! visit. Only the core inserts and evicts; other threads look entries up and change them. Any
//! entry may go at any time.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use crate::sync::{Mutex, MutexGuard};

/// The default of a budget, in bytes.
const DEFAULT: u64 = 256 << 20;
/// The bytes of an entry in its tree, and of its allocation.
const OVERHEAD: u64 = 96;

/// A limit for all its caches together.
pub struct Budget {
    limit: Cell<u64>,
    used: Arc<AtomicU64>,
    caches: RefCell<VecDeque<Weak<dyn Sweep>>>,
}

impl Default for Budget {
    fn default() -> Budget {
        Budget { limit: Cell::new(DEFAULT), used: Arc::default(), caches: RefCell::default() }
    }
}

impl Budget {
    /// The most bytes.
    pub fn limit(&self) -> u64 {
        self.limit.get()
    }

    /// The bytes in use.
    pub fn used(&self) -> u64 {
        self.used.load(Relaxed)
    }

    /// Changes the limit.
    pub fn set_limit(&self, bytes: u64) {
        self.limit.set(bytes);
        self.enforce();
    }

    fn enforce(&self) {
        let mut caches = self.caches.borrow_mut();
        // A guest may use its entries again between two rounds; the next insertion continues.
        for _ in 0..3 * caches.len() {
            let Some(cache) = caches.front().filter(|_| self.used() > self.limit()) else { return };
            match cache.upgrade() {
                Some(cache) if !cache.sweep(self.limit()) => return,
                Some(_) => caches.rotate_left(1),
                None => drop(caches.pop_front()),
            }
        }
    }
}

trait Sweep {
    /// Moves the hand until the budget is kept. Returns whether it has passed the last entry.
    fn sweep(&self, limit: u64) -> bool;
}

/// A map whose entries count against a budget.
#[derive(Debug)]
pub(crate) struct Cache<K, V>(Mutex<State<K, V>>);

#[derive(Debug)]
struct State<K, V> {
    slots: BTreeMap<K, Slot<V>>,
    /// The last key that the clock has passed.
    hand: Option<K>,
    /// That of its budget, from the first insertion on.
    used: Option<Arc<AtomicU64>>,
}

#[derive(Debug)]
struct Slot<V> {
    value: V,
    bytes: u64,
    is_recent: bool,
}

impl<K, V> Default for Cache<K, V> {
    fn default() -> Self {
        Cache(Mutex::new(State { slots: BTreeMap::new(), hand: None, used: None }))
    }
}

impl<K, V> State<K, V> {
    fn credit(&self, bytes: u64) {
        self.used.iter().for_each(|used| _ = used.fetch_sub(bytes, Relaxed));
    }
}

impl<K, V> Drop for State<K, V> {
    fn drop(&mut self) {
        self.credit(self.slots.values().map(|slot| slot.bytes).sum());
    }
}

impl<K: Ord + Copy + 'static, V: 'static> Cache<K, V> {
    fn lock(&self) -> MutexGuard<'_, State<K, V>> {
        self.0.lock().expect("no thread panics while it holds a cache")
    }

    /// Uses an entry. `with` must not make it larger.
    pub fn with<T>(&self, key: K, with: impl FnOnce(&mut V) -> T) -> Option<T> {
        let mut state = self.lock();
        let slot = state.slots.get_mut(&key)?;
        slot.is_recent = true;
        Some(with(&mut slot.value))
    }

    /// Changes an entry. `change` returns its new size, which the next insertion makes room for.
    pub fn change(&self, key: K, change: impl FnOnce(&mut V) -> usize) {
        let mut state = self.lock();
        let Some(slot) = state.slots.get_mut(&key) else { return };
        let bytes = change(&mut slot.value) as u64 + OVERHEAD;
        let old = std::mem::replace(&mut slot.bytes, bytes);
        if bytes != old {
            state.used.iter().for_each(|used| _ = used.fetch_add(bytes, Relaxed));
            state.credit(old);
        }
    }

    /// Replaces an entry by the result of `make`, which gets the old one and also returns a size.
    pub fn put(
        self: &Arc<Self>,
        budget: &Budget,
        key: K,
        make: impl FnOnce(Option<V>) -> (V, usize),
    ) {
        let mut state = self.lock();
        if state.used.is_none() {
            state.used = Some(Arc::clone(&budget.used));
            let (mut caches, own) = (budget.caches.borrow_mut(), Arc::downgrade(self));
            if caches.len() == caches.capacity() {
                caches.retain(|cache| cache.strong_count() > 0);
            }
            caches.push_back(own);
        }
        let old = state.slots.remove(&key).inspect(|old| state.credit(old.bytes));
        // An entry that is used only once goes first.
        let is_recent = old.is_some();
        let (value, bytes) = make(old.map(|old| old.value));
        let bytes = bytes as u64 + OVERHEAD;
        state.used.iter().for_each(|used| _ = used.fetch_add(bytes, Relaxed));
        state.slots.insert(key, Slot { value, bytes, is_recent });
        drop(state);
        budget.enforce();
    }

    pub fn remove(&self, key: K) {
        let mut state = self.lock();
        state.slots.remove(&key).inspect(|old| state.credit(old.bytes));
    }

    pub fn retain(&self, stays: impl Fn(&V) -> bool) {
        let mut state = self.lock();
        let gone = state.slots.extract_if(.., |_, slot| !stays(&slot.value));
        let bytes = gone.map(|(_, slot)| slot.bytes).sum();
        state.credit(bytes);
    }

    pub fn clear(&self) {
        self.retain(|_| false);
    }
}

impl<K: Ord + Copy + 'static, V: 'static> Sweep for Cache<K, V> {
    fn sweep(&self, limit: u64) -> bool {
        let mut state = self.lock();
        while state.used.as_ref().is_some_and(|used| used.load(Relaxed) > limit) {
            let from = state.hand.take().map_or(Bound::Unbounded, Bound::Excluded);
            let Some((&key, slot)) = state.slots.range_mut((from, Bound::Unbounded)).next() else {
                return true;
            };
            if !std::mem::take(&mut slot.is_recent) {
                state.slots.remove(&key).inspect(|old| state.credit(old.bytes));
            }
            state.hand = Some(key);
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENTRY: u64 = 1000;

    fn put(cache: &Arc<Cache<u64, ()>>, budget: &Budget, key: u64) {
        cache.put(budget, key, |_| ((), (ENTRY - OVERHEAD) as usize));
    }

    #[test]
    fn a_busy_cache_takes_the_memory_of_an_idle_one_and_keeps_its_hot_entry() {
        let (budget, [idle, busy]) = (Budget::default(), <[Arc<_>; 2]>::default());
        budget.set_limit(10 * ENTRY);
        (0..10).for_each(|key| put(&idle, &budget, key));
        for key in 0..100 {
            put(&busy, &budget, key);
            assert!(busy.with(0, |()| ()).is_some() && budget.used() == 10 * ENTRY, "{key}");
        }
        assert!(idle.lock().slots.is_empty());
    }

    #[test]
    fn each_way_to_drop_an_entry_returns_its_bytes() {
        let (budget, cache) = (Budget::default(), Arc::default());
        let steps: [(&dyn Fn(), u64); 4] = [
            (&|| put(&cache, &budget, 1), 3),
            (&|| cache.remove(1), 2),
            (&|| cache.clear(), 0),
            (&|| budget.set_limit(ENTRY), 1),
        ];
        for (step, left) in steps {
            (0..3).for_each(|key| put(&cache, &budget, key));
            step();
            assert_eq!(budget.used(), left * ENTRY);
        }
        drop(cache);
        assert_eq!(budget.used(), 0);
    }
}
