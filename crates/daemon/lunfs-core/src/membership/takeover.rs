//! Takes over a dead host: claim, fence, flush, replay, flush, free (R4). claim.rs has the states
//! and decisions, monitor.rs the evidence, claim_end.rs the last step. The functions follow in call
//! order.
//!
//! Invariants:
//! - Replay starts only after a fence that was confirmed after the claim.
//! - A claim is handed back only after all its replay writes have completed. A replay that overruns
//!   its deadline while writing counts as a failed write.
//! - A failed replay write may land later, so its claim is neither handed back nor retried. It ends
//!   with the claimer's incarnation, and the next host fences the claimer first.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, FutureExt as _, join, join_all, select};
use lunfs_format::{BlockNo, Heartbeat, HeartbeatState, Holder, Lock, LockObject, SECTOR, SlotNo};

use super::Membership;
use super::claim::{
    CLAIM_DEADLINE, EXIT_RECORD_GRACE, RecoveryStep, STEPS, Verdict, claimed, decide_takeover,
    holder_of, is_inherited,
};
use super::claim_end::Failure;
use super::monitor::POLL_INTERVAL;
use super::slots::SlotReading;
use crate::device::{FenceOnDrop, Settled};
use crate::env::{FenceError, ReplayStats, TakeoverStep};
use crate::error::{Error, Kind, Result};
use crate::journal::headers::JournalLocation;
use crate::journal::replay::{self, ReplayError};
use crate::membership::liveness::{claim_wait, interval, lease};
use crate::types::Boxed;
use crate::waits::waiting_for;

/// Pause after a fence that was not confirmed.
pub(super) const FENCE_PAUSE: Duration = Duration::from_secs(2);

/// A scan of more slots than this begins at the first, and includes the overdue ones.
const PARTIAL_SCAN_MAX: u32 = 64;

/// How far the current takeover has come.
#[derive(Clone, Copy)]
pub(super) enum Stage {
    Fencing,
    Reading,
    Writing,
}

impl Membership {
    /// Reads the given slots and all overdue ones, and takes over dead hosts.
    pub(crate) async fn scan_and_recover(&self, first: SlotNo, count: u32) -> Result<()> {
        let submitted = self.device.now();
        let seen = if count > PARTIAL_SCAN_MAX {
            self.region.scan_first(&self.device, count).await?
        } else {
            let around = first.0..first.0.saturating_add(count);
            let overdue = self.overdue().into_iter().filter(|slot| !around.contains(&slot.0));
            let overdue = join_all(overdue.map(|slot| self.region.read(&self.device, slot)));
            let around = self.region.read_range(&self.device, first, count);
            let (around, overdue) = join(around, overdue).await;
            // An unreadable overdue slot adds no evidence.
            around?.into_iter().chain(overdue.into_iter().flatten()).collect()
        };
        self.note_sightings(&seen, submitted, first.0 == 0 && count >= self.slots_to_scan());
        let (mut suspects, overdue) = (Vec::new(), self.overdue());
        for SlotReading { slot, heartbeat } in &seen {
            let Some(heartbeat) = heartbeat else {
                self.note_damaged(*slot);
                continue;
            };
            self.observe(heartbeat, submitted);
            // Equivalent mutation (Free` with true): `decide_takeover` ignores a free slot.
            if heartbeat.state != lunfs_format::HeartbeatState::Free
                // Equivalent mutation (self.slot()` with true): `last_seen` never has our slot.
                && heartbeat.slot != self.slot()
            {
                suspects.push(heartbeat.slot);
            }
        }
        if self.overdue().iter().any(|slot| !overdue.contains(slot)) {
            self.board.note_hosts();
        }
        for slot in suspects {
            match self.recover_if_seen_dead(slot).await {
                Err(e) if e.kind == Kind::Stopped => return Err(e),
                Ok(()) | Err(_) => {}
            }
        }
        Ok(())
    }

    /// Takes over the holder of an awaited lock if it is dead. Slot reads are rate-limited.
    pub(crate) async fn recover_holder_if_dead(&self, holder: Holder) -> Result<()> {
        let gone = self.is_vacant(holder.slot);
        if gone || self.is_read_due(holder.slot) || self.known_incarnation(holder.slot).is_none() {
            Box::pin(self.recover_if_dead(holder.slot)).await?;
        }
        Ok(())
    }

    /// Tries once to take over the hosts whose keys this one has replaced. Any other host would
    /// have to wait for their late writes.
    pub(crate) async fn recover_predecessors(&self) {
        let Some(array) = &self.array else { return };
        let predecessors = array.predecessors.borrow().clone();
        for host in predecessors.into_iter().filter(|host| !self.has_ended(*host)) {
            if self.awaits_exit_record() {
                self.device.sleep(EXIT_RECORD_GRACE).await;
            }
            // After a failure, the ordinary takeover remains.
            let _ = Box::pin(self.recover_if_dead(host.slot)).await;
        }
    }

    /// Recovers dead hosts until `done`, for at most two silence timeouts, and longer after an
    /// outage. `what` names the wait for people.
    pub(crate) async fn recover_until(
        &self,
        what: &str,
        done: impl AsyncFn() -> Result<bool>,
    ) -> Result<bool> {
        let (began, limit) = (self.device.now(), 2 * claim_wait(self.sb.timing));
        let _wait = waiting_for(what);
        loop {
            if done().await? {
                return Ok(true);
            }
            if self.device.is_wait_over(began, limit) {
                return Ok(false);
            }
            self.scan_and_recover(SlotNo(0), self.sb.slot_count).await?;
            self.device.sleep_with_jitter(interval(self.sb.timing) / 4).await;
        }
    }

    /// Returns whether a host is still alive, and takes it over if it is dead. A host that just
    /// lost power appears alive, so while its slot is silent this waits a bounded time for a
    /// heartbeat or its recovery.
    pub(crate) async fn confirm_alive_or_recover(&self, host: Holder) -> Result<bool> {
        let (began, limit) = (self.device.now(), 2 * claim_wait(self.sb.timing));
        let slot = host.slot;
        let _wait =
            waiting_for(format_args!("a heartbeat or the takeover of the host in slot {slot}"));
        while !self.has_ended(host) {
            self.recover_if_dead(host.slot).await?;
            if self.has_ended(host) {
                break;
            }
            let is_known = self.is_unrecovered(host) || !self.may_be_dead(host.slot);
            if is_known || self.device.is_wait_over(began, limit) {
                return Ok(true);
            }
            self.device.sleep(POLL_INTERVAL).await;
        }
        Ok(false)
    }

    /// Reads a slot and takes its host over if it is dead.
    pub(crate) async fn recover_if_dead(&self, slot: SlotNo) -> Result<()> {
        match self.read_and_observe(slot).await? {
            Some(heartbeat) => self.recover_claimers_first(heartbeat).await,
            None => Ok(()),
        }
    }

    /// Whether an incarnation has not ended, by a new read of its slot. A slot that is damaged or
    /// does not exist confirms nothing.
    pub(crate) async fn confirm_incarnation(&self, host: Holder) -> Result<bool> {
        if self.has_ended(host) || host.slot == self.slot() || host.slot.0 >= self.sb.slot_count {
            return Ok(host == self.me());
        }
        Ok(self.read_and_observe(host.slot).await?.is_some() && !self.has_ended(host))
    }

    /// Reads a slot and updates the monitor. `None`: it is our own, or damaged.
    async fn read_and_observe(&self, slot: SlotNo) -> Result<Option<Heartbeat>> {
        if slot == self.me().slot {
            return Ok(None);
        }
        if slot.0 >= self.sb.slot_count {
            let why = format!("metadata names slot {slot}, of {}", self.sb.slot_count);
            return Err(Error::damage(why));
        }
        let submitted = self.device.now();
        let seen = self.region.read(&self.device, slot).await?;
        match &seen.heartbeat {
            Some(heartbeat) => self.observe(heartbeat, submitted),
            None => self.note_damaged(slot),
        }
        Ok(seen.heartbeat)
    }

    /// Like `recover_if_dead`, using the last heartbeat read.
    pub(crate) async fn recover_if_seen_dead(&self, slot: SlotNo) -> Result<()> {
        match self.last_seen(slot) {
            Some(heartbeat) => self.recover_claimers_first(heartbeat).await,
            None => Ok(()),
        }
    }

    /// Recovers a chain of dead claimers from its end: recovering a claimer invalidates its claim.
    /// The number of slots bounds the chain.
    async fn recover_claimers_first(&self, heartbeat: Heartbeat) -> Result<()> {
        let mut claimed = vec![heartbeat];
        while let Some(last) = claimed.last()
            && let Some(claimer) = last.claimer
        {
            if let Some(first) = claimed.iter().find(|heartbeat| holder_of(heartbeat) == claimer) {
                // Equivalent mutation (ignore the error): its claims then stay, and are ignored.
                self.break_claim_cycle(last, first).await?;
                claimed.pop();
                break;
            }
            match self.read_and_observe(claimer.slot).await? {
                Some(next) if holder_of(&next) == claimer => claimed.push(next),
                // The claimer's incarnation has ended; the slot's new host is unrelated.
                Some(_) | None => break,
            }
        }
        for heartbeat in claimed.iter().rev() {
            self.take_over_if_due(heartbeat).await?;
        }
        Ok(())
    }

    async fn take_over_if_due(&self, heartbeat: &Heartbeat) -> Result<()> {
        self.allow_for_claim(heartbeat);
        let verdict = decide_takeover(heartbeat, self.evidence(heartbeat));
        if verdict == Verdict::Ignore || !self.device.has_lease() || !self.is_due(heartbeat) {
            return Ok(());
        }
        // The claim would block on the process that has the slot's write unit locked. That process
        // would go unmonitored meanwhile, so its silence would never accumulate.
        if self.is_blocked(heartbeat) || self.keep_postponed(heartbeat) {
            return Ok(());
        }
        self.take_over_if_unchanged(heartbeat, verdict).await
    }

    pub(super) fn take_over_if_unchanged<'a>(
        &'a self,
        heartbeat: &'a Heartbeat,
        verdict: Verdict,
    ) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            let _serialised = self.recovering.lock().await;
            let fresh = self.region.heartbeat(&self.device, heartbeat.slot).await?;
            // The previous holder of the mutex may have failed on this slot, and on disk a kept
            // claim is indistinguishable from an abandoned one.
            if fresh != *heartbeat
                || !self.is_due(heartbeat)
                || self.begin_late_writes(&fresh).await
            {
                return Ok(());
            }
            self.take_over(&fresh, verdict).await
        })
    }

    /// Claims and recovers a host. The caller holds `recovering`.
    pub(super) async fn take_over(&self, victim: &Heartbeat, verdict: Verdict) -> Result<()> {
        assert!(self.recovering.try_lock().is_err(), "one takeover at a time");
        assert!(victim.slot != self.slot() && victim.state != HeartbeatState::Free, "{victim:?}");
        let may_run = verdict == Verdict::FenceThenClaim;
        // A key is preempted after the claim, or its host would register again.
        if may_run && self.array.is_none() && !self.fence_silent(victim).await {
            return Ok(());
        }
        // Also in an inherited claim: its first claimer may have fenced a live host by order.
        let has_ended = victim.state == HeartbeatState::Dead || victim.io_clean;
        // Equivalent mutation (again after the wait): at worst one lease is awaited.
        let may_have_lease = !(has_ended || self.is_proven_gone(victim) || self.is_silent(victim));
        let inherited = is_inherited(victim, self.me());
        let claim = claimed(victim, self.me(), self.device.nonce());
        match self.region.try_swap(&self.device, victim, &claim).await? {
            Some(Settled::Won) => {}
            Some(Settled::Lost(_)) => return Ok(()),
            None => return self.defer_recovery(victim),
        }
        self.note_claimed(victim);
        // The operation that drives this takeover may be cancelled with replay writes in flight. As
        // after a failed write, this host must then be fenced before another replay starts.
        let why = "a takeover was given up halfway: its writes may still land";
        let fence_on_drop = FenceOnDrop::new(&self.device, why);
        if inherited {
            self.device.count(|c| c.claims_after_claimer += 1);
        }
        self.report(victim, TakeoverStep::Claimed);
        let _wait = waiting_for(format_args!("the fence and the replay of host {:?}", victim.name));
        // A crash in any step: the slot is still claimed, and the next claimer repeats all of them.
        let work = self.run_steps(&claim, async || self.fence(&claim, may_have_lease).await);
        let done = match select(pin!(work), pin!(self.deadline())).await {
            Either::Left((done, _)) => done,
            Either::Right(_) => Err(self.overrun()),
        };
        let ended = self.finish_claim(&claim, inherited, done).await;
        fence_on_drop.disarm();
        ended
    }

    /// Kills the process of a silent host. `false`: the fence is unconfirmed and is retried later.
    pub(crate) async fn fence_silent(&self, victim: &Heartbeat) -> bool {
        let slot = victim.slot.0;
        // The host may have become blocked since the last read.
        if self.is_blocked(victim) {
            return false;
        }
        tracing::warn!(event = "fence", slot, name = victim.name, "fencing silent host");
        let fenced = self.device.env.fence.fence(victim).await;
        if let Err(e) = &fenced {
            tracing::error!(event = "fence_failed", slot, error = %e);
            let why = Error::new(Kind::Io, e.to_string());
            self.note_unrecovered(victim, FENCE_PAUSE, why);
        }
        fenced.is_ok()
    }

    /// Completes when the takeover has made no progress for `CLAIM_DEADLINE`; a slow LUN may need
    /// minutes in total. Time without a lease or with a full pool does not count, since the storage
    /// is then stalled for other hosts too.
    pub(crate) async fn deadline(&self) {
        let step = Duration::from_secs(1);
        // The fence comes first, and may wait for late writes.
        let (mut left, mut seen) = (self.claim_limit(), self.replay_progress.get());
        while !left.is_zero() {
            self.device.sleep(step).await;
            let now = self.replay_progress.get();
            if std::mem::replace(&mut seen, now) != now {
                left = CLAIM_DEADLINE;
            } else if self.device.can_progress() {
                left = left.saturating_sub(step);
            }
        }
    }

    /// How long a takeover may take before its replay makes progress.
    pub(super) fn claim_limit(&self) -> Duration {
        CLAIM_DEADLINE + self.late_writes()
    }

    /// The failure of a takeover that missed its deadline.
    pub(crate) fn overrun(&self) -> Failure {
        let why = Error::new(Kind::Io, "the claim overran its deadline");
        match self.stage.get() {
            Stage::Fencing => Failure::Fence(why.what),
            Stage::Reading => Failure::Io(why),
            // Writes in flight may still land: no host may replay until this one is fenced.
            Stage::Writing => Failure::Write(why),
        }
    }

    /// Makes sure that no write of a claimed host can still land.
    async fn fence(
        &self,
        claim: &Heartbeat,
        may_have_lease: bool,
    ) -> std::result::Result<(), FenceError> {
        let Some(array) = &self.array else { return self.device.env.fence.fence(claim).await };
        let claimed_at = self.declared_dead_since(claim).unwrap_or(self.device.now());
        // The margin allows for a victim whose clock is slower.
        let lease_end = claimed_at + lease(claim.timing) * 101 / 100;
        let fenced = self.preempt(array, claim).await;
        if may_have_lease {
            // The array refuses only writes. Until its lease ends, the host serves reads (R13).
            self.device.sleep_until(lease_end).await;
        }
        fenced.map_err(|e| FenceError(e.what))
    }

    /// Runs the steps of a takeover, with `fenced` as the fence.
    pub(super) async fn run_steps(
        &self,
        claim: &Heartbeat,
        fenced: impl AsyncFn() -> std::result::Result<(), FenceError>,
    ) -> std::result::Result<ReplayStats, Failure> {
        self.stage.set(Stage::Fencing);
        let mut done = ReplayStats::default();
        for step in STEPS {
            match step {
                RecoveryStep::Fence => {
                    fenced().await.map_err(|e| Failure::Fence(e.to_string()))?;
                    self.stage.set(Stage::Reading);
                }
                RecoveryStep::Replay => done = self.replay_claimed(claim).await?,
                RecoveryStep::Flush => self.device.flush().await.map_err(Failure::of)?,
            }
        }
        self.board.note_hosts();
        // R39: after a crash before this, the next claimer finds the same groups in the journal.
        self.board.announce().await.map_err(Failure::of)?;
        Ok(done)
    }

    /// Nothing is replayed without a journal: a joiner may have died before its own existed.
    async fn replay_claimed(&self, claim: &Heartbeat) -> std::result::Result<ReplayStats, Failure> {
        let nothing = Ok(ReplayStats::default());
        let Some(group) = claim.journal else { return nothing };
        // A journal in groups that this host has yet to accept must not pass for none.
        if self.geometry().group_of(group).is_none() {
            self.adopt_all_sizes().await.map_err(Failure::of)?;
        }
        // A joiner has made no progress yet, and may have died before its journal's lock or header.
        let began = claim.progress > 0;
        if !self.is_journal_of(group, claim.slot).await.map_err(Failure::of)? {
            let lost = || Error::damaged(group, "it is no longer the lock of this host's journal");
            return if began { Err(Failure::of(lost())) } else { nothing };
        }
        // It may have died before it announced its new journal.
        self.board.note_blocks([group.plus(1)].into_iter());
        let location = self.journal_location(group);
        let dead = holder_of(claim);
        let source = |at, count| self.device.read(at, count).boxed_local();
        let replay_set = replay::read(&source, &location, dead, began, &self.replay_progress).await;
        let Some(replay_set) = replay_set.map_err(Failure::of)? else { return nothing };
        self.stage.set(Stage::Writing);
        let done =
            replay::apply(&self.device, self.sb.volume, dead, &replay_set, &self.replay_progress)
                .await;
        self.board.note_blocks(replay_set.images.keys().copied());
        done.map_err(|e| match e {
            ReplayError::Write(e) if e.kind == Kind::Io => Failure::Write(e),
            ReplayError::BadBlock(e) if e.kind == Kind::Io => Failure::BadBlock(e),
            ReplayError::Write(e) | ReplayError::BadBlock(e) | ReplayError::Read(e) => {
                Failure::of(e)
            }
        })
    }

    pub(crate) fn journal_location(&self, group: BlockNo) -> JournalLocation {
        let geometry = self.geometry();
        JournalLocation {
            volume: self.sb.volume,
            group,
            group_blocks: u64::from(self.sb.group_blocks),
            groups: geometry.groups_start..geometry.group_start(geometry.group_count),
        }
    }

    /// Whether the lock of `group` marks it as the journal of `slot`.
    pub(crate) async fn is_journal_of(&self, group: BlockNo, slot: SlotNo) -> Result<bool> {
        if self.geometry().group_of(group).is_none() {
            return Ok(false);
        }
        let bytes = self.device.read_sector(group.offset()).await?;
        let lock = Lock::decode(&bytes[..SECTOR], self.sb.volume, group)
            .map_err(|e| Error::corrupt(group, &e))?;
        Ok(lock.object == LockObject::Journal && lock.payload == u64::from(slot.0))
    }
}
