//! Partial-order reduction: merges steps whose interleavings no other host can observe.
//!
//! `Granularity::Merged` omits intermediate states but no relevant order, so that larger volumes
//! can be explored completely:
//!
//! 1. **A write is submitted when it lands, or when its author exits.** Submission changes only the
//!    author's memory and the set of writes in flight. Neither is observable while the author runs
//!    and holds its liveness lock, so submission can be deferred as long as it stays enabled. A
//!    compare-and-write depends on its compared image, which is unchanged if it lands at all, and
//!    on stable evidence: an ended incarnation, or a free liveness lock of an unchanged slot. A
//!    checkpoint depends only on the holder's memory. An exiting process (`Die`, `FailWrite`) may
//!    have submitted any enabled write (`Sent`), which lands later or never. Not merged are
//!    heartbeats, which are read back; replay writes, whose conditions may change before they land;
//!    and handing back a claim.
//!    One condition is not stable: a lock is transferred only to a live host. If the sender takes
//!    that host over and then dies, the transfer may still land. So while two faults remain, a
//!    transfer may also stay in flight (`SendRelease`).
//! 2. **A write completes when it lands.** The task is idle in between, and completion only updates
//!    memory. While completions can fail (`Hosts::completion_faults`, with a fault left), only
//!    symmetry reduction applies.
//! 3. **A change is made when it is committed or released.** Until then it is only in memory. A
//!    release starts from a checkpointed block, or changes it and runs all of `lock::RELEASE` at
//!    once: any event in between can also follow a commit or a checkpoint.
//! 4. **With liveness locks, a false suspicion equals a death.** Both are faults that end the
//!    process, and the claim follows once the lock is free. With reservations it is its own step,
//!    and the victim is dropped at once, since the LUN rejects all its requests.
//! 5. **A fence without effect is skipped**, and so is a flush before the last step. Durability is
//!    observable only through power loss, which therefore disables merging.
//!
//! `compare` verifies this argument by exploring small volumes at both granularities.

use lunfs_core::claim::{RecoveryStep, STEPS, Verdict};

use super::completion::Delivery;
use super::sent::Sent;
use super::state::{Author, ClaimTask, Flight, LockTask, Op, Process, State};
use super::{Action, Fence, Hosts, Task};
use crate::image::HostId;

/// A normal completion settles an attempt. A leaving host retries if its own heartbeat lands first.
const ATTEMPTS_MAX: usize = 4;

/// The granularity of steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Granularity {
    /// Every step is separate.
    Single,
    /// Unobservable steps are merged.
    Merged,
}

impl Hosts {
    /// Are steps merged in this state?
    pub fn merges(&self, state: &State) -> bool {
        self.granularity == Granularity::Merged
            && !self.power
            && !(self.completion_faults && state.faults > 0)
    }

    /// Whether a fence of this slot would be confirmed without stopping a process.
    pub fn is_fenced(&self, state: &State, slot: u8) -> bool {
        match self.fence {
            Fence::LivenessLock => state.is_liveness_lock_free(slot),
            Fence::Reservation => state.at(state.slots[slot as usize].host()).is_none(),
        }
    }

    /// Submits the claim of a slot, after the fence if that comes first.
    pub fn send_claim(&self, state: &mut State, me: HostId, slot: u8) -> Option<()> {
        let seen = state.slots[slot as usize];
        if state.verdict(state.at(me)?, slot, self) == Verdict::FenceThenClaim
            && !state.fence(seen.host(), self)
        {
            return None;
        }
        state.claim(state.at(me)?, seen);
        Some(())
    }

    /// Advances a takeover until its final write is submitted or a step has to wait.
    pub fn advance_takeover(&self, state: &mut State, me: HostId) -> Option<()> {
        state.step(state.at(me)?, self)?;
        while let Some(at) = state.at(me)
            && let ClaimTask::Working { step, .. } = state.processes[at].claim_task
            && STEPS[usize::from(step)] == RecoveryStep::Flush
        {
            state.step(at, self)?;
        }
        Some(())
    }

    /// Applies an action and the steps merged with it. `None`: it is not enabled.
    pub fn apply_merged(&self, state: &mut State, action: &Action) -> Option<()> {
        match *action {
            Action::Acquire(me, lock) => {
                state.acquire(state.at(me)?, lock as usize)?;
                self.end_swap(state, me, Task::Lock);
            }
            Action::Commit(me, lock) => {
                let at = state.at(me)?;
                // It may have changed before it could be merged.
                let _has_changed = state.change(at, lock as usize);
                state.commit(at, lock as usize)?;
            }
            Action::Checkpoint(me, lock) => {
                state.checkpoint(state.at(me)?, lock as usize)?;
                state.land_checkpoint(me, lock as usize);
            }
            Action::Release(me, lock, to) => {
                state.release(state.at(me)?, lock as usize, to)?;
                self.end_release(state, me);
            }
            Action::ChangeAndRelease(me, lock, to) => {
                state.change(state.at(me)?, lock as usize)?;
                state.release(state.at(me)?, lock as usize, to)?;
                self.end_release(state, me);
            }
            Action::Claim(me, slot) => {
                self.send_claim(state, me, slot)?;
                self.end_swap(state, me, Task::Claim);
            }
            Action::Suspect { slot, is_alive: true, .. } => {
                state.fence(state.slots[slot as usize].host(), self);
            }
            Action::Suspect { by, slot, is_alive: false } => {
                self.send_claim(state, by, slot)?;
                self.end_swap(state, by, Task::Claim);
            }
            Action::Fenced(me) => {
                state.fenced_before(state.at(me)?, self)?;
                self.end_swap(state, me, Task::Claim);
            }
            Action::Step(me) => {
                self.advance_takeover(state, me)?;
                self.end_swap(state, me, Task::Claim);
            }
            Action::Leave(me) => {
                state.leave(state.at(me)?)?;
                self.end_swap(state, me, Task::Leave);
            }
            Action::FailWrite(me, sent) => {
                self.send_last(state, me, sent)?;
                state.fail_write(state.at(me)?)?;
                if sent != Sent::default() && state.at(me).is_some() {
                    // The process survives, so rule 1 covers these writes.
                    return None;
                }
            }
            ref other => self.apply(state, other)?,
        }
        Some(())
    }

    /// Lands and completes a compare-and-write that was just submitted.
    fn end_swap(&self, state: &mut State, me: HostId, task: Task) {
        for _ in 0..ATTEMPTS_MAX {
            let Some(op) = state.at(me).and_then(|at| state.processes[at].op(task)) else { return };
            if op.landed.is_none() {
                state.land(Flight::Swap { by: Author::Process(me), swap: op.swap });
                state.check_invariants();
            }
            self.complete(state, me, task, Delivery::Normal, true).expect("it has landed");
        }
        panic!("a compare-and-write of {me:?} does not settle");
    }

    /// Runs a release, landing each write at once.
    fn end_release(&self, state: &mut State, me: HostId) {
        self.end_swap(state, me, Task::Lock);
        while let Some(at) = state.at(me)
            && let LockTask::Releasing { lock, op: None, .. } = state.processes[at].lock_task
        {
            state.land_checkpoint(me, lock as usize);
            let before = state.processes[at];
            let _moved = state.continue_release(at);
            self.end_swap(state, me, Task::Lock);
            if state.at(me).is_none_or(|at| state.processes[at] == before) {
                return;
            }
        }
    }

    /// Skips takeover steps without effect, and drops processes that the LUN rejects.
    pub fn skip_no_ops(&self, state: &mut State) {
        for at in 0..state.processes.len() {
            let process = state.processes[at];
            if process.is_running && !process.is_admitted {
                state.stop(at);
            }
        }
        for at in 0..state.processes.len() {
            while let ClaimTask::Working { claim, step, .. } = state.processes[at].claim_task {
                let victim = claim.host();
                let step = usize::from(step);
                let is_passed = match STEPS[step] {
                    RecoveryStep::Fence => match self.fence {
                        Fence::LivenessLock => state.is_liveness_lock_free(victim.slot),
                        Fence::Reservation => {
                            state.at(victim).is_none() && !state.has_in_flight(victim)
                        }
                    },
                    RecoveryStep::Replay => false,
                    RecoveryStep::Flush => step + 1 < STEPS.len(),
                };
                if !is_passed || state.step(at, self).is_none() {
                    break;
                }
            }
        }
    }
}

impl Process {
    /// The compare-and-write of a task, if it waits for one.
    fn op(&self, task: Task) -> Option<Op> {
        match (task, self.lock_task, self.claim_task) {
            (Task::Lock, LockTask::Acquiring { op, .. }, _)
            | (Task::Lock, LockTask::Releasing { op: Some(op), .. }, _)
            | (Task::Claim, _, ClaimTask::Claiming { op, .. } | ClaimTask::Ending { op, .. }) => {
                Some(op)
            }
            (Task::Leave, ..) => self.leaving,
            (Task::Lock | Task::Claim, ..) => None,
        }
    }
}

impl State {
    fn land_checkpoint(&mut self, me: HostId, lock: usize) {
        let is_checkpoint = |flight: &Flight| match flight {
            Flight::Checkpoint { by, lock: of, .. } => *by == me && *of as usize == lock,
            Flight::Swap { .. } | Flight::Replay { .. } => false,
        };
        if let Some(flight) = self.flights.iter().copied().find(is_checkpoint) {
            self.land(flight);
            self.check_invariants();
            self.settle_checkpoints();
        }
    }
}
