//! The way of a write from the gate to the medium, and the faults along it.
//!
//! ```text
//!  gate --> Kernel --admitted--> Array --lands--> checked against the property
//!   ^        | ^                  | |
//!   +refused-+ +-----aborted------+ +--its process ended--> Orphan: lands, or ends by an abort
//!                                                           or when its path answers
//! ```

use super::array::{FOREIGN, Held};
use super::config::{Fault, Reservations};
use super::mount::Join;
use super::offline::Offline;
use super::registration::Establish;
use super::state::{Action, Gate, Id, Path, Set, Slot, State, Work};
use crate::aborts;

/// What a write changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Target {
    Own,
    /// The blocks of a dead host.
    Replay(Id),
    /// Any block, by the offline tool.
    Offline,
    /// The first image of its slot.
    FirstImage,
}

/// Where a write is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Place {
    Kernel,
    Array(Path),
    /// In the array, although the kernel has reported its failure.
    Orphan(Path),
}

/// A write in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Write {
    pub data: Target,
    pub place: Place,
    /// The array held it while there was no reservation.
    pub is_unreserved: bool,
    /// A preemption has begun to abort it.
    pub is_aborting: bool,
}

impl Write {
    fn new(data: Target, place: Place) -> Write {
        Write { data, place, is_unreserved: false, is_aborting: false }
    }

    /// The path that has admitted it, if it is in the array.
    pub fn path(self) -> Option<Path> {
        match self.place {
            Place::Kernel => None,
            Place::Array(path) | Place::Orphan(path) => Some(path),
        }
    }

    pub(super) fn held(self) -> aborts::Held {
        aborts::Held { is_aborting: self.is_aborting, is_unreserved: self.is_unreserved }
    }

    /// Whether it still holds the lock of the paths.
    pub fn is_in_kernel(self) -> bool {
        !matches!(self.place, Place::Orphan(_))
    }
}

impl State {
    pub fn submit(&mut self, id: Id, data: Target) {
        self.process_mut(id).write = Some(Write::new(data, Place::Kernel));
    }

    pub fn arrive(&mut self, id: Id, path: Path) {
        let write = self.process_mut(id).write.take().expect("it is in the kernel");
        if self.array.admits(path) {
            let is_unreserved = self.array.held() == Held::Nobody;
            let place = Place::Array(path);
            self.process_mut(id).write = Some(Write { place, is_unreserved, ..write });
        } else {
            self.hold(id);
        }
    }

    pub fn land(&mut self, id: Id) {
        let write = self.process_mut(id).write.take().expect("it is in the array");
        let is_late = match write.data {
            Target::Own | Target::Offline => self.replayed.contains(id),
            Target::Replay(of) => self.replayed.contains(id) || self.slot(of) != Slot::Claimed(id),
            Target::FirstImage => return self.set_slot(id, Slot::Live),
        };
        self.has_late_write |= is_late && !(write.is_unreserved && self.exposed.contains(id));
        if self.process_of(id).work == Work::Apply(write.data) {
            match write.data {
                Target::Replay(victim) => self.continue_with(id, Work::Free(victim)),
                _ => self.share(id),
            }
        }
    }

    pub fn fail_write(&mut self, id: Id) {
        let write = &mut self.process_mut(id).write;
        *write = write.and_then(|write| match write.place {
            Place::Array(path) => Some(Write { place: Place::Orphan(path), ..write }),
            Place::Kernel | Place::Orphan(_) => None,
        });
    }

    /// Aborts the commands of these paths.
    pub fn abort(&mut self, paths: Set) {
        for id in (0..).take(self.processes.len()) {
            if self.process_of(id).write.and_then(Write::path).is_some_and(|it| paths.contains(it))
            {
                self.abort_write(id);
            }
        }
    }

    /// Ends a write in the array. The kernel retries it if it still has it.
    pub fn abort_write(&mut self, id: Id) {
        let write = &mut self.process_mut(id).write;
        *write = write.filter(|it| it.is_in_kernel()).map(|it| Write::new(it.data, Place::Kernel));
    }

    /// Ends the failed commands of a path that has answered.
    pub fn settle(&mut self, path: Path) {
        self.array.pending[usize::from(path)] = None;
        for process in &mut self.processes {
            process.write.take_if(|write| write.place == Place::Orphan(path));
        }
    }

    fn lose_reservation(&mut self) {
        // The offline tool preempts a host before it marks the slot.
        let is_offline = matches!(self.array.held(), Held::By(_));
        let fenced = self.slots_where(|slot| match slot {
            Slot::Unused => false,
            Slot::Live => is_offline,
            _ => true,
        });
        self.exposed = fenced.filter(|id| !self.array.keys().contains(id));
        // The same exception for a tool that a host has preempted: its next steps are not checked.
        for id in (0..).take(self.processes.len()) {
            let is_acquired =
                matches!(self.process_of(id).work, Work::Offline(Offline::Scan | Offline::Mark(_)));
            if is_acquired && !self.array.keys().contains(id) {
                self.end(id);
            }
        }
        self.array.clear();
        for write in self.processes.iter_mut().filter_map(|process| process.write.as_mut()) {
            write.is_unreserved = write.place != Place::Kernel;
        }
    }

    /// The path that a process is about to register.
    fn registering(&self, id: Id) -> Option<Path> {
        let mut process = *self.process_of(id);
        let Establish::Register(paths) = *process.establishing()? else { return None };
        paths.first().filter(|path| !self.array.down.contains(*path))
    }

    fn lose_register(&mut self, id: Id) {
        let path = self.registering(id).expect("it is about to register");
        self.array.pending[usize::from(path)] = Some(id);
        self.array.down.insert(path);
        let process = self.process_mut(id);
        process.in_doubt.insert(path);
        *process.establishing().expect("it is about to register") = Establish::Ask;
    }

    fn lose_first_image(&mut self, id: Id) {
        let Some(path) = self.own_path(id) else { return };
        self.array.down.insert(path);
        self.process_mut(id).write = Some(Write::new(Target::FirstImage, Place::Orphan(path)));
        self.end(id);
    }
}

impl Reservations {
    pub(super) fn write_actions(&self, state: &State, id: Id, actions: &mut Vec<Action>) {
        let process = state.process_of(id);
        let Some(write) = process.write else {
            if let (Gate::Open, Work::Apply(data)) = (process.gate, process.work) {
                actions.push(Action::Submit(id, data));
            }
            if process.gate == Gate::Open && process.is_mounted && self.role(id).writes {
                actions.push(Action::Submit(id, Target::Own));
            }
            return;
        };
        match write.place {
            Place::Kernel => {
                actions.extend(state.paths_up(id).iter().map(|p| Action::Arrive(id, p)));
            }
            Place::Array(_) | Place::Orphan(_) => actions.push(Action::Land(id)),
        }
        actions.extend(write.is_aborting.then_some(Action::Abort(id)));
        if process.work == Work::Ended && write.is_in_kernel() {
            actions.push(Action::FailWrite(id));
        }
    }

    pub(super) fn path_actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.extend(state.array.down.iter().map(Action::PathReturns));
        let pending = (0..).zip(state.array.pending).filter(|(_, key)| key.is_some());
        actions.extend(pending.map(|(path, _)| Action::RegisterLands(path)));
    }

    pub(super) fn fault_actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.faults < self.faults_max {
            for fault in self.faults {
                let targets = self.targets(state, *fault);
                actions.extend(targets.iter().map(|target| Action::Fault(*fault, target)));
            }
        }
    }

    /// The paths or the processes that a fault can strike now.
    fn targets(&self, state: &State, fault: Fault) -> Set {
        let all: Set = self.ids().collect();
        let paths = |ids: Set| ids.iter().flat_map(|id| state.paths_up(id).iter()).collect();
        let at = |step| all.filter(|id| state.process_of(id).work == Work::Join(step));
        match fault {
            Fault::PathFails => {
                paths(all.filter(|id| self.multipath.contains(self.role(id).machine)))
            }
            Fault::RegisterInDoubt | Fault::OrphanedRegister => {
                all.filter(|id| state.registering(id).is_some())
            }
            Fault::ForeignKey if state.array.held() != Held::All => Set::default(),
            Fault::ForeignKey => paths(all.filter(|id| state.is_running(id))),
            Fault::LateForeignKey => paths(all),
            Fault::LostReservation => Set::of(&[0]),
            Fault::SlowWatch => at(Join::Watch),
            Fault::FirstImageInDoubt => at(Join::TakeSlot),
            Fault::LostAnswer => all.filter(|id| state.process_of(id).preemption.is_some()),
        }
    }

    pub(super) fn inject(&self, state: &mut State, fault: Fault, target: u8) {
        state.faults += 1;
        match fault {
            Fault::PathFails => state.array.down.insert(target),
            Fault::RegisterInDoubt | Fault::OrphanedRegister => state.lose_register(target),
            Fault::ForeignKey | Fault::LateForeignKey => state.array.register(target, FOREIGN),
            Fault::LostReservation => state.lose_reservation(),
            Fault::SlowWatch => self.watch(state, target, false),
            Fault::FirstImageInDoubt => state.lose_first_image(target),
            Fault::LostAnswer => state.process_mut(target).preemption = None,
        }
    }
}
