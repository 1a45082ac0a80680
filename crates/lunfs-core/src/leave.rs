//! Leaving: all is durable and in place, then the slot is free.

use futures_util::future::select;

use crate::error::Result;
use crate::lifecycle::Phase;
use crate::membership::claim::{Leaving, leaving};
use crate::types::Boxed;
use crate::volume::Volume;

impl Volume {
    /// Leaves cleanly: everything durable and in place, then the slot is free at the next
    /// incarnation, which makes every lock we still hold takeable at once.
    pub fn unmount(&self) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            // Operations are refused from here on, and those under way end first: nothing may be
            // acknowledged that the last checkpoint does not carry.
            self.lifecycle.reach(Phase::Closing);
            loop {
                let done = self.lifecycle.tasks_done.notified();
                if self.lifecycle.tasks.get() == 0 && self.lifecycle.operations.get() == 0 {
                    break;
                }
                select(std::pin::pin!(done), Box::pin(self.device.until_stopped())).await;
                self.device.wait_for_lease().await?;
            }
            self.lifecycle.reach(Phase::Drained);
            // The service would go on with what cannot be written back now, and find space when the
            // slot is just becoming free.
            let _alone = self.writing_back.lock().await;
            let written = self.inodes.write_back_with_space().await;
            // After the write-back, which may have to recover a host that holds what it needs.
            let _recovering = self.members.recovering.lock().await;
            self.inodes.flush_data(self.device.flushes_begun()).await?;
            while !self.store.journal().is_empty() {
                self.store.journal().commit(&self.device).await?;
                self.store.journal().checkpoint(&self.device).await?;
            }
            self.device.flush().await?;
            if let Leaving::Stop(dead) = leaving(self.members.kept_claim()) {
                let own = match &written {
                    Ok(()) => "all of this host is durable".to_owned(),
                    Err(e) => format!("not all of this host is durable: {e}"),
                };
                return Err(self.members.self_fence_with_claim(dead, &own));
            }
            self.members.leave_slot().await?;
            tracing::info!(event = "unmounted", slot = self.members.slot().0);
            // Nothing of ours may reach the disk from here on: the slot may be another host's
            // already.
            self.lifecycle.reach(Phase::Ended);
            self.device.close();
            self.lifecycle.ending.notify_waiters();
            written
        })
    }
}
