//! Recovering without a slot: where every slot has a dead host, nobody could join to recover any.
//!
//! ```text
//! no slot is free -> all liveness locks -> every slot's program has ended -> all slots silent
//!     -> flush -> replay of one -> flush -> that slot Free, incarnation + 1 -> marks back -> join
//! ```
//!
//! Invariants:
//! - Nothing is written before every liveness lock is ours, every slot's program is proven over, and no
//!   slot has changed for as long as the silence that is death: then nobody writes or claims, and
//!   nobody joins, since no slot is free. So there is no claim and no lease
//!   (docs/protocol.md#joining).
//! - Marks are given back when all that was written is answered and went well, or else not before
//!   this program ends.
//! - A crash between any two steps leaves a dead slot as before: a replay is idempotent (R8).

use futures_util::future::{Either, select};
use lunfs_format::{Heartbeat, HeartbeatState};

use super::Membership;
use super::claim::freed;
use super::liveness::claim_wait;
use super::marks::Marks;
use super::takeover::Failure;
use crate::device::Settled;
use crate::error::{Error, Kind, Result};
use crate::journal::replay::Replayed;

impl Membership {
    /// Every slot is in use. Recovers one of them if nobody has the volume mounted. `false`:
    /// somebody may have, or none can be recovered.
    pub(crate) async fn recover_without_slot(&self) -> Result<bool> {
        let mut marks = match Marks::take_all(&self.device.env, self.sb.slot_count) {
            Err(e) if e.kind == Kind::Busy => return Ok(false),
            taken => taken?,
        };
        // Read under the marks: who freed a slot meanwhile did it before.
        let Some(dead) = self.all_heartbeats().await? else {
            tracing::error!(
                event = "alone",
                "no slot is free, and one is damaged: nobody can tell whether its host lives; run \
                 `lunfs check --repair`"
            );
            return Ok(false);
        };
        if dead.iter().any(|heartbeat| heartbeat.state == HeartbeatState::Free) {
            return Ok(true);
        }
        for heartbeat in &dead {
            if let Err(e) = marks.ended(heartbeat).await {
                tracing::warn!(event = "alone", slot = heartbeat.slot.0, error = %e, "not over");
                return Ok(false);
            }
        }
        // A host of which neither mark nor process can be seen from here heartbeats all the same.
        self.device.sleep(claim_wait(self.sb.timing)).await;
        if self.all_heartbeats().await?.as_ref() != Some(&dead) {
            return Ok(false);
        }
        for victim in &dead {
            marks.keep();
            match self.replay_alone(victim).await {
                Ok(done) => {
                    self.free_alone(victim, done).await?;
                    marks.let_go();
                    return Ok(true);
                }
                Err(failure @ (Failure::Fence(_) | Failure::Io(_) | Failure::Corrupt(_))) => {
                    marks.let_go();
                    let slot = victim.slot.0;
                    tracing::error!(event = "alone", slot, error = %failure, "cannot be recovered");
                }
                Err(failure @ (Failure::Write(_) | Failure::BadBlock(_) | Failure::Stopped(_))) => {
                    self.device.self_fence(format!("the replay of slot {} failed", victim.slot));
                    return Err(Error::new(Kind::Stopped, failure.to_string()));
                }
            }
        }
        Ok(false)
    }

    /// Frees the slot, unless its parent said its exit record meanwhile: then we look again.
    async fn free_alone(&self, victim: &Heartbeat, done: Replayed) -> Result<()> {
        let free = freed(victim, self.device.nonce());
        match self.region.swap(&self.device, victim, &free).await? {
            Some(Settled::Won) => {
                self.device.count(|c| c.takeovers_alone += 1);
                self.note_recovered(victim, &free, done);
                Ok(())
            }
            None => {
                let why = format!("the write that frees slot {} failed", victim.slot);
                Err(self.device.self_fence(why))
            }
            Some(Settled::Lost(_)) => {
                let found = self.region.heartbeat(&self.device, victim.slot).await?;
                let is_word = found.state == HeartbeatState::Dead
                    && found.incarnation == victim.incarnation
                    && victim.state != HeartbeatState::Dead;
                if is_word {
                    return Ok(());
                }
                let why = format!("slot {} changed although nobody can have it", victim.slot);
                Err(self.device.self_fence(why))
            }
        }
    }

    /// What all slots say; `None`: one of them is damaged.
    async fn all_heartbeats(&self) -> Result<Option<Vec<Heartbeat>>> {
        Ok(self.region.scan(&self.device).await?.into_iter().map(|seen| seen.heartbeat).collect())
    }

    /// The steps of a takeover without a claim, of a slot whose program has ended.
    async fn replay_alone(&self, victim: &Heartbeat) -> std::result::Result<Replayed, Failure> {
        let work = std::pin::pin!(self.replay_fenced(victim));
        let deadline = std::pin::pin!(self.deadline());
        match select(work, deadline).await {
            Either::Left((done, _)) => done,
            Either::Right(((), _)) => Err(self.overrun()),
        }
    }
}
