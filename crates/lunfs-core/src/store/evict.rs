//! Evicts tree nodes from the metadata cache.

use std::time::Duration;

use futures_util::future::{join_all, select};
use lunfs_format::BlockNo;

use super::Store;
use super::cache::PARTS;
use crate::error::Result;

/// Pause between two times, and how long one waits for those who change objects.
const FORGET_PAUSE: Duration = Duration::from_millis(20);
const FORGET_WAIT: Duration = Duration::from_secs(1);

impl Store {
    /// Keeps fewer nodes of trees in memory: for who looks for what may happen when they are read
    /// again, which takes disks of many TiB otherwise.
    pub fn limit_nodes(&self, max: usize) {
        self.cache.borrow_mut().nodes_max = max;
    }

    /// Forgets nodes while there are too many.
    pub(crate) async fn evict_loop(&self) -> Result<()> {
        let crowded = self.cache.borrow().crowded.clone();
        let mut first = 0;
        loop {
            while !self.cache.borrow().is_crowded() {
                crowded.notified().await;
            }
            // Which ones does not matter much: what is used often comes back with one read.
            let count = self.cache.borrow().excess();
            let is_due = |at: BlockNo| (at.0 + first) % PARTS < count;
            let all = self.cache.borrow().locks_with_nodes();
            let all = all.into_iter().map(|lock| self.forget_some(lock, is_due));
            // One object that is changed for long does not keep the nodes of the others here.
            select(join_all(all), self.device.sleep(FORGET_WAIT)).await;
            self.device.sleep(FORGET_PAUSE).await;
            first = (first + PARTS - count) % PARTS;
        }
    }

    /// Forgets some of the nodes that a lock covers.
    async fn forget_some(&self, lock: BlockNo, is_due: impl Fn(BlockNo) -> bool) {
        let Some(entry) = self.locks.table.get(lock) else { return };
        // Who changes an object has its write guard until the journal has the change, and needs
        // until then what he has read of it.
        let Some(_guard) = entry.read().await else { return };
        // Of what is not in place yet the disk has an older image.
        let journal = self.journal();
        let may_go = |at: BlockNo| is_due(at) && journal.is_checkpointed(at);
        let gone = self.cache.borrow_mut().forget_nodes(lock, may_go);
        self.device.count(|c| c.nodes_forgotten += gone);
    }
}
