//! Sends requests to other hosts through their doorbells.

use lunfs_format::{BellState, BlockNo, Doorbell, Holder, Request};

use crate::error::{Error, Result};
use crate::membership::Membership;

impl Membership {
    /// Sends a request for `locks` to their holder. `false`: the doorbell is full. The caller
    /// retries in that case, and if the request is lost.
    pub(crate) async fn ring(
        &self,
        holder: Holder,
        locks: &[BlockNo],
        request: Request,
    ) -> Result<bool> {
        Ok(self.ring_at(holder, locks, request).await?.is_some())
    }

    /// Like `ring`, but returns the doorbell entry used.
    pub(crate) async fn ring_at(
        &self,
        holder: Holder,
        locks: &[BlockNo],
        request: Request,
    ) -> Result<Option<(u32, Doorbell)>> {
        // Without locks, the holder was read from the slot table and is in range.
        if let Some(block) = locks.first().filter(|_| holder.slot.0 >= self.sb.slot_count) {
            let (slot, count) = (holder.slot, self.sb.slot_count);
            return Err(Error::damaged(
                *block,
                format!("it names a host in slot {slot} of {count}"),
            ));
        }
        let bell = Doorbell {
            state: BellState::Rung,
            request,
            ringer: self.me(),
            target_incarnation: holder.incarnation,
            nonce: self.device.nonce(),
            locks: locks.to_vec(),
        };
        let prefer = self.me().slot.0 % lunfs_format::DOORBELLS;
        let rung = self.region.ring(&self.device, holder.slot, prefer, &bell).await?;
        self.device.count(|c| c.rings += u64::from(rung.is_some()));
        Ok(rung.map(|entry| (entry, bell)))
    }
}
