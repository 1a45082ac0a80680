//! The observed state of other slots: the evidence on which takeover.rs acts, and the recoveries
//! that failed. Nothing here writes or fences.

use std::collections::btree_map::Entry;
use std::time::Duration;

use lunfs_format::{Heartbeat, HeartbeatState, Holder, ReservationKey, SlotNo};

use super::Membership;
use super::claim::{EXIT_RECORD_GRACE, Evidence, Retry, holder_of, is_claimer_over, is_due};
use super::liveness::{Observation, claim_wait, lease};
use super::slots::is_running;
use crate::device::{silence_timeout, wait_end};
use crate::env::{Instant, ProcessState};
use crate::error::{Error, Kind};
use crate::intent::OVERLAP_MAX;
use crate::reservation::Finding;

/// Poll interval for a slot that an operation is waiting for.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(150);

/// The observed state of another slot.
pub struct MonitoredSlot {
    observation: Observation,
    last_read: Instant,
    gone_since: Option<Instant>,
    /// When a read first showed this incarnation in use.
    joined: Instant,
    /// When a read first showed the slot claimed or dead after its last heartbeat.
    declared_dead: Option<Instant>,
    /// Its last heartbeats, oldest first: the start of the first read that showed each, and
    /// its counter.
    images: [(Instant, u64); OVERLAP_MAX + 2],
}

impl MonitoredSlot {
    /// Whether the host has missed a heartbeat.
    fn is_overdue(&self) -> bool {
        is_running(self.observation.seen()) && self.observation.is_overdue()
    }
}

impl Membership {
    /// Is it time to read this slot again?
    pub(crate) fn is_read_due(&self, slot: SlotNo) -> bool {
        let monitored = self.monitored.borrow();
        monitored.get(&slot).is_none_or(|w| self.device.now().since(w.last_read) >= POLL_INTERVAL)
    }

    /// Good time for which a watched slot has been silent.
    pub(crate) fn silence_of(&self, slot: SlotNo) -> Option<Duration> {
        self.monitored.borrow().get(&slot).map(|w| w.observation.silence())
    }

    /// Notes that a claim has replaced this image, so that no heartbeat can have followed it.
    pub(super) fn note_claimed(&self, victim: &Heartbeat) {
        let monitored = self.monitored.borrow();
        let observation = monitored.get(&victim.slot).map(|peer| &peer.observation);
        let since = observation.filter(|it| it.seen() == victim).map(Observation::began);
        let claimed = (holder_of(victim), since.unwrap_or_else(|| self.device.now()));
        self.last_claimed.borrow_mut().insert(victim.slot, claimed);
    }

    /// The least age of the last heartbeat of a host, if this one has claimed it (R30).
    pub(crate) fn silence_of_claimed(&self, host: Holder) -> Option<Duration> {
        let claimed = self.last_claimed.borrow().get(&host.slot).copied();
        claimed.filter(|(it, _)| *it == host).map(|(_, since)| self.device.now().since(since))
    }

    /// The silence after which the host in a watched slot is taken over, as things stand.
    pub(crate) fn silence_timeout_of(&self, slot: SlotNo) -> Option<Duration> {
        self.monitored.borrow().get(&slot).map(|peer| self.timeout_of(peer))
    }

    fn timeout_of(&self, peer: &MonitoredSlot) -> Duration {
        // Its last heartbeat is younger than the read that showed the one before.
        silence_timeout(
            claim_wait(peer.observation.seen().timing),
            self.device.now(),
            self.device.last_outage(),
            peer.images[1].0,
        )
    }

    /// Logs that a host has been silent for the usual timeout, if it gets a longer one.
    fn log_delayed_takeover(&self, peer: &MonitoredSlot) {
        let (host, timeout) = (peer.observation.seen(), self.timeout_of(peer));
        if is_running(host) && timeout > peer.observation.silence() {
            tracing::warn!(
                event = "takeover_delayed",
                slot = host.slot.0,
                name = host.name,
                seconds = timeout.as_secs(),
                "this host has seen a stall or lost a path, so the silent host may be in a \
                 failover and gets more time; `lunfs fence` takes it over now"
            );
        }
    }

    /// The slots that were overdue at their last read. They need frequent reads, since silence only
    /// counts between closely spaced ones.
    pub(crate) fn overdue(&self) -> Vec<SlotNo> {
        let monitored = self.monitored.borrow();
        let overdue = monitored.iter().filter(|(_, peer)| peer.is_overdue());
        overdue.map(|(slot, _)| *slot).collect()
    }

    /// The last heartbeat read from a slot.
    pub(crate) fn last_seen(&self, slot: SlotNo) -> Option<Heartbeat> {
        self.monitored.borrow().get(&slot).map(|w| w.observation.seen().clone())
    }

    /// Records that a heartbeat cannot be decoded. The slot is neither free nor live: its state and
    /// incarnation must not be guessed.
    pub(crate) fn note_damaged(&self, slot: SlotNo) {
        let now = self.device.now();
        if let Entry::Vacant(unknown) = self.damaged.borrow_mut().entry(slot) {
            unknown.insert(now);
            tracing::error!(
                event = "slot_damaged",
                slot = slot.0,
                at = self.geometry().slot_offset(slot),
                "the heartbeat of this slot is damaged: the state of its host is unknown, so its \
                 locks stay held; unmount everywhere and run `lunfs check --repair`"
            );
        }
    }

    /// Whether a slot is persistently damaged. A live host does not overwrite real damage, and a
    /// transient misread would have cleared by now.
    pub(crate) fn is_damaged(&self, slot: SlotNo) -> bool {
        let since = self.damaged.borrow().get(&slot).copied();
        since.is_some_and(|since| self.device.now().since(since) > claim_wait(self.sb.timing))
    }

    /// The damaged slot that prevents the recovery of `slot`: itself, or one in its chain of
    /// claimers.
    pub(crate) fn blocking_damaged_slot(&self, slot: SlotNo) -> Option<SlotNo> {
        let monitored = self.monitored.borrow();
        let claimer = |slot| monitored.get(&slot)?.observation.seen().claimer;
        let (mut seen, mut next) = (Vec::new(), Some(slot));
        while let Some(slot) = next.filter(|slot| !seen.contains(slot)) {
            if self.is_damaged(slot) {
                return Some(slot);
            }
            seen.push(slot);
            next = claimer(slot).map(|claimer| claimer.slot);
        }
        None
    }

    /// Whether the process of this heartbeat is gone and its writes have drained. Liveness locks
    /// only cover processes of the current boot of this machine.
    pub(crate) fn is_proven_gone(&self, heartbeat: &Heartbeat) -> bool {
        match &self.array {
            Some(array) => array.predecessors.borrow().contains(&holder_of(heartbeat)),
            None => heartbeat.boot == self.options.identity.boot && self.is_vacant(heartbeat.slot),
        }
    }

    /// Whether liveness locks show that no process runs in this slot. They show nothing if other
    /// machines may join.
    pub(crate) fn is_vacant(&self, slot: SlotNo) -> bool {
        // Equivalent mutation (is_none()` with true): an awaited slot is read more often.
        self.array.is_none() && self.device.env.fence.process_state(slot) == ProcessState::Gone
    }

    /// Whether `host` was alive after `other` had joined, and so cannot be its predecessor on one
    /// machine.
    pub(super) fn was_alive_beside(&self, host: &Heartbeat, other: &Heartbeat) -> bool {
        let joined = self.with_peer(holder_of(other), |peer| peer.joined);
        joined.is_some_and(|joined| self.was_alive_after(holder_of(host), joined))
    }

    /// Whether a host has since shown one heartbeat more than a dead one can have in flight.
    pub(crate) fn was_alive_after(&self, host: Holder, since: Instant) -> bool {
        let late = if self.device.intents.get().is_some() { OVERLAP_MAX } else { 1 };
        // Equivalent mutation (> with >=): one nanosecond.
        self.with_peer(host, |peer| peer.images[OVERLAP_MAX - late].0 > since) == Some(true)
    }

    /// Whether a host whose slot has just been read has run in this boot of this machine.
    pub(crate) fn is_of_this_boot(&self, host: Holder) -> bool {
        let boot = self.with_peer(host, |peer| peer.observation.seen().boot);
        boot == Some(self.options.identity.boot)
    }

    /// `None` unless the last read of its slot showed this incarnation.
    fn with_peer<T>(&self, host: Holder, read: impl FnOnce(&MonitoredSlot) -> T) -> Option<T> {
        let monitored = self.monitored.borrow();
        let peer = monitored.get(&host.slot)?;
        (holder_of(peer.observation.seen()) == host).then(|| read(peer))
    }

    /// The other hosts that were running at the last read, unless they are silent or gone.
    pub(super) fn live_hosts(&self) -> Vec<Heartbeat> {
        let monitored = self.monitored.borrow();
        let heard = monitored.values().filter(|peer| !peer.observation.is_silent());
        let seen = heard.map(|peer| peer.observation.seen());
        seen.filter(|host| is_running(host) && !self.is_proven_gone(host)).cloned().collect()
    }

    /// The host whose slot named `key` at the last read.
    pub(super) fn owner_of(&self, key: ReservationKey) -> Option<Heartbeat> {
        let monitored = self.monitored.borrow();
        let mut seen = monitored.values().map(|peer| peer.observation.seen());
        seen.find(|host| host.fence_key == Some(key)).cloned()
    }

    /// Since when `host` is known to have been claimed or dead, and so has not renewed its lease.
    pub(super) fn declared_dead_since(&self, host: &Heartbeat) -> Option<Instant> {
        let monitored = self.monitored.borrow();
        let peer = monitored.get(&host.slot)?;
        peer.declared_dead.filter(|_| has_same_heartbeat(peer.observation.seen(), host))
    }

    /// The keys of hosts that will not write under a new registration without a new heartbeat:
    /// they would find their slots claimed, or have no lease.
    pub(super) fn keys_of_inactive_hosts(&self) -> Vec<ReservationKey> {
        let monitored = self.monitored.borrow();
        let observations = monitored.values().map(|peer| &peer.observation);
        let inactive = observations.filter(|it| is_declared_dead(it.seen()) || it.is_silent());
        inactive.filter_map(|it| it.seen().fence_key).collect()
    }

    /// Whether this incarnation has ended, which makes its locks stale.
    pub(crate) fn has_ended(&self, host: Holder) -> bool {
        self.known_incarnation(host.slot).is_some_and(|reached| reached > host.incarnation.0)
    }

    /// Whether the last read suggests that the host is dead. `false` for a damaged slot, where
    /// waiting would not help.
    pub(super) fn may_be_dead(&self, slot: SlotNo) -> bool {
        let monitored = self.monitored.borrow();
        let Some(peer) = monitored.get(&slot) else { return false };
        (is_declared_dead(peer.observation.seen())
            || peer.gone_since.is_some()
            || peer.is_overdue())
            && !self.damaged.borrow().contains_key(&slot)
    }

    /// Whether a process has just exited, and its parent may still write the exit record.
    pub(crate) fn awaits_exit_record(&self) -> bool {
        let is_recent = |since: Instant| self.device.now() < since + EXIT_RECORD_GRACE;
        let monitored = self.monitored.borrow();
        let mut running = monitored.values().filter(|peer| is_running(peer.observation.seen()));
        running.any(|peer| peer.gone_since.is_some_and(is_recent))
    }

    /// Whether a claim on `dead` has outlasted the takeover deadline, and so may be a kept claim.
    pub(crate) fn is_claim_stuck(&self, dead: Holder) -> bool {
        self.is_claimed_for(dead, self.claim_limit())
    }

    /// Whether a claim on `dead` has been observed for longer than `time`.
    pub(crate) fn is_claimed_for(&self, dead: Holder, time: Duration) -> bool {
        let monitored = self.monitored.borrow();
        monitored.get(&dead.slot).map(|peer| &peer.observation).is_some_and(|observed| {
            let seen = observed.seen();
            seen.incarnation == dead.incarnation
                && seen.state == HeartbeatState::Claimed
                && observed.silence() > time
        })
    }

    /// Whether exactly this heartbeat has been unchanged for the silence timeout.
    pub(crate) fn is_silent(&self, heartbeat: &Heartbeat) -> bool {
        let monitored = self.monitored.borrow();
        let peer =
            monitored.get(&heartbeat.slot).filter(|peer| peer.observation.seen() == heartbeat);
        peer.is_some_and(|peer| peer.observation.is_silent())
    }

    /// Records that this host has a slot and now sends heartbeats.
    pub(crate) fn begin_heartbeats(&self, now: Instant) {
        self.last_heartbeat.set(now);
        let mut monitored = self.monitored.borrow_mut();
        monitored.remove(&self.slot());
        monitored.values_mut().for_each(|peer| peer.observation.restart_tail());
    }

    /// Records a heartbeat that was read.
    pub(crate) fn observe(&self, heartbeat: &Heartbeat, submitted: Instant) {
        self.note_incarnation(heartbeat.slot, heartbeat.incarnation.0);
        self.damaged.borrow_mut().remove(&heartbeat.slot);
        if heartbeat.slot == self.me().slot {
            return;
        }
        let now = self.device.now();
        let timely = self.are_heartbeats_timely();
        if !timely || now.since(submitted) > lease(self.sb.timing) / 2 {
            self.device.note_outage();
        }
        let gone = self.is_proven_gone(heartbeat);
        let image = (submitted, heartbeat.counter);
        let mut first_images = [Default::default(); OVERLAP_MAX + 2];
        first_images[OVERLAP_MAX + 1] = image;
        let declared_dead = is_declared_dead(heartbeat).then_some(now);
        self.note_keys(self.last_seen(heartbeat.slot), heartbeat);
        let mut monitored = self.monitored.borrow_mut();
        match monitored.get_mut(&heartbeat.slot) {
            Some(peer) => {
                let seen = peer.observation.seen();
                let is_new_incarnation = seen.incarnation != heartbeat.incarnation;
                // A claim that was only in the array's cache may be lost, and its host continue.
                let earlier = peer.declared_dead.filter(|_| has_same_heartbeat(seen, heartbeat));
                peer.declared_dead = earlier.or(declared_dead);
                if is_running(heartbeat) && seen != heartbeat {
                    self.note_alive(heartbeat);
                }
                if is_new_incarnation || seen.state == HeartbeatState::Free {
                    (peer.joined, peer.images) = (now, first_images);
                } else if heartbeat.counter > peer.images[OVERLAP_MAX + 1].1 {
                    peer.images.rotate_left(1);
                    peer.images[OVERLAP_MAX + 1] = image;
                }
                let was_silent = peer.observation.is_silent();
                peer.observation.observe(heartbeat, submitted, now, timely);
                if !was_silent && peer.observation.is_silent() {
                    self.device.poll_fabric();
                    self.log_delayed_takeover(peer);
                }
                if peer.is_overdue() && self.is_blocked(heartbeat) {
                    // The host may be healthy, and needs time for a heartbeat once it is unblocked.
                    peer.observation.restart_tail();
                }
                peer.last_read = now;
                peer.gone_since = if gone {
                    peer.gone_since.filter(|_| !is_new_incarnation).or(Some(now))
                } else {
                    None
                };
            }
            None => {
                monitored.insert(
                    heartbeat.slot,
                    MonitoredSlot {
                        observation: Observation::first(heartbeat.clone(), now),
                        last_read: now,
                        gone_since: gone.then_some(now),
                        joined: now,
                        declared_dead,
                        images: first_images,
                    },
                );
            }
        }
    }

    /// Records what the change of a slot shows about the keys of its hosts.
    fn note_keys(&self, before: Option<Heartbeat>, now: &Heartbeat) {
        let Some(array) = &self.array else { return };
        array.registration.note_registrations(now);
        let ended = before.as_ref().filter(|before| before.incarnation != now.incarnation);
        // It has left, or the host that recovered it has confirmed the fence.
        ended
            .and_then(|it| it.fence_key)
            .inspect(|key| array.registration.note(*key, Finding::Ended));
        let has_written = before.is_none_or(|before| !has_same_heartbeat(&before, now));
        // Intent records show the same, and are read more often.
        if has_written && self.device.intents.get().is_none() {
            now.fence_key.inspect(|key| array.registration.note(*key, Finding::Used));
        }
    }

    pub(crate) fn evidence(&self, heartbeat: &Heartbeat) -> Evidence {
        let monitored = self.monitored.borrow();
        let peer = monitored.get(&heartbeat.slot);
        Evidence {
            gone: peer.and_then(|w| w.gone_since).map(|since| self.device.now().since(since)),
            silent: peer.is_some_and(|w| {
                let is_due = w.observation.is_claimable() && w.observation.seen() == heartbeat;
                is_due && w.observation.silence() >= self.timeout_of(w)
            }),
            claimer_over: heartbeat
                .claimer
                .is_some_and(|c| is_claimer_over(c, self.me(), self.known_incarnation(c.slot))),
        }
    }

    /// Whether this volume was ever mounted by the given incarnation. `false` on a copy taken
    /// earlier.
    pub fn has_had_incarnation(&self, host: Holder) -> bool {
        let reached = self.known_incarnation(host.slot).unwrap_or(0);
        // The next host in a free slot takes the incarnation that is written there.
        let is_taken = || {
            self.last_seen(host.slot)
                .is_some_and(|heartbeat| heartbeat.state != HeartbeatState::Free)
        };
        reached > host.incarnation.0
            || (reached == host.incarnation.0 && host != self.me() && is_taken())
    }
}

/// Whether no heartbeat lies between two images of a slot.
fn has_same_heartbeat(a: &Heartbeat, b: &Heartbeat) -> bool {
    (a.incarnation, a.counter) == (b.incarnation, b.counter)
}

fn is_declared_dead(heartbeat: &Heartbeat) -> bool {
    matches!(heartbeat.state, HeartbeatState::Dead | HeartbeatState::Claimed)
}

/// A failed recovery. It is retried after a pause. Once it has been failing for the silence
/// timeout, a waiting operation triggers an early retry and gets the error if that fails too.
pub(crate) struct Unrecovered {
    retry: Retry,
    /// The times of the first and the last failure.
    since: Instant,
    last: Instant,
    why: Error,
}

/// Pause between retries while an operation is waiting.
const WAITER_RETRY_PAUSE: Duration = Duration::from_secs(1);

impl Unrecovered {
    /// Records a further failure. A kept claim is final: its replay write may still land.
    fn update(&mut self, failure: Unrecovered) {
        if self.retry != Retry::ClaimKept {
            *self = Unrecovered { since: self.since, ..failure };
        }
    }

    /// The error for an operation that has waited since `began`, if it should give up. The fault
    /// may have been fixed since the last attempt, so a retry is scheduled first.
    fn recovery_error(&mut self, began: Instant, now: Instant, timeout: Duration) -> Option<Error> {
        if now.since(self.since) < timeout {
            return None;
        }
        match &mut self.retry {
            Retry::At(at) if self.last < began => {
                *at = (*at).min(self.last + WAITER_RETRY_PAUSE);
                None
            }
            Retry::At(_) | Retry::ClaimKept => Some(self.why.clone()),
        }
    }
}

impl Membership {
    /// Whether the recovery of this host may be attempted now.
    pub(crate) fn is_due(&self, heartbeat: &Heartbeat) -> bool {
        let unrecovered = self.unrecovered.borrow();
        is_due(unrecovered.get(&holder_of(heartbeat)).map(|failed| failed.retry), self.device.now())
    }

    /// Records a failed recovery, to be retried after `pause`.
    pub(crate) fn note_unrecovered(&self, dead: &Heartbeat, pause: Duration, why: Error) {
        self.note_failure(dead, Retry::At(self.device.now() + pause), why);
    }

    /// Records a failed recovery.
    pub(super) fn note_failure(&self, dead: &Heartbeat, retry: Retry, why: Error) {
        let now = self.device.now();
        let mut unrecovered = self.unrecovered.borrow_mut();
        let failure = Unrecovered { retry, since: now, last: now, why };
        match unrecovered.get_mut(&holder_of(dead)) {
            Some(earlier) => earlier.update(failure),
            None => drop(unrecovered.insert(holder_of(dead), failure)),
        }
    }

    /// Forgets the failed fence of a host that has resumed its heartbeats. A kept claim remains.
    pub(crate) fn note_alive(&self, heartbeat: &Heartbeat) {
        let host = holder_of(heartbeat);
        let mut unrecovered = self.unrecovered.borrow_mut();
        unrecovered.retain(|of, failed| *of != host || failed.retry == Retry::ClaimKept);
    }

    /// Whether this host failed to recover `dead`, or another host's takeover appears stuck.
    pub(crate) fn is_unrecovered(&self, dead: Holder) -> bool {
        self.unrecovered.borrow().contains_key(&dead) || self.is_claim_stuck(dead)
    }

    /// The error for an operation that has waited for a lock of `holder` since `began`. `None`:
    /// keep waiting, the holder is alive or may still be recovered.
    pub(crate) fn obstacle(&self, holder: Holder, began: Instant) -> Option<Error> {
        if let Some(failed) = self.unrecovered.borrow_mut().get_mut(&holder) {
            let end = wait_end(failed.since, claim_wait(self.sb.timing), self.device.last_outage());
            return failed.recovery_error(began, self.device.now(), end.since(failed.since));
        }
        // Allow two deadlines: the other host's takeover may have restarted.
        self.is_claimed_for(holder, 2 * self.claim_limit()).then(|| {
            let why = "the host that recovers it is not finishing; find it with `lunfs hosts`, \
                       check its log and its storage, then unmount it";
            Error::new(Kind::Io, why)
        })
    }

    /// A slot whose claim this host keeps.
    pub(crate) fn kept_claim(&self) -> Option<SlotNo> {
        let unrecovered = self.unrecovered.borrow();
        let kept = unrecovered.iter().find(|(_, failed)| failed.retry == Retry::ClaimKept);
        kept.map(|(dead, _)| dead.slot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A host with a blocked heartbeat fences silent hosts concurrently with its takeovers. If such
    /// a fence failed after the takeover had kept its claim, the claim was scheduled for a retry,
    /// and the slot could be freed while the failed replay write was still pending.
    #[test]
    fn a_later_failure_does_not_schedule_a_kept_claim_for_a_retry() {
        let failure = |retry, at| Unrecovered {
            retry,
            since: Instant(at),
            last: Instant(at),
            why: Kind::Io.into(),
        };
        let mut state = failure(Retry::At(Instant(2)), 1);
        state.update(failure(Retry::ClaimKept, 3));
        state.update(failure(Retry::At(Instant(5)), 4));
        assert_eq!(state.retry, Retry::ClaimKept);
        assert_eq!((state.since, state.last), (Instant(1), Instant(3)));
    }

    #[test]
    fn a_waiter_gets_only_a_failure_that_occurred_during_its_wait_and_after_the_timeout() {
        let timeout = Duration::from_nanos(10);
        for (began, now, fails) in [(5, 9, false), (5, 10, true), (4, 11, true), (6, 11, false)] {
            let (since, last) = (Instant(0), Instant(5));
            let retry = Retry::At(Instant::FAR);
            let mut state = Unrecovered { retry, since, last, why: Kind::Io.into() };
            let error = state.recovery_error(Instant(began), Instant(now), timeout);
            assert_eq!(error.is_some(), fails, "waiting since {began}, at {now}");
        }
    }
}
