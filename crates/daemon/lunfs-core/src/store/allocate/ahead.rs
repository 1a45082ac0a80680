//! Acquires the next group while the current one still has space, so that a guest's first writes do
//! not wait for a lock, or for new groups to be initialised.

use super::summary::RunRequest;
use super::{Allocator, EXTENT_BLOCKS, Purpose};
use crate::store::Store;

impl Allocator {
    /// Returns `true` once for the current group, when no held group has `low` free blocks left.
    fn is_next_group_due(&mut self, low: u32) -> bool {
        let is_low = |index: u64| self.summary.get(index).is_none_or(|avail| avail.free < low);
        if self.current == self.ahead_of || !self.current.is_some_and(is_low) {
            return false;
        }
        let is_due = self.held.keys().copied().all(is_low);
        self.ahead_of = self.current;
        is_due
    }
}

impl Store {
    /// Starts to acquire a free group if those that this host holds are nearly full.
    pub(crate) fn acquire_ahead(&self) {
        if !self.alloc.borrow_mut().is_next_group_due(self.sb.group_blocks / 4) {
            return;
        }
        self.lifecycle.spawn(&self.weak, |store| async move {
            let headroom = store.headroom_for(Purpose::New);
            let current = store.alloc.borrow().current;
            let request = RunRequest { len: EXTENT_BLOCKS, headroom };
            // The first attempt may only initialise groups. The write that needs the space reports
            // any failure.
            if store.acquire_group(request).await == Ok(true)
                && store.alloc.borrow().current == current
            {
                let _ = store.acquire_group(request).await;
            }
            // The current group is filled first.
            store.alloc.borrow_mut().current = current;
        });
    }
}
