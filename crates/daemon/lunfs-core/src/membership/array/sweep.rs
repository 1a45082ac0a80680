//! Removes keys that no slot has named for the silence timeout: those of the last host to leave, of
//! format and repair, and of hosts that died while joining or leaving.
//!
//! The keys are read only after a change: that stalls the LUN on some arrays, and can hang it on
//! SCST.

use std::collections::BTreeSet;

use lunfs_format::{ReservationKey, SlotNo};

use super::ArrayFence;
use super::preempt::distinct;
use crate::env::Fabric;
use crate::error::Result;
use crate::membership::Membership;
use crate::membership::liveness::claim_wait;

/// What changes when the keys are worth reading.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Occasion {
    fabric: Fabric,
    incarnation_epoch: u64,
    live_hosts: usize,
}

impl Membership {
    /// Removes keys without a host, and notes hosts without a key (R42).
    pub(crate) async fn sweep_keys(&self) -> Result<()> {
        let Some(array) = &self.array else { return Ok(()) };
        let running = self.live_hosts();
        let occasion = Some(Occasion {
            fabric: array.registration.fabric(),
            incarnation_epoch: self.incarnation_epoch.get(),
            live_hosts: running.len(),
        });
        let is_settled = array.swept.get() == occasion && !array.unity.has_unlisted_host();
        if is_settled && self.device.now() >= array.sweep_until.get() {
            return Ok(());
        }
        let status = self.intact_status(array).await?;
        let mut strays = distinct(&status);
        // Equivalent mutation (with true): one more scan.
        if strays.iter().any(|key| self.is_stray(*key)) {
            // Equivalent mutation (ignore the error): a host that loses its key registers again.
            self.scan_used().await?;
        }
        // Equivalent mutation (before the statement above): the next round drops such a key.
        strays.retain(|key| self.is_stray(*key));
        // A host without its own key may be writing under a stray one.
        self.note_listed(array, if strays.is_empty() { &running } else { &[] }, &status.keys);
        array.swept.set(occasion.filter(|_| strays.is_empty()));
        for key in self.overdue_strays(array, strays) {
            // Equivalent mutation (ignore the error): the next round tries again.
            self.remove_stray(array, key).await?;
        }
        Ok(())
    }

    /// Sweeps while the gate is held. Stray keys may have filled the array's table, so that a path
    /// of this host cannot be registered.
    pub(super) async fn sweep_behind_gate(&self, array: &ArrayFence) -> Result<()> {
        let mut strays = distinct(&array.registration.status().await?);
        strays.retain(|key| self.is_stray(*key) && !array.registration.is_own(*key));
        let mut overdue = self.overdue_strays(array, strays);
        // The monitor waits at the gate, and misses hosts that have joined since.
        for slot in (0..self.slots_to_scan()).map(SlotNo) {
            if overdue.is_empty() {
                return Ok(());
            }
            let named = self.read_back_slot(slot).await?.and_then(|host| host.fence_key);
            overdue.retain(|key| Some(*key) != named);
        }
        overdue.iter().copied().for_each(log_stray);
        let removed = array.registration.remove_keys(|key| overdue.contains(&key)).await;
        overdue.iter().for_each(|key| array.registration.note_stray(*key));
        removed.map(drop)
    }

    /// Records the present `strays`, and returns those that have been for the silence timeout.
    fn overdue_strays(
        &self,
        array: &ArrayFence,
        mut strays: BTreeSet<ReservationKey>,
    ) -> BTreeSet<ReservationKey> {
        let (mut first_seen, now) = (array.strays.borrow_mut(), self.device.now());
        first_seen.retain(|key, _| strays.contains(key));
        let timeout = claim_wait(self.sb.timing);
        // Equivalent mutation (>= with >): one nanosecond.
        strays.retain(|key| now.since(*first_seen.entry(*key).or_insert(now)) >= timeout);
        strays
    }

    pub(super) fn is_stray(&self, key: ReservationKey) -> bool {
        Some(key) != self.key() && self.owner_of(key).is_none()
    }

    pub(super) async fn remove_stray(&self, array: &ArrayFence, key: ReservationKey) -> Result<()> {
        log_stray(key);
        self.remove_key(array, key).await?;
        array.registration.note_stray(key);
        Ok(())
    }
}

fn log_stray(key: ReservationKey) {
    tracing::info!(event = "stray_key", %key, "removing a key that belongs to no live host");
}
