//! Unmounting: commits and checkpoints everything, then frees the slot.

use futures_util::future::select;

use crate::error::Result;
use crate::lifecycle::Phase;
use crate::map_cache::Recall;
use crate::membership::claim::{Leaving, leaving};
use crate::types::Boxed;
use crate::volume::Volume;
use crate::waits::waiting_for;

impl Volume {
    /// Unmounts cleanly. Freeing the slot raises its incarnation, which makes all locks that this
    /// host still holds stale at once. A crash before that leaves the slot to ordinary recovery.
    pub fn unmount(&self) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            self.members.recover_predecessors().await;
            // Refuse new operations and drain those in flight: nothing may be acknowledged that the
            // final checkpoint does not include.
            self.lifecycle.advance_to(Phase::Closing);
            let wait = waiting_for("operations in flight to end before the unmount");
            loop {
                let done = self.lifecycle.tasks_done.notified();
                if self.lifecycle.tasks.get() == 0 && self.lifecycle.operations.get() == 0 {
                    break;
                }
                select(std::pin::pin!(done), Box::pin(self.device.until_stopped())).await;
                // Equivalent mutation (before the statement above): later I/O checks the lease too.
                self.device.wait_for_lease().await?;
            }
            let recalled = Box::pin(self.device.map_caches.recall(Recall::DropMap));
            select(recalled, Box::pin(self.device.until_stopped())).await;
            drop(wait);
            let _wait = waiting_for("the last changes to be written before the unmount");
            self.lifecycle.advance_to(Phase::Drained);
            // Exclude the write-back task: it would retry a failed write-back, and might find space
            // while the slot is being freed.
            let _writing_back = self.writing_back.lock().await;
            let written = self.inodes.write_back_with_space().await;
            let written = written.and(self.inodes.close_flush_logs().await);
            // Only after the write-back, which may have to recover the holder of a lock.
            let _recovering = self.members.recovering.lock().await;
            // Equivalent mutation (before the statement above): the last flush follows a replay.
            // Equivalent mutation (delete): write-back ensures R10; the last flush covers the rest.
            self.inodes.flush_data(self.device.flushes_begun()).await?;
            while !self.store.journal().is_empty() {
                self.store.journal().commit(&self.device).await?;
                self.store.journal().checkpoint(&self.device).await?;
            }
            // Equivalent mutation (before the statement above): a checkpoint flushes its writes.
            // Equivalent mutation (delete): writes after `flush_data` have FUA or their own flush.
            self.device.flush().await?;
            // After the flush, or a crash would lose what only the logs have (R34).
            let written = written.and_then(|()| self.inodes.discard_redo_entries());
            if let Leaving::SelfFence(dead) = leaving(self.members.kept_claim()) {
                let own = match &written {
                    Ok(()) => "all changes of this host are durable".to_owned(),
                    Err(e) => format!("some changes of this host are not durable: {e}"),
                };
                return Err(self.members.self_fence_with_claim(dead, &own));
            }
            self.members.board.leave().await?;
            self.members.leave_slot().await?;
            tracing::info!(event = "unmounted", slot = self.members.slot().0);
            // No further write may reach the LUN: another host may already own the slot.
            self.lifecycle.advance_to(Phase::Ended);
            self.device.close();
            // Equivalent mutation (before the statement above): nothing is left to write.
            self.members.unregister().await;
            self.lifecycle.ending.notify_waiters();
            written
        })
    }
}
