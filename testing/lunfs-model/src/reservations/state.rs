//! The state of the model, and the actions that change it.

use std::fmt;

use super::array::{Array, Held};
use super::config::{Fault, Reservations, Start};
use super::late_writes::Preemption;
use super::mount::{Join, Leave};
use super::offline::Offline;
pub(super) use super::registration::Gate;
use super::takeover::Fence;
use super::writes::{Target, Write};
use crate::aborts::Known;

/// The number of a process, which is also that of its key and of its slot.
pub type Id = u8;
/// The number of a path.
pub type Path = u8;

pub const PROCESSES_MAX: usize = 4;

/// A set of numbers below eight: processes, keys, paths or machines.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Set(u8);

impl Set {
    pub(super) fn of(members: &[u8]) -> Set {
        members.iter().copied().collect()
    }

    pub(super) fn contains(self, member: u8) -> bool {
        self.0 & 1 << member != 0
    }

    pub(super) fn bits(self) -> u8 {
        self.0
    }

    pub(super) fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(super) fn insert(&mut self, member: u8) {
        self.0 |= 1 << member;
    }

    pub(super) fn remove(&mut self, member: u8) {
        *self = self.without(member);
    }

    pub(super) fn without(self, member: u8) -> Set {
        Set(self.0 & !(1 << member))
    }

    pub(super) fn filter(self, keep: impl Fn(u8) -> bool) -> Set {
        self.iter().filter(|member| keep(*member)).collect()
    }

    pub(super) fn first(self) -> Option<u8> {
        self.iter().next()
    }

    pub(super) fn iter(self) -> impl Iterator<Item = u8> {
        (0..8).filter(move |member| self.contains(*member))
    }
}

impl FromIterator<u8> for Set {
    fn from_iter<I: IntoIterator<Item = u8>>(members: I) -> Set {
        Set(members.into_iter().fold(0, |set, member| set | 1 << member))
    }
}

impl fmt::Debug for Set {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

/// The slot of a process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Slot {
    #[default]
    Unused,
    Live,
    Claimed(Id),
    /// Marked by the offline tool, which also erases the key.
    Dead,
    Freed,
}

impl Slot {
    pub fn names_key(self) -> bool {
        matches!(self, Slot::Live | Slot::Claimed(_))
    }
}

/// The next step of a process's main task. The gate has a task of its own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Work {
    #[default]
    Unstarted,
    Join(Join),
    Idle,
    Fence(Fence),
    /// Claim a slot after a fence, if it still has this image.
    Claim(Id, Slot),
    /// Repeat this write until it has landed.
    Apply(Target),
    /// Free the slot of a host that was replayed.
    Free(Id),
    Leave(Leave),
    Offline(Offline),
    Ended,
}

/// A process. Only its write outlives it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Process {
    pub paths: Set,
    pub work: Work,
    /// It has taken a slot and not freed it.
    pub is_mounted: bool,
    pub gate: Gate,
    pub write: Option<Write>,
    /// Paths with an unanswered REGISTER.
    pub in_doubt: Set,
    /// How often the array listed its key after the last registration.
    pub listed: u8,
    /// What it knows of the writes under the key of each process, and under a stray key.
    pub(super) known: [Known; PROCESSES_MAX + 1],
    /// It has missed its key or the reservation since its gate was held.
    pub was_unregistered: bool,
    /// Its main task waits for this.
    pub preemption: Option<Preemption>,
    /// The keys on its paths, and the reservation, before its first registration.
    pub surveyed: (Set, Held),
    /// The keys of its predecessors, which it has yet to preempt.
    pub earlier: Set,
}

/// The state of the model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    pub array: Array,
    pub processes: [Process; PROCESSES_MAX],
    pub slots: [Slot; PROCESSES_MAX],
    pub faults: u8,
    /// Processes whose writes must no longer land.
    pub replayed: Set,
    /// Processes whose keys had been preempted when the reservation was lost.
    pub exposed: Set,
    pub has_late_write: bool,
}

/// An event. The first number is the process that acts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Work(Id, Work),
    Hold(Id),
    Restore(Id, Gate),
    /// A heartbeat finds that the slot was taken.
    SelfFence(Id),
    Die(Id),
    Claim(Id, Id),
    /// The victim is only paused, or is fenced by order.
    ClaimAlive(Id, Id),
    BreakCycle(Id, Id),
    /// It preempts a host whose slot is not claimed.
    PreemptEarly(Id, Id),
    /// Its preemption succeeds.
    Answer(Id),
    /// The array gives up the abort, and its preemption fails.
    GiveUp(Id),
    /// Another task reads whether this key is listed.
    ReadKey(Id, Id),
    /// Its wait for the late writes under this key ends.
    Outlast(Id, Id),
    /// A running abort ends its write.
    Abort(Id),
    Sweep(Id),
    Leave(Id),
    /// The offline tool finds that a slot has changed, and admits hosts again.
    Withdraw(Id),
    Submit(Id, Target),
    Arrive(Id, Path),
    Land(Id),
    /// The kernel gives up the write of a process that has ended.
    FailWrite(Id),
    PathReturns(Path),
    RegisterLands(Path),
    /// With the path or the process that it strikes.
    Fault(Fault, u8),
}

impl State {
    pub fn new(model: &Reservations) -> State {
        let mut state = State { array: Array::new(model.new_paths), ..State::default() };
        for id in model.ids() {
            state.process_mut(id).paths = model.paths_of(id);
            if model.role(id).start == Start::Mounted {
                let paths = state.paths_up(id);
                paths.iter().for_each(|path| state.array.register(path, id));
                state.process_mut(id).listed = paths.iter().count() as u8;
                state.mount(id);
            }
        }
        state
    }

    pub fn process_of(&self, id: Id) -> &Process {
        &self.processes[usize::from(id)]
    }

    pub fn process_mut(&mut self, id: Id) -> &mut Process {
        &mut self.processes[usize::from(id)]
    }

    pub fn slot(&self, id: Id) -> Slot {
        // The key of other software has no slot.
        self.slots.get(usize::from(id)).copied().unwrap_or_default()
    }

    pub fn set_slot(&mut self, id: Id, slot: Slot) {
        self.slots[usize::from(id)] = slot;
    }

    /// The processes whose slots satisfy a condition.
    pub fn slots_where(&self, is_wanted: impl Fn(Slot) -> bool) -> Set {
        (0..PROCESSES_MAX as Id).filter(|id| is_wanted(self.slot(*id))).collect()
    }

    pub fn continue_with(&mut self, id: Id, work: Work) {
        self.process_mut(id).work = work;
    }

    pub fn mount(&mut self, id: Id) {
        self.set_slot(id, Slot::Live);
        let process = self.process_mut(id);
        (process.work, process.is_mounted) = (Work::Idle, true);
        process.surveyed = Default::default();
    }

    pub fn end(&mut self, id: Id) {
        let Process { paths, write, .. } = *self.process_of(id);
        *self.process_mut(id) = Process { paths, write, work: Work::Ended, ..Process::default() };
    }

    /// Whether it is a host that can send heartbeats.
    pub fn is_running(&self, id: Id) -> bool {
        self.slot(id) == Slot::Live && self.process_of(id).is_mounted
    }

    pub fn paths_up(&self, id: Id) -> Set {
        self.process_of(id).paths.filter(|path| !self.array.down.contains(path))
    }

    /// Whether a compare-and-write passes the gate, and the array admits it on some path.
    pub fn can_swap(&self, id: Id) -> bool {
        self.process_of(id).gate == Gate::Open
            && self.paths_up(id).iter().any(|path| self.array.admits(path))
    }
}
