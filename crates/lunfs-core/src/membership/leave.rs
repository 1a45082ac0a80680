//! Freeing our own slot, once all that this host wrote is durable and in place.

use futures_util::future::{Either, select};
use lunfs_format::{BlockNo, Heartbeat, SlotNo};

use crate::device::{Settled, Unended};
use crate::error::{Error, Result};
use crate::lifecycle::Phase;
use crate::membership::Membership;
use crate::membership::claim::{Leaving, freed, leaving};
use crate::membership::liveness::Found;

const TOO_LATE: &str = "the lease ended before the slot was free";

impl Membership {
    /// Stops instead of leaving: to free our slot would say that nothing of ours can land any more.
    pub(crate) fn self_fence_with_claim(&self, dead: SlotNo, own: &str) -> Error {
        let why = format!(
            "{own}; a write for the dead host in slot {dead} failed and may still land: others \
             have to take this host over"
        );
        self.device.self_fence(why)
    }

    /// Frees our slot. All that was written is answered and in place.
    pub(crate) async fn leave_slot(&self) -> Result<()> {
        // Who gives up here may have freed the slot already, and another host be in it.
        let unended = Unended::new(&self.device, "leaving was given up halfway");
        let left = match self.end_heartbeats().await {
            Ok(()) => self.free_slot().await,
            Err(e) => Err(e),
        };
        unended.end();
        left
    }

    /// Waits for the answers of all heartbeats under way. One that fails may land later, over that of
    /// whoever comes into the slot, and has to stop this host before anybody can.
    async fn end_heartbeats(&self) -> Result<()> {
        self.lifecycle.reach(Phase::Leaving);
        self.heartbeat_now.notify_one();
        let over = self.device.sleep_until(self.device.lease_until());
        match select(std::pin::pin!(self.pulsing.lock()), over).await {
            Either::Left(_) => Ok(()),
            Either::Right(_) => Err(self.device.self_fence(TOO_LATE)),
        }
    }

    /// Replaces our last image by a free slot.
    async fn free_slot(&self) -> Result<()> {
        loop {
            let confirmed = match self.live.borrow().as_ref() {
                Some(live) => live.confirmed().clone(),
                None => return Ok(()),
            };
            let free = freed(&confirmed, self.device.nonce());
            let swap = std::pin::pin!(self.region.swap(&self.device, &confirmed, &free));
            let over = self.device.sleep_until(self.device.lease_until());
            let settled = match select(swap, over).await {
                Either::Left((settled, _)) => match settled? {
                    Some(settled) => settled,
                    None => {
                        let why = "the write that frees the slot failed, and may still land";
                        return Err(self.device.self_fence(why));
                    }
                },
                Either::Right(((), _)) => {
                    // Nothing heartbeats any more: the gate would stay closed for ever. All is in
                    // place, so whoever takes over finds nothing to replay.
                    return Err(self.device.self_fence(TOO_LATE));
                }
            };
            match settled {
                Settled::Won => return Ok(()),
                Settled::Lost(found) if self.is_later(&found, &confirmed) => return Ok(()),
                Settled::Lost(found) => {
                    let seen = Heartbeat::decode(
                        &found[..lunfs_format::RECORD],
                        self.sb.volume,
                        self.slot(),
                    )
                    .map_err(|e| {
                        let at = self.geometry().slot_offset(self.slot());
                        Error::corrupt(BlockNo(at / lunfs_format::BLOCK as u64), &e)
                    })?;
                    let judged = self.live.borrow_mut().as_mut().map(|live| live.found(&seen));
                    match judged {
                        Some(Found::Ours(_) | Found::Unchanged) => {}
                        other => {
                            let why = format!("the slot changed while leaving: {other:?}");
                            return Err(self.device.self_fence(why));
                        }
                    }
                }
            }
        }
    }

    /// Leaves as a host that was never here.
    pub(crate) async fn give_slot_back(&self) -> Result<()> {
        if let Leaving::Stop(dead) = leaving(self.kept_claim()) {
            return Err(self.self_fence_with_claim(dead, "it cannot join"));
        }
        // Others may use the slot at once. All that was written there was answered.
        self.leave_slot().await?;
        self.device.close();
        self.device.env.fence.leave(self.slot());
        Ok(())
    }
}
