//! Symmetry reduction over slots and locks.
//!
//! All rules and actions treat slots alike and locks alike, and all hosts start alike. So permuting
//! slots or locks preserves a state's behaviour, and only the smallest permutation is kept. Spare
//! slots (`Hosts::slots`) behave differently and are not permuted.
//!
//! The reduction is incomplete, because nonce numbering depends on slot order. That costs time but
//! not soundness.
//!
//! `Hosts::renamed` maps goals through a permutation.

use super::state::{Author, ClaimTask, Flight, LOCKS, LockTask, Op, Process, SLOTS, State, Swap};
use crate::image::{HostId, LockImage, SlotImage, SlotState};

/// New numbers of slots and locks, by their old ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Permutation {
    /// Of slots.
    pub slots: [u8; SLOTS],
    /// Of locks.
    pub locks: [u8; LOCKS],
}

/// All permutations of the first `slots` slots, at most three, and the first `locks` locks. The
/// identity comes first.
pub fn permutations(slots: u8, locks: u8) -> Vec<Permutation> {
    const ORDERS: [[u8; SLOTS]; 6] =
        [[0, 1, 2, 3], [1, 0, 2, 3], [0, 2, 1, 3], [1, 2, 0, 3], [2, 0, 1, 3], [2, 1, 0, 3]];
    let keeps =
        |order: &[u8], from: u8| (from..).zip(&order[from as usize..]).all(|(n, o)| n == *o);
    let of_slots = ORDERS.into_iter().filter(|order| keeps(order, slots));
    let of_locks = [[0, 1], [1, 0]].into_iter().filter(|order: &[u8; LOCKS]| keeps(order, locks));
    of_locks
        .flat_map(|locks| of_slots.clone().map(move |slots| Permutation { slots, locks }))
        .collect()
}

impl Permutation {
    fn slot(&self, slot: u8) -> u8 {
        self.slots[slot as usize]
    }

    fn lock(&self, lock: u8) -> u8 {
        self.locks[lock as usize]
    }

    fn host(&self, of: HostId) -> HostId {
        HostId { slot: self.slot(of.slot), ..of }
    }

    fn by_lock<T: Copy>(&self, old: [T; LOCKS]) -> [T; LOCKS] {
        let mut new = old;
        (0..LOCKS).for_each(|lock| new[self.locks[lock] as usize] = old[lock]);
        new
    }

    fn by_slot<T: Copy>(&self, old: [T; SLOTS]) -> [T; SLOTS] {
        let mut new = old;
        (0..SLOTS).for_each(|slot| new[self.slots[slot] as usize] = old[slot]);
        new
    }

    fn image(&self, image: SlotImage) -> SlotImage {
        let status = match image.status {
            SlotState::Claimed(by) => SlotState::Claimed(self.host(by)),
            status @ (SlotState::Free | SlotState::Live | SlotState::Dead) => status,
        };
        SlotImage { slot: self.slot(image.slot), status, ..image }
    }

    fn lock_image(&self, image: LockImage) -> LockImage {
        LockImage { holder: image.holder.map(|holder| self.host(holder)), ..image }
    }

    fn swap(&self, swap: Swap) -> Swap {
        match swap {
            Swap::Slot { expect, new } => {
                Swap::Slot { expect: self.image(expect), new: self.image(new) }
            }
            Swap::Lock { lock, expect, new } => {
                let (expect, new) = (self.lock_image(expect), self.lock_image(new));
                Swap::Lock { lock: self.lock(lock), expect, new }
            }
        }
    }

    fn op(&self, op: Op) -> Op {
        Op { swap: self.swap(op.swap), ..op }
    }

    fn flight(&self, flight: Flight) -> Flight {
        match flight {
            Flight::Swap { by, swap } => {
                let by = match by {
                    Author::Process(by) => Author::Process(self.host(by)),
                    Author::Parent(by) => Author::Parent(self.host(by)),
                };
                Flight::Swap { by, swap: self.swap(swap) }
            }
            Flight::Checkpoint { by, lock, generation, version } => {
                Flight::Checkpoint { by: self.host(by), lock: self.lock(lock), generation, version }
            }
            Flight::Replay { by, dead, lock, generation, version } => {
                let (by, dead, lock) = (self.host(by), self.host(dead), self.lock(lock));
                Flight::Replay { by, dead, lock, generation, version }
            }
        }
    }

    fn lock_task(&self, task: LockTask) -> LockTask {
        match task {
            LockTask::Idle => LockTask::Idle,
            LockTask::Acquiring { lock, op } => {
                LockTask::Acquiring { lock: self.lock(lock), op: self.op(op) }
            }
            LockTask::Releasing { lock, to, step, op } => LockTask::Releasing {
                lock: self.lock(lock),
                to: to.map(|to| self.host(to)),
                step,
                op: op.map(|op| self.op(op)),
            },
        }
    }

    fn claim_task(&self, task: ClaimTask) -> ClaimTask {
        match task {
            ClaimTask::Idle => ClaimTask::Idle,
            ClaimTask::Fencing { seen } => ClaimTask::Fencing { seen: self.image(seen) },
            ClaimTask::Claiming { claim, inherited, op } => {
                ClaimTask::Claiming { claim: self.image(claim), inherited, op: self.op(op) }
            }
            ClaimTask::Working { claim, inherited, step, left } => {
                let (claim, left) = (self.image(claim), self.by_lock(left));
                ClaimTask::Working { claim, inherited, step, left }
            }
            ClaimTask::Ending { claim, op } => {
                ClaimTask::Ending { claim: self.image(claim), op: self.op(op) }
            }
        }
    }

    fn host_process(&self, process: &Process) -> Process {
        Process {
            me: self.host(process.me),
            is_running: process.is_running,
            is_admitted: process.is_admitted,
            has_parent: process.has_parent,
            confirmed: self.image(process.confirmed),
            doubt: process.doubt.map(|doubt| self.image(doubt)),
            holds: self.by_lock(process.holds),
            lock_task: self.lock_task(process.lock_task),
            claim_task: self.claim_task(process.claim_task),
            kept_claim: process.kept_claim.map(|kept_claim| self.host(kept_claim)),
            leaving: process.leaving.map(|op| self.op(op)),
        }
    }

    /// The permuted state.
    pub fn state(&self, state: &State) -> State {
        State {
            slots: self.by_slot(state.slots.map(|image| self.image(image))),
            locks: self.by_lock(state.locks.map(|image| self.lock_image(image))),
            blocks: self.by_lock(state.blocks),
            journals: self.by_slot(state.journals.map(|mut journal| {
                journal.images = self.by_lock(journal.images);
                journal
            })),
            processes: state.processes.iter().map(|process| self.host_process(process)).collect(),
            flights: state.flights.iter().map(|flight| self.flight(*flight)).collect(),
            faults: state.faults,
            violation: state.violation,
        }
    }
}

/// The smallest permutation of a state, and its index. Only permutations that sort slots and locks
/// by signature are tried; these yield the same candidates for all symmetric states.
pub fn smallest(state: State, permutations: &[Permutation]) -> (State, u8) {
    if permutations.len() == 1 {
        return (state, 0);
    }
    let slots: [u64; SLOTS] = std::array::from_fn(|slot| slot_signature(&state, slot as u8));
    let locks: [u64; LOCKS] = std::array::from_fn(|lock| lock_signature(&state, lock));
    let signatures =
        |permutation: &Permutation| (permutation.by_slot(slots), permutation.by_lock(locks));
    let first = permutations.iter().map(signatures).min();
    let mut candidates = (0..permutations.len())
        .filter(|permutation| Some(signatures(&permutations[*permutation])) == first);
    let renamed = |permutation: usize| permutations[permutation].state(&state).in_order();
    let one = candidates.next().expect("one is the first");
    let Some(two) = candidates.next() else {
        return if one == 0 { (state, 0) } else { (renamed(one), one as u8) };
    };
    let all = [one, two].into_iter().chain(candidates);
    let least = all.map(|permutation| (renamed(permutation), permutation as u8)).min();
    least.expect("there are two")
}

/// A summary of a slot that is invariant under permutation.
fn slot_signature(state: &State, slot: u8) -> u64 {
    let mut signature = 0u64;
    let mut add = |what: u64| signature = signature.wrapping_mul(31).wrapping_add(what);
    let image = state.slots[slot as usize];
    add(match image.status {
        SlotState::Free => 0,
        SlotState::Live => 1,
        SlotState::Claimed(by) => 2 + u64::from(by.incarnation),
        SlotState::Dead => 30,
    });
    add(u64::from(image.incarnation));
    let journal = state.journals[slot as usize];
    add(journal.images.iter().flatten().map(|(_, version)| u64::from(*version) + 1).sum());
    for process in state.processes.iter().filter(|process| process.me.slot == slot) {
        add(u64::from(process.me.incarnation) * 2 + u64::from(process.is_running));
        let stages = process.holds.iter().flatten().map(|held| 1 << (4 * held.stage as u64));
        add(stages.sum());
        add(match process.claim_task {
            ClaimTask::Idle => 0,
            ClaimTask::Fencing { .. } => 1,
            ClaimTask::Claiming { .. } => 2,
            ClaimTask::Working { step, .. } => 3 + u64::from(step),
            ClaimTask::Ending { .. } => 20,
        });
    }
    let own = |flight: &&Flight| flight.host_process().is_some_and(|by| by.slot == slot);
    add(state.flights.iter().filter(own).count() as u64);
    signature
}

/// A summary of a lock that is invariant under permutation.
fn lock_signature(state: &State, lock: usize) -> u64 {
    let (image, block) = (state.locks[lock], state.blocks[lock]);
    let numbers = [image.generation, block.now, block.durable, block.acknowledged];
    let numbers = numbers.iter().fold(0, |signature, number| signature * 64 + u64::from(*number));
    numbers * 2 + u64::from(image.holder.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_permutation_is_generated_once() {
        assert_eq!(permutations(3, 2).len(), 12);
        assert_eq!(
            permutations(2, 1),
            [[0, 1, 2, 3], [1, 0, 2, 3]].map(|slots| Permutation { slots, locks: [0, 1] })
        );
    }
}
