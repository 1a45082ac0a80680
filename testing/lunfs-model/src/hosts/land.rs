//! The effects of writes, and the invariants checked when they land.

use lunfs_core::claim::{RecoveryStep, STEPS};

use super::state::{
    Author, ClaimTask, Flight, Journal, LOCKS, LockTask, Stage, State, Swap, Violation,
};
use crate::image::{HostId, LockImage, SlotImage, SlotState};

impl State {
    /// Lands a write in flight.
    pub fn land(&mut self, flight: Flight) {
        self.flights.retain(|f| *f != flight);
        match flight {
            Flight::Swap { by, swap } => {
                let was_written = self.compare_and_write(by, swap);
                if let Author::Process(by) = by {
                    self.landed(by, swap, was_written);
                }
            }
            Flight::Checkpoint { by, lock, generation, version } => {
                self.check_incarnation(by);
                if self.locks[lock as usize] != (LockImage { holder: Some(by), generation }) {
                    self.note(Violation::LateWrite);
                }
                self.blocks[lock as usize].now = version;
                self.checkpoint_landed(by, lock as usize);
            }
            Flight::Replay { by, dead, lock, generation, version } => {
                self.check_incarnation(by);
                if self.locks[lock as usize] != (LockImage { holder: Some(dead), generation }) {
                    self.note(Violation::LateReplay);
                }
                self.blocks[lock as usize].now = version;
            }
        }
    }

    /// Reports a write from an incarnation that has ended.
    fn check_incarnation(&mut self, by: HostId) {
        if self.slots[by.slot as usize].incarnation > by.incarnation {
            self.note(Violation::EndedIncarnation);
        }
    }

    fn compare_and_write(&mut self, by: Author, swap: Swap) -> bool {
        let is_there = match swap {
            Swap::Slot { expect, .. } => self.slots[expect.slot as usize] == expect,
            Swap::Lock { lock, expect, .. } => self.locks[lock as usize] == expect,
        };
        if !is_there {
            return false;
        }
        if let Author::Process(by) = by {
            self.check_incarnation(by);
        }
        match swap {
            Swap::Slot { expect, new } => self.change_slot(expect, new),
            Swap::Lock { lock, expect, new } => {
                if new.generation <= expect.generation {
                    self.note(Violation::SameGeneration);
                }
                self.locks[lock as usize] = new;
            }
        }
        true
    }

    fn change_slot(&mut self, expect: SlotImage, new: SlotImage) {
        let is_freed = new.status == SlotState::Free && expect.status != SlotState::Free;
        if new.incarnation < expect.incarnation
            || (is_freed && new.incarnation == expect.incarnation)
        {
            self.note(Violation::SameIncarnation);
        }
        self.slots[new.slot as usize] = new;
        if is_freed {
            // The next incarnation starts an empty journal, and a free slot is never replayed.
            self.journals[new.slot as usize] =
                Journal { incarnation: new.incarnation, images: [None; LOCKS] };
        }
    }

    /// Records the outcome of a compare-and-write in the task that awaits it.
    fn landed(&mut self, by: HostId, swap: Swap, was_written: bool) {
        let Some(at) = self.at(by) else { return };
        let process = &mut self.processes[at];
        let of_lock = match &mut process.lock_task {
            LockTask::Acquiring { op, .. } | LockTask::Releasing { op: Some(op), .. } => Some(op),
            LockTask::Idle | LockTask::Releasing { op: None, .. } => None,
        };
        let of_claim = match &mut process.claim_task {
            ClaimTask::Claiming { op, .. } | ClaimTask::Ending { op, .. } => Some(op),
            ClaimTask::Idle | ClaimTask::Fencing { .. } | ClaimTask::Working { .. } => None,
        };
        for op in of_lock.into_iter().chain(of_claim).chain(process.leaving.as_mut()) {
            if op.swap == swap && op.landed.is_none() {
                op.landed = Some(was_written);
            }
        }
    }

    fn checkpoint_landed(&mut self, by: HostId, lock: usize) {
        let Some(at) = self.at(by) else { return };
        if let Some(held) = &mut self.processes[at].holds[lock]
            && held.stage == Stage::Checkpointing
        {
            held.stage = Stage::Checkpointed;
        }
    }

    /// Treats completed checkpoint writes as flushed.
    pub fn settle_checkpoints(&mut self) {
        let holds =
            self.processes.iter_mut().flat_map(|process| process.holds.iter_mut().flatten());
        holds
            .filter(|held| held.stage == Stage::Checkpointed)
            .for_each(|held| held.stage = Stage::Clean);
    }

    /// Makes all landed writes durable.
    pub fn flush(&mut self) {
        self.blocks.iter_mut().for_each(|block| block.durable = block.now);
    }

    /// Checks the state invariants.
    pub fn check_invariants(&mut self) {
        self.check_held_locks();
        self.check_single_replayer();
    }

    /// Every lock that an unfenced process holds in memory is held by it on disk.
    fn check_held_locks(&mut self) {
        for at in 0..self.processes.len() {
            let process = self.processes[at];
            if !process.is_running || !process.is_admitted || process.leaving.is_some() {
                continue;
            }
            for (lock, held) in process.holds.iter().enumerate() {
                let is_releasing = matches!(
                    process.lock_task,
                    LockTask::Releasing { lock: given, op: Some(_), .. } if given as usize == lock
                );
                let Some(held) = held.filter(|_| !is_releasing) else { continue };
                let ours = LockImage { holder: Some(process.me), generation: held.generation };
                if self.locks[lock] != ours {
                    self.note(Violation::LockNotHeld);
                }
            }
        }
    }

    /// While a host replays an incarnation, no other host replays it or has replay writes in
    /// flight.
    fn check_single_replayer(&mut self) {
        let mut replaying: Vec<(HostId, HostId)> = Vec::new();
        for process in self.processes.iter().filter(|p| p.is_running && p.is_admitted) {
            if let ClaimTask::Working { claim, step, .. } = process.claim_task
                && STEPS[usize::from(step)] != RecoveryStep::Fence
            {
                replaying.push((claim.host(), process.me));
            }
        }
        let working = replaying.clone();
        for flight in &self.flights {
            if let Flight::Replay { by, dead, .. } = flight {
                replaying.push((*dead, *by));
            }
        }
        let is_double = working.iter().any(|(dead, by)| {
            replaying.iter().any(|(other, author)| other == dead && author != by)
        });
        if is_double {
            self.note(Violation::DoubleClaim);
        }
    }
}
