//! Evicts tree nodes from the metadata cache.

use std::time::Duration;

use futures_util::future::{join_all, select};
use lunfs_format::BlockNo;

use super::Store;
use super::cache::PARTS;
use crate::error::Result;
use crate::lock::table::WriteGuard;

/// The pause between eviction passes, and how long a pass waits for writers.
const EVICT_PAUSE: Duration = Duration::from_millis(20);
const EVICT_WAIT: Duration = Duration::from_secs(1);
/// Nodes that a file keeps cached while it is preallocated: about 8 MiB, which map 35 GiB.
const BULK_NODES_MAX: usize = 1024;

impl Store {
    /// Sets the limit of cached tree nodes. Lets tests exercise eviction without disks of many TiB.
    pub fn limit_nodes(&self, max: usize) {
        self.cache.borrow_mut().nodes_max = max;
    }

    /// Evicts nodes whenever the cache exceeds its limit.
    pub(crate) async fn evict_loop(&self) -> Result<()> {
        let over_limit = self.cache.borrow().over_limit.clone();
        let mut first = 0;
        loop {
            while !self.cache.borrow().is_over_limit() {
                over_limit.notified().await;
            }
            // The choice matters little: a hot node costs one read to reload.
            let count = self.cache.borrow().excess();
            // Equivalent mutation (+ with -): either direction rotates through all parts.
            let is_due = |at: BlockNo| (at.0 + first) % PARTS < count;
            let all = self.cache.borrow().locks_with_nodes();
            let all = all.into_iter().map(|lock| self.evict_under(lock, is_due));
            // A long change of one object must not block eviction for the others.
            select(join_all(all), self.device.sleep(EVICT_WAIT)).await;
            // Equivalent mutation (before the statement above): passes and pauses still alternate.
            self.device.sleep(EVICT_PAUSE).await;
            // Equivalent mutation (- with +): either direction rotates through all parts.
            first = (first + PARTS - count) % PARTS;
        }
    }

    /// Evicts the checkpointed nodes of a file whose map grows by whole leaves, which nothing reads
    /// again soon. The caller has no transaction open.
    pub(crate) fn evict_after_bulk(&self, guard: &WriteGuard) {
        let (lock, mut cache) = (guard.entry.addr, self.cache.borrow_mut());
        if cache.count_under(lock) > BULK_NODES_MAX {
            let evicted = cache.evict_nodes(lock, |at| self.journal().is_checkpointed(at));
            self.device.count(|c| c.nodes_forgotten += evicted);
        }
    }

    /// Evicts the selected nodes under one lock.
    async fn evict_under(&self, lock: BlockNo, is_due: impl Fn(BlockNo) -> bool) {
        let Some(entry) = self.locks.table.get(lock) else { return };
        // A writer needs the nodes it has read until the journal has its transaction, and keeps its
        // write guard until then.
        let Some(_guard) = entry.read().await else { return };
        // The LUN has an outdated image of a node that is not checkpointed.
        let journal = self.journal();
        let is_evictable = |at: BlockNo| is_due(at) && journal.is_checkpointed(at);
        let evicted = self.cache.borrow_mut().evict_nodes(lock, is_evictable);
        self.device.count(|c| c.nodes_forgotten += evicted);
    }
}
