//! The replay of a redo log beside another writer (R34), for one block of a plain file.
//!
//! A value is the number of its write. The other writer stands for the mount, commands and other
//! hosts alike: each needs the file's write guard. It flushes at once. The daemon crashes at any
//! step, also of the replay, and loses what is not committed.

use lunfs_core::export::Resumption;
use lunfs_core::{Changes, Effect};
use lunfs_format::Holder;
use stateright::{Model, Property};

use crate::cases::{Case, Expect, Protocol};
use crate::explore::{Goal, Goals};

const WRITES_MAX: u8 = 4;
const SAFE: &str = "no flushed write is undone, and a guest that runs misses no write";

/// A rule that can be taken out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// The log of a live daemon is emptied before another change.
    Empty,
    /// Its changes are committed first.
    Commit,
    /// A change that was in flight then is flushed before it is acknowledged.
    FlushInFlight,
    /// A change is noted in the listing of a dead daemon.
    Note,
    /// Each write of a replay checks the listing.
    Recheck,
}

/// The parameters.
#[derive(Clone, Debug)]
pub struct Redo {
    /// The rule that is taken out.
    pub without: Option<Rule>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Guest {
    #[default]
    Idle,
    /// Its write has an entry, and waits for the guard.
    Writes(u8),
    /// Its daemon is dead.
    Waits,
    /// The next daemon has decided on these changes.
    Admitted(Changes),
    Replayed,
    Refused,
}

/// The block, the log and the listing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    writes: u8,
    committed: u8,
    pending: Option<u8>,
    /// The last entry that a replay would write.
    entry: Option<u8>,
    changes: Changes,
    guest: Guest,
    /// The write that was acknowledged last, and one of the guest that may have followed it.
    expected: [u8; 2],
    /// The first of these is the other writer's.
    is_flushed: bool,
}

/// A step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// The guest or its daemon takes the next step.
    Step,
    /// The other writer prepares a change, and then fails.
    Prepare,
    /// It prepares one, and makes it.
    Change,
    /// The daemon dies.
    Crash,
}

impl State {
    fn commit(&mut self) {
        self.committed = self.pending.take().unwrap_or(self.committed);
    }

    fn has_daemon(&self) -> bool {
        matches!(self.guest, Guest::Idle | Guest::Writes(_))
    }

    fn admission(&self) -> Guest {
        let (replay_end, changes) = (self.entry.is_some().into(), Some(self.changes));
        let refusal = Resumption { replay_end, changes, ..Resumption::default() }.refusal();
        refusal.map_or(Guest::Admitted(self.changes), |_| Guest::Refused)
    }
}

impl Redo {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn step(&self, state: &mut State) {
        state.guest = match state.guest {
            Guest::Idle if state.writes < WRITES_MAX => {
                state.writes += 1;
                let current = state.pending.unwrap_or(state.committed);
                (state.entry, state.expected) = (Some(state.writes), [current, state.writes]);
                Guest::Writes(state.writes)
            }
            Guest::Writes(value) => {
                (state.pending, state.expected, state.is_flushed) =
                    (Some(value), [value; 2], false);
                if state.entry.is_none() && self.has(Rule::FlushInFlight) {
                    state.commit();
                }
                Guest::Idle
            }
            Guest::Waits => state.admission(),
            Guest::Admitted(seen) if seen != state.changes && self.has(Rule::Recheck) => {
                Guest::Waits
            }
            Guest::Admitted(_) => {
                state.pending = state.entry;
                Guest::Replayed
            }
            Guest::Replayed => {
                state.commit();
                (state.entry, state.changes) = Default::default();
                Guest::Idle
            }
            unchanged @ (Guest::Idle | Guest::Refused) => unchanged,
        };
    }

    fn prepare_change(&self, state: &mut State) {
        if state.has_daemon() && self.has(Rule::Empty) {
            if self.has(Rule::Commit) {
                state.commit();
            }
            state.entry = None;
        } else if !state.has_daemon() && self.has(Rule::Note) {
            state.changes = state.changes.and(Effect::Write.changes_for(Holder::default()));
        }
    }
}

impl Model for Redo {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        actions.extend([Action::Step, Action::Prepare, Action::Change, Action::Crash]);
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let (mut state, next) = (before.clone(), before.writes + 1);
        match action {
            Action::Step => self.step(&mut state),
            Action::Prepare => self.prepare_change(&mut state),
            Action::Change if next <= WRITES_MAX => {
                self.prepare_change(&mut state);
                (state.writes, state.committed, state.pending) = (next, next, None);
                (state.expected, state.is_flushed) = ([next; 2], true);
            }
            Action::Crash if state.guest != Guest::Refused => {
                (state.guest, state.pending) = (Guest::Waits, None);
            }
            Action::Change | Action::Crash => {}
        }
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always(SAFE, |_, state: &State| {
            let is_promised = state.is_flushed || state.has_daemon();
            !is_promised || state.expected.contains(&state.pending.unwrap_or(state.committed))
        })]
    }
}

impl Goals for Redo {
    fn is_fault(&self, action: &Action) -> bool {
        *action != Action::Step
    }

    fn goals(&self) -> Vec<Goal<State>> {
        let is_met = |state: &State| state.has_daemon() || state.changes.is_written;
        vec![(
            "the guest runs, unless another has written without its daemon".into(),
            Box::new(is_met),
        )]
    }
}

/// The model with all rules, and without each.
pub fn cases() -> Vec<Case> {
    let case = |name, without: Option<Rule>| Case {
        name,
        protocol: Protocol::Redo(Redo { without }),
        expect: without.map_or(Expect::Holds, |_| Expect::Violates(SAFE)),
        is_slice: true,
    };
    vec![
        case("redo log", None),
        case("redo log that is not emptied", Some(Rule::Empty)),
        case("redo log that is emptied before a commit", Some(Rule::Commit)),
        case("redo log that forgets a change in flight", Some(Rule::FlushInFlight)),
        case("redo log of a dead daemon that learns of no change", Some(Rule::Note)),
        case("redo log whose replay decides only once", Some(Rule::Recheck)),
    ]
}
