//! A workload of HA moves to the records of another volume (R41).
//!
//! Two machines have an agent for each volume, which starts the workload whenever its table lists
//! it and its lock is free. A running copy switches its disk, and its guard stores that under each
//! lock that it has. A machine dies, or only its mover does, at any step.

use lunfs_rules::ha::rehoming::{RehomingStep, steps};
use stateright::{Model, Property};

use crate::cases::{Case, Expect, Protocol};
use crate::explore::{Goal, Goals};

const SWITCHES_MAX: u8 = 2;
const OLD: usize = 0;
const NEW: usize = 1;
const SAFE: &str = "at most one copy runs, and it has the last disk";

/// The parameters.
#[derive(Clone, Debug)]
pub struct Rehoming {
    /// A step that has no effect.
    pub without: Option<RehomingStep>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Machine {
    /// The disk of its running copy.
    runs: Option<u8>,
    /// That copy has the lock of each volume.
    holds: [bool; 2],
    /// The remaining steps of its mover, which has the old lock meanwhile.
    steps: &'static [RehomingStep],
}

/// Both volumes and both machines.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    machines: [Machine; 2],
    is_listed: [bool; 2],
    stored: [u8; 2],
    last_disk: u8,
    is_confirmed: bool,
    is_aborted: bool,
    has_moved: bool,
}

/// What happens on one machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// The agent of this volume starts the workload.
    Start(usize),
    /// The workload switches its disk.
    Switch,
    /// The mover begins, or takes its next step.
    RehomingStep,
    /// An administrator aborts the move, or orders it again.
    Reorder,
    /// The mover is killed.
    Interrupt,
    /// The machine dies, and its hold-offs pass.
    Die,
}

impl State {
    fn is_free(&self, volume: usize) -> bool {
        self.machines.iter().all(|it| !it.holds[volume] && (volume == NEW || it.steps.is_empty()))
    }
}

impl Rehoming {
    fn step(&self, state: &mut State, own: &mut Machine) {
        let Some((step, rest)) = own.steps.split_first() else {
            if !state.has_moved && (own.holds[OLD] || state.is_free(OLD)) {
                own.steps = steps(own.holds[OLD], state.is_confirmed, !state.is_aborted);
            }
            return;
        };
        own.steps = rest;
        match step {
            _ if self.without == Some(*step) => {}
            RehomingStep::Withdraw => state.is_listed[OLD] = false,
            RehomingStep::Copy => state.stored[NEW] = state.stored[OLD],
            RehomingStep::Guard if own.holds[NEW] || state.is_free(NEW) => own.holds[NEW] = true,
            RehomingStep::Confirm if state.stored[NEW] == state.stored[OLD] => {
                state.is_confirmed = true;
            }
            RehomingStep::Guard | RehomingStep::Confirm => own.steps = &[],
            RehomingStep::Release => own.holds[OLD] = false,
            RehomingStep::List => state.is_listed[NEW] = true,
            RehomingStep::Restore => (own.holds[NEW], state.is_listed[OLD]) = (false, true),
            RehomingStep::Forget => state.has_moved = true,
        }
    }
}

impl Model for Rehoming {
    type State = State;
    type Action = (usize, Action);

    fn init_states(&self) -> Vec<State> {
        vec![State { is_listed: [true, false], ..State::default() }]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Self::Action>) {
        use Action::*;
        for action in [Start(OLD), Start(NEW), Switch, RehomingStep, Reorder, Interrupt, Die] {
            actions.extend([(0, action), (1, action)]);
        }
    }

    fn next_state(&self, before: &State, action: Self::Action) -> Option<State> {
        let (mut state, mut own) = (before.clone(), before.machines[action.0].clone());
        match action.1 {
            Action::Start(of) if own.runs.is_none() && state.is_listed[of] && state.is_free(of) => {
                (own.runs, own.holds[of]) = (Some(state.stored[of]), true);
            }
            Action::Switch if own.runs.is_some() && state.last_disk < SWITCHES_MAX => {
                state.last_disk += 1;
                own.runs = Some(state.last_disk);
                for volume in [OLD, NEW].into_iter().filter(|it| own.holds[*it]) {
                    state.stored[volume] = state.last_disk;
                }
            }
            Action::Start(_) | Action::Switch => {}
            Action::RehomingStep => self.step(&mut state, &mut own),
            Action::Reorder => state.is_aborted ^= true,
            Action::Interrupt => own.steps = &[],
            Action::Die => own = Machine::default(),
        }
        state.machines[action.0] = own;
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always(SAFE, |_, state: &State| {
            let copies = Vec::from_iter(state.machines.iter().filter_map(|it| it.runs));
            copies.is_empty() || copies == [state.last_disk]
        })]
    }
}

impl Goals for Rehoming {
    fn is_fault(&self, action: &Self::Action) -> bool {
        matches!(action.1, Action::Interrupt | Action::Die)
    }

    fn goals(&self) -> Vec<Goal<State>> {
        let runs = |state: &State| state.has_moved && state.is_free(OLD) && !state.is_free(NEW);
        vec![("it runs under the new lock alone".into(), Box::new(runs))]
    }
}

/// The model with all steps, and without each of three.
pub fn cases() -> Vec<Case> {
    let case = |name, without: Option<RehomingStep>| Case {
        name,
        protocol: Protocol::Rehoming(Rehoming { without }),
        expect: without.map_or(Expect::Holds, |_| Expect::Violates(SAFE)),
        is_slice: true,
    };
    vec![
        case("rehoming", None),
        case("rehoming with two tables", Some(RehomingStep::Withdraw)),
        case("rehoming without the new lock", Some(RehomingStep::Guard)),
        case("rehoming that copies again", Some(RehomingStep::Confirm)),
    ]
}
