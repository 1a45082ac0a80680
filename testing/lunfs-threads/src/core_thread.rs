//! The calls that the core makes to a map cache and a log. Each names the function that it follows.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::budget::Budget;
use crate::env::Instant;
use crate::guest::{Guest, NOW};
use crate::log_buffer::LogBuffer;
use crate::map_cache::{KnownExtent, MapCaches, Opening, Recall, WriteOpening, WriteTerms};
use crate::placement::{Layout, Purpose};
use crate::storage::{EXTENTS, LAYOUT, Map, SEAL, Storage, backing_run};
use crate::units::{BLOCK_SIZE, EXTENT};

const SIZE: u64 = EXTENTS * EXTENT;
const FIRST_FREE: u64 = 1000;

/// The core of a daemon that exports a disk of two extents above a snapshot.
pub struct Core {
    guest: Guest,
    log: Arc<LogBuffer>,
    budget: Budget,
    caches: MapCaches,
    /// With the pending changes.
    map: Map,
    lent: BTreeSet<u64>,
}

impl Default for Core {
    /// The cache is loaded, and has blocks for writes of one and of two.
    fn default() -> Core {
        let guest = Guest { cache: Arc::default(), storage: Arc::default() };
        let log = Arc::<LogBuffer>::default();
        log.attach(Arc::<Storage>::clone(&guest.storage), LAYOUT, SEAL);
        log.arm();
        let (budget, caches, map, lent) = Default::default();
        let mut core = Core { guest, log, budget, caches, map, lent };
        core.load();
        for len in [1, 2] {
            assert!(!core.guest.write(0..len, 1), "a stock starts empty");
        }
        core.refill();
        core
    }
}

impl Core {
    /// The view for another thread.
    pub fn guest(&self) -> Guest {
        self.guest.clone()
    }

    /// `Store::refill`.
    fn refill(&mut self) {
        let pool = &self.guest.cache.pool;
        for shortfall in pool.shortfalls(8) {
            let start = FIRST_FREE + self.lent.len() as u64;
            self.lent.extend(start..start + shortfall.blocks);
            pool.add(shortfall, start..start + shortfall.blocks);
        }
    }

    /// `Loan::redeem`.
    fn redeem(&mut self, address: u64) {
        assert!(self.lent.remove(&address), "R12: block {address} is used once");
    }

    /// `Store::take_back_pools`.
    pub fn take_back_pool(&mut self) {
        for address in self.guest.cache.pool.take_all().into_iter().flatten() {
            self.redeem(address);
            self.guest.storage.change(|state| state.free(address));
        }
    }

    /// `Inodes::renew_entry`.
    fn take_change(&mut self, index: u64) {
        let Some(change) = self.guest.cache.take_change(index) else { return };
        for run in change.runs {
            (run.start.0..run.start.0 + run.len).for_each(|address| self.redeem(address));
            self.map[index as usize].add_run(run);
        }
        self.map[index as usize].mask |= change.written;
    }

    /// `DataPath::load_cache_as`, for a write.
    pub fn load(&mut self) {
        self.caches.add(&self.guest.cache);
        let known = (0..EXTENTS).map(|index| {
            self.take_change(index);
            let top = self.map[index as usize].clone();
            let backing = backing_run(index).parts(!top.mask).collect();
            let is_committed = top == self.guest.storage.state().committed[index as usize];
            KnownExtent { index, top, backing, is_committed }
        });
        let known = known.collect();
        self.guest.cache.insert(&self.budget, known);
        let log = Some(Arc::clone(&self.log));
        let terms = WriteTerms { range: 0..SIZE, log, may_log: true, may_flush: true };
        let layout = Layout {
            is_log: false,
            size: SIZE,
            may_split: true,
            has_backing: true,
            is_stream: false,
            is_exact: false,
            purpose: Purpose::New,
        };
        let writes = Some(WriteOpening { now: NOW, terms, loan: Some((layout, 100)) });
        let opening = Opening { until: Instant::FAR, unit: BLOCK_SIZE, size: SIZE, writes };
        self.guest.cache.open(opening);
    }

    /// `Budget::enforce`, as when another disk needs the memory.
    pub fn evict(&self) {
        let limit = self.budget.limit();
        self.budget.set_limit(0);
        self.budget.set_limit(limit);
    }

    /// `DataPath::read`.
    pub fn read(&mut self, block: u64) -> u8 {
        self.take_change(block / 64);
        self.guest.storage.state().read_by(&self.map, block)
    }

    /// `Inodes::write_back_earlier`, and the commit that follows.
    pub fn commit(&mut self) {
        self.guest.cache.changed_extents().into_iter().for_each(|index| self.take_change(index));
        self.guest.storage.change(|state| state.committed = self.map.clone());
    }

    /// `flush_without_times`.
    pub fn flush(&mut self) {
        let flush = self.log.start_flush();
        self.commit();
        self.guest.storage.change(|state| state.replayed_from = flush.upto);
        self.log.drop_flushed(flush);
    }

    /// `DataPath::mark_if_clean`.
    pub fn permit_flushes(&self) {
        let is_committed = self.map == self.guest.storage.state().committed;
        if is_committed && self.guest.cache.changed_count() == 0 {
            self.guest.cache.set_clean(Instant::FAR, &self.log);
        }
    }

    /// The recall of a write guard. Returns whether it had to wait.
    pub fn recall(&self) -> bool {
        let was_in_use = self.guest.cache.is_in_use();
        shuttle::future::block_on(self.caches.recall(Recall::DropMap));
        assert!(!self.guest.cache.is_in_use(), "R19: no request outlasts a recall");
        was_in_use
    }

    /// `RedoLog::trim`, for long enough that all free segments lose their memory.
    pub fn trim_log(&self) {
        (0..2).for_each(|_| self.log.free_idle_memory().expect("it is in memory"));
    }
}
