//! Registers the paths of a process, and restores the registration of a host (R15).

use lunfs_core::env::ReservationType;
use lunfs_core::reservation::rules::{Need, decide_need, registrations};

use super::array::{Held, key};
use super::config::{Reservations, Rule};
use super::mount::Join;
use super::offline::Offline;
use super::state::{Id, Path, Process, Set, Slot, State, Work};

/// The gate of a host. In every other state than `Open` it is held, and this is the next step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Gate {
    #[default]
    Open,
    ReadSlot,
    ReadReservation,
    Drain,
    Establish(Establish),
    ReadSlotAgain,
    Reopen,
}

/// The next step of `Registration::establish`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Establish {
    /// Ask each path for its key.
    Ask,
    /// Register the first of these paths.
    Register(Set),
    ReadKeys,
    Reserve,
    /// Preempt the holder of the reservation.
    Preempt(Option<Id>),
}

/// The arguments of `Registration::establish`.
#[derive(Clone, Copy)]
pub struct Wanted {
    pub kind: ReservationType,
    pub preemptible: Held,
    /// The keys that may be replaced. `None`: any.
    pub replaceable: Option<Set>,
}

impl Wanted {
    pub const FOR_HOSTS: Wanted = Wanted {
        kind: ReservationType::AllRegistrants,
        preemptible: Held::Nobody,
        replaceable: None,
    };
}

/// The result of one step of `Registration::establish`.
pub enum Progress {
    Next(Establish),
    Done,
    Busy,
}

impl Process {
    /// The registration in progress, in either task.
    pub fn establishing(&mut self) -> Option<&mut Establish> {
        match (&mut self.gate, &mut self.work) {
            (Gate::Establish(step), _)
            | (_, Work::Join(Join::Establish(step)))
            | (_, Work::Offline(Offline::Acquire(step) | Offline::Share(step))) => Some(step),
            _ => None,
        }
    }
}

impl State {
    /// Holds the gate. A process without a slot fails instead.
    pub fn hold(&mut self, id: Id) {
        let process = self.process_mut(id);
        if !process.is_mounted {
            self.end(id);
        } else if process.gate == Gate::Open {
            process.gate = Gate::ReadSlot;
        }
    }

    pub fn need(&self, id: Id) -> Need {
        let listed = usize::from(self.process_of(id).listed);
        decide_need(&self.array.status(), key(id), listed, ReservationType::AllRegistrants)
    }

    /// Whether the periodic checks find neither a missing key or reservation nor a new path.
    pub fn is_registered(&self, id: Id) -> bool {
        self.paths_up(id).iter().all(|path| self.array.key_of(path) == Some(id))
            && self.need(id) == Need::Nothing
    }

    /// The path for RESERVE and PREEMPT. `None`: they are refused.
    pub fn own_path(&self, id: Id) -> Option<Path> {
        self.paths_up(id).filter(|path| self.array.key_of(path) == Some(id)).first()
    }

    /// Asks all paths that are up, and returns their keys.
    pub fn ask_paths(&mut self, id: Id) -> Set {
        let paths = self.paths_up(id);
        for path in paths.iter() {
            self.settle(path);
            self.process_mut(id).in_doubt.remove(path);
        }
        paths.iter().filter_map(|path| self.array.key_of(path)).collect()
    }
}

impl Reservations {
    /// Executes the next step of a host whose gate is held.
    pub(super) fn restore(&self, state: &mut State, id: Id, gate: Gate) {
        if !state.array.keys().contains(id) || state.array.held() == Held::Nobody {
            state.process_mut(id).was_unregistered = !self.role(id).takes_over.is_empty();
            self.restart_waits(state, id);
        }
        let is_taken = state.slot(id) != Slot::Live;
        let is_writing = state.process_of(id).write.is_some();
        state.process_mut(id).gate = match gate {
            Gate::ReadSlot | Gate::ReadSlotAgain if is_taken => return state.end(id),
            Gate::ReadSlot => Gate::ReadReservation,
            Gate::ReadReservation => match (state.need(id), state.array.held()) {
                // The tool has crashed, so the host runs into `RESTORE_MAX`.
                (_, Held::By(tool)) if state.process_of(tool).work == Work::Ended => {
                    return state.end(id);
                }
                (Need::Wait(_), _) => Gate::ReadSlot,
                _ => Gate::Drain,
            },
            Gate::Drain if is_writing && self.follows(Rule::DrainBeforeRegister) => return,
            Gate::Drain => Gate::Establish(Establish::Ask),
            Gate::Establish(step) => match self.establish(state, id, step, Wanted::FOR_HOSTS) {
                Progress::Next(step) => Gate::Establish(step),
                Progress::Done if self.follows(Rule::ReadSlotAfterRegister) => Gate::ReadSlotAgain,
                Progress::Done => Gate::Reopen,
                Progress::Busy => Gate::ReadSlot,
            },
            Gate::ReadSlotAgain => {
                if std::mem::take(&mut state.process_mut(id).was_unregistered) {
                    self.restart_waits(state, id);
                }
                self.show_heartbeat(state, id);
                Gate::Reopen
            }
            Gate::Reopen | Gate::Open => Gate::Open,
        };
    }

    /// Executes one step of `Registration::establish`.
    pub(super) fn establish(
        &self,
        state: &mut State,
        id: Id,
        step: Establish,
        wanted: Wanted,
    ) -> Progress {
        match step {
            Establish::Ask => {
                let found = state.ask_paths(id).without(id);
                if wanted.replaceable.is_some_and(|keys| found.iter().any(|k| !keys.contains(k))) {
                    return Progress::Busy;
                }
                let missing = state.paths_up(id).filter(|p| state.array.key_of(p) != Some(id));
                return self.register_next(state, id, missing);
            }
            Establish::Register(paths) => {
                let path = paths.first().expect("a path is left");
                if !state.array.down.contains(path) {
                    state.settle(path);
                    state.array.register(path, id);
                    return self.register_next(state, id, paths.without(path));
                }
            }
            Establish::ReadKeys => return read_keys(state, id, wanted),
            Establish::Reserve => {
                if let Some(path) = state.own_path(id) {
                    state.array.reserve(path, wanted.kind);
                }
            }
            Establish::Preempt(holder) => self.preempt(state, id, holder, wanted.kind),
        }
        Progress::Next(Establish::Ask)
    }

    fn register_next(&self, state: &State, id: Id, paths: Set) -> Progress {
        let is_in_doubt = !state.process_of(id).in_doubt.is_empty();
        Progress::Next(match paths.is_empty() {
            false => Establish::Register(paths),
            true if is_in_doubt && self.follows(Rule::HoldWhileInDoubt) => Establish::Ask,
            true => Establish::ReadKeys,
        })
    }
}

fn read_keys(state: &mut State, id: Id, wanted: Wanted) -> Progress {
    let (status, held) = (state.array.status(), state.array.held());
    Progress::Next(match (decide_need(&status, key(id), 1, wanted.kind), held) {
        (Need::Nothing, _) => {
            state.process_mut(id).listed = registrations(&status, key(id)) as u8;
            return Progress::Done;
        }
        (Need::Register, _) => Establish::Ask,
        (Need::Reserve, _) => Establish::Reserve,
        (Need::Convert, _) => Establish::Preempt(Some(id)),
        (Need::Wait(_), _) if held != wanted.preemptible => return Progress::Busy,
        (Need::Wait(_), Held::By(holder)) => Establish::Preempt(Some(holder)),
        (Need::Wait(_), _) => Establish::Preempt(None),
    })
}
