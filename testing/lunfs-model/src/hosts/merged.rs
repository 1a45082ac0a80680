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
use super::state::{Author, ClaimTask, Flight, LOCKS, LockTask, Op, Process, Stage, State};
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

/// The writes that a process submitted just before it exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub struct Sent {
    /// Checkpoint writes, by lock.
    pub checkpoints: [bool; LOCKS],
    /// A compare-and-write of a lock.
    pub lock: Option<LockWrite>,
    /// A compare-and-write of a dead host's slot.
    pub claim: Option<ClaimWrite>,
    /// The compare-and-write that frees its own slot.
    pub leaves: bool,
}

/// A compare-and-write of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LockWrite {
    /// Acquires the lock.
    Acquire(u8),
    /// Releases or transfers the lock.
    Release(u8, Option<HostId>),
}

/// A compare-and-write of the slot of a dead host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ClaimWrite {
    /// Claims the slot.
    Claim(u8),
    /// Frees the slot.
    Free,
}

impl Hosts {
    /// Are steps merged in this state?
    pub fn merges(&self, state: &State) -> bool {
        self.granularity == Granularity::Merged
            && !self.power
            && !(self.completion_faults && state.faults > 0)
    }

    /// All combinations of writes that an exiting process may have submitted.
    pub fn may_have_sent(&self, state: &State, at: usize) -> Vec<Sent> {
        let mut all = vec![Sent::default()];
        let process = &state.processes[at];
        if !self.merges(state) || !process.is_admitted || process.leaving.is_some() {
            return all;
        }
        let mut widen = |choices: Vec<Box<dyn Fn(Sent) -> Sent>>| {
            let wider = all.iter().flat_map(|sent| choices.iter().map(|choice| choice(*sent)));
            let wider: Vec<Sent> = wider.collect();
            all.extend(wider);
        };
        let may_leave = self.leaves || process.me.slot >= self.hosts;
        if may_leave && process.is_leavable() && process.kept_claim.is_none() {
            widen(vec![Box::new(|sent| Sent { leaves: true, ..sent })]);
            // A leaving host submits nothing else; such combinations are removed below.
        }
        let mut choices: Vec<Box<dyn Fn(Sent) -> Sent>> = Vec::new();
        if process.lock_task == LockTask::Idle {
            for of_lock in self.lock_writes(state, process) {
                choices.push(Box::new(move |sent| Sent { lock: Some(of_lock), ..sent }));
            }
        }
        widen(choices);
        for lock in self.locks() {
            if process.holds[lock as usize].is_some_and(|held| held.stage == Stage::Committed) {
                widen(vec![Box::new(move |mut sent| {
                    sent.checkpoints[lock as usize] = true;
                    sent
                })]);
            }
        }
        let claim_writes = self.claim_writes(state, at).into_iter();
        let choices = claim_writes.map(|of_claim| {
            let choice = move |sent| Sent { claim: Some(of_claim), ..sent };
            Box::new(choice) as Box<dyn Fn(Sent) -> Sent>
        });
        widen(choices.collect());
        all.retain(|sent| !sent.leaves || *sent == Sent { leaves: true, ..Sent::default() });
        all
    }

    fn lock_writes(&self, state: &State, process: &Process) -> Vec<LockWrite> {
        let mut all = Vec::new();
        for lock in self.locks() {
            match process.holds[lock as usize] {
                None => all.push(LockWrite::Acquire(lock)),
                Some(held) if held.stage == Stage::Clean => {
                    all.extend(state.recipients(process.me).map(|to| LockWrite::Release(lock, to)));
                }
                Some(_) => {}
            }
        }
        all
    }

    fn claim_writes(&self, state: &State, at: usize) -> Vec<ClaimWrite> {
        let process = &state.processes[at];
        match process.claim_task {
            ClaimTask::Idle => {
                let others = (0..self.slots).filter(|slot| *slot != process.me.slot);
                let may_claim = |slot: &u8| match state.verdict(at, *slot, self) {
                    Verdict::Ignore => false,
                    Verdict::Claim => true,
                    Verdict::FenceThenClaim => self.is_fenced(state, *slot),
                };
                others.filter(may_claim).map(ClaimWrite::Claim).collect()
            }
            ClaimTask::Working { .. } if state.has_replayed(at) => vec![ClaimWrite::Free],
            ClaimTask::Working { .. }
            | ClaimTask::Fencing { .. }
            | ClaimTask::Claiming { .. }
            | ClaimTask::Ending { .. } => Vec::new(),
        }
    }

    /// Whether a fence of this slot would be confirmed without stopping a process.
    pub fn is_fenced(&self, state: &State, slot: u8) -> bool {
        match self.fence {
            Fence::LivenessLock => state.is_liveness_lock_free(slot),
            Fence::Reservation => state.at(state.slots[slot as usize].host()).is_none(),
        }
    }

    /// Submits the writes in `sent` and ends the process.
    pub fn send_and_stop(&self, state: &mut State, me: HostId, sent: Sent) -> Option<()> {
        self.send_last(state, me, sent)?;
        state.stop(state.at(me)?);
        Some(())
    }

    /// Submits the writes in `sent` without waiting for them.
    pub fn send_last(&self, state: &mut State, me: HostId, sent: Sent) -> Option<()> {
        let at = state.at(me)?;
        match sent.lock {
            None => {}
            Some(LockWrite::Acquire(lock)) => {
                state.acquire(at, lock as usize)?;
                if state.processes[at].lock_task == LockTask::Idle {
                    return None;
                }
            }
            Some(LockWrite::Release(lock, to)) => state.release(at, lock as usize, to)?,
        }
        for lock in (0..LOCKS).filter(|lock| sent.checkpoints[*lock]) {
            state.checkpoint(at, lock)?;
        }
        match sent.claim {
            None => {}
            Some(ClaimWrite::Claim(slot)) => self.send_claim(state, me, slot)?,
            Some(ClaimWrite::Free) => self.advance_takeover(state, me)?,
        }
        if sent.leaves {
            let at = state.at(me)?;
            state.leave(at)?;
        }
        Some(())
    }

    fn send_claim(&self, state: &mut State, me: HostId, slot: u8) -> Option<()> {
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
    /// The possible recipients of a lock: none, or another live host.
    pub fn recipients(&self, me: HostId) -> impl Iterator<Item = Option<HostId>> {
        let others = self.slots.into_iter().filter(move |slot| slot.slot != me.slot);
        let others = others.filter(|slot| slot.status == crate::image::SlotState::Live);
        std::iter::once(None).chain(others.map(|slot| Some(slot.host())))
    }

    /// Whether the replay has finished.
    fn has_replayed(&self, at: usize) -> bool {
        let process = &self.processes[at];
        matches!(process.claim_task, ClaimTask::Working { step, left, .. }
            if STEPS[usize::from(step)] == RecoveryStep::Replay && left == [false; LOCKS])
            && !self.replays(process.me)
    }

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
