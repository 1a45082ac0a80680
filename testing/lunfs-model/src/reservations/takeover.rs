//! Claims a slot, fences its host and frees the slot (R16).
//!
//! ```text
//!  claim -> Check <-> Preempt      the victim's key, until it is absent
//!        -> Wait                   for its late writes, unless there is proof
//!        -> List -> Scan -> Check <-> Preempt -> Wait      each key that no slot names
//!        -> replay -> free
//! ```
//!
//! A sweep begins at `List`. A joining host only checks and preempts the keys of its predecessors,
//! and so does a host that preempts before any claim.

use lunfs_core::claim::{Evidence, Verdict, decide_takeover, is_claimer_over};
use lunfs_core::env::ReservationType;
use lunfs_core::reservation::Finding;
use lunfs_core::reservation::rules::Need;

use super::config::{Reservations, Rule};
use super::late_writes::STRAY;
use super::mount::Join;
use super::state::{Action, Id, Set, Slot, State, Work};
use super::writes::{Target, Write};
use crate::aborts::Known;
use crate::image::{HostId, SlotImage, SlotState};

/// A removal of keys in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Fence {
    step: FenceStep,
    /// The keys that are left; the step concerns the first.
    keys: Set,
    /// They are stray keys, and the victim's is gone.
    pub are_strays: bool,
    then: Then,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum FenceStep {
    Check,
    Preempt,
    Wait,
    List,
    Scan,
}

/// What follows the removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Then {
    Replay(Id),
    /// Claim this slot if it still has this image.
    Claim(Id, Slot),
    TakeSlot,
    Idle,
}

impl Fence {
    /// Removes the keys of a joining host's predecessors.
    pub fn of_predecessors(keys: Set) -> Work {
        match keys.is_empty() {
            true => Work::Join(Join::TakeSlot),
            false => Fence::begin(FenceStep::Check, keys, Then::TakeSlot),
        }
    }

    fn begin(step: FenceStep, keys: Set, then: Then) -> Work {
        Work::Fence(Fence { step, keys, are_strays: false, then })
    }

    /// What is left once no write under the first key can land.
    fn after_key(self, state: &mut State, id: Id) -> Fence {
        state.forget(id, STRAY);
        let step = if self.are_strays { FenceStep::Scan } else { FenceStep::List };
        Fence { step, keys: self.keys.iter().skip(1).collect(), ..self }
    }
}

fn host(id: Id) -> HostId {
    HostId { slot: id, incarnation: 1 }
}

impl State {
    pub fn begin_sweep(&mut self, id: Id) {
        self.continue_with(id, Fence::begin(FenceStep::List, Set::default(), Then::Idle));
    }

    pub fn begin_early_removal(&mut self, id: Id, victim: Id) {
        self.continue_with(id, Fence::begin(FenceStep::Check, Set::of(&[victim]), Then::Idle));
    }

    pub fn free_claimed_slot(&mut self, id: Id, victim: Id) {
        match self.can_swap(id) {
            true if self.slot(victim) == Slot::Claimed(id) => {
                self.set_slot(victim, Slot::Freed);
                self.forget(id, victim);
                self.continue_with(id, Work::Idle);
            }
            true => self.end(id),
            false => {}
        }
    }

    /// The core's verdict on a slot, whose host always seems silent.
    fn verdict(&self, id: Id, victim: Id) -> Verdict {
        let (status, claimer_over) = match self.slot(victim) {
            Slot::Unused | Slot::Freed => (SlotState::Free, false),
            Slot::Live => (SlotState::Live, false),
            Slot::Dead => (SlotState::Dead, false),
            Slot::Claimed(by) => {
                let incarnation = 1 + u64::from(self.slot(by) == Slot::Freed);
                let over = is_claimer_over(host(by).holder(), host(id).holder(), Some(incarnation));
                (SlotState::Claimed(host(by)), over)
            }
        };
        let image = SlotImage { slot: victim, incarnation: 1, status, has_parent: false, nonce: 0 };
        decide_takeover(&image.heartbeat(), Evidence { gone: None, silent: true, claimer_over })
    }

    /// The claimer of `victim`, if a chain of claims leads from it back to `victim`, not over `id`.
    fn claimer_in_cycle(&self, id: Id, victim: Id) -> Option<Id> {
        let claimer = |of: &Id| match self.slot(*of) {
            Slot::Claimed(by) if by != id => Some(by),
            _ => None,
        };
        let mut chain = std::iter::successors(claimer(&victim), claimer).take(self.slots.len());
        claimer(&victim).filter(|_| chain.any(|by| by == victim))
    }

    fn begin_replay(&mut self, id: Id, victim: Id) {
        self.replayed.insert(victim);
        self.continue_with(id, Work::Apply(Target::Replay(victim)));
    }

    fn claim(&mut self, id: Id, victim: Id) {
        let (step, keys) = match self.slot(victim).names_key() {
            true => (FenceStep::Check, Set::of(&[victim])),
            false => (FenceStep::List, Set::default()),
        };
        self.set_slot(victim, Slot::Claimed(id));
        self.continue_with(id, Fence::begin(step, keys, Then::Replay(victim)));
    }
}

impl Reservations {
    pub(super) fn takeover_action(&self, state: &State, id: Id, victim: Id) -> Option<Action> {
        match state.verdict(id, victim) {
            Verdict::Ignore => state
                .claimer_in_cycle(id, victim)
                .filter(|_| self.follows(Rule::BreakCycle))
                .map(|_| Action::BreakCycle(id, victim)),
            _ if state.is_running(victim) => Some(Action::ClaimAlive(id, victim)),
            _ => Some(Action::Claim(id, victim)),
        }
    }

    pub(super) fn begin_takeover(&self, state: &mut State, id: Id, victim: Id) {
        if self.follows(Rule::ClaimBeforePreempt) {
            return state.claim(id, victim);
        }
        let then = Then::Claim(victim, state.slot(victim));
        state.continue_with(id, Fence::begin(FenceStep::Check, Set::of(&[victim]), then));
    }

    pub(super) fn break_cycle(&self, state: &mut State, id: Id, victim: Id) {
        if !self.follows(Rule::FenceClaimer) {
            return state.claim(id, victim);
        }
        let claimer = state.claimer_in_cycle(id, victim).expect("there is a cycle");
        let then = Then::Claim(victim, state.slot(victim));
        state.continue_with(id, Fence::begin(FenceStep::Check, Set::of(&[claimer]), then));
    }

    pub(super) fn claim_if_unchanged(&self, state: &mut State, id: Id, victim: Id, seen: Slot) {
        if state.slot(victim) != seen {
            state.continue_with(id, Work::Idle);
        } else if state.can_swap(id) {
            state.claim(id, victim);
            if !self.follows(Rule::ClaimBeforePreempt) {
                state.begin_replay(id, victim);
            }
        }
    }

    /// Executes the next step of a removal of keys.
    pub(super) fn fence(&self, state: &mut State, id: Id, fence: Fence) {
        let reads_keys = matches!(fence.step, FenceStep::Check | FenceStep::List);
        if reads_keys && self.follows(Rule::CheckOwnRegistration) && state.need(id) != Need::Nothing
        {
            self.restart_waits(state, id);
            return state.hold(id);
        }
        let Some(next) = self.fence_step(state, id, fence) else { return };
        if !next.keys.is_empty() || next.step == FenceStep::List {
            return state.continue_with(id, Work::Fence(next));
        }
        match next.then {
            Then::Replay(victim) => state.begin_replay(id, victim),
            Then::Claim(victim, seen) => state.continue_with(id, Work::Claim(victim, seen)),
            Then::TakeSlot => state.continue_with(id, Work::Join(Join::TakeSlot)),
            Then::Idle => state.continue_with(id, Work::Idle),
        }
    }

    /// What is left after one step. `None`: the step must wait.
    fn fence_step(&self, state: &mut State, id: Id, fence: Fence) -> Option<Fence> {
        let go = |step, keys| Some(Fence { step, keys, ..fence });
        let Some(key) = fence.keys.first() else {
            let keys = state.array.keys().without(id).filter(|_| self.follows(Rule::RemoveStrays));
            return Some(Fence { step: FenceStep::Scan, keys, are_strays: true, ..fence });
        };
        let rest = fence.keys.without(key);
        let awaited = if fence.are_strays { STRAY } else { key };
        match fence.step {
            FenceStep::Check => {
                let finding = self.read_key(state, id, key);
                self.note(state, id, awaited, finding);
                match fence.then {
                    _ if finding == Finding::Used => go(FenceStep::Preempt, fence.keys),
                    Then::TakeSlot | Then::Idle if !fence.are_strays => go(FenceStep::Check, rest),
                    _ if self.is_fenced(state, id, awaited) => Some(fence.after_key(state, id)),
                    _ => go(FenceStep::Wait, fence.keys),
                }
            }
            FenceStep::Wait if self.is_fenced(state, id, awaited) => {
                Some(fence.after_key(state, id))
            }
            FenceStep::Wait if state.known(id, awaited) == Known::InUse => {
                go(FenceStep::Check, fence.keys)
            }
            FenceStep::Wait => None,
            FenceStep::Preempt => {
                self.preempt(state, id, Some(key), ReservationType::AllRegistrants);
                go(FenceStep::Check, fence.keys)
            }
            FenceStep::Scan => go(
                FenceStep::Check,
                fence.keys.filter(|key| !self.is_spared(state, key, fence.then)),
            ),
            FenceStep::List => unreachable!("it has no keys yet"),
        }
    }

    /// Whether a process need not wait for the writes under a key that is absent.
    fn is_fenced(&self, state: &State, id: Id, key: Id) -> bool {
        let has_exited = || {
            let host = state.process_of(key);
            host.work == Work::Ended && !host.write.is_some_and(Write::is_in_kernel)
        };
        state.known(id, key) == Known::Drained
            || (!self.follows(Rule::WaitAfterExit) && key != STRAY && has_exited())
    }

    /// The most that the core spares: every host but a predecessor may have been alive beside the
    /// victim.
    fn is_spared(&self, state: &State, key: Id, then: Then) -> bool {
        let is_predecessor =
            matches!(then, Then::Replay(victim) if self.predecessors(victim).any(|id| id == key));
        state.slot(key).names_key() && !(is_predecessor && self.follows(Rule::SpareOnlyPeers))
    }
}
