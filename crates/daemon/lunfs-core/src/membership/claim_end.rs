//! Ends a takeover: frees the dead host's slot, hands the claim back, or keeps it. `claim.rs`
//! decides which.

use std::time::Duration;

use lunfs_format::{ClaimFailure, Heartbeat, SECTOR, SlotNo};

use super::Membership;
use super::claim::{
    ClaimEnd, Retry, StepsOutcome, decide_claim_end, freed, handed_back, is_handed_on,
};
use super::manual::LONG_PAUSE;
use super::takeover::FENCE_PAUSE;
use crate::device::Settled;
use crate::env::{ReplayStats, TakeoverStep};
use crate::error::{Error, Kind, Result};

impl Membership {
    /// Frees the slot, hands the claim back, or keeps it. `inherited`: an earlier claimer died
    /// while holding the claim, so a failed write is not blamed on this host's path.
    pub(super) async fn finish_claim(
        &self,
        claim: &Heartbeat,
        inherited: bool,
        done: std::result::Result<ReplayStats, Failure>,
    ) -> Result<()> {
        assert_eq!(claim.claimer, Some(self.me()), "only its claimer ends a claim");
        let outcome = done.as_ref().map_or_else(Failure::outcome, |_| StepsOutcome::Done);
        let is_block_bad = inherited || matches!(done, Err(Failure::BadBlock(_)));
        let done = match (decide_claim_end(outcome, is_block_bad), done) {
            (ClaimEnd::Free | ClaimEnd::HandBack, Ok(done)) => done,
            (ClaimEnd::Keep | ClaimEnd::SelfFence, Ok(_)) => unreachable!("nothing failed"),
            (ClaimEnd::Free | ClaimEnd::HandBack, Err(failure)) => {
                return self.hand_back(claim, &failure).await;
            }
            (ClaimEnd::Keep, Err(failure)) => {
                self.keep_claim(claim, &failure);
                return Ok(());
            }
            (ClaimEnd::SelfFence, Err(failure)) => {
                return Err(self.self_fence_in_claim(claim, failure));
            }
        };
        let free = freed(claim, self.device.nonce());
        match self.region.try_swap(&self.device, claim, &free).await? {
            Some(Settled::Won) => {}
            Some(Settled::Lost(found)) if self.is_later(&found, claim) => {}
            Some(Settled::Lost(_)) => return Err(self.self_fence_on_lost_claim(claim.slot)),
            // The replay is durable, so a late landing is correct. Otherwise the takeover is
            // repeated.
            None => return self.defer_recovery(claim),
        }
        self.note_recovered(claim, &free, done);
        if let Some(journal) = claim.journal
            && let Some(listener) = self.listener.upgrade()
        {
            listener.recovered(journal, claim.slot, free.incarnation.0);
        }
        Ok(())
    }

    /// Records a completed recovery.
    pub(crate) fn note_recovered(&self, dead: &Heartbeat, free: &Heartbeat, done: ReplayStats) {
        self.note_incarnation(dead.slot, free.incarnation.0);
        self.device.count(|c| {
            c.takeovers += 1;
            c.replays_with_images += u64::from(done.applied > 0);
            c.images_applied += done.applied;
            c.images_refused += done.refused;
            c.images_in_place += done.in_place;
            c.revokes_used += done.revoked;
        });
        self.report(dead, TakeoverStep::Recovered(done));
    }

    async fn hand_back(&self, claim: &Heartbeat, failure: &Failure) -> Result<()> {
        self.report(claim, TakeoverStep::HandedBack(&failure.to_string()));
        let back = handed_back(claim, failure.code(), self.device.nonce());
        // Back off, so that another host can try.
        let pause = Duration::from_millis(500) * (1 << claim.claim_attempts.min(6));
        self.note_unrecovered(claim, pause, failure.error());
        match self.region.try_swap(&self.device, claim, &back).await? {
            Some(Settled::Won) => {}
            Some(Settled::Lost(found)) if self.is_handed_on(&found, claim) => {}
            Some(Settled::Lost(_)) => return Err(self.self_fence_on_lost_claim(claim.slot)),
            None => return self.defer_recovery(claim),
        }
        self.device.count(|c| c.claims_handed_back += 1);
        Ok(())
    }

    /// Defers the recovery of a slot that is readable but not writable. A claim that lands late
    /// counts as abandoned and is retaken.
    pub(super) fn defer_recovery(&self, dead: &Heartbeat) -> Result<()> {
        if self.is_blocked(dead) {
            let why = "another process holds the lock of its slot";
            self.note_unrecovered(dead, FENCE_PAUSE, Error::new(Kind::Io, why));
            return Ok(());
        }
        tracing::error!(
            event = "slot_unwritable",
            slot = dead.slot.0,
            name = dead.name,
            at = self.geometry().slot_offset(dead.slot),
            "the slot of a dead host cannot be written: its locks stay held until the storage \
             accepts the write"
        );
        let why = "its slot cannot be written; repair the storage";
        self.note_unrecovered(dead, LONG_PAUSE, Error::new(Kind::Io, why));
        Ok(())
    }

    fn self_fence_on_lost_claim(&self, slot: SlotNo) -> Error {
        self.device.self_fence(format!("slot {slot} changed under its claimer"));
        Error::new(Kind::Stopped, "a claimed slot changed")
    }

    /// Self-fences after a failed replay write, unless already fenced.
    fn self_fence_in_claim(&self, claim: &Heartbeat, failure: Failure) -> Error {
        let (Failure::Write(e)
        | Failure::BadBlock(e)
        | Failure::Stopped(e)
        | Failure::Io(e)
        | Failure::Corrupt(e)) = failure
        else {
            unreachable!("a failed fence hands the claim back")
        };
        if self.device.stop_reason().is_some() {
            return e;
        }
        self.device.self_fence(format!("a write of the replay of slot {} failed: {e}", claim.slot));
        Error::new(Kind::Stopped, e.what)
    }

    /// Keeps the claim for the rest of this incarnation. A failed replay write may still land, so
    /// no host may replay the journal or take the dead host's locks until this one is fenced.
    fn keep_claim(&self, claim: &Heartbeat, failed: &Failure) {
        self.report(claim, TakeoverStep::Kept(&failed.to_string()));
        let why = format!("{failed}; repair the storage, then unmount this host");
        self.note_failure(claim, Retry::ClaimKept, Error::new(Kind::Io, why));
        self.device.count(|c| c.claims_kept += 1);
    }

    /// Whether `found` has a later incarnation: our write landed and another host has joined since.
    pub(crate) fn is_later(&self, found: &[u8], than: &Heartbeat) -> bool {
        Heartbeat::decode(&found[..SECTOR], self.sb.volume, than.slot)
            .is_ok_and(|now| now.incarnation > than.incarnation)
    }

    /// Whether our hand-back landed and another host has claimed or joined since.
    fn is_handed_on(&self, found: &[u8], claim: &Heartbeat) -> bool {
        Heartbeat::decode(&found[..SECTOR], self.sb.volume, claim.slot)
            .is_ok_and(|now| is_handed_on(claim, &now))
    }
}

/// The failure of a takeover.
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
    pub(super) fn of(e: Error) -> Failure {
        match e.kind {
            Kind::Corrupt => Failure::Corrupt(e),
            Kind::Stopped => Failure::Stopped(e),
            _ => Failure::Io(e),
        }
    }

    /// The error for operations that wait for the dead host's locks.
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

    fn outcome(&self) -> StepsOutcome {
        match self {
            Failure::Fence(_) | Failure::Io(_) | Failure::Corrupt(_) => StepsOutcome::Failed,
            Failure::Write(_) | Failure::BadBlock(_) => StepsOutcome::WriteInDoubt,
            Failure::Stopped(_) => StepsOutcome::Stopped,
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
