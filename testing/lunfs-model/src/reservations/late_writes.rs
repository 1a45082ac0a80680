//! Preemptions that take time, and what a process knows of the writes under other keys (R16).
//!
//! ```text
//!  preempt: the keys go --> the writes land or are aborted --> Answer
//!                       +-> the array gives up, or the answer is lost: nothing is learned
//!  Missing --the bound passes, and no abort runs: Outlast--> Drained
//! ```

use lunfs_core::env::ReservationType;
use lunfs_core::reservation::Finding;
use lunfs_core::reservation::rules::Need;

use super::config::{Reservations, Rule, Start};
use super::state::{Action, Gate, Id, PROCESSES_MAX, Set, Slot, State, Work};
use super::writes::Write;
use crate::aborts::{Aborts, Known, Waiting};

/// Stands for the stray key that is being removed, which may have been on any path.
pub const STRAY: Id = PROCESSES_MAX as Id;

/// A preemption that has removed its keys, and is not answered yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Preemption {
    keys: Set,
    /// The processes whose writes it still waits for.
    awaited: Set,
    /// Those of the keys that have been seen in use since.
    used: Set,
}

impl State {
    pub(super) fn known(&self, id: Id, key: Id) -> Known {
        self.process_of(id).known[usize::from(key)]
    }

    pub fn forget(&mut self, id: Id, key: Id) {
        self.process_mut(id).known[usize::from(key)] = Known::InUse;
    }

    /// Drops the writes that have ended from all waits.
    pub fn update_waits(&mut self) {
        let in_array = self.writers(|write| write.path().is_some());
        for process in &mut self.processes {
            process.known.iter_mut().for_each(|known| known.retain(in_array.bits()));
            if let Some(sent) = &mut process.preemption {
                sent.awaited = sent.awaited.filter(|writer| in_array.contains(writer));
            }
        }
    }

    /// The processes whose write satisfies a condition.
    fn writers(&self, is_wanted: impl Fn(Write) -> bool) -> Set {
        (0..STRAY).filter(|id| self.process_of(*id).write.is_some_and(&is_wanted)).collect()
    }

    fn begin_abort(&mut self, paths: Set) {
        for write in self.processes.iter_mut().filter_map(|process| process.write.as_mut()) {
            write.is_aborting |= write.path().is_some_and(|path| paths.contains(path));
        }
    }
}

impl Reservations {
    fn waiting(&self) -> Waiting {
        let without = if let Some(Rule::Wait(part)) = self.without { Some(part) } else { None };
        Waiting { aborts: self.aborts, without }
    }

    /// Whether the process will ever ask about the writes under this key.
    fn needs(&self, id: Id, key: Id) -> bool {
        let role = self.role(id);
        let is_tool = role.start == Start::Offline && self.aborts != Aborts::Instant;
        key == STRAY || role.takes_over.contains(key) || (is_tool && key < STRAY && key != id)
    }

    /// Records what a process has just learned about a key.
    pub(super) fn note(&self, state: &mut State, id: Id, key: Id, finding: Finding) {
        if !self.needs(id, key) {
            return;
        }
        let writers = state.writers(|write| write.path().is_some());
        let covered = writers.filter(|writer| key == STRAY || writer == key);
        let process = state.process_mut(id);
        self.waiting().learn(&mut process.known[usize::from(key)], finding, covered.bits());
        if let (Finding::Used, Some(sent)) = (finding, &mut process.preemption) {
            sent.used.insert(key);
        }
    }

    /// Voids all waits and proofs of a host whose key or reservation is or was missing: the array
    /// may have admitted writes without a key.
    pub(super) fn restart_waits(&self, state: &mut State, id: Id) {
        if self.follows(Rule::RestartAfterLoss) {
            (0..STRAY).for_each(|key| self.note(state, id, key, Finding::Used));
        }
    }

    /// Reads whether a key is listed, and records that. The reservation is intact.
    pub(super) fn read_key(&self, state: &mut State, id: Id, key: Id) -> Finding {
        let finding =
            if state.array.keys().contains(key) { Finding::Used } else { Finding::Absent };
        self.note(state, id, key, finding);
        finding
    }

    /// The first heartbeat after a REGISTER lands. A claim replaces the last heartbeat, so its host
    /// has seen that. Seeing it at once is the worst case, since the wait then restarts earliest.
    pub(super) fn show_heartbeat(&self, state: &mut State, id: Id) {
        if self.follows(Rule::HeartbeatAfterRegister) {
            for other in self.ids().filter(|other| self.role(*other).takes_over.contains(id)) {
                self.note(state, other, id, Finding::Used);
            }
        }
    }

    /// Records that the paths with these keys have answered a joining host.
    pub(super) fn note_replaced(&self, state: &mut State, id: Id, keys: Set) {
        for key in keys.iter() {
            let mut silent = self.paths_of(id).iter().filter(|p| state.array.down.contains(*p));
            let is_elsewhere = silent.any(|path| state.array.key_of(path) == Some(key));
            if !(is_elsewhere && self.follows(Rule::AllPathsAnswer)) {
                self.note(state, id, key, Finding::Ended);
            }
        }
    }

    /// Sends PREEMPT AND ABORT.
    pub(super) fn preempt(
        &self,
        state: &mut State,
        id: Id,
        victim: Option<Id>,
        kind: ReservationType,
    ) {
        let (Some(path), before) = (state.own_path(id), state.array) else { return };
        let paths = state.array.preempt(path, victim, kind);
        match self.aborts {
            Aborts::Instant if self.follows(Rule::Abort) => state.abort(paths),
            Aborts::Awaited | Aborts::GivenUp => state.begin_abort(paths),
            Aborts::Instant | Aborts::Never => {}
        }
        let is_stray = matches!(state.process_of(id).work, Work::Fence(it) if it.are_strays);
        let keys = paths.iter().filter_map(|path| before.key_of(path));
        let keys = keys.flat_map(|key| [key, if is_stray { STRAY } else { key }]);
        let keys: Set = keys.filter(|key| self.needs(id, *key)).collect();
        if !keys.is_empty() {
            let is_hit = |write: Write| write.path().is_some_and(|path| paths.contains(path));
            let is_serial = self.aborts == Aborts::Awaited;
            let awaited = state.writers(|write| write.is_aborting && (is_serial || is_hit(write)));
            let used = Set::default();
            state.process_mut(id).preemption = Some(Preemption { keys, awaited, used });
            if self.aborts == Aborts::Instant {
                self.answer(state, id);
            }
        }
    }

    /// A preemption succeeds.
    pub(super) fn answer(&self, state: &mut State, id: Id) {
        let sent = state.process_mut(id).preemption.take().expect("it has sent one");
        for key in sent.keys.iter() {
            let is_in_use = state.known(id, key) == Known::InUse;
            if !(sent.used.contains(key) && (is_in_use || self.follows(Rule::DropStaleAnswers))) {
                self.note(state, id, key, self.waiting().proof());
            }
        }
    }

    /// Whether the bound may have passed, and the command after it is answered.
    fn has_outlasted(&self, state: &State, id: Id, key: Id) -> bool {
        let (Known::Missing(earlier), waiting) = (state.known(id, key), self.waiting()) else {
            return false;
        };
        earlier & state.writers(|write| waiting.outlasts(write.held())).bits() == 0
            && (!waiting.awaits_aborts() || state.writers(|write| write.is_aborting).is_empty())
            && state.own_path(id).is_some()
    }

    /// The steps that run beside the main task of a process.
    pub(super) fn wait_actions(&self, state: &State, id: Id, actions: &mut Vec<Action>) {
        let process = state.process_of(id);
        let outlasted = (0..=STRAY).filter(|key| self.has_outlasted(state, id, *key));
        actions.extend(outlasted.map(|key| Action::Outlast(id, key)));
        if let Some(sent) = process.preemption {
            actions.extend(sent.awaited.is_empty().then_some(Action::Answer(id)));
            actions.extend((self.aborts == Aborts::GivenUp).then_some(Action::GiveUp(id)));
        }
        let may_read = process.is_mounted && process.gate == Gate::Open;
        if self.aborts != Aborts::Instant && may_read && state.need(id) == Need::Nothing {
            let hosts = self.role(id).takes_over.filter(|host| state.slot(host) != Slot::Freed);
            actions.extend(hosts.iter().map(|host| Action::ReadKey(id, host)));
        }
    }

    /// Whether the offline tool has outlasted the writes of all hosts whose slots are in use.
    pub(super) fn outlast_hosts(&self, state: &mut State, id: Id) -> bool {
        let hosts = state.slots_where(Slot::names_key).filter(|host| self.needs(id, host));
        hosts.iter().for_each(|host| self.note(state, id, host, Finding::Absent));
        hosts.iter().all(|host| state.known(id, host) == Known::Drained)
    }
}
