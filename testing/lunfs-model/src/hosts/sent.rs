//! The last writes of a process: those that it submits just before it exits.
//!
//! With merged steps, a running process has no write in flight (rule 1 of `merged.rs`). So its exit
//! is explored once for each set of writes that it could have submitted by then.

use lunfs_core::claim::{RecoveryStep, STEPS, Verdict};

use super::Hosts;
use super::state::{ClaimTask, LOCKS, LockTask, Process, Stage, State};
use crate::image::HostId;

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
    /// All combinations of writes that an exiting process may have submitted. Its tasks are
    /// independent, so each one adds its writes to every combination of those before it.
    pub fn may_have_sent(&self, state: &State, at: usize) -> Vec<Sent> {
        let nothing = Sent::default();
        let mut all = vec![nothing];
        let process = &state.processes[at];
        if !self.merges(state) || !process.is_admitted || process.leaving.is_some() {
            return all;
        }
        if process.lock_task == LockTask::Idle {
            for write in self.lock_writes(state, process) {
                all.push(Sent { lock: Some(write), ..nothing });
            }
        }
        for lock in self.locks().map(usize::from) {
            if process.holds[lock].is_some_and(|held| held.stage == Stage::Committed) {
                for mut sent in all.clone() {
                    sent.checkpoints[lock] = true;
                    all.push(sent);
                }
            }
        }
        let claim_writes = self.claim_writes(state, at);
        for sent in all.clone() {
            for write in &claim_writes {
                all.push(Sent { claim: Some(*write), ..sent });
            }
        }
        // A leaving host submits nothing else.
        let may_leave = self.leaves || process.me.slot >= self.hosts;
        if may_leave && process.is_leavable() && process.kept_claim.is_none() {
            all.push(Sent { leaves: true, ..nothing });
        }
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
}
