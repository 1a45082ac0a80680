//! The commit that ends a data sync.
//!
//! A guest's flush covers only the transactions that its file's data depends on. Any other sync
//! covers all that are finished, unless metadata waits for space in the array's pool.

use std::cell::RefCell;
use std::collections::BTreeMap;

use lunfs_format::BlockNo;

use super::{Journal, either};
use crate::device::Device;
use crate::error::Result;

/// For each lock, the last record that is not durable yet and that a data sync must wait for.
#[derive(Default)]
pub(super) struct NeededRecords(RefCell<BTreeMap<BlockNo, u64>>);

impl NeededRecords {
    pub(super) fn forget_up_to(&self, durable: u64) {
        self.0.borrow_mut().retain(|_, record| *record > durable);
    }
}

impl Journal {
    /// Notes that data under `locks` depends on the running transaction.
    pub fn note_needed(&self, locks: impl IntoIterator<Item = BlockNo>) {
        let running = self.closed.get() + 1;
        self.needed.0.borrow_mut().extend(locks.into_iter().map(|lock| (lock, running)));
    }

    fn last_needed(&self, locks: &[BlockNo]) -> u64 {
        let records = self.needed.0.borrow();
        locks.iter().filter_map(|lock| records.get(lock)).copied().max().unwrap_or(0)
    }

    /// Whether all that data under `locks` depends on is durable.
    pub fn has_committed_data(&self, locks: &[BlockNo]) -> bool {
        self.is_durable(self.last_needed(locks))
    }

    /// Waits until all that data under `locks` depends on is durable.
    pub async fn commit_data(&self, device: &Device, locks: &[BlockNo]) -> Result<()> {
        self.commit_to(device, self.last_needed(locks)).await
    }

    /// Like `commit_data`. Unless the pool holds up metadata, it also waits for everything finished
    /// so far. Returns whether that is durable.
    pub async fn commit_for_data(&self, device: &Device, locks: &[BlockNo]) -> Result<bool> {
        let (all, needed) = (self.last_sequence(), self.last_needed(locks));
        if !self.is_durable(all) {
            either(self.commit_to(device, all), device.until_metadata_is_held()).await;
            // The commit above may also have ended in a self-fence.
            device.wait_for_lease().await?;
        }
        self.commit_to(device, needed).await?;
        Ok(self.is_durable(all))
    }
}
