//! Two hosts join while a third one, which has a slot, loses its key or is taken over (R22).

use std::collections::BTreeSet;

use lunfs_core::intent::rules::{Entry, choose_position};
use lunfs_format::{IntentRecord, Position};
use stateright::{Model, Property};

use super::Rule;
use crate::explore::{Goal, Goals};

pub(super) const ONE_WRITER: &str = "no host writes at the position of another one with a slot";
pub(super) const NO_GAP: &str = "no record lies behind a blank position";

const HOSTS: usize = 3;
const POSITIONS: usize = 4;

/// The parameters of the model.
#[derive(Clone, Debug, Default)]
pub struct Positions {
    /// The rule that is taken out.
    pub without: Option<Rule>,
}

/// The next step of a host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    Choose,
    Register,
    Preempt,
    ReadSlots,
    WriteFirstRecord,
    TakeSlot,
    /// It may write its record at any time.
    Running,
    /// It has been refused, and has found its slot intact.
    RegisterAgain,
    ConfirmSlot,
    Ended,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Host {
    phase: Phase,
    position: usize,
    has_key: bool,
    has_slot: bool,
}

/// The LUN and all hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    hosts: [Host; HOSTS],
    is_written: [bool; POSITIONS],
    is_shared: bool,
}

/// A step of a host, or a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Its next command.
    Work(usize),
    /// Another host preempts it.
    LoseKey(usize),
    /// Another host preempts it, and frees its slot.
    TakeOver(usize),
}

impl State {
    fn positions(&self, id: usize, is_wanted: fn(&Host) -> bool) -> BTreeSet<Position> {
        let others =
            self.hosts.iter().enumerate().filter(|(at, host)| *at != id && is_wanted(host));
        others.map(|(_, host)| Position(host.position as u32)).collect()
    }

    fn is_named(&self, id: usize) -> bool {
        let position = Position(self.hosts[id].position as u32);
        self.positions(id, |host| host.has_slot).contains(&position)
    }

    fn write_record(&mut self, id: usize) {
        self.is_shared |= self.is_named(id);
        self.is_written[self.hosts[id].position] = true;
    }
}

impl Positions {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// Returns the next phase.
    fn work(&self, state: &mut State, id: usize) -> Phase {
        let Host { phase, position, has_key, has_slot } = state.hosts[id];
        match phase {
            Phase::Choose => self.choose(state, id),
            Phase::Register | Phase::RegisterAgain => {
                state.hosts[id].has_key = true;
                match phase {
                    Phase::Register => Phase::Preempt,
                    _ if self.has(Rule::ConfirmSlot) => Phase::ConfirmSlot,
                    _ => Phase::Running,
                }
            }
            Phase::ReadSlots if state.is_named(id) && self.has(Rule::RereadSlots) => Phase::Choose,
            Phase::ReadSlots => Phase::WriteFirstRecord,
            Phase::ConfirmSlot if has_slot => Phase::Running,
            Phase::Running if !has_key && has_slot => Phase::RegisterAgain,
            Phase::ConfirmSlot | Phase::Ended => Phase::Ended,
            Phase::Running if !has_key => Phase::Ended,
            // Without a slot, a host never registers again under the same key.
            _ if !has_key => Phase::Choose,
            Phase::Preempt => {
                for (other, host) in state.hosts.iter_mut().enumerate() {
                    let is_rival = other != id && host.position == position;
                    host.has_key &= !(is_rival && self.has(Rule::PreemptRivals));
                }
                Phase::ReadSlots
            }
            Phase::WriteFirstRecord | Phase::Running => {
                state.write_record(id);
                if phase == Phase::Running { phase } else { Phase::TakeSlot }
            }
            Phase::TakeSlot => {
                state.hosts[id].has_slot = true;
                Phase::Running
            }
        }
    }

    fn choose(&self, state: &mut State, id: usize) -> Phase {
        let blank = state.is_written.iter().position(|is_written| !is_written);
        let visible = blank.filter(|_| self.has(Rule::NoGap)).map_or(POSITIONS, |blank| blank + 1);
        let named = state.positions(id, |host| host.has_slot);
        let keyed = state.positions(id, |host| host.has_key);
        let record =
            IntentRecord { key: Position(0).key(0), sequence: 2, sectors: vec![], mark: None };
        let area = vec![Entry { record: Some(record), ..Entry::default() }; visible];
        let Some(free) = choose_position(&area, &named, &keyed, |_| false) else {
            return Phase::Choose;
        };
        // The new key replaces the old one.
        state.hosts[id] = Host { position: free.0 as usize, ..Host::default() };
        Phase::Register
    }
}

impl Model for Positions {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut state = State::default();
        state.hosts[0] = Host { phase: Phase::Running, position: 0, has_key: true, has_slot: true };
        state.is_written[0] = true;
        vec![state]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        actions.extend((0..HOSTS).flat_map(|id| [Action::Work(id), Action::LoseKey(id)]));
        actions.push(Action::TakeOver(0));
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Work(id) => state.hosts[id].phase = self.work(&mut state, id),
            Action::LoseKey(id) => state.hosts[id].has_key = false,
            // Once: a later registration is not removed again.
            Action::TakeOver(id) if state.hosts[id].has_slot => {
                state.hosts[id] = Host { has_key: false, has_slot: false, ..state.hosts[id] };
            }
            Action::TakeOver(_) => {}
        }
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_WRITER, |_, state: &State| !state.is_shared),
            Property::always(NO_GAP, |_, state: &State| {
                state.is_written.is_sorted_by(|a, b| a >= b)
            }),
        ]
    }
}

impl Goals for Positions {
    fn is_fault(&self, action: &Action) -> bool {
        !matches!(action, Action::Work(_))
    }

    fn goals(&self) -> Vec<Goal<State>> {
        let have_joined = |state: &State| state.hosts[1..].iter().all(|host| host.has_slot);
        vec![("both hosts join".into(), Box::new(have_joined))]
    }
}
