//! Fences a host by preempting its key (R16).
//!
//! The array fences paths, not processes. A path of the victim may have another key: one that other
//! software has put there, or that of an earlier host of its machine, on a path that was down when
//! the victim joined. So a fence is confirmed only once every key is gone or belongs to a host that
//! was alive beside the victim.

use std::collections::BTreeSet;
use std::time::Duration;

use lunfs_format::{Heartbeat, ReservationKey};

use super::ArrayFence;
use crate::env::{ReservationStatus, ReservationType};
use crate::error::{Error, Kind, Result};
use crate::membership::Membership;
use crate::membership::claim::holder_of;
use crate::membership::join::heartbeats;
use crate::membership::liveness::lease;
use crate::membership::slots::{SlotReading, is_running};
use crate::reservation::{ATTEMPTS, Finding, RETRY_PAUSE, Writes};

/// A fenced host may still register, before it reads its slot. The array reports that to no host.
const SWEEP_AFTER_FENCE: Duration = Duration::from_secs(120);

/// Why the keys of a host are removed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Removal {
    /// Its fence depends on that.
    Fence,
    /// To begin the wait for its late writes before a claim. Another host may win that, or the
    /// victim may return.
    Early,
}

impl Membership {
    /// Makes sure that no write of `victim` can land any more. Its slot is claimed or marked dead.
    pub(in crate::membership) async fn preempt(
        &self,
        array: &ArrayFence,
        victim: &Heartbeat,
    ) -> Result<()> {
        assert!(!is_running(victim), "R15: without a claim it would register again");
        array.unity.ensure_fenceable(holder_of(victim))?;
        self.remove_keys_of(array, victim, Removal::Fence).await?;
        if let Some((intents, key)) = self.device.intents.get().zip(victim.fence_key) {
            intents.reread(key).await?;
        }
        // After all removals, so that the waits overlap.
        array.registration.outlast_strays(victim.fence_key).await?;
        if let Some(key) = victim.fence_key {
            array.registration.outlast(key).await?;
        }
        // Equivalent mutation (before the statement above): only for the log.
        let key = victim.fence_key.map(|key| key.to_string());
        tracing::info!(event = "fenced", slot = %victim.slot, key, "the array refuses its writes");
        Ok(())
    }

    /// Removes the key of `victim`, and every other that may be on one of its paths.
    pub(super) async fn remove_keys_of(
        &self,
        array: &ArrayFence,
        victim: &Heartbeat,
        removal: Removal,
    ) -> Result<()> {
        array.sweep_until.set(self.device.now() + SWEEP_AFTER_FENCE);
        if victim.fence_key == self.key() {
            return Err(Error::damage(format!("slot {} has the key of this host", victim.slot)));
        }
        if let Some(key) = victim.fence_key {
            self.remove_key(array, key).await?;
        }
        self.remove_other_keys(array, victim, removal).await
    }

    /// Preempts `key` until it is absent under an intact reservation, on every path that answers.
    pub(super) async fn remove_key(&self, array: &ArrayFence, key: ReservationKey) -> Result<()> {
        let mut error = Error::new(Kind::Io, "it is registered again each time");
        for _ in 0..ATTEMPTS {
            let submitted = self.device.now();
            if !self.intact_status(array).await?.keys.contains(&key) {
                if !array.registration.is_listed_on_any_path(|listed| *listed == key).await {
                    array.registration.note_answer(key, Finding::Absent, submitted);
                    return Ok(());
                }
                error = Error::new(Kind::Io, "one controller of the array still lists it");
                self.device.sleep(RETRY_PAUSE).await;
                continue;
            }
            // A conflict means that either key is gone, which the next status shows.
            match array.registration.preempt(key, ReservationType::AllRegistrants).await {
                Ok(()) => self.device.count(|c| c.keys_preempted += 1),
                Err(e) => {
                    error = e;
                    // Equivalent mutation (before the statement above): independent.
                    self.device.sleep(RETRY_PAUSE).await;
                }
            }
        }
        Err(Error::new(Kind::Io, format!("the key {key} cannot be preempted: {error}")))
    }

    /// Reads the keys at a time when our own key and the reservation are in place. Otherwise the
    /// absence of a key would prove nothing.
    pub(super) async fn intact_status(&self, array: &ArrayFence) -> Result<ReservationStatus> {
        let mut error = Error::new(Kind::Io, "the reservation keeps disappearing");
        for _ in 0..ATTEMPTS {
            // Equivalent mutation (ignore the error): every later step passes the gate.
            self.device.wait_for_lease().await?;
            // Before the read: a host that was active during it may have registered and written.
            let (submitted, mut inactive) = (self.device.now(), self.keys_of_inactive_hosts());
            match array.registration.status().await {
                Ok(status) if self.hold_unless_intact(array, &status) => {
                    // All at once: after an array has lost its keys, the waits overlap. A stray key
                    // may still admit their writes, and a third host may remove it unnoticed.
                    let has_stray = status.keys.iter().any(|key| self.is_stray(*key));
                    inactive.retain(|key| !has_stray && !status.keys.contains(key));
                    for key in inactive {
                        array.registration.note_answer(key, Finding::Absent, submitted);
                    }
                    return Ok(status);
                }
                Ok(_) => {}
                Err(e) => {
                    error = e;
                    // Equivalent mutation (before the statement above): independent.
                    self.device.sleep(RETRY_PAUSE).await;
                }
            }
        }
        Err(error)
    }

    /// Removes every key that may be on a path of `victim`. A host that is joining or has just
    /// joined gets one lease to show that it is alive; if it is slower, it has to register again.
    /// The takeover of a host by a third one gets two leases to end.
    async fn remove_other_keys(
        &self,
        array: &ArrayFence,
        victim: &Heartbeat,
        removal: Removal,
    ) -> Result<()> {
        let end = self.device.now() + lease(self.sb.timing);
        // A later key could reach a path of the victim only by a fault after this fence.
        let mut keys = distinct(&self.intact_status(array).await?);
        keys.remove(&array.registration.key());
        while !keys.is_empty() {
            let seen = self.scan_used().await?;
            if self.has_ended(holder_of(victim)) {
                // Another host has broken the same cycle of claims, and confirmed this fence.
                break;
            }
            if removal == Removal::Early && self.last_seen(victim.slot).as_ref() != Some(victim) {
                // No claim of this image can succeed any more, so no host need lose its key for it.
                break;
            }
            for key in keys.clone() {
                let owner = heartbeats(&seen).find(|host| host.fence_key == Some(key));
                let has_ended = owner.is_some_and(|host| !is_running(host));
                let is_drained = matches!(array.registration.writes_of(key), Writes::Drained(_));
                // Only its claimer gets proof from the array. We get it when the slot is freed.
                let awaits_proof = array.registration.assurances().awaits_aborts
                    && owner.is_some_and(|host| self.has_other_claimer(host, victim, &seen))
                    && self.device.now() < end + lease(self.sb.timing);
                if !has_ended && owner.is_some_and(|host| self.was_alive_beside(host, victim)) {
                    keys.remove(&key);
                // Equivalent mutation (>= with >): one nanosecond.
                } else if !awaits_proof && (has_ended || is_drained || self.device.now() >= end) {
                    self.remove_stray(array, key).await?;
                    // Equivalent mutation (before the statement above): an error ends the loop.
                    keys.remove(&key);
                }
            }
            if !keys.is_empty() {
                self.device.sleep(RETRY_PAUSE).await;
            }
        }
        Ok(())
    }

    /// Whether `host` is claimed by a running host other than this one and `victim`.
    fn has_other_claimer(
        &self,
        host: &Heartbeat,
        victim: &Heartbeat,
        seen: &[SlotReading],
    ) -> bool {
        let others = heartbeats(seen).filter(|it| it.slot != self.slot() && it.slot != victim.slot);
        others.filter(|it| is_running(it)).any(|it| host.claimer == Some(holder_of(it)))
    }
}

pub(super) fn distinct(status: &ReservationStatus) -> BTreeSet<ReservationKey> {
    status.keys.iter().copied().collect()
}
