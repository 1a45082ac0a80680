//! The replay of an abandoned flush log into its own unused places, on a full volume (R55).
//!
//! Each record has one first write, and takes one place. Other files take each place that becomes
//! free. The replaying host may die at any step, with or without the LUN's cache, and its successor
//! may be of 0.7.0: that one takes its blocks elsewhere, and frees all places of the log.

use stateright::{Model, Property};

use crate::cases::{Case, Expect, Protocol};
use crate::explore::{Goal, Goals};

const PLACES: usize = 4;
const WRITES_MAX: usize = 4;
const DURABLE: &str = "the disk has its flushed writes, and no foreign byte";
const HAS_SPACE: &str = "a replay needs no free space";

/// A rule that can be taken out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// The writer leaves a place unused for each live record.
    Withhold,
    /// The replay takes no place of a live record.
    Unused,
    /// It flushes its writes before the transaction.
    Flush,
    /// One transaction maps the places and ends the log.
    Atomic,
    /// That frees only the other places.
    Keep,
}

/// The parameters.
#[derive(Clone, Debug)]
pub struct LogReplay {
    /// The rule that is taken out.
    pub without: Option<Rule>,
}

/// What a place holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Content {
    #[default]
    Foreign,
    Record(usize),
    Data(usize),
}

/// Where the durable map has a write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Mapped {
    #[default]
    Nowhere,
    Place(usize),
    Elsewhere,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    Open,
    /// The replay has copied this many writes.
    Copied(usize),
    Flushed,
    Mapped,
    Closed,
}

/// The log, the map and the LUN. A write has the number of its position.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    phase: Phase,
    start: usize,
    end: usize,
    cached: [Content; PLACES],
    durable: [Content; PLACES],
    is_free: [bool; PLACES],
    map: [Mapped; WRITES_MAX],
}

/// A step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// The guest writes, and flushes by a record.
    Record,
    /// Its host commits.
    Commit,
    /// The host that writes or replays the log dies.
    Die,
    /// The LUN makes a place durable by itself.
    Destage(usize),
    /// All hosts die with the LUN's cache.
    LosePower,
    /// The replay takes its next step.
    Replay,
    /// A host of 0.7.0 replays the log.
    ReplayElsewhere,
    /// Another file takes a free place.
    Take(usize),
}

impl State {
    fn live(&self) -> usize {
        self.end - self.start
    }

    fn has(&self, write: usize) -> bool {
        let is_replayed = self.phase != Phase::Closed && write >= self.start;
        match self.map[write] {
            _ if is_replayed => self.cached[write % PLACES] == Content::Record(write),
            Mapped::Nowhere => false,
            Mapped::Place(place) => self.cached[place] == Content::Data(write),
            Mapped::Elsewhere => true,
        }
    }

    fn close(&mut self, kept: &[usize]) {
        self.is_free = std::array::from_fn(|place| !kept.contains(&place));
        self.phase = Phase::Closed;
    }
}

impl LogReplay {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// The last places before the start.
    fn place_for(&self, state: &State, write: usize) -> usize {
        let back = if self.has(Rule::Unused) { state.live() } else { 1 };
        (write + PLACES - back) % PLACES
    }

    fn replay(&self, state: &mut State) {
        let writes = state.start..state.end;
        let places = Vec::from_iter(writes.clone().map(|write| self.place_for(state, write)));
        let kept = if self.has(Rule::Keep) { &places[..] } else { &[] };
        match state.phase {
            Phase::Copied(_) if 2 * state.live() > PLACES => {}
            Phase::Copied(count) if count < state.live() => {
                state.cached[places[count]] = Content::Data(state.start + count);
                state.phase = Phase::Copied(count + 1);
            }
            Phase::Copied(_) => {
                if self.has(Rule::Flush) {
                    state.durable = state.cached;
                }
                state.phase = Phase::Flushed;
            }
            Phase::Flushed => {
                for (write, place) in writes.zip(&places) {
                    state.map[write] = Mapped::Place(*place);
                }
                state.phase = Phase::Mapped;
                if self.has(Rule::Atomic) {
                    state.close(kept);
                }
            }
            Phase::Mapped => state.close(kept),
            Phase::Open | Phase::Closed => {}
        }
    }

    fn has_room(&self, state: &State) -> bool {
        let places_each = if self.has(Rule::Withhold) { 2 } else { 1 };
        state.end < WRITES_MAX && (state.live() + 1) * places_each <= PLACES
    }
}

impl Model for LogReplay {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        match state.phase {
            Phase::Open if self.has_room(state) => actions.extend([Action::Record, Action::Commit]),
            Phase::Open => actions.push(Action::Commit),
            Phase::Copied(0) => actions.extend([Action::Replay, Action::ReplayElsewhere]),
            _ => actions.push(Action::Replay),
        }
        actions.extend([Action::Die, Action::LosePower]);
        actions.extend((0..PLACES).map(Action::Destage));
        actions.extend((0..PLACES).filter(|place| state.is_free[*place]).map(Action::Take));
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        match action {
            Action::Record => {
                state.cached[state.end % PLACES] = Content::Record(state.end);
                state.durable = state.cached;
                state.end += 1;
            }
            Action::Commit => {
                state.map[state.start..state.end].fill(Mapped::Elsewhere);
                state.start = state.end;
            }
            Action::Die | Action::LosePower => {
                if action == Action::LosePower {
                    state.cached = state.durable;
                }
                if state.phase != Phase::Closed {
                    state.phase = Phase::Copied(0);
                }
            }
            Action::Destage(place) => state.durable[place] = state.cached[place],
            Action::Replay => self.replay(&mut state),
            Action::ReplayElsewhere => {
                // It overwrites a block that is mapped already.
                for mapped in &mut state.map[before.start..before.end] {
                    if *mapped == Mapped::Nowhere {
                        *mapped = Mapped::Elsewhere;
                    }
                }
                state.close(&[]);
            }
            Action::Take(place) => state.cached[place] = Content::Foreign,
        }
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let is_durable = |_: &LogReplay, state: &State| (0..state.end).all(|it| state.has(it));
        let has_space = |model: &LogReplay, state: &State| {
            let is_replaying = !matches!(state.phase, Phase::Open | Phase::Closed);
            !is_replaying || model.next_state(state, Action::Replay).is_some()
        };
        vec![Property::always(DURABLE, is_durable), Property::always(HAS_SPACE, has_space)]
    }
}

impl Goals for LogReplay {
    fn is_fault(&self, action: &Action) -> bool {
        matches!(action, Action::Die | Action::LosePower | Action::ReplayElsewhere)
    }

    fn goals(&self) -> Vec<Goal<State>> {
        let is_met = |state: &State| matches!(state.phase, Phase::Open | Phase::Closed);
        vec![("a replay ends".into(), Box::new(is_met))]
    }
}

/// The model with all rules, and without each.
pub fn cases() -> Vec<Case> {
    let case = |name, without, expect| Case {
        name,
        protocol: Protocol::LogReplay(LogReplay { without }),
        expect,
        is_slice: true,
    };
    let without = |name, rule, property| case(name, Some(rule), Expect::Violates(property));
    vec![
        case("log replay", None, Expect::Holds),
        without("log replay without withheld space", Rule::Withhold, HAS_SPACE),
        without("log replay over its own records", Rule::Unused, DURABLE),
        without("log replay that is mapped before its flush", Rule::Flush, DURABLE),
        without("log replay in two transactions", Rule::Atomic, DURABLE),
        without("log replay that frees its own blocks", Rule::Keep, DURABLE),
    ]
}
