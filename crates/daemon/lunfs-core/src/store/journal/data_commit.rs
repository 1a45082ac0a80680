//! The commit that ends a data sync.
//!
//! It normally covers all finished transactions. While metadata waits for space in the array's
//! pool, it covers only those that the file's data depends on, so that a guest that overwrites
//! allocated blocks continues.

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

    /// Waits until all that data under `locks` depends on is durable, and, unless the pool holds
    /// up metadata, everything finished so far. Returns whether the latter is durable.
    pub async fn commit_for_data(&self, device: &Device, locks: &[BlockNo]) -> Result<bool> {
        let all = self.last_sequence();
        let needed = {
            let records = self.needed.0.borrow();
            locks.iter().filter_map(|lock| records.get(lock)).copied().max().unwrap_or(0)
        };
        if !self.is_durable(all) {
            either(self.commit_to(device, all), device.until_metadata_is_held()).await;
            // The commit above may also have ended in a self-fence.
            device.wait_for_lease().await?;
        }
        self.commit_to(device, needed).await?;
        Ok(self.is_durable(all))
    }
}
