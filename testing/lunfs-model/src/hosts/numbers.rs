//! Renumbers monotonic counters, which makes the state space finite without bounding runs.
//!
//! Decisions use only the order and equality of incarnations, generations and versions, and the
//! successor of the largest. After each step, the referenced values of each kind are renumbered in
//! order: a gap of one is preserved, and a larger gap becomes two. Nonces are only compared for
//! equality and are numbered by first occurrence.
//!
//! A compare-and-write whose compared image is gone is settled here too: images never repeat, so it
//! can only miscompare.

use super::state::{Author, ClaimTask, Flight, LOCKS, LockTask, Op, Process, SLOTS, State, Swap};
use crate::image::{HostId, LockImage, SlotImage, SlotState};

/// A value to renumber.
enum Number<'a> {
    Incarnation { slot: u8, incarnation: &'a mut u8 },
    Generation { lock: usize, generation: &'a mut u8 },
    Version { lock: usize, version: &'a mut u8 },
    Nonce { slot: u8, nonce: &'a mut u8 },
}

impl State {
    /// The canonical form of all states that no decision can distinguish.
    pub fn canonical(mut self) -> State {
        self.settle_doomed();
        self.prune_dead_processes();
        self.in_order()
    }

    /// Sorts and renumbers the state.
    pub fn in_order(mut self) -> State {
        self.flights.sort_unstable();
        self.processes.sort_unstable();
        self.renumber();
        self
    }

    fn settle_doomed(&mut self) {
        let (slots, locks) = (self.slots, self.locks);
        let is_doomed = |swap: &Swap| match swap {
            Swap::Slot { expect, .. } => slots[expect.slot as usize] != *expect,
            Swap::Lock { lock, expect, .. } => locks[*lock as usize] != *expect,
        };
        self.flights.retain(|f| !matches!(f, Flight::Swap { swap, .. } if is_doomed(swap)));
        for op in self.processes.iter_mut().flat_map(ops) {
            if op.landed.is_none() && is_doomed(&op.swap) {
                op.landed = Some(false);
            }
        }
    }

    /// Keeps only the parent of each slot's last dead process; earlier parents may as well have
    /// died.
    fn prune_dead_processes(&mut self) {
        for slot in 0..SLOTS as u8 {
            let dead = |p: &Process| p.me.slot == slot && !p.is_running && p.has_parent;
            let last = self.processes.iter().filter(|p| dead(p)).map(|p| p.me).max();
            for process in self.processes.iter_mut().filter(|p| dead(p)) {
                process.has_parent = Some(process.me) == last;
            }
        }
        let in_flight: Vec<HostId> = self.flights.iter().filter_map(|f| f.host_process()).collect();
        self.processes.retain(|p| p.is_running || p.has_parent || in_flight.contains(&p.me));
    }

    fn renumber(&mut self) {
        let mut incarnations = [0u64; SLOTS];
        let mut generations = [0u64; LOCKS];
        let mut versions = [0u64; LOCKS];
        self.each_number(&mut |number| match number {
            Number::Incarnation { slot, incarnation } => {
                incarnations[slot as usize] |= 1 << *incarnation;
            }
            Number::Generation { lock, generation } => generations[lock] |= 1 << *generation,
            Number::Version { lock, version } => versions[lock] |= 1 << *version,
            Number::Nonce { .. } => {}
        });
        let incarnations = incarnations.map(ranks);
        let generations = generations.map(ranks);
        let versions = versions.map(ranks);
        let mut nonces: [Vec<u8>; SLOTS] = Default::default();
        self.each_number(&mut |number| match number {
            Number::Incarnation { slot, incarnation } => {
                *incarnation = incarnations[slot as usize][*incarnation as usize];
            }
            Number::Generation { lock, generation } => {
                *generation = generations[lock][*generation as usize];
            }
            Number::Version { lock, version } => *version = versions[lock][*version as usize],
            Number::Nonce { slot, nonce } => {
                let visited = &mut nonces[slot as usize];
                let index = visited.iter().position(|n| n == nonce).unwrap_or_else(|| {
                    visited.push(*nonce);
                    visited.len() - 1
                });
                *nonce = index as u8;
            }
        });
    }

    /// Calls `f` on every slot image in the state.
    pub fn each_slot_image(&mut self, mut f: impl FnMut(&mut SlotImage)) {
        let f = &mut f;
        self.slots.iter_mut().for_each(&mut *f);
        for flight in &mut self.flights {
            if let Flight::Swap { swap, .. } = flight {
                slot_images(swap, f);
            }
        }
        for process in &mut self.processes {
            f(&mut process.confirmed);
            process.doubt.iter_mut().for_each(&mut *f);
            match &mut process.claim_task {
                ClaimTask::Idle => {}
                ClaimTask::Fencing { seen } => f(seen),
                ClaimTask::Claiming { claim, .. }
                | ClaimTask::Working { claim, .. }
                | ClaimTask::Ending { claim, .. } => f(claim),
            }
            ops(process).for_each(|op| slot_images(&mut op.swap, f));
        }
    }

    fn each_number(&mut self, f: &mut impl FnMut(Number)) {
        self.each_slot_image(|image| {
            f(Number::Incarnation { slot: image.slot, incarnation: &mut image.incarnation });
            f(Number::Nonce { slot: image.slot, nonce: &mut image.nonce });
            if let SlotState::Claimed(by) = &mut image.status {
                host_numbers(by, f);
            }
        });
        for (lock, image) in self.locks.iter_mut().enumerate() {
            lock_image(lock, image, f);
        }
        for (lock, block) in self.blocks.iter_mut().enumerate() {
            for version in [&mut block.now, &mut block.durable, &mut block.acknowledged] {
                f(Number::Version { lock, version });
            }
        }
        for (slot, journal) in self.journals.iter_mut().enumerate() {
            f(Number::Incarnation { slot: slot as u8, incarnation: &mut journal.incarnation });
            for (lock, image) in journal.images.iter_mut().enumerate() {
                if let Some((generation, version)) = image {
                    f(Number::Generation { lock, generation });
                    f(Number::Version { lock, version });
                }
            }
        }
        self.flights.iter_mut().for_each(|flight| flight_numbers(flight, f));
        self.processes.iter_mut().for_each(|process| program_numbers(process, f));
    }
}

fn flight_numbers(flight: &mut Flight, f: &mut impl FnMut(Number)) {
    match flight {
        Flight::Swap { by: Author::Process(by) | Author::Parent(by), swap } => {
            host_numbers(by, f);
            lock_images(swap, f);
        }
        Flight::Checkpoint { by, lock, generation, version } => {
            host_numbers(by, f);
            f(Number::Generation { lock: *lock as usize, generation });
            f(Number::Version { lock: *lock as usize, version });
        }
        Flight::Replay { by, dead, lock, generation, version } => {
            host_numbers(by, f);
            host_numbers(dead, f);
            f(Number::Generation { lock: *lock as usize, generation });
            f(Number::Version { lock: *lock as usize, version });
        }
    }
}

fn program_numbers(process: &mut Process, f: &mut impl FnMut(Number)) {
    host_numbers(&mut process.me, f);
    if let Some(kept_claim) = &mut process.kept_claim {
        host_numbers(kept_claim, f);
    }
    for (lock, held) in process.holds.iter_mut().enumerate() {
        if let Some(held) = held {
            f(Number::Generation { lock, generation: &mut held.generation });
            f(Number::Version { lock, version: &mut held.version });
        }
    }
    if let LockTask::Releasing { to: Some(to), .. } = &mut process.lock_task {
        host_numbers(to, f);
    }
    ops(process).for_each(|op| lock_images(&mut op.swap, f));
}

fn ops(process: &mut Process) -> impl Iterator<Item = &mut Op> {
    let of_lock = match &mut process.lock_task {
        LockTask::Idle => None,
        LockTask::Acquiring { op, .. } => Some(op),
        LockTask::Releasing { op, .. } => op.as_mut(),
    };
    let of_claim = match &mut process.claim_task {
        ClaimTask::Claiming { op, .. } | ClaimTask::Ending { op, .. } => Some(op),
        ClaimTask::Idle | ClaimTask::Fencing { .. } | ClaimTask::Working { .. } => None,
    };
    of_lock.into_iter().chain(of_claim).chain(process.leaving.as_mut())
}

fn host_numbers(of: &mut HostId, f: &mut impl FnMut(Number)) {
    f(Number::Incarnation { slot: of.slot, incarnation: &mut of.incarnation });
}

fn lock_image(lock: usize, image: &mut LockImage, f: &mut impl FnMut(Number)) {
    f(Number::Generation { lock, generation: &mut image.generation });
    image.holder.iter_mut().for_each(|holder| host_numbers(holder, f));
}

fn lock_images(swap: &mut Swap, f: &mut impl FnMut(Number)) {
    if let Swap::Lock { lock, expect, new } = swap {
        lock_image(*lock as usize, expect, f);
        lock_image(*lock as usize, new, f);
    }
}

fn slot_images(swap: &mut Swap, f: &mut impl FnMut(&mut SlotImage)) {
    if let Swap::Slot { expect, new } = swap {
        f(expect);
        f(new);
    }
}

/// New numbers for those in `used`: the same order, gaps of one kept, larger ones cut to two.
fn ranks(used: u64) -> [u8; 64] {
    let mut ranks = [0; 64];
    let (mut rank, mut last) = (0, None::<u8>);
    for number in (0..64u8).filter(|n| used & (1 << n) != 0) {
        rank += last.map_or(0, |last| (number - last).min(2));
        ranks[number as usize] = rank;
        last = Some(number);
    }
    ranks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_keep_their_order_and_their_neighbours() {
        let used = [3, 4, 9, 10, 12].iter().fold(0, |used, n| used | 1 << n);
        let ranks = ranks(used);
        assert_eq!([3, 4, 9, 10, 12].map(|n: usize| ranks[n]), [0, 1, 3, 4, 6]);
    }
}
