//! The takeover task: read, fence, claim, replay, free (R4).

use std::time::Duration;

use lunfs_core::claim::{
    ClaimEnd, EXIT_RECORD_GRACE, Evidence, RecoveryStep, Retry, STEPS, StepsOutcome, Verdict,
    claimed, decide_claim_end, decide_takeover, freed, handed_back, is_claimer_over, is_due,
    is_inherited,
};
use lunfs_core::env::Instant;
use lunfs_core::journal::replay::{Decision, Image, decide};
use lunfs_format::ClaimFailure;

use super::completion::Outcome;
use super::state::{ClaimTask, Flight, LOCKS, State, Swap};
use super::{Fence, Hosts};
use crate::image::{HostId, SlotImage, SlotState, lock_block, version};

impl State {
    /// The core's verdict on a slot.
    pub fn verdict(&self, at: usize, slot: u8, model: &Hosts) -> Verdict {
        let process = &self.processes[at];
        let on_disk = self.slots[slot as usize];
        let kept_claim = (process.kept_claim == Some(on_disk.host())).then_some(Retry::ClaimKept);
        if !is_due(kept_claim, Instant(0)) {
            return Verdict::Ignore;
        }
        // Only this fencing method can detect that a process is gone.
        let gone = model.fence == Fence::LivenessLock && self.is_liveness_lock_free(slot);
        // No clock is trusted, so the silence timeout may expire at any time.
        let evidence = Evidence {
            gone: gone.then_some(if model.within_grace {
                Duration::ZERO
            } else {
                EXIT_RECORD_GRACE
            }),
            silent: true,
            claimer_over: match on_disk.status {
                SlotState::Claimed(by) => {
                    let reached = self.slots[by.slot as usize].incarnation;
                    is_claimer_over(by.holder(), process.me.holder(), Some(u64::from(reached)))
                }
                SlotState::Free | SlotState::Live | SlotState::Dead => false,
            },
        };
        decide_takeover(&on_disk.heartbeat(), evidence)
    }

    /// Begins to claim a slot as it is now.
    pub fn claim(&mut self, at: usize, seen: SlotImage) {
        let me = self.processes[at].me;
        let nonce = self.nonce(seen.slot);
        let inherited = is_inherited(&seen.heartbeat(), me.holder());
        let claim = SlotImage::of(&claimed(&seen.heartbeat(), me.holder(), u64::from(nonce)));
        let op = self.swap(me, Swap::Slot { expect: seen, new: claim }, false);
        self.processes[at].claim_task = ClaimTask::Claiming { claim, inherited, op };
    }

    /// Fences a process. Returns whether its writes are known to have drained.
    pub fn fence(&mut self, victim: HostId, model: &Hosts) -> bool {
        match model.fence {
            Fence::LivenessLock => {
                if let Some(at) = self.at(victim) {
                    self.stop(at);
                }
                self.is_liveness_lock_free(victim.slot)
            }
            Fence::Reservation => {
                for process in self.processes.iter_mut().filter(|p| p.me == victim) {
                    process.is_admitted = false;
                }
                self.flights.retain(|f| f.host_process() != Some(victim));
                true
            }
        }
    }

    /// The fence before a claim is confirmed.
    pub fn fenced_before(&mut self, at: usize, model: &Hosts) -> Option<()> {
        let ClaimTask::Fencing { seen } = self.processes[at].claim_task else { return None };
        if !self.fence(seen.host(), model) {
            return None;
        }
        self.claim(at, seen);
        Some(())
    }

    /// The fence before a claim is not confirmed: the slot is left alone for now.
    pub fn unfenced(&mut self, at: usize) -> Option<()> {
        let ClaimTask::Fencing { .. } = self.processes[at].claim_task else { return None };
        self.processes[at].claim_task = ClaimTask::Idle;
        Some(())
    }

    /// Does the next step of a takeover, if it can be done now.
    pub fn step(&mut self, at: usize, model: &Hosts) -> Option<()> {
        let ClaimTask::Working { claim, inherited, step, left } = self.processes[at].claim_task
        else {
            return None;
        };
        let me = self.processes[at].me;
        match STEPS[usize::from(step)] {
            RecoveryStep::Fence if !self.fence(claim.host(), model) => return None,
            RecoveryStep::Fence => {}
            RecoveryStep::Replay if left != [false; LOCKS] || self.replays(me) => return None,
            RecoveryStep::Replay => {}
            RecoveryStep::Flush => self.flush(),
        }
        // The fence may have changed this process's index.
        let at = self.at(me)?;
        if usize::from(step) + 1 < STEPS.len() {
            self.processes[at].claim_task =
                ClaimTask::Working { claim, inherited, step: step + 1, left };
        } else {
            self.end(at, claim, inherited, StepsOutcome::Done);
        }
        Some(())
    }

    /// Whether the process has a replay write in flight.
    pub fn replays(&self, me: HostId) -> bool {
        self.flights.iter().any(|f| matches!(f, Flight::Replay { by, .. } if *by == me))
    }

    /// Replays or skips one image of the dead host's journal.
    pub fn apply(&mut self, at: usize, lock: usize) -> Option<()> {
        let by = self.processes[at].me;
        let ClaimTask::Working { claim, step, left, .. } = &mut self.processes[at].claim_task
        else {
            return None;
        };
        if STEPS[usize::from(*step)] != RecoveryStep::Replay {
            return None;
        }
        if !std::mem::replace(&mut left[lock], false) {
            return None;
        }
        let dead = claim.host();
        let (generation, count) = self.journals[dead.slot as usize].images[lock]?;
        let image = Image {
            lock: lock_block(lock),
            lock_generation: version(generation),
            version: version(count),
            bytes: Vec::new(),
        };
        let on_disk = Some(version(self.blocks[lock].now));
        let decision = decide(dead.holder(), &image, Some(&self.locks[lock].lock()), on_disk);
        if decision == Decision::Apply {
            let lock = lock as u8;
            self.send(Flight::Replay { by, dead, lock, generation, version: count });
        }
        Some(())
    }

    /// Fails the takeover without a write error, once its writes have completed.
    pub fn fail_takeover(&mut self, at: usize) -> Option<()> {
        let ClaimTask::Working { claim, inherited, .. } = self.processes[at].claim_task else {
            return None;
        };
        if self.replays(self.processes[at].me) {
            return None;
        }
        self.end(at, claim, inherited, StepsOutcome::Failed);
        Some(())
    }

    /// Fails a replay write, which stays in flight.
    pub fn fail_write(&mut self, at: usize) -> Option<()> {
        let ClaimTask::Working { claim, inherited, .. } = self.processes[at].claim_task else {
            return None;
        };
        if !self.replays(self.processes[at].me) {
            return None;
        }
        self.end(at, claim, inherited, StepsOutcome::WriteInDoubt);
        Some(())
    }

    fn end(&mut self, at: usize, claim: SlotImage, inherited: bool, outcome: StepsOutcome) {
        let me = self.processes[at].me;
        let nonce = u64::from(self.nonce(claim.slot));
        let new = match decide_claim_end(outcome, inherited) {
            ClaimEnd::Free => freed(&claim.heartbeat(), nonce),
            ClaimEnd::HandBack => handed_back(&claim.heartbeat(), ClaimFailure::Io, nonce),
            ClaimEnd::Keep => {
                self.processes[at].kept_claim = Some(claim.host());
                self.processes[at].claim_task = ClaimTask::Idle;
                return;
            }
            ClaimEnd::SelfFence => return self.stop(at),
        };
        let swap = Swap::Slot { expect: claim, new: SlotImage::of(&new) };
        let op = self.swap(me, swap, false);
        self.processes[at].claim_task = ClaimTask::Ending { claim, op };
    }

    /// Handles the result of a compare-and-write of another host's slot.
    pub fn on_claim_outcome(&mut self, at: usize, outcome: Outcome) {
        match (self.processes[at].claim_task, outcome) {
            (_, Outcome::SelfFence) => self.stop(at),
            (ClaimTask::Claiming { claim, inherited, .. }, Outcome::Again(op)) => {
                self.processes[at].claim_task = ClaimTask::Claiming { claim, inherited, op };
            }
            (ClaimTask::Ending { claim, .. }, Outcome::Again(op)) => {
                self.processes[at].claim_task = ClaimTask::Ending { claim, op };
            }
            (ClaimTask::Claiming { claim, inherited, .. }, Outcome::Won) => {
                let journal = self.journals[claim.slot as usize];
                let is_current = journal.incarnation == claim.incarnation;
                let left = journal.images.map(|image| is_current && image.is_some());
                self.processes[at].claim_task =
                    ClaimTask::Working { claim, inherited, step: 0, left };
            }
            // As in `is_later` and `is_handed_on`: the write landed, and another host has joined or
            // claimed since. Otherwise the slot changed under its claimer.
            (ClaimTask::Ending { claim, op }, Outcome::Lost)
                if self.slots[claim.slot as usize].incarnation <= claim.incarnation
                    && !hands_back(op.swap) =>
            {
                self.stop(at);
            }
            (
                ClaimTask::Claiming { .. } | ClaimTask::Ending { .. },
                Outcome::Won | Outcome::Lost | Outcome::Error,
            ) => self.processes[at].claim_task = ClaimTask::Idle,
            (ClaimTask::Idle | ClaimTask::Fencing { .. } | ClaimTask::Working { .. }, _) => {
                unreachable!("no compare-and-write is pending")
            }
        }
    }
}

/// Stands in for `claim_attempts`, which slot images omit.
fn hands_back(swap: Swap) -> bool {
    matches!(swap, Swap::Slot { new, .. } if new.status == SlotState::Dead)
}
