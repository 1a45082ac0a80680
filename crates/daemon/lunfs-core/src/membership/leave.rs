//! Frees this host's slot, once all its writes are checkpointed and durable.

use std::pin::pin;

use futures_util::future::{Either, select};
use lunfs_format::{BlockNo, Heartbeat, SlotNo};

use crate::device::{FenceOnDrop, Settled};
use crate::error::{Error, Result};
use crate::intent::Standing;
use crate::lifecycle::Phase;
use crate::membership::Membership;
use crate::membership::claim::{Leaving, freed, leaving};
use crate::membership::liveness::Found;

const TOO_LATE: &str = "the lease ended before the slot was free";

impl Membership {
    /// Self-fences instead of leaving: a free slot would assert that none of our writes can still
    /// land.
    pub(crate) fn self_fence_with_claim(&self, dead: SlotNo, own: &str) -> Error {
        let why = format!(
            "{own}; a write for the dead host in slot {dead} failed and may still land: others \
             have to take this host over"
        );
        self.device.self_fence(why)
    }

    /// Frees our slot. All writes must be complete and checkpointed.
    pub(crate) async fn leave_slot(&self) -> Result<()> {
        assert_eq!(self.kept_claim(), None, "a failed write of a replay may still land");
        if self.upgrade.has_unwritten_seals() {
            let why = "a write of an upgrade may still land: others have to take this host over";
            return Err(self.device.self_fence(why));
        }
        // While heartbeats still renew the lease: one in doubt holds up the write that follows.
        if let Some(intents) = self.device.intents.get() {
            select(pin!(intents.until_idle()), pin!(self.device.until_stopped())).await;
        }
        // If this is cancelled, the slot may already be free and in use by another host.
        let fence_on_drop = FenceOnDrop::new(&self.device, "leaving was given up halfway");
        let left = match self.drain_heartbeats().await {
            Ok(()) => self.free_slot().await,
            Err(e) => Err(e),
        };
        if left.is_ok() {
            self.close_position().await;
        }
        fence_on_drop.disarm();
        left
    }

    /// Lets the next host take our position at once. After a crash before this, it has to wait.
    pub(crate) async fn close_position(&self) {
        if let Some(intents) = self.device.intents.get() {
            intents.close().await;
        }
    }

    /// Drains the heartbeats in flight. A failed one could land on the slot's next host, so it must
    /// self-fence this host before the slot is freed.
    async fn drain_heartbeats(&self) -> Result<()> {
        self.lifecycle.advance_to(Phase::Leaving);
        self.heartbeat_now.notify_one();
        let expiry = self.device.sleep_until(self.device.lease_until());
        match select(pin!(self.heartbeat_running.lock()), expiry).await {
            Either::Left(_) => Ok(()),
            Either::Right(_) => Err(self.device.self_fence(TOO_LATE)),
        }
    }

    /// Replaces our last image by a free slot.
    async fn free_slot(&self) -> Result<()> {
        assert!(self.lifecycle.phase.get() >= Phase::Leaving, "no heartbeat may follow");
        let leaving = Standing::Leaving(self.geometry().slot_offset(self.slot()));
        self.device.intents.get().inspect(|intents| intents.advance_to(leaving));
        loop {
            let confirmed = match self.live.borrow().as_ref() {
                Some(live) => live.confirmed().clone(),
                None => return Ok(()),
            };
            let free = freed(&confirmed, self.device.nonce());
            let swap = pin!(self.region.swap(&self.device, &confirmed, &free));
            let expiry = self.device.sleep_until(self.device.lease_until());
            let settled = match select(swap, expiry).await {
                Either::Left((settled, _)) => match settled? {
                    Some(settled) => settled,
                    None => {
                        let why = "the write that frees the slot failed, and may still land";
                        return Err(self.device.self_fence(why));
                    }
                },
                Either::Right(((), _)) => {
                    // Without heartbeats the gate would never reopen. Everything is checkpointed,
                    // so the takeover has nothing to replay.
                    return Err(self.device.self_fence(TOO_LATE));
                }
            };
            match settled {
                Settled::Won => return Ok(()),
                Settled::Lost(found) if self.is_later(&found, &confirmed) => return Ok(()),
                Settled::Lost(found) => {
                    let seen = Heartbeat::decode(
                        &found[..lunfs_format::SECTOR],
                        self.sb.volume,
                        self.slot(),
                    )
                    .map_err(|e| {
                        let at = self.geometry().slot_offset(self.slot());
                        Error::corrupt(BlockNo(at / lunfs_format::BLOCK as u64), &e)
                    })?;
                    let judged = self.live.borrow_mut().as_mut().map(|live| live.found(&seen));
                    match judged {
                        Some(Found::Ours(_) | Found::Unchanged | Found::Overtaken) => {}
                        other => {
                            let why = format!("the slot changed while leaving: {other:?}");
                            return Err(self.device.self_fence(why));
                        }
                    }
                }
            }
        }
    }

    /// Frees the slot after a failed join.
    pub(crate) async fn abort_join(&self) -> Result<()> {
        if let Leaving::SelfFence(dead) = leaving(self.kept_claim()) {
            return Err(self.self_fence_with_claim(dead, "it cannot join"));
        }
        // All writes have completed, so the slot can be reused at once.
        self.leave_slot().await?;
        // Equivalent mutation (delete): heartbeats have ended, and a failed join runs no task.
        self.device.close();
        self.device.env.fence.release_liveness_lock(self.slot());
        // Equivalent mutation (before the statement above): the slot is free by now.
        self.unregister().await;
        Ok(())
    }
}
