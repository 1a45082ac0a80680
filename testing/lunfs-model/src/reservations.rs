//! An untimed model of the fence by persistent reservations (R15 to R17): up to three machines with
//! up to two paths each, and up to four processes.
//!
//! Each command and each read is a step, so a process can pause anywhere for any time. There is no
//! lease, since a frozen clock keeps it open, and any host may be taken for dead at any time. A
//! write waits in the kernel, is admitted by the registration of the path on which it arrives, and
//! then stays in the array until it lands or is aborted.
//!
//! | module | contents | in lunfs-core |
//! |---|---|---|
//! | `config` | processes, faults, and the rules that a case can take out | |
//! | `state` | the state and the actions | |
//! | `array` | keys, reservation and paths, as SPC-4 defines them | |
//! | `writes` | writes and faults | `device/hold.rs` |
//! | `registration` | registering, and restoring a registration | `array/registration.rs` |
//! | `late_writes` | preemptions that take time, and the wait | `reservation/late_writes.rs` |
//! | `takeover` | claim, fence, stray keys, cycles of claims | `array/preempt.rs`, `manual.rs` |
//! | `mount` | joining and leaving | `array/admission.rs` |
//! | `offline` | format and repair | `array/exclusive.rs`, `offline.rs` |
//! | `cases` | the configurations and their expected results | |
//!
//! The property: no write of a process lands after its replay or an offline change began, and no
//! replay write lands after its claim has ended. One exception: if the array loses the reservation
//! after a key was preempted, the writes admitted before the next RESERVE are not checked.
//!
//! Assumptions, without which no fence by reservations holds:
//! - Other software registers no path of a host that has been claimed (`Fault::LateForeignKey`),
//!   and never uses the key of a host. No two machines share a path.
//! - A REGISTER in doubt does not outlast the start of the machine's next process
//!   (`Fault::OrphanedRegister`). That process cannot wait for a path that may never return.
//! - A path that answers has no failed command left, also of an earlier boot.
//! - A write that no abort awaits lands within the bound on late writes, or never: see `aborts`.
//!   That includes one that the array held while it had no reservation.
//!
//! Abstractions:
//! - A process has one write in flight at a time, and a slot of its own that is never reused.
//! - A compare-and-write is one step. `hosts` covers lost completions, heartbeats, exit records and
//!   claims that are handed back.
//! - Keys and reservation are read in one step, and so are all slots.
//! - Stray keys are awaited one after the other, and only by the host that has listed them.
//! - Retries are unbounded. Checks that only end a process are left out, since it may die anyway.

mod array;
pub(crate) mod cases;
mod config;
mod late_writes;
mod mount;
mod offline;
mod registration;
mod state;
mod takeover;
mod writes;

use lunfs_core::reservation::Finding;
use stateright::{Model, Property};

use crate::explore::{Goal, Goals};
use array::Held;
pub use config::{Fault, Reservations, Role, Rule, Start};
use state::{Action, Gate, Id, Slot, State, Work};

/// The safety property.
const NO_LATE_WRITE: &str = "no write lands after a replay or an offline change began";

impl Model for Reservations {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::new(self)]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.has_late_write {
            return;
        }
        for id in self.ids() {
            self.process_actions(state, id, actions);
            self.write_actions(state, id, actions);
        }
        self.path_actions(state, actions);
        self.fault_actions(state, actions);
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut next = *last;
        let state = &mut next;
        match action {
            Action::Work(id, work) => self.work(state, id, work),
            Action::Restore(id, gate) => self.restore(state, id, gate),
            Action::Hold(id) => state.hold(id),
            Action::SelfFence(id) | Action::Die(id) => state.end(id),
            Action::Claim(id, victim) | Action::ClaimAlive(id, victim) => {
                self.begin_takeover(state, id, victim);
            }
            Action::BreakCycle(id, victim) => self.break_cycle(state, id, victim),
            Action::PreemptEarly(id, victim) => state.begin_early_removal(id, victim),
            Action::Answer(id) => self.answer(state, id),
            Action::GiveUp(id) => state.process_mut(id).preemption = None,
            Action::ReadKey(id, key) => drop(self.read_key(state, id, key)),
            Action::Outlast(id, key) => self.note(state, id, key, Finding::Ended),
            Action::Abort(id) => state.abort_write(id),
            Action::Sweep(id) => state.begin_sweep(id),
            Action::Leave(id) => state.free_own_slot(id),
            Action::Withdraw(id) => state.share(id),
            Action::Submit(id, data) => state.submit(id, data),
            Action::Arrive(id, path) => state.arrive(id, path),
            Action::Land(id) => state.land(id),
            Action::FailWrite(id) => state.fail_write(id),
            Action::PathReturns(path) => state.array.down.remove(path),
            Action::RegisterLands(path) => state.array.land_register(path),
            Action::Fault(fault, target) => self.inject(state, fault, target),
        }
        state.update_waits();
        (next != *last).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(NO_LATE_WRITE, |_, state: &State| !state.has_late_write),
            Property::sometimes("a replay or an offline change begins", |_, state: &State| {
                !state.replayed.is_empty()
            }),
        ]
    }
}

impl Reservations {
    /// The steps of a process. Each needs a path.
    fn process_actions(&self, state: &State, id: Id, actions: &mut Vec<Action>) {
        let (process, role) = (state.process_of(id), self.role(id));
        if role.dies && !matches!(process.work, Work::Unstarted | Work::Ended) {
            actions.push(Action::Die(id));
        }
        if process.work == Work::Ended || state.paths_up(id).is_empty() {
            return;
        }
        self.wait_actions(state, id, actions);
        match process.work {
            _ if process.preemption.is_some() => {}
            Work::Idle => self.idle_actions(state, id, actions),
            work => actions.push(Action::Work(id, work)),
        }
        if process.work == Work::Offline(offline::Offline::Scan) {
            actions.push(Action::Withdraw(id));
        }
        if !process.is_mounted {
            return;
        }
        if state.slot(id) != Slot::Live {
            actions.push(Action::SelfFence(id));
        }
        match process.gate {
            // A writer may also act on a check that is long out of date.
            Gate::Open if role.writes || !state.is_registered(id) => actions.push(Action::Hold(id)),
            Gate::Open => {}
            gate => actions.push(Action::Restore(id, gate)),
        }
    }

    fn idle_actions(&self, state: &State, id: Id, actions: &mut Vec<Action>) {
        let role = self.role(id);
        if !state.can_swap(id) {
            return;
        }
        actions.extend(role.takes_over.iter().filter_map(|v| self.takeover_action(state, id, v)));
        let unclaimed = role.preempts.filter(|victim| state.slot(victim) == Slot::Live);
        actions.extend(unclaimed.iter().map(|victim| Action::PreemptEarly(id, victim)));
        if role.sweeps {
            actions.push(Action::Sweep(id));
        }
        if role.leaves && state.process_of(id).write.is_none() {
            actions.push(Action::Leave(id));
        }
    }

    /// Executes the next step of a process's main task. A step that must wait changes nothing.
    fn work(&self, state: &mut State, id: Id, work: Work) {
        match work {
            Work::Unstarted => self.start(state, id),
            Work::Join(step) => self.join(state, id, step),
            Work::Fence(fence) => self.fence(state, id, fence),
            Work::Claim(victim, seen) => self.claim_if_unchanged(state, id, victim, seen),
            Work::Free(victim) => state.free_claimed_slot(id, victim),
            Work::Leave(step) => self.leave(state, id, step),
            Work::Offline(step) => self.offline(state, id, step),
            Work::Idle | Work::Apply(_) | Work::Ended => {}
        }
    }

    /// Whether no running host has a takeover left to do.
    fn is_recovered(&self, state: &State) -> bool {
        let is_settled = |victim| {
            matches!(state.slot(victim), Slot::Unused | Slot::Freed) || state.is_running(victim)
        };
        let mut running = self.ids().filter(|id| state.is_running(*id));
        running.all(|id| self.role(id).takes_over.iter().all(is_settled))
    }

    /// Whether all running hosts can write on all their paths.
    fn is_writable(&self, state: &State) -> bool {
        self.ids().filter(|id| state.is_running(*id)).all(|id| {
            state.process_of(id).gate == Gate::Open
                && state.is_registered(id)
                && state.array.held() == Held::All
        })
    }
}

impl Goals for Reservations {
    fn is_fault(&self, action: &Action) -> bool {
        matches!(
            action,
            Action::Fault(..)
                | Action::Die(_)
                | Action::ClaimAlive(..)
                | Action::PreemptEarly(..)
                | Action::GiveUp(_)
                | Action::Leave(_)
                | Action::RegisterLands(_)
                // The offline tool would reach both goals by ending all hosts.
                | Action::Work(_, Work::Unstarted)
        )
    }

    fn goals(&self) -> Vec<Goal<State>> {
        let (first, second) = (self.clone(), self.clone());
        vec![
            ("every takeover completes".into(), Box::new(move |state| first.is_recovered(state))),
            ("every live host resumes".into(), Box::new(move |state| second.is_writable(state))),
        ]
    }
}
