//! Taking over a dead slot: claim, fence, replay, flush, free (R4), as claim.rs decides.
//!
//! ```text
//!   Live/Joining --silent or gone--> [fence if silent] --> Claimed(by us) --> fence --> replay
//!      |                                                      |                          |
//!      +--exit record--> Dead ----------------------------------+      error: Dead <-------+
//!                                                                                        |
//!                                            Free, incarnation + 1 <------- flush -------+
//! ```
//!
//! Invariants:
//! - Nothing is replayed before the fence is confirmed after the claim.
//! - A claim is handed back only after every replay write of ours was answered; a claimer
//!   that overran its deadline stops instead.
//! - A replay write that failed may land later. Its claim is never handed back nor tried again by
//!   the claimer: it ends with the claimer's life, and whoever comes next fences the claimer first.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, FutureExt as _, join, join_all, select};
use lunfs_format::{
    BlockNo, ClaimFailure, Heartbeat, HeartbeatState, Holder, Lock, LockObject, RECORD, SlotNo,
};

use super::Membership;
use super::claim::{
    End, STEPS, Step, Verdict, Worked, claimed, end, freed, handed_back, is_due, is_handed_on,
    is_inherited, judge,
};
use super::slots::Seen;
use crate::device::{Settled, Unended};
use crate::env::{FenceError, IoFuture, ProcessState};
use crate::error::{Error, Kind, Result};
use crate::journal::replay::{self, Place, Replayed, Unapplied};
use crate::membership::liveness::{claim_wait, interval};

/// A takeover that gets nowhere for longer makes its host stop.
pub(crate) const CLAIM_DEADLINE: Duration = Duration::from_secs(60);
/// Pause after a fence that was not confirmed.
const FENCE_PAUSE: Duration = Duration::from_secs(2);
/// The same where it takes somebody else to help.
const LONG_PAUSE: Duration = Duration::from_secs(60);

/// Slots read by each scan for overdue hosts.
const SCAN: u32 = 64;

impl Membership {
    /// Reads a slot, draws conclusions, and recovers it if it is dead.
    pub(crate) async fn recover_if_dead(&self, slot: SlotNo) -> Result<()> {
        match self.read_and_observe(slot).await? {
            Some(heartbeat) => self.recover_claimers_first(heartbeat).await,
            None => Ok(()),
        }
    }

    /// Reads a slot and learns from it. `None`: it is our own, or damaged.
    async fn read_and_observe(&self, slot: SlotNo) -> Result<Option<Heartbeat>> {
        if slot == self.me().slot {
            return Ok(None);
        }
        if slot.0 >= self.sb.slot_count {
            let why = format!("something names slot {slot}, of {}", self.sb.slot_count);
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

    /// Draws conclusions from what was just learned of a slot.
    pub(crate) async fn recover_if_seen_dead(&self, slot: SlotNo) -> Result<()> {
        match self.last_seen(slot) {
            Some(heartbeat) => self.recover_claimers_first(heartbeat).await,
            None => Ok(()),
        }
    }

    /// May this host try to recover that life again, after it could not?
    pub(crate) fn is_due(&self, heartbeat: &Heartbeat) -> bool {
        let unrecovered = self.unrecovered.borrow();
        is_due(unrecovered.get(&dead_of(heartbeat)).map(|failed| failed.again), self.device.now())
    }

    /// The claimer may have died as well, and so may the next one: the last of them is recovered
    /// first, then its claim is void. They may be as many as there are slots.
    async fn recover_claimers_first(&self, heartbeat: Heartbeat) -> Result<()> {
        let mut claimed = vec![heartbeat];
        while let Some(last) = claimed.last()
            && let Some(claimer) = last.claimer
        {
            if claimed.iter().any(|heartbeat| dead_of(heartbeat) == claimer) {
                self.note_circle(last, claimer.slot);
                claimed.pop();
                break;
            }
            match self.read_and_observe(claimer.slot).await? {
                Some(next) if dead_of(&next) == claimer => claimed.push(next),
                // Its life is over, and whoever came into its slot has nothing to do with this.
                Some(_) | None => break,
            }
        }
        for heartbeat in claimed.iter().rev() {
            self.recover(heartbeat).await?;
        }
        Ok(())
    }

    async fn recover(&self, heartbeat: &Heartbeat) -> Result<()> {
        let verdict = judge(heartbeat, self.evidence(heartbeat));
        if verdict == Verdict::Leave || !self.device.has_lease() || !self.is_due(heartbeat) {
            return Ok(());
        }
        // A claim would wait for the program that holds the lock of that slot, and nobody would
        // look at that one meanwhile: looks that are too far from each other are no silence.
        if self.is_blocked(heartbeat) {
            return Ok(());
        }
        let _one = self.recovering.lock().await;
        let fresh = self.region.heartbeat(&self.device, heartbeat.slot).await?;
        // Whoever had the turn before may have failed at this very slot: the claim that it keeps
        // looks like one that was left over.
        if fresh != *heartbeat || !self.is_due(heartbeat) {
            return Ok(());
        }
        self.fence_and_claim(&fresh, verdict).await
    }

    /// Hosts that reached one disk under two names, say, and took each other for dead.
    fn note_circle(&self, heartbeat: &Heartbeat, claimer: SlotNo) {
        if self.is_due(heartbeat) {
            tracing::error!(
                event = "claimed_in_a_circle",
                slot = heartbeat.slot.0,
                claimer = claimer.0,
                "two dead hosts were recovering each other, so nobody may recover either: what \
                 they had locked stays locked; unmount everywhere and run `lunfs check --repair`"
            );
            let why = "two dead hosts were recovering each other; unmount everywhere and run \
                       `lunfs check --repair`";
            self.note_unrecovered(heartbeat, LONG_PAUSE, Error::new(Kind::Corrupt, why));
        }
    }

    async fn fence_and_claim(&self, victim: &Heartbeat, verdict: Verdict) -> Result<()> {
        let slot = victim.slot.0;
        if verdict == Verdict::FenceThenClaim && !self.fence_silent(victim).await {
            return Ok(());
        }
        let inherited = is_inherited(victim, self.me());
        let claim = claimed(victim, self.me(), self.device.nonce());
        match self.region.try_swap(&self.device, victim, &claim).await? {
            Some(Settled::Won) => {}
            Some(Settled::Lost(_)) => return Ok(()),
            None => return self.put_off(victim),
        }
        // Whoever waited for the dead host's locks may go away halfway: what was written for it may
        // still land then, under a claim of which nobody here knows any more. This host must be
        // fenced before anybody goes on there, as after a write that failed.
        let why = "a takeover was given up halfway: what it wrote may still land";
        let unended = Unended::new(&self.device, why);
        if inherited {
            self.device.count(|c| c.claims_after_claimer += 1);
        }
        tracing::warn!(
            event = "claim",
            slot,
            incarnation = victim.incarnation.0,
            name = victim.name,
            last_word = victim.state == HeartbeatState::Dead,
            "dead host claimed"
        );
        let (work, deadline) = (pin!(self.fence_and_replay(&claim)), pin!(self.deadline()));
        let done = match select(work, deadline).await {
            Either::Left((done, _)) => done,
            Either::Right(_) => Err(self.overrun()),
        };
        let ended = self.end_claim(&claim, inherited, done).await;
        unended.end();
        ended
    }

    /// Ends the program of a silent host. `false`: that is not proven, and tried again later.
    pub(crate) async fn fence_silent(&self, victim: &Heartbeat) -> bool {
        let slot = victim.slot.0;
        // The last look may have been a moment before it was blocked.
        if self.is_blocked(victim) {
            return false;
        }
        tracing::warn!(event = "fence", slot, name = victim.name, "silent host is stopped");
        let fenced = self.device.env.fence.fence(victim).await;
        if let Err(e) = &fenced {
            tracing::error!(event = "fence_failed", slot, error = %e);
            let why = Error::new(Kind::Io, e.to_string());
            self.note_unrecovered(victim, FENCE_PAUSE, why);
        }
        fenced.is_ok()
    }

    /// Ends when a claim has got nowhere for too long: a slow disk may need minutes for all that is
    /// to be put in place. Time for which we are suspended does not count: the storage hangs for
    /// others, too.
    pub(crate) async fn deadline(&self) {
        let step = Duration::from_secs(1);
        let (mut left, mut seen) = (CLAIM_DEADLINE, self.replayed.get());
        while !left.is_zero() {
            self.device.sleep(step).await;
            let now = self.replayed.get();
            if std::mem::replace(&mut seen, now) != now {
                left = CLAIM_DEADLINE;
            } else if self.device.has_lease() {
                left = left.saturating_sub(step);
            }
        }
    }

    /// What a takeover came to that got nowhere for too long.
    pub(crate) fn overrun(&self) -> Failure {
        let why = Error::new(Kind::Io, "the claim overran its deadline");
        match self.is_placing.get() {
            // Its writes may still land, as one that failed: nobody may touch that journal before
            // we are fenced ourselves.
            true => Failure::Write(why),
            false => Failure::Io(why),
        }
    }

    /// The steps of a takeover. A crash in any of them: the slot is still claimed, and the next
    /// claimer does all of them again.
    async fn fence_and_replay(&self, claim: &Heartbeat) -> std::result::Result<Replayed, Failure> {
        let fenced = || self.device.env.fence.fence(claim);
        self.take_steps(claim, fenced).await
    }

    /// The same of a slot whose program is proven over.
    pub(crate) async fn replay_fenced(
        &self,
        victim: &Heartbeat,
    ) -> std::result::Result<Replayed, Failure> {
        self.take_steps(victim, || Box::pin(async { Ok(()) })).await
    }

    async fn take_steps(
        &self,
        claim: &Heartbeat,
        fenced: impl Fn() -> IoFuture<std::result::Result<(), FenceError>>,
    ) -> std::result::Result<Replayed, Failure> {
        self.is_placing.set(false);
        let mut done = Replayed::default();
        for step in STEPS {
            match step {
                Step::Fence => fenced().await.map_err(|e| Failure::Fence(e.to_string()))?,
                Step::Replay => done = self.replay_claimed(claim).await?,
                Step::Flush => self.device.flush().await.map_err(Failure::of)?,
            }
        }
        Ok(done)
    }

    /// Nothing is replayed without a journal: a joiner may have died before its own existed.
    async fn replay_claimed(&self, claim: &Heartbeat) -> std::result::Result<Replayed, Failure> {
        let nothing = Ok(Replayed::default());
        let Some(group) = claim.journal else { return nothing };
        if !self.is_journal_of(group, claim.slot).await.map_err(Failure::of)? {
            return nothing;
        }
        let place = self.journal_place(group);
        let dead = dead_of(claim);
        // A joiner has made no progress yet, and may have died before its journal's first header.
        let began = claim.progress > 0;
        let source = |at, count| self.device.read(at, count).boxed_local();
        let wanted = replay::read(&source, &place, (dead, began), &self.replayed).await;
        let Some(wanted) = wanted.map_err(Failure::of)? else { return nothing };
        self.is_placing.set(true);
        let done =
            replay::apply(&self.device, (self.sb.volume, dead), &wanted, &self.replayed).await;
        done.map_err(|e| match e {
            Unapplied::Unwritten(e) if e.kind == Kind::Io => Failure::Write(e),
            Unapplied::Bad(e) if e.kind == Kind::Io => Failure::BadBlock(e),
            Unapplied::Unwritten(e) | Unapplied::Bad(e) | Unapplied::Unread(e) => Failure::of(e),
        })
    }

    /// Frees the slot after a replay, or hands the claim back, or keeps it. `inherited`: an earlier
    /// claimer died in its claim, so a write that fails now is not the fault of this host's path.
    async fn end_claim(
        &self,
        claim: &Heartbeat,
        inherited: bool,
        done: std::result::Result<Replayed, Failure>,
    ) -> Result<()> {
        let worked = done.as_ref().map_or_else(Failure::worked, |_| Worked::Done);
        let is_block_bad = inherited || matches!(done, Err(Failure::BadBlock(_)));
        let done = match (end(worked, is_block_bad), done) {
            (End::Free | End::HandBack, Ok(done)) => done,
            (End::Keep | End::Stop, Ok(_)) => unreachable!("nothing failed"),
            (End::Free | End::HandBack, Err(failure)) => {
                return self.hand_back(claim, &failure).await;
            }
            (End::Keep, Err(failure)) => {
                self.keep(claim, &failure);
                return Ok(());
            }
            (End::Stop, Err(failure)) => return Err(self.self_fence_in_claim(claim, failure)),
        };
        let free = freed(claim, self.device.nonce());
        match self.region.try_swap(&self.device, claim, &free).await? {
            Some(Settled::Won) => {}
            Some(Settled::Lost(found)) if self.is_later(&found, claim) => {}
            Some(Settled::Lost(_)) => return Err(self.self_fence_robbed(claim.slot)),
            // All is in place. Should it land later, that is said then; else it is done again.
            None => return self.put_off(claim),
        }
        self.note_recovered(claim, &free, done);
        if let Some(journal) = claim.journal
            && let Some(above) = self.above.upgrade()
        {
            above.recovered(journal, claim.slot, free.incarnation.0);
        }
        Ok(())
    }

    /// A slot is free again, with all that its host had made durable in place.
    pub(crate) fn note_recovered(&self, dead: &Heartbeat, free: &Heartbeat, done: Replayed) {
        self.note_incarnation(dead.slot, free.incarnation.0);
        self.device.count(|c| {
            c.takeovers += 1;
            c.replays_with_images += u64::from(done.applied > 0);
            c.images_applied += done.applied;
            c.images_refused += done.refused;
            c.images_in_place += done.in_place;
            c.revokes_used += done.revoked;
        });
        tracing::warn!(
            event = "recovered",
            slot = dead.slot.0,
            name = dead.name,
            records = done.records,
            applied = done.applied,
            refused = done.refused,
            in_place = done.in_place,
            revoked = done.revoked,
            "dead host recovered"
        );
    }

    async fn hand_back(&self, claim: &Heartbeat, failure: &Failure) -> Result<()> {
        tracing::error!(
            event = "claim_handed_back",
            slot = claim.slot.0,
            error = %failure,
            "the dead host could not be recovered by this host"
        );
        let back = handed_back(claim, failure.code(), self.device.nonce());
        // Somebody else may be able to; we try again, but not at once.
        let pause = Duration::from_millis(500) * (1 << claim.claim_attempts.min(6));
        self.note_unrecovered(claim, pause, failure.error());
        match self.region.try_swap(&self.device, claim, &back).await? {
            Some(Settled::Won) => {}
            Some(Settled::Lost(found)) if self.is_handed_on(&found, claim) => {}
            Some(Settled::Lost(_)) => return Err(self.self_fence_robbed(claim.slot)),
            None => return self.put_off(claim),
        }
        self.device.count(|c| c.claims_handed_back += 1);
        Ok(())
    }

    /// The slot of a dead host can be read and not written. What we tried may land later: a claim
    /// that nobody works on is one that was left over, and is taken up like any other.
    fn put_off(&self, dead: &Heartbeat) -> Result<()> {
        if self.is_blocked(dead) {
            let why = "another program holds the lock of its slot";
            self.note_unrecovered(dead, FENCE_PAUSE, Error::new(Kind::Io, why));
            return Ok(());
        }
        tracing::error!(
            event = "slot_unwritable",
            slot = dead.slot.0,
            name = dead.name,
            at = self.geometry().slot_offset(dead.slot),
            "the slot of a dead host cannot be written: what it had locked stays locked until the \
             storage writes there again"
        );
        let why = "its slot cannot be written; mend the storage";
        self.note_unrecovered(dead, LONG_PAUSE, Error::new(Kind::Io, why));
        Ok(())
    }

    fn self_fence_robbed(&self, slot: SlotNo) -> Error {
        self.device.self_fence(format!("slot {slot} changed under its claimer"));
        Error::new(Kind::Stopped, "a claimed slot changed")
    }

    /// This host stopped, or has to: a write of its replay failed.
    fn self_fence_in_claim(&self, claim: &Heartbeat, failure: Failure) -> Error {
        let (Failure::Write(e)
        | Failure::BadBlock(e)
        | Failure::Stopped(e)
        | Failure::Io(e)
        | Failure::Corrupt(e)) = failure
        else {
            unreachable!("a fence that failed stops nobody")
        };
        if self.device.stopped().is_some() {
            return e;
        }
        self.device.self_fence(format!("a write of the replay of slot {} failed: {e}", claim.slot));
        Error::new(Kind::Stopped, e.what)
    }

    /// A replay write failed, and may still land: nobody may replay that journal, or change what
    /// its host had locked, before we are fenced ourselves. So the claim ends with our life.
    fn keep(&self, claim: &Heartbeat, failed: &Failure) {
        let slot = claim.slot.0;
        tracing::error!(
            event = "claim_kept",
            slot,
            name = claim.name,
            error = %failed,
            "the dead host cannot be recovered: what it had locked stays locked; once the storage \
             is well, unmount this host, and another one recovers both"
        );
        let why = format!("{failed}; mend the storage, then unmount this host");
        self.note_unrecovered(claim, Duration::MAX, Error::new(Kind::Io, why));
        self.device.count(|c| c.claims_kept += 1);
    }

    /// Is this image of a slot one of a later life: did our change land, and somebody join since?
    pub(crate) fn is_later(&self, found: &[u8], than: &Heartbeat) -> bool {
        Heartbeat::decode(&found[..RECORD], self.sb.volume, than.slot)
            .is_ok_and(|now| now.incarnation > than.incarnation)
    }

    /// The same of a claim that was handed back: did somebody claim it or join since?
    fn is_handed_on(&self, found: &[u8], claim: &Heartbeat) -> bool {
        Heartbeat::decode(&found[..RECORD], self.sb.volume, claim.slot)
            .is_ok_and(|now| is_handed_on(claim, &now))
    }

    pub(crate) fn journal_place(&self, group: BlockNo) -> Place {
        let geometry = self.geometry();
        Place {
            volume: self.sb.volume,
            group,
            group_blocks: u64::from(self.sb.group_blocks),
            groups: geometry.groups_start..geometry.group_start(geometry.group_count),
        }
    }

    /// Is this group, by its lock, the journal of this slot?
    pub(crate) async fn is_journal_of(&self, group: BlockNo, slot: SlotNo) -> Result<bool> {
        if self.geometry().group_of(group).is_none() {
            return Ok(false);
        }
        let bytes = self.device.read_record(group.offset()).await?;
        let lock = Lock::decode(&bytes[..RECORD], self.sb.volume, group)
            .map_err(|e| Error::corrupt(group, &e))?;
        Ok(lock.object == LockObject::Journal && lock.payload == u64::from(slot.0))
    }

    /// Reads these slots and those whose hosts are overdue, wherever they are, and recovers who is
    /// dead.
    pub(crate) async fn scan_and_recover(&self, first: SlotNo, count: u32) -> Result<()> {
        let submitted = self.device.now();
        let seen = if count > SCAN {
            self.region.scan(&self.device).await?
        } else {
            let around = first.0..first.0.saturating_add(count);
            let overdue = self.overdue().into_iter().filter(|slot| !around.contains(&slot.0));
            let overdue = join_all(overdue.map(|slot| self.region.read(&self.device, slot)));
            let around = self.region.read_range(&self.device, first, count);
            let (around, overdue) = join(around, overdue).await;
            // One that cannot be read says as little as before.
            around?.into_iter().chain(overdue.into_iter().flatten()).collect()
        };
        let mut suspects = Vec::new();
        for Seen { slot, heartbeat } in &seen {
            let Some(heartbeat) = heartbeat else {
                self.note_damaged(*slot);
                continue;
            };
            self.observe(heartbeat, submitted);
            if heartbeat.state != lunfs_format::HeartbeatState::Free
                && heartbeat.slot != self.slot()
            {
                suspects.push(heartbeat.slot);
            }
        }
        for slot in suspects {
            match self.recover_if_seen_dead(slot).await {
                Err(e) if e.kind == Kind::Stopped => return Err(e),
                Ok(()) | Err(_) => {}
            }
        }
        Ok(())
    }

    /// Recovers dead hosts until `done`, or until all had the time to prove that they live.
    pub(crate) async fn recover_until(&self, done: impl AsyncFn() -> Result<bool>) -> Result<bool> {
        let end = self.device.now() + 2 * claim_wait(self.sb.timing);
        loop {
            if done().await? {
                return Ok(true);
            }
            if self.device.now() >= end {
                return Ok(false);
            }
            self.scan_and_recover(SlotNo(0), self.sb.slot_count).await?;
            self.device.sleep_about(interval(self.sb.timing) / 4).await;
        }
    }

    /// Looks whether the holder of something we wait for is still alive, and recovers it if not.
    pub(crate) async fn recover_holder_if_dead(&self, holder: Holder) -> Result<()> {
        let gone = self.device.env.fence.process_state(holder.slot) == ProcessState::Gone;
        if gone || self.is_read_due(holder.slot) || self.known_incarnation(holder.slot).is_none() {
            self.recover_if_dead(holder.slot).await?;
        }
        Ok(())
    }
}

/// The life that a claim is about.
pub(crate) fn dead_of(claim: &Heartbeat) -> Holder {
    Holder { slot: claim.slot, incarnation: claim.incarnation }
}

/// Why a claim came to nothing.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("its fence is not confirmed: {0}")]
    Fence(String),
    #[error("{0}")]
    Io(Error),
    #[error("{0}")]
    Corrupt(Error),
    #[error("{0}")]
    Write(Error),
    /// A write of a block failed that could not be read either.
    #[error("{0}")]
    BadBlock(Error),
    #[error("{0}")]
    Stopped(Error),
}

impl Failure {
    fn of(e: Error) -> Failure {
        match e.kind {
            Kind::Corrupt => Failure::Corrupt(e),
            Kind::Stopped => Failure::Stopped(e),
            _ => Failure::Io(e),
        }
    }

    /// For who waits for a lock of the dead host.
    fn error(&self) -> Error {
        match self {
            Failure::Fence(why) => Error::new(Kind::Io, why),
            Failure::Io(e)
            | Failure::Corrupt(e)
            | Failure::Write(e)
            | Failure::BadBlock(e)
            | Failure::Stopped(e) => e.clone(),
        }
    }

    fn worked(&self) -> Worked {
        match self {
            Failure::Fence(_) | Failure::Io(_) | Failure::Corrupt(_) => Worked::Answered,
            Failure::Write(_) | Failure::BadBlock(_) => Worked::Unanswered,
            Failure::Stopped(_) => Worked::Stopped,
        }
    }

    fn code(&self) -> ClaimFailure {
        match self {
            Failure::Fence(_) => ClaimFailure::Fence,
            Failure::Io(_) | Failure::Write(_) | Failure::BadBlock(_) | Failure::Stopped(_) => {
                ClaimFailure::Io
            }
            Failure::Corrupt(_) => ClaimFailure::Corrupt,
        }
    }
}
