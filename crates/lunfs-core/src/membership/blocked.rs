//! A host that cannot heartbeat because another program holds the lock of the storage's unit around its
//! slot.
//!
//! The other program is stopped in the middle of a doorbell request. This host is suspended soon,
//! and well: there may be no third one to fence the stopped one. So it goes on observing others,
//! past the lease gate, and fences those that are silent. It claims nothing: that is for a host
//! with an open lease, as it is again when its slot can be written.
//!
//! Why no healthy host is fenced: docs/protocol.md#units-with-several-records

use lunfs_format::{Heartbeat, RECORD, SlotNo};

use super::Membership;
use super::claim::{Verdict, judge};
use crate::env::{Compared, Instant, IoError};

/// Slots that are read at once.
const SLOTS: u32 = 64;

impl Membership {
    /// Is this host kept from its heartbeat by another program?
    pub(crate) fn is_blocked(&self, heartbeat: &Heartbeat) -> bool {
        let at = self.geometry().slot_offset(heartbeat.slot);
        self.device.env.fence.is_blocked(heartbeat, at, self.region.bytes())
    }

    /// One look at all others, after a heartbeat that another program kept from being written.
    pub(crate) async fn heartbeat_was_blocked(&self) {
        let Ok(_one) = self.unblocking.try_lock() else { return };
        self.prove_writes().await;
        let submitted = self.device.now();
        let Some(heartbeats) = self.read_slots().await else { return };
        for heartbeat in &heartbeats {
            self.observe(heartbeat, submitted);
        }
        for heartbeat in heartbeats.iter().filter(|heartbeat| heartbeat.slot != self.slot()) {
            let is_silent = judge(heartbeat, self.evidence(heartbeat)) == Verdict::FenceThenClaim;
            if is_silent && self.is_due(heartbeat) && self.fence_silent(heartbeat).await {
                self.heartbeat_now.notify_one();
            }
        }
    }

    /// Silence means something only while hosts could heartbeat: where the storage takes no writes,
    /// nobody can. Our heartbeats do not tell, so another write has to: of a block that nobody writes,
    /// to what it is. Whenever it lands, it changes nothing.
    async fn prove_writes(&self) {
        // Without a journal of its own a host proves nothing, and fences nobody.
        let Some(journal) = self.intent.get().journal.filter(|_| self.has_journal.get()) else {
            return;
        };
        let (disk, began) = (&self.device.env.lun, self.device.now());
        let at = journal.plus(1).offset();
        let Ok(same) = disk.read(at, self.sb.logical_block as usize).await else { return };
        match disk.compare_and_write(at, same.clone(), same, Instant::FAR).await {
            Ok(Compared::Written) => self.pulsed_at.set(self.pulsed_at.get().max(began)),
            Err(e @ IoError::Unflushed(_)) => drop(self.device.flush_failed(&e)),
            Ok(Compared::Miscompare) | Err(_) => {}
        }
    }

    /// The heartbeats of all slots. It passes no gate: nothing follows from it but that a program is
    /// ended which has not pulsed all the while.
    async fn read_slots(&self) -> Option<Vec<Heartbeat>> {
        let (geometry, mut heartbeats) = (self.geometry(), Vec::new());
        for first in (0..geometry.slot_count).step_by(SLOTS as usize) {
            let count = SLOTS.min(geometry.slot_count - first);
            let (at, len) = (geometry.slot_offset(SlotNo(first)), geometry.slot_len());
            let bytes = self.device.env.lun.read(at, len * count as usize).await.ok()?;
            let slots = (first..).map(SlotNo).zip(bytes.chunks_exact(len));
            heartbeats.extend(slots.filter_map(|(slot, bytes)| {
                Heartbeat::decode(&bytes[..RECORD], self.sb.volume, slot).ok()
            }));
        }
        Some(heartbeats)
    }
}
