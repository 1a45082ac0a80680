//! Sends this host's heartbeats, which prove liveness to other hosts and renew the lease.
//!
//! liveness.rs interprets the results. Timing: docs/reference/protocol.md#fencing.

use std::pin::pin;

use futures_util::StreamExt;
use futures_util::future::{Either, select};
use futures_util::stream::FuturesUnordered;
use lunfs_format::{Heartbeat, SECTOR, SlotNo, Tag};
use lunfs_rules::rejoin::{Confirmed, Refusal};

use crate::device::settle::{Completion, classify_completion};
use crate::device::{Service, lease_is_open};
use crate::env::{Compared, Instant, IoError};
use crate::error::Result;
use crate::intent::Change;
use crate::lifecycle::Phase;
use crate::membership::liveness::{Found, Liveness, heartbeats_timely, interval, without_count};
use crate::membership::{Intent, Membership};
use crate::types::Machines;

/// Heartbeats in flight at once.
const HEARTBEATS_MAX: usize = 4;

/// The result of one heartbeat.
struct HeartbeatOutcome {
    image: Heartbeat,
    result: std::result::Result<Compared, IoError>,
    /// The slot as read back (`None`: damaged), and the counter of the confirmed image when that
    /// read began.
    seen: Option<(Option<Heartbeat>, u64)>,
}

impl Membership {
    /// Whether our heartbeats are timely, so that the silence of other hosts counts (R3).
    pub(crate) fn are_heartbeats_timely(&self) -> bool {
        heartbeats_timely(self.device.now(), self.last_heartbeat.get(), self.sb.timing)
    }

    /// Sends heartbeats until a self-fence, unmount or `is_over`. In the last two cases it first
    /// drains those in flight: one that failed unnoticed could land on the slot's next host.
    pub(crate) async fn heartbeat_loop(&self, is_over: impl Fn() -> bool) {
        let _running = self.heartbeat_running.lock().await;
        select(pin!(self.send_heartbeats(is_over)), pin!(self.registration_loop())).await;
    }

    async fn send_heartbeats(&self, is_over: impl Fn() -> bool) {
        let mut in_flight = FuturesUnordered::new();
        let mut due = self.device.now();
        loop {
            let is_leaving = self.lifecycle.phase.get() >= Phase::Leaving;
            let may_end = in_flight.is_empty() && (is_leaving || is_over());
            if may_end || self.device.stop_reason().is_some() {
                return;
            }
            if self.device.now() >= due {
                due = self.device.now() + interval(self.sb.timing);
                self.device.supervise(self.are_heartbeats_timely());
                if in_flight.len() < HEARTBEATS_MAX && !is_leaving {
                    in_flight.push(self.send_heartbeat());
                }
            }
            let sooner = self.heartbeat_now.notified();
            let wait = select(Box::pin(sooner), self.device.sleep_until(due));
            if in_flight.is_empty() {
                if let Either::Left(_) = wait.await {
                    due = self.device.now();
                }
                continue;
            }
            match select(in_flight.next(), wait).await {
                Either::Left((Some(Some(outcome)), _)) => self.complete_heartbeat(outcome),
                Either::Left(_) | Either::Right((Either::Right(_), _)) => {}
                Either::Right((Either::Left(_), _)) => due = self.device.now(),
            }
            self.log_lease_expiry();
        }
    }

    /// Submits one heartbeat and reads the slot back if the result is inconclusive. Bypasses the
    /// lease gate. `None`: it was not sent, since the array might refuse it.
    async fn send_heartbeat(&self) -> Option<HeartbeatOutcome> {
        let until = self.permit_heartbeat().await?;
        let intent = self.intent.get();
        let progress = self.progress.get();
        let identity = &self.options.identity;
        let machine = identity.machine_on(self.sb.volume);
        let (expect, image) = {
            let mut live = self.live.borrow_mut();
            let live = live.as_mut().expect("heartbeats begin after the slot is taken");
            live.attempt(self.device.now(), self.heartbeat_nonce(), |heartbeat| {
                heartbeat.state = intent.state;
                heartbeat.journal = intent.journal;
                heartbeat.progress = progress;
                heartbeat.machine = machine;
                self.sizes.publish(heartbeat);
                heartbeat.seal = heartbeat.seal.max(self.upgrade.own_seal());
                (heartbeat.pid, heartbeat.pid_start) = (identity.pid, identity.pid_start);
            })
        };
        let offset = self.geometry().slot_offset(self.slot());
        let pad = |p: &Heartbeat| {
            let mut bytes = vec![0; self.sb.logical_block as usize];
            bytes[..SECTOR].copy_from_slice(&p.encode(self.sb.volume)[..]);
            bytes
        };
        let (expect, new) = (pad(&expect), pad(&image));
        let result = match self.device.intents.get() {
            Some(intents) => {
                let heartbeat = Some(without_count(&image));
                intents
                    .compare_and_write(Change { at: offset, expect, new, until, heartbeat })
                    .await
            }
            None => self.device.env.lun.write_heartbeat(offset, expect, new, until).await,
        };
        if let Err(IoError::Held(why)) = &result {
            if self.device.has_lease() {
                tracing::warn!(event = "pulse_blocked", slot = self.slot().0, why);
            }
            self.fence_blocking_hosts().await;
        }
        if let Err(error) = &result {
            self.device.handle_failed_heartbeat(error);
        }
        let is_conclusive = matches!(
            classify_completion(&result),
            Completion::Done | Completion::Stray | Completion::Unflushed
        );
        let seen = if is_conclusive {
            None
        } else {
            let confirmed = self.confirmed_counter();
            self.read_back_slot(self.slot()).await.ok().map(|seen| (seen, confirmed))
        };
        Some(HeartbeatOutcome { image, result, seen })
    }

    pub(super) fn heartbeat_nonce(&self) -> u64 {
        let registrations = self.publish_registrations();
        let wants_one_machine = self.options.machines == Machines::One;
        Tag { registrations, wants_one_machine }.nonce(self.device.nonce())
    }

    /// Reads a slot, bypassing the lease gate. `None`: it holds no valid heartbeat.
    pub(super) async fn read_back_slot(&self, slot: SlotNo) -> Result<Option<Heartbeat>> {
        let (at, len) = (self.geometry().slot_offset(slot), self.sb.logical_block as usize);
        let bytes = self.device.env.lun.read_back(at, len).await?;
        Ok(Heartbeat::decode(&bytes[..SECTOR], self.sb.volume, slot).ok())
    }

    /// The heartbeats of this host that are known to be on the LUN.
    pub(crate) fn confirmed(&self) -> Option<Confirmed> {
        self.live.borrow().as_ref().map(Liveness::counters)
    }

    fn confirmed_counter(&self) -> u64 {
        self.live.borrow().as_ref().map_or(0, |live| live.confirmed().counter)
    }

    fn complete_heartbeat(&self, outcome: HeartbeatOutcome) {
        let mut slot = self.live.borrow_mut();
        let Some(live) = slot.as_mut() else { return };
        if outcome.result == Ok(Compared::Written) {
            if let Some(until) = live.written(&outcome.image) {
                drop(slot);
                self.heartbeat_landed(until);
            }
            return;
        }
        if matches!(
            classify_completion(&outcome.result),
            Completion::NotWritten | Completion::NotSubmitted
        ) {
            live.discard_attempt(&outcome.image);
        }
        let Some((seen, confirmed)) = outcome.seen else { return };
        let Some(seen) = seen else {
            let is_current = confirmed == live.confirmed().counter;
            drop(slot);
            if is_current {
                self.self_fence_if_damaged();
            }
            return;
        };
        let Some(found) = live.found_since(confirmed, &seen) else { return };
        drop(slot);
        match found {
            Found::Ours(until) => {
                self.device.count(|c| c.in_doubt_landed += 1);
                self.heartbeat_landed(until);
            }
            Found::Unchanged => {}
            Found::Overtaken => self.heartbeat_now.notify_one(),
            Found::Foreign(_) => drop(self.self_fence_on_lost_slot(&seen)),
            Found::BackInTime => {
                self.rejoin_refusal.set(Some(Refusal::RolledBack));
                self.device.self_fence(
                    "the device shows an older heartbeat of this host than one it had confirmed: \
                     it went back in time; nothing more is written, check the array before \
                     mounting again",
                );
            }
        }
    }

    /// Handles a damaged heartbeat sector. No heartbeat can replace it (R2), so the lease cannot be
    /// renewed. Until the lease expires, the damage is assumed to be a transient misread.
    pub(super) fn self_fence_if_damaged(&self) {
        if !lease_is_open(self.device.now(), self.device.lease_until()) {
            self.device.self_fence(format!(
                "the heartbeat of this host, slot {}, is damaged on the disk: nothing more is \
                 written; unmount everywhere and run `lunfs check --repair`",
                self.slot()
            ));
        }
    }

    fn heartbeat_landed(&self, until: Instant) {
        let now = self.device.now();
        self.device.count(|c| c.pulses += 1);
        if lease_is_open(now, until) {
            self.last_heartbeat.set(now);
            if !self.was_open.replace(true) {
                self.device.count(|c| c.resumes += 1);
                tracing::warn!(event = "resumed", slot = self.slot().0, "the lease is open again");
            }
        }
        self.device.extend_lease(until);
        self.heartbeat_done.notify_waiters();
    }

    fn log_lease_expiry(&self) {
        if !self.device.has_lease()
            && self.device.stop_reason().is_none()
            && self.was_open.replace(false)
        {
            tracing::warn!(event = "suspended", slot = self.slot().0, "the lease has expired");
        }
    }

    pub(crate) fn end_work(&self, service: Service) {
        self.device.end_work(service);
        self.progress.set(self.progress.get() + 1);
    }

    /// Sets the contents of our heartbeats and waits until one with these contents is on disk.
    pub(crate) async fn announce(&self, intent: Intent) -> Result<()> {
        self.intent.set(intent);
        loop {
            let heartbeat_done = self.heartbeat_done.notified();
            let is_announced = self.live.borrow().as_ref().is_some_and(|live| {
                let heartbeat = live.confirmed();
                let is_named = heartbeat.pid == self.options.identity.pid;
                is_named && heartbeat.state == intent.state && heartbeat.journal == intent.journal
            });
            if is_announced {
                return Ok(());
            }
            self.heartbeat_now.notify_one();
            heartbeat_done.await;
            self.device.wait_for_lease().await?;
        }
    }
}
