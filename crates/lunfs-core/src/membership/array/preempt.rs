//! Fences a host by preempting its key, and removes keys that belong to no host (R16).
//!
//! The array fences paths, not processes. If other software has replaced the key on a path of the
//! victim, the victim can still write there. Such a key is in no slot, so a fence is confirmed only
//! once every such key is gone, too.

use std::collections::BTreeSet;
use std::time::Duration;

use lunfs_format::{Heartbeat, HeartbeatState, ReservationKey};

use super::ArrayFence;
use crate::env::{ReservationStatus, ReservationType};
use crate::error::{Error, Kind, Result};
use crate::membership::Membership;
use crate::membership::join::heartbeats;
use crate::membership::liveness::{claim_wait, lease};
use crate::reservation::{ATTEMPTS, RETRY_PAUSE};

/// How long a takeover waits for a key to appear in a slot. A joining host registers first.
const STRAY_GRACE: Duration = Duration::from_secs(2);
/// Keys that are remembered as aborted. Forgetting one only delays a takeover.
const ABORTED_MAX: usize = 1024;

impl Membership {
    /// Makes sure that no write of `victim` can land any more. Its slot is claimed or marked dead.
    pub(in crate::membership) async fn preempt(
        &self,
        array: &ArrayFence,
        victim: &Heartbeat,
    ) -> Result<()> {
        // A slot with our key holds a first image that this process abandoned. No write followed.
        if let Some(key) = victim.fence_key.filter(|key| *key != array.registration.key) {
            self.remove_key(array, key).await?;
            if !array.aborted.borrow().contains(&key) && !victim.io_clean {
                // The key vanished without a confirmed abort. SCSI makes the command that removed
                // it indivisible, but an array may list keys while that abort is still running.
                self.device.sleep(lease(self.sb.timing)).await;
            }
        }
        // Later keys cannot be on a path of the victim without a fault after this fence.
        let mut keys = distinct(&self.intact_status(array).await?);
        loop {
            keys = self.remove_strays(array, keys, STRAY_GRACE).await?;
            if keys.is_empty() {
                break;
            }
            self.device.sleep(RETRY_PAUSE).await;
        }
        let key = victim.fence_key.map(|key| key.to_string());
        tracing::info!(event = "fenced", slot = %victim.slot, key, "the array refuses its writes");
        Ok(())
    }

    /// Preempts `key` until it is absent under an intact reservation.
    pub(super) async fn remove_key(&self, array: &ArrayFence, key: ReservationKey) -> Result<()> {
        let mut error = Error::new(Kind::Io, "it is registered again each time");
        for _ in 0..ATTEMPTS {
            if !self.intact_status(array).await?.keys.contains(&key) {
                return Ok(());
            }
            // A conflict means that either key is gone, which the next status shows.
            match array.registration.preempt(key, ReservationType::AllRegistrants).await {
                Ok(()) => {
                    self.device.count(|c| c.keys_preempted += 1);
                    let mut aborted = array.aborted.borrow_mut();
                    if aborted.len() >= ABORTED_MAX {
                        aborted.clear();
                    }
                    aborted.insert(key);
                }
                Err(e) => {
                    error = e;
                    self.device.sleep(RETRY_PAUSE).await;
                }
            }
        }
        Err(Error::new(Kind::Io, format!("the key {key} cannot be preempted: {error}")))
    }

    /// Reads the keys at a time when our own key and the reservation are in place. Otherwise the
    /// absence of a key would prove nothing.
    async fn intact_status(&self, array: &ArrayFence) -> Result<ReservationStatus> {
        let mut error = Error::new(Kind::Io, "the reservation keeps disappearing");
        for _ in 0..ATTEMPTS {
            self.device.wait_for_lease().await?;
            match array.registration.status().await {
                Ok(status) if self.hold_unless_intact(array, &status) => return Ok(status),
                Ok(_) => {}
                Err(e) => {
                    error = e;
                    self.device.sleep(RETRY_PAUSE).await;
                }
            }
        }
        Err(error)
    }

    /// Removes keys that no slot has named for the silence timeout: those of the last host to
    /// leave, of format and repair, and of hosts that died while joining or leaving.
    pub(crate) async fn sweep_keys(&self) -> Result<()> {
        let Some(array) = &self.array else { return Ok(()) };
        let mut keys = distinct(&self.intact_status(array).await?);
        keys.retain(|key| self.owner_of(*key).is_none());
        array.strays.borrow_mut().retain(|key, _| keys.contains(key));
        self.remove_strays(array, keys, claim_wait(self.sb.timing)).await.map(drop)
    }

    /// Removes those of `keys` that no slot has named for `grace`. Returns the younger ones.
    async fn remove_strays(
        &self,
        array: &ArrayFence,
        mut keys: BTreeSet<ReservationKey>,
        grace: Duration,
    ) -> Result<BTreeSet<ReservationKey>> {
        keys.remove(&array.registration.key);
        if keys.is_empty() {
            return Ok(keys);
        }
        let seen = self.scan_used().await?;
        let in_use = heartbeats(&seen).filter(|host| host.state != HeartbeatState::Free);
        for key in in_use.filter_map(|host| host.fence_key) {
            keys.remove(&key);
        }
        let (now, mut younger) = (self.device.now(), BTreeSet::new());
        for key in keys {
            let since = *array.strays.borrow_mut().entry(key).or_insert(now);
            if now.since(since) < grace {
                younger.insert(key);
                continue;
            }
            tracing::info!(event = "stray_key", %key, "removing a key that belongs to no host");
            self.remove_key(array, key).await?;
        }
        Ok(younger)
    }
}

fn distinct(status: &ReservationStatus) -> BTreeSet<ReservationKey> {
    status.keys.iter().copied().collect()
}
