//! Checks this host's registration, restores it, and ends it (R15, R17).
//!
//! ```text
//!  a request is refused, our key or the reservation is missing, a path is new
//!   -> hold the gate -> slot ours? -> drain writes -> register, reserve -> slot ours? -> heartbeat
//!                           | no                                               | no
//!                           +------------------> self-fence <------------------+
//! ```
//!
//! All reads here bypass the gate.

use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, join3, select};
use lunfs_format::{Heartbeat, HeartbeatState, ReservationKey};

use super::ArrayFence;
use crate::device::HANG_MAX;
use crate::env::{Instant, ReservationStatus, ReservationType};
use crate::error::{Error, Kind, Result};
use crate::lifecycle::Phase;
use crate::membership::Membership;
use crate::membership::claim::holder_of;
use crate::membership::liveness::lease;
use crate::membership::slots::is_running;
use crate::reservation::rules::{Need, describe, registrations};
use crate::reservation::{PathKeys, RETRY_PAUSE, keys_of};
use crate::waits::waiting_for;

/// A host self-fences if the array answers for this long without its registration being restored.
/// It may be sending heartbeats, so no other host would take over its locks.
const RESTORE_MAX: Duration = Duration::from_secs(120);
const RENEWAL_POLL: Duration = Duration::from_millis(5);

impl Membership {
    /// Keeps this host registered. Never returns, and may be cancelled at any time.
    pub(in crate::membership) async fn registration_loop(&self) {
        let Some(array) = &self.array else { return pending().await };
        let period = lease(self.sb.timing) / 2;
        let reservation = async {
            loop {
                select(pin!(self.device.until_held()), self.device.sleep(period)).await;
                if self.device.is_held() {
                    self.try_to_restore(array).await;
                } else {
                    self.check_after_change(array).await;
                }
            }
        };
        // Separately, since a path that is down takes long to fail.
        let paths = async {
            loop {
                self.device.sleep(period).await;
                // Equivalent mutation (is_held()` with true): the paths are asked once more.
                if !self.device.is_held()
                    && (self.has_stuck_write() || array.registration.has_new_path().await)
                {
                    self.device.hold();
                }
            }
        };
        join3(reservation, paths, self.compare_paths_loop(array)).await;
    }

    /// Reads keys and reservation, if the paths have shown a sign that they may have changed.
    async fn check_after_change(&self, array: &ArrayFence) {
        let fabric = Some(array.registration.fabric());
        if array.checked.get() != fabric
            && let Ok(status) = array.registration.status().await
            && self.hold_unless_intact(array, &status)
        {
            array.checked.set(fabric);
        }
    }

    fn has_stuck_write(&self) -> bool {
        self.device.intents.get().is_some_and(|intents| !intents.stuck_paths().is_empty())
    }

    /// Holds the gate unless our key and the reservation are in place; `true` if they are.
    pub(super) fn hold_unless_intact(
        &self,
        array: &ArrayFence,
        status: &ReservationStatus,
    ) -> bool {
        let why = match array.registration.need(status) {
            Need::Nothing => return true,
            Need::Register | Need::Reserve if status.reservation.is_none() => None,
            Need::Register | Need::Reserve => Some("this host's key is missing".into()),
            Need::Convert => Some("the reservation has changed its type".into()),
            Need::Wait(reservation) => Some(describe(reservation)),
        };
        // Another host may have renewed a lost reservation already.
        array.registration.restart_waits();
        match why {
            None => self.note_lost_reservation(array),
            Some(_) if self.device.is_held() => {}
            Some(why) => {
                tracing::warn!(event = "reservation_lost", key = %array.registration.key(), why);
            }
        }
        self.device.hold();
        false
    }

    /// Logs that the LUN has no reservation, once for each loss.
    fn note_lost_reservation(&self, array: &ArrayFence) {
        if !array.is_loss_logged.replace(true) {
            array.lost_at.set(Some(self.device.now()));
            let why = "the array has dropped the reservation, perhaps in a restart; until it is \
                       renewed, a fenced machine can write";
            tracing::warn!(event = "reservation_lost", key = %array.registration.key(), why);
        }
    }

    /// Registers, and renews the reservation if it is missing.
    pub(super) async fn establish(
        &self,
        array: &ArrayFence,
        prepare: impl AsyncFn(&PathKeys) -> Result<()>,
    ) -> Result<()> {
        assert!(!self.has_slot() || self.device.is_held(), "R15: the gate is closed first");
        let established =
            array.registration.establish(ReservationType::AllRegistrants, None, prepare).await;
        if array.registration.take_has_reserved() {
            self.note_lost_reservation(array);
        }
        established.inspect(|()| array.is_loss_logged.set(false))
    }

    /// How long ago this host last found the LUN without a reservation.
    pub fn reservation_lost(&self) -> Option<Duration> {
        Some(self.device.now().since(self.array.as_ref()?.lost_at.get()?))
    }

    /// Until when a heartbeat may be submitted; `None`: not now. This host may have been fenced,
    /// and a refused compare-and-write breaks the atomicity of later ones on some arrays.
    pub(in crate::membership) async fn permit_heartbeat(&self) -> Option<Instant> {
        let Some(array) = &self.array else { return Some(Instant::FAR) };
        if self.device.has_lease() {
            return Some(self.device.lease_until());
        }
        // From before the reads: this host may be paused while it waits for them.
        let until = self.device.now() + lease(self.sb.timing);
        self.confirm_slot().await.ok()?;
        let status = array.registration.status().await.ok()?;
        self.hold_unless_intact(array, &status);
        // A new lease would let this host read what a tool is changing.
        let is_reserved = matches!(array.registration.need(&status), Need::Wait(_));
        (!is_reserved && registrations(&status, array.registration.key()) > 0).then_some(until)
    }

    async fn try_to_restore(&self, array: &ArrayFence) {
        // Before registering, so that a fenced host does not leave a key behind.
        if self.confirm_slot().await.is_err() {
            // With a lease, heartbeats still succeed, and no other host would end the wait.
            array.failing_since.set(array.failing_since.get().filter(|_| self.device.has_lease()));
        } else if let Err(e) = self.restore(array).await {
            let since = array.failing_since.get().unwrap_or_else(|| {
                tracing::error!(event = "register_failed", error = %e, "writes wait; retrying");
                self.device.now()
            });
            array.failing_since.set(Some(since));
            let wait = || waiting_for(format_args!("the array to accept this machine's key: {e}"));
            array.failing.borrow_mut().get_or_insert_with(wait);
            // Equivalent mutation (> with >=): one nanosecond.
            if e.kind == Kind::Stopped || self.device.now().since(since) > RESTORE_MAX {
                self.device.self_fence(format!("this host cannot register with the array: {e}"));
            } else if e.kind == Kind::Io {
                // After an error, the next failed attempt sweeps again.
                let _ = self.sweep_behind_gate(array).await;
            }
        } else {
            array.failing_since.set(None);
            array.failing.take();
            // Before the first write. If this host died after one, and its key were removed again,
            // no other host would know that the key had been back, nor wait for that write (R16).
            if self.renew_lease().await {
                self.device.count(|c| c.registrations_restored += 1);
                let key = array.registration.key();
                tracing::info!(event = "registered", %key, "writes continue");
                self.device.end_hold();
            }
        }
        // Also after a success: the next request may be refused again.
        self.device.sleep(RETRY_PAUSE).await;
    }

    async fn restore(&self, array: &ArrayFence) -> Result<()> {
        let status = array.registration.status().await?;
        let was_intact = self.hold_unless_intact(array, &status);
        if let Need::Wait(other) = array.registration.need(&status) {
            return Err(Error::new(Kind::Busy, describe(other)));
        }
        // A takeover may have ended while this host was paused. A write still queued in the kernel
        // would pass under the new registration, and land on recovered blocks.
        match select(pin!(self.device.drain_writes()), self.device.sleep(HANG_MAX)).await {
            Either::Left((drained, _)) => drained?,
            Either::Right(_) => return Err(Error::new(Kind::Io, "a write does not complete")),
        }
        self.establish(array, async |paths| self.prepare_paths(array, paths).await).await?;
        if !was_intact {
            // Until now the array may have admitted writes without a key.
            array.registration.restart_waits();
        }
        // After registering: a claim that this read misses is followed by a preemption of the new
        // registration.
        self.confirm_slot().await?;
        if let Some(intents) = self.device.intents.get().filter(|_| self.has_stuck_write()) {
            intents.abort_stuck_writes().await?;
            // Heartbeats go on while the array's list of keys is checked.
            self.confirm_slot().await?;
            self.heartbeat_now.notify_one();
            self.establish(array, async |paths| self.prepare_paths(array, paths).await).await?;
            self.confirm_slot().await?;
        }
        Ok(())
    }

    /// Makes sure that these paths may get our key. It may have gone from a path with a pending
    /// write, which a later preemption would then miss (R16).
    async fn prepare_paths(&self, array: &ArrayFence, lacking: &PathKeys) -> Result<()> {
        keys_of(lacking).into_iter().try_for_each(|key| self.ensure_unowned(key))?;
        if lacking.is_empty() {
            return Ok(());
        }
        if let Some(slot) = self.kept_claim()
            && array.registration.need(&array.registration.status().await?) != Need::Nothing
        {
            let why = format!("a write for the dead host in slot {slot} failed and may still land");
            return Err(Error::new(Kind::Stopped, why));
        }
        let Some(intents) = self.device.intents.get().filter(|it| !it.may_register()) else {
            return Ok(());
        };
        // The mark first, under another key: a crash before it lands must leave ours missing.
        array.registration.register_spare(lacking, intents.spare_key()).await;
        self.confirm_slot().await?;
        Ok(intents.mark_partial().await?)
    }

    /// The number of registrations for the next heartbeat. It does not fall while a write may be
    /// pending on the path that has lost its key (R16).
    pub(in crate::membership) fn publish_registrations(&self) -> usize {
        let Some(ArrayFence { registration, published, .. }) = &self.array else { return 0 };
        let may_fall = self.kept_claim().is_none()
            && self.device.intents.get().is_none_or(|intents| intents.may_register());
        published.set(registration.listed().max(if may_fall { 0 } else { published.get() }));
        published.get()
    }

    /// Waits for a heartbeat that is submitted from now on. A host that is leaving sends none, and
    /// writes only its slot.
    async fn renew_lease(&self) -> bool {
        let renewed = self.device.now() + lease(self.sb.timing);
        self.heartbeat_now.notify_one();
        while self.device.lease_until() < renewed && self.lifecycle.phase.get() < Phase::Leaving {
            if self.device.now() >= renewed {
                return false;
            }
            self.device.sleep(RENEWAL_POLL).await;
        }
        true
    }

    /// Refuses to replace the key of another host: that host could no longer be fenced.
    fn ensure_unowned(&self, key: ReservationKey) -> Result<()> {
        let Some(Heartbeat { name, slot, .. }) = self.owner_of(key) else { return Ok(()) };
        let why = format!(
            "a path of this machine has the key of host {name:?} (slot {slot}); give each machine \
             its own initiator name or NVMe host ID"
        );
        Err(Error::new(Kind::Stopped, why))
    }

    /// Reads our slot, and self-fences if another host has claimed, freed or marked it.
    async fn confirm_slot(&self) -> Result<()> {
        let registration = self.array.as_ref().map(|array| &array.registration);
        // Before the slot: a tool marks it before it admits hosts again.
        let admitted = match registration.filter(|_| self.device.intents.get().is_some()) {
            Some(registration) => registration.generation_to_confirm().await,
            None => Ok(None),
        };
        let Some(seen) = self.read_back_slot(self.slot()).await? else {
            self.self_fence_if_damaged();
            return Err(Error::new(Kind::Io, "the slot of this host is damaged"));
        };
        if is_running(&seen) && holder_of(&seen) == self.me() {
            // While our slot names our key, no other host takes our position (R22).
            registration.zip(admitted?).inspect(|(it, generation)| it.confirm(*generation));
            return Ok(());
        }
        Err(self.self_fence_on_lost_slot(&seen))
    }

    /// Removes our keys after our slot was freed or none was taken, unless they keep the
    /// reservation.
    pub(crate) async fn unregister(&self) {
        let Some(array) = self.array.as_ref().filter(|array| array.registration.has_registered())
        else {
            return;
        };
        assert!(self.device.stop_reason().is_some(), "the gate is closed for good first");
        let result = match self.may_unregister(array).await {
            Ok(true) => array.registration.withdraw().await,
            kept => kept.map(drop),
        };
        if let Err(error) = result {
            tracing::warn!(event = "stray_key", %error, "another host will remove our key");
        }
    }

    /// The last key holds the reservation, without which a machine that was fenced long ago could
    /// write again. Of hosts that leave together, the last to free its slot finds no other in use.
    async fn may_unregister(&self, array: &ArrayFence) -> Result<bool> {
        let status = array.registration.status().await?;
        // We have made this reservation, at a gateway that the hosts of the volume do not use.
        let is_second = array.lost_at.get().is_some() && array.unity.separate_host().is_some();
        match status.reservation {
            None if !self.has_slot() => return Ok(true),
            Some(_) if is_second && self.progress.get() == 0 => return Ok(true),
            // That of an interrupted tool must outlast its successor (R35).
            Some(held) if held.holder.is_some_and(|key| array.registration.is_own(key)) => {
                return Ok(false);
            }
            _ => {}
        }
        for host in status.keys.iter().filter_map(|key| self.owner_of(*key)) {
            let Some(now) = self.read_back_slot(host.slot).await? else { continue };
            // A joining slot may be a first heartbeat that landed after its process had gone on.
            if now.state == HeartbeatState::Live && now.fence_key == host.fence_key {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
