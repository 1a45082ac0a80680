//! The offline tool: format, tune and repair.
//!
//! ```text
//!  Acquire -> List -> Preempt another key -> Acquire
//!              +-> Scan -> Mark each slot dead -> change the volume -> Share
//! ```
//!
//! All hosts seem silent to it. If a slot has changed meanwhile it withdraws, but the model also
//! lets it continue, so safety does not depend on that comparison.

use lunfs_core::env::ReservationType;

use super::array::Held;
use super::config::{Reservations, Rule, Start};
use super::registration::{Establish, Progress, Wanted};
use super::state::{Id, Set, Slot, State, Work};
use super::writes::Target;
use crate::aborts::Wait;

const KIND: ReservationType = ReservationType::RegistrantsOnly;

/// The next step of the offline tool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Offline {
    Acquire(Establish),
    List,
    Preempt(Id),
    Scan,
    /// Mark the first of these slots dead. If none is left, begin the change.
    Mark(Set),
    Share(Establish),
}

impl State {
    /// Begins to admit hosts again.
    pub fn share(&mut self, id: Id) {
        self.continue_with(id, Work::Offline(Offline::Share(Establish::Ask)));
    }

    /// Begins the change, after which no earlier host may write.
    fn begin_change(&mut self, id: Id) {
        let hosts = self.slots_where(|slot| slot != Slot::Unused);
        hosts.iter().for_each(|host| self.replayed.insert(host));
        self.continue_with(id, Work::Apply(Target::Offline));
    }
}

impl Reservations {
    pub(super) fn offline(&self, state: &mut State, id: Id, step: Offline) {
        let is_unreserved =
            |id| state.process_of(id).write.is_some_and(|write| write.is_unreserved);
        let is_waiting = self.follows(Rule::Wait(Wait::Bound)) && self.ids().any(is_unreserved);
        if step == Offline::Scan && (!self.outlast_hosts(state, id) || is_waiting) {
            return;
        }
        if let Some(next) = self.offline_step(state, id, step) {
            state.continue_with(id, Work::Offline(next));
        } else if step == Offline::Mark(Set::default()) && state.can_swap(id) {
            state.begin_change(id);
        } else {
            state.end(id);
        }
    }

    /// Executes a step and returns the next. `None`: the change begins, or the tool ends.
    fn offline_step(&self, state: &mut State, id: Id, step: Offline) -> Option<Offline> {
        match step {
            Offline::Acquire(step) => {
                let (local, preemptible) = state.process_of(id).surveyed;
                let wanted = Wanted { kind: KIND, preemptible, replaceable: Some(local) };
                match self.establish(state, id, step, wanted) {
                    Progress::Next(step) => Some(Offline::Acquire(step)),
                    Progress::Done => Some(Offline::List),
                    Progress::Busy => None,
                }
            }
            Offline::List
                if self.follows(Rule::CheckOwnRegistration)
                    && state.array.held() != Held::By(id) =>
            {
                Some(Offline::Acquire(Establish::Ask))
            }
            Offline::List => {
                Some(state.array.keys().without(id).first().map_or(Offline::Scan, Offline::Preempt))
            }
            Offline::Preempt(other) => {
                self.preempt(state, id, Some(other), KIND);
                Some(Offline::Acquire(Establish::Ask))
            }
            Offline::Scan => {
                let in_use = state.slots_where(|slot| !matches!(slot, Slot::Unused | Slot::Freed));
                Some(Offline::Mark(in_use.filter(|_| self.follows(Rule::MarkSlotsDead))))
            }
            Offline::Mark(slots) => {
                let slot = slots.first().filter(|_| state.can_swap(id))?;
                state.set_slot(slot, Slot::Dead);
                Some(Offline::Mark(slots.without(slot)))
            }
            Offline::Share(step) => match self.establish(state, id, step, Wanted::FOR_HOSTS) {
                Progress::Next(step) => Some(Offline::Share(step)),
                Progress::Done | Progress::Busy => None,
            },
        }
    }

    /// Records that a host takes a slot: no change that has begun may land from now on.
    pub(super) fn outdate_offline_changes(&self, state: &mut State) {
        for tool in self.ids().filter(|id| self.role(*id).start == Start::Offline) {
            let process = state.process_of(tool);
            if process.write.is_some() || process.work == Work::Apply(Target::Offline) {
                state.replayed.insert(tool);
            }
        }
    }
}
