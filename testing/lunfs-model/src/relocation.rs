//! The move of a disk between two volumes, under a guest that writes (R31).
//!
//! A disk's contents are the number of the last write that it has. The command and the target's
//! daemon crash at any step; the command is repeated. The exports return at any time, as after
//! their time limit, so the guest may write whichever disk has no role.

use stateright::{Model, Property};

use crate::cases::{Case, Expect, Protocol};
use crate::explore::{Goal, Goals};

const WRITES_MAX: u8 = 3;
const SAFE: &str = "at most one disk is writable, and it has every write";

/// A rule that can be taken out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// The source commits only if it equals the last snapshot.
    Compare,
    /// The target is durable before the commit.
    Sync,
    /// The target's role ends only after the commit.
    Order,
}

/// The parameters.
#[derive(Clone, Debug)]
pub struct Relocation {
    /// The rule that is taken out.
    pub without: Option<Rule>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Command {
    #[default]
    Starts,
    /// It has a snapshot with these contents.
    Copies(u8),
    Syncs(u8),
    Commits(u8),
    Publishes,
}

/// Both disks, and the command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    writes: u8,
    source: u8,
    is_moved: bool,
    target: u8,
    /// What a crash leaves of the target.
    durable: u8,
    is_published: bool,
    command: Command,
}

/// A step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// The guest writes, and flushes.
    Write,
    /// The command takes its next step.
    Step,
    /// The command and the target's daemon crash.
    Crash,
}

impl Relocation {
    fn step(&self, state: &mut State) {
        let lacks = |rule| self.without == Some(rule);
        state.command = match state.command {
            Command::Starts if state.is_moved => Command::Publishes,
            Command::Starts => Command::Copies(state.source),
            Command::Copies(snapshot) => {
                state.target = snapshot;
                Command::Syncs(snapshot)
            }
            Command::Syncs(snapshot) => {
                state.durable = if lacks(Rule::Sync) { state.durable } else { state.target };
                state.is_published = lacks(Rule::Order);
                Command::Commits(snapshot)
            }
            Command::Commits(snapshot) => {
                state.is_moved = snapshot == state.source || lacks(Rule::Compare);
                Command::Starts
            }
            Command::Publishes => {
                state.is_published = true;
                Command::Starts
            }
        };
    }
}

impl Model for Relocation {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        actions.extend([Action::Write, Action::Step, Action::Crash]);
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let (mut state, next) = (before.clone(), before.writes + 1);
        match action {
            Action::Write if next > WRITES_MAX => {}
            Action::Write if !state.is_moved => (state.writes, state.source) = (next, next),
            Action::Write if state.is_published => {
                (state.writes, state.target, state.durable) = (next, next, next);
            }
            Action::Write => {}
            Action::Step => self.step(&mut state),
            Action::Crash => (state.command, state.target) = (Command::Starts, state.durable),
        }
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always(SAFE, |_, state: &State| {
            match (state.is_moved, state.is_published) {
                (false, is_published) => !is_published && state.source == state.writes,
                (true, is_published) => !is_published || state.target == state.writes,
            }
        })]
    }
}

impl Goals for Relocation {
    fn is_fault(&self, action: &Action) -> bool {
        *action == Action::Crash
    }

    fn goals(&self) -> Vec<Goal<State>> {
        vec![("the target is writable".into(), Box::new(|state: &State| state.is_published))]
    }
}

/// The model with all rules, and without each.
pub fn cases() -> Vec<Case> {
    let case = |name, without: Option<Rule>| Case {
        name,
        protocol: Protocol::Relocation(Relocation { without }),
        expect: without.map_or(Expect::Holds, |_| Expect::Violates(SAFE)),
        is_slice: true,
    };
    vec![
        case("relocation", None),
        case("relocation that commits blindly", Some(Rule::Compare)),
        case("relocation without a sync", Some(Rule::Sync)),
        case("relocation that publishes first", Some(Rule::Order)),
    ]
}
