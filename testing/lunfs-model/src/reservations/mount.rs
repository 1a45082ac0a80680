//! Joining and leaving (R17).
//!
//! ```text
//!  lock the paths -> Ask -> ReadReservation -> Watch -> Establish
//!                 -> preempt predecessors -> TakeSlot
//!  free the slot -> ReadKeys -> ReadSlot of each key's host -> Unregister, if one is running
//! ```

use lunfs_core::reservation::rules::obstacle;

use super::array::key;
use super::config::{Fault, Reservations, Rule, Start};
use super::offline::Offline;
use super::registration::{Establish, Progress, Wanted};
use super::state::{Id, Set, Slot, State, Work};
use super::takeover::Fence;

/// The next step of a joining host. The offline tool shares the first two.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Join {
    Ask,
    ReadReservation,
    Watch,
    Establish(Establish),
    TakeSlot,
}

/// The next step of a host that has freed its slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Leave {
    ReadKeys,
    /// Read the slot of the first of these keys.
    ReadSlot(Set),
    /// Unregister one path.
    Unregister,
}

/// What a joining host does about an earlier host of its machine.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Admission {
    Refuse,
    Replace,
    Preempt,
    Ignore,
}

/// The rows of the core's `decide_admission` for a host that has ended, but may seem alive.
fn decide_admission(start: Start, shares_path: bool, seems_alive: bool) -> Admission {
    let is_of_this_boot = start == Start::Joins;
    match seems_alive {
        _ if shares_path && is_of_this_boot => Admission::Replace,
        true if shares_path || is_of_this_boot => Admission::Refuse,
        true => Admission::Ignore,
        false if shares_path => Admission::Replace,
        false if start == Start::NewMachineId => Admission::Ignore,
        false => Admission::Preempt,
    }
}

impl State {
    pub fn free_own_slot(&mut self, id: Id) {
        if self.slot(id) != Slot::Live {
            return self.end(id);
        }
        self.set_slot(id, Slot::Freed);
        self.process_mut(id).is_mounted = false;
        self.continue_with(id, Work::Leave(Leave::ReadKeys));
    }
}

impl Reservations {
    /// Locks the paths, if they are free.
    pub(super) fn start(&self, state: &mut State, id: Id) {
        let has_released = |earlier| {
            let process = state.process_of(earlier);
            let is_writing = process.write.is_some_and(super::writes::Write::is_in_kernel);
            process.work == Work::Ended && !(is_writing && self.follows(Rule::LockPaths))
        };
        if !self.predecessors(id).all(has_released) {
            return;
        }
        if !self.faults.contains(&Fault::OrphanedRegister) {
            self.paths_of(id).iter().for_each(|path| state.array.pending[usize::from(path)] = None);
        }
        state.continue_with(id, Work::Join(Join::Ask));
    }

    pub(super) fn join(&self, state: &mut State, id: Id, step: Join) {
        let local = state.process_of(id).surveyed.0;
        match step {
            Join::Ask => {
                let keys = state.ask_paths(id);
                state.process_mut(id).surveyed.0 = keys;
                self.note_replaced(state, id, keys);
                state.continue_with(id, Work::Join(Join::ReadReservation));
            }
            Join::ReadReservation => self.read_reservation(state, id),
            Join::Watch => self.watch(state, id, true),
            Join::Establish(step) => {
                let wanted = Wanted { replaceable: Some(local), ..Wanted::FOR_HOSTS };
                let work = match self.establish(state, id, step, wanted) {
                    Progress::Next(step) => Work::Join(Join::Establish(step)),
                    Progress::Done => {
                        Fence::of_predecessors(std::mem::take(&mut state.process_mut(id).earlier))
                    }
                    Progress::Busy => return state.end(id),
                };
                state.continue_with(id, work);
            }
            Join::TakeSlot if state.can_swap(id) => {
                self.outdate_offline_changes(state);
                state.mount(id);
            }
            Join::TakeSlot => state.end(id),
        }
    }

    fn read_reservation(&self, state: &mut State, id: Id) {
        let local: Vec<_> = state.process_of(id).surveyed.0.iter().map(key).collect();
        if obstacle(&state.array.status(), &local).is_some() {
            state.end(id);
        } else if self.role(id).start == Start::Offline {
            state.process_mut(id).surveyed.1 = state.array.held();
            state.continue_with(id, Work::Offline(Offline::Acquire(Establish::Ask)));
        } else {
            state.continue_with(id, Work::Join(Join::Watch));
        }
    }

    /// Reads the slots, and decides which keys to preempt. `sees_silence`: the watch ends in time.
    pub(super) fn watch(&self, state: &mut State, id: Id, sees_silence: bool) {
        let local = state.process_of(id).surveyed.0;
        let hosts: Set = self.predecessors(id).collect();
        for host in hosts.filter(|host| state.slot(host).names_key()).iter() {
            let seems_alive = state.slot(host) == Slot::Live && !sees_silence;
            match decide_admission(self.role(id).start, local.contains(host), seems_alive) {
                Admission::Refuse => return state.end(id),
                Admission::Ignore => continue,
                Admission::Replace | Admission::Preempt => {}
            }
            state.process_mut(id).earlier.insert(host);
        }
        state.continue_with(id, Work::Join(Join::Establish(Establish::Ask)));
    }

    pub(super) fn leave(&self, state: &mut State, id: Id, step: Leave) {
        let next = match step {
            Leave::ReadKeys if !self.follows(Rule::KeepLastKey) => Some(Leave::Unregister),
            Leave::ReadKeys => Some(Leave::ReadSlot(state.array.keys().without(id))),
            Leave::ReadSlot(keys) => keys.first().map(|host| match state.slot(host) {
                Slot::Live => Leave::Unregister,
                _ => Leave::ReadSlot(keys.without(host)),
            }),
            Leave::Unregister => state.own_path(id).map(|path| {
                state.array.unregister(path);
                Leave::Unregister
            }),
        };
        match next {
            Some(step) => state.continue_with(id, Work::Leave(step)),
            None => state.end(id),
        }
    }
}
