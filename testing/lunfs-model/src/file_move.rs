//! A plain file moves to another member of its pool (R48).
//!
//! A user looks the name up, opens what that has found at any later time, and writes. A starting VM
//! undoes or publishes the move without a lock. A step of the mover may fail, with or without its
//! effect, and the mover may be killed after any. Each rename is durable when it returns.

use lunfs_rules::file_move::FileStep;
use stateright::{Model, Property};

use crate::cases::{Case, Expect, Protocol};
use crate::explore::{Goal, Goals};

const WRITES_MAX: u8 = 3;
const KEPT: &str = "some file has all writes to the original, and at most one has the name";
const CURRENT: &str = "the copy has the name only with all writes made while the original had it";

/// A safeguard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Safeguard {
    /// `Compare` fails for a writer or a difference.
    Comparison,
    /// `Commit` fails for an original that has its name back.
    OneEntry,
    /// `Delete` fails for a writer or a later write.
    Deletion,
}

/// The parameters.
#[derive(Clone, Debug)]
pub struct FileMove {
    /// A safeguard that is missing.
    pub without: Option<Safeguard>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Original {
    #[default]
    Named,
    Leaving,
    Left,
    Deleted,
}

/// What the user has of the original.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Handle {
    #[default]
    Closed,
    /// Its open has found the name, and is slow.
    Opening,
    Open,
}

/// Both members, the mover and the user. Contents are counts of writes to the original.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    original: Original,
    written: u8,
    /// Its contents after the last write while it had the name.
    written_by_name: u8,
    copy: Option<u8>,
    is_published: bool,
    /// The contents of the original at the last comparison, which the copy stores as a time.
    compared: u8,
    step: Option<FileStep>,
    handle: Handle,
}

/// What happens next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// A mover begins, or takes its next step.
    Step,
    /// That step reports an error, after its effect or without it.
    Fail {
        /// It has had its effect.
        has_effect: bool,
    },
    /// The mover is killed.
    Kill,
    /// A VM starts, and needs the name.
    Start,
    /// The user looks the name up, completes its open, or closes the file.
    Access,
    /// The user writes.
    Write,
}

impl State {
    fn undo(&mut self) {
        if self.original == Original::Leaving {
            self.original = Original::Named;
        }
    }

    fn publish(&mut self) -> bool {
        self.is_published |= self.original == Original::Left && self.copy.is_some();
        self.is_published
    }
}

impl FileMove {
    /// Returns whether the step succeeds.
    fn execute(&self, step: FileStep, state: &mut State) -> bool {
        let lacks = |safeguard| self.without == Some(safeguard);
        let has_writer = state.handle == Handle::Open;
        match step {
            FileStep::Copy => state.copy = Some(state.written),
            FileStep::Withdraw => state.original = Original::Leaving,
            FileStep::Compare => {
                state.compared = state.written;
                let is_equal = !has_writer && state.copy == Some(state.written);
                return is_equal || lacks(Safeguard::Comparison);
            }
            FileStep::Commit => {
                if state.original != Original::Leaving && !lacks(Safeguard::OneEntry) {
                    return false;
                }
                state.original = Original::Left;
            }
            FileStep::Publish => return state.publish(),
            FileStep::Delete => {
                if (has_writer || state.written != state.compared) && !lacks(Safeguard::Deletion) {
                    return false;
                }
                state.original = Original::Deleted;
            }
            FileStep::Undo => state.undo(),
            FileStep::Discard => state.copy = None,
        }
        true
    }

    fn step(&self, state: &mut State) {
        state.step = match state.step {
            None if state.original == Original::Deleted => None,
            None if state.copy.is_none() => Some(FileStep::Copy),
            None => Some(FileStep::Undo),
            Some(step) => match self.execute(step, state) {
                true if step == FileStep::Undo => {
                    Some(FileStep::after_undo(state.original == Original::Left))
                }
                true => step.after_success(),
                false => step.after_failure(),
            },
        };
    }
}

impl Model for FileMove {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        actions.extend([Action::Step, Action::Kill, Action::Start, Action::Access, Action::Write]);
        actions.extend([false, true].map(|has_effect| Action::Fail { has_effect }));
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        match action {
            Action::Step => self.step(&mut state),
            Action::Fail { has_effect } => {
                let step = state.step?;
                has_effect.then(|| self.execute(step, &mut state));
                state.step = step.after_failure();
            }
            Action::Kill => state.step = None,
            Action::Start => {
                state.undo();
                state.publish();
            }
            Action::Access => {
                state.handle = match (state.handle, state.original) {
                    (Handle::Closed, Original::Named) => Handle::Opening,
                    (Handle::Opening, original) if original != Original::Deleted => Handle::Open,
                    _ => Handle::Closed,
                };
            }
            Action::Write => {
                state.written +=
                    u8::from(state.handle == Handle::Open && state.written < WRITES_MAX);
            }
        }
        if state.original == Original::Named && state.written != before.written {
            state.written_by_name = state.written;
        }
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(KEPT, |_, state: &State| match state.original {
                Original::Deleted => state.is_published && state.copy == Some(state.written),
                Original::Left => state.copy.is_some(),
                Original::Named | Original::Leaving => !state.is_published,
            }),
            Property::always(CURRENT, |_, state: &State| {
                !state.is_published || state.copy >= Some(state.written_by_name)
            }),
        ]
    }
}

impl Goals for FileMove {
    fn is_fault(&self, action: &Action) -> bool {
        matches!(action, Action::Kill | Action::Fail { .. })
    }

    fn goals(&self) -> Vec<Goal<State>> {
        vec![("the copy has the name".into(), Box::new(|state: &State| state.is_published))]
    }
}

/// The model with all safeguards, and without each.
pub fn cases() -> Vec<Case> {
    let case = |name, without, expect| Case {
        name,
        protocol: Protocol::FileMove(FileMove { without }),
        expect,
        is_slice: true,
    };
    vec![
        case("file move", None, Expect::Holds),
        case(
            "file move without a comparison",
            Some(Safeguard::Comparison),
            Expect::Violates(CURRENT),
        ),
        case(
            "file move that deletes a written file",
            Some(Safeguard::Deletion),
            Expect::Violates(KEPT),
        ),
        case(
            "file move that commits after its undoing",
            Some(Safeguard::OneEntry),
            Expect::Violates(CURRENT),
        ),
    ]
}
