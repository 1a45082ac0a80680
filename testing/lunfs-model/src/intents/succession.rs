//! Hosts take one position in turns, while their records stay in the array (R35).
//!
//! A host that dies is one that takes no more steps. No preemption ends a write, except that of a
//! takeover, and only on the paths that have the key. A wait for the bound is over once the writes
//! that it covers have landed or are dropped. A takeover is one step, so it cannot miss that a key
//! was back: a core test covers that.

use lunfs_core::intent::rules::{Entry, OPENING};
use lunfs_format::{Holder, Incarnation, IntentRecord, Mark, Position, SlotNo};
use stateright::{Model, Property};

use crate::cases::{Case, Expect, Protocol};
use crate::explore::{Goal, Goals};

const ONE_WRITER: &str = "no record lands after another host has taken the position";

/// A rule that a case can take out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    OpenFirst,
    CheckKey,
    WaitUnlessClosed,
    MarkBeforeLeaving,
    CloseLast,
    MarkPartial,
}

/// The parameters of the model.
#[derive(Clone, Debug)]
pub struct Succession {
    hosts: usize,
    faults: u8,
    without: Option<Rule>,
}

pub(super) fn cases() -> Vec<Case> {
    let case = |name, (hosts, faults), without: Option<Rule>| Case {
        name,
        protocol: Protocol::Succession(Succession { hosts, faults, without }),
        expect: without.map_or(Expect::Holds, |_| Expect::Violates(ONE_WRITER)),
        is_slice: hosts == 2,
    };
    let without = |name, rule| case(name, (2, 2), Some(rule));
    vec![
        case("intents: succession of two hosts", (2, 3), None),
        case("intents: succession of three hosts", (3, 2), None),
        without("intents: succession without an opening", Rule::OpenFirst),
        without("intents: succession without checking the key", Rule::CheckKey),
        without("intents: succession without waiting", Rule::WaitUnlessClosed),
        without("intents: succession without a mark for leaving", Rule::MarkBeforeLeaving),
        without("intents: succession without closing last", Rule::CloseLast),
        without("intents: succession without a partial mark", Rule::MarkPartial),
    ]
}

/// The next step of a host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    Register,
    Preempt,
    Read,
    Wait,
    Open,
    CheckKey,
    Announce,
    TakeSlot,
    Heartbeat,
    Leave,
    FreeSlot,
    Close,
    Ended,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Host {
    phase: Phase,
    has_key: bool,
    /// Other software has put its key on the paths.
    has_foreign_key: bool,
    has_slot: bool,
    has_ended: bool,
    is_partial: bool,
    sequence: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Write {
    by: usize,
    sequence: u64,
    mark: Option<Mark>,
    /// Its path still has the key.
    is_reachable: bool,
}

/// The position, the array and all hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    hosts: Vec<Host>,
    opening: Option<Write>,
    /// `sector` shows that the late records of one host do not hide this.
    newest: Option<Write>,
    late: Vec<Write>,
    owner: Option<usize>,
    faults: u8,
    is_shared: bool,
}

/// A step of a host or of the array, or a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Its next command.
    Work(usize),
    /// Its next write stays in the array.
    Stick(usize),
    /// A third host preempts it.
    LoseKey(usize),
    /// Other software replaces its key.
    ReplaceKey(usize),
    /// A third host fences it, and frees its slot.
    TakeOver(usize),
    /// The late write with this index lands.
    Land(usize),
    /// It never will.
    Drop(usize),
}

impl State {
    fn entry(&self) -> Entry {
        let mut entry = Entry::default();
        for Write { by, sequence, mark, .. } in self.opening.into_iter().chain(self.newest) {
            let key = Position(0).key(1000 * (by as u64 + 1));
            entry.add(IntentRecord { key, sequence, sectors: Vec::new(), mark });
        }
        entry
    }

    fn land(&mut self, write: Write) {
        let landed = Some(Write { is_reachable: false, ..write });
        if write.mark == Some(Mark::Opening) {
            return self.opening = landed;
        }
        self.is_shared |= self.owner != Some(write.by);
        if self.newest.is_none_or(|newest| newest.sequence < write.sequence) {
            self.newest = landed;
        }
    }

    fn write(&mut self, by: usize, mark: Option<Mark>, sticks: bool) {
        let (host, is_opening) = (&mut self.hosts[by], mark == Some(Mark::Opening));
        host.sequence += u64::from(!is_opening);
        let sequence = if is_opening { OPENING.1 } else { host.sequence };
        let write = Write { by, sequence, mark, is_reachable: host.has_key };
        if sticks { self.late.push(write) } else { self.land(write) }
    }

    fn member(&self, id: usize) -> Mark {
        let holder = Holder { slot: SlotNo(id as u32), incarnation: Incarnation(1) };
        Mark::Member { holder, is_partial: self.hosts[id].is_partial }
    }

    fn has_late(&self, id: usize) -> bool {
        self.late.iter().any(|write| write.by == id)
    }

    fn remove_key(&mut self, id: usize) {
        self.hosts[id].has_key = false;
        self.late.iter_mut().for_each(|write| write.is_reachable &= write.by != id);
    }

    /// `None`: it has to wait for the bound.
    fn take_over(&mut self, id: usize) -> Option<()> {
        let is_proof = self.hosts[id].has_key && !self.entry().is_partial();
        (self.hosts[id].has_slot && (is_proof || !self.has_late(id))).then_some(())?;
        self.late.retain(|write| write.by != id || !write.is_reachable);
        self.hosts[id] = Host { phase: Phase::Ended, has_ended: true, ..Host::default() };
        Some(())
    }
}

impl Succession {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// Returns the next phase. `None`: the step is not possible.
    fn work(&self, state: &mut State, id: usize, sticks: bool) -> Option<Phase> {
        let host = state.hosts[id];
        if host.phase != Phase::Register && !host.has_key && !host.has_foreign_key {
            return (!sticks).then(|| self.register_again(state, id));
        }
        let (mark, next) = match host.phase {
            Phase::Open if self.has(Rule::OpenFirst) => (Some(Mark::Opening), Phase::CheckKey),
            Phase::Announce => (Some(Mark::Slotless), Phase::TakeSlot),
            Phase::Heartbeat => (Some(state.member(id)), Phase::Leave),
            Phase::Leave if self.has(Rule::MarkBeforeLeaving) => {
                (Some(Mark::Slotless), Phase::FreeSlot)
            }
            Phase::Close if !state.has_late(id) || !self.has(Rule::CloseLast) => {
                (None, Phase::Ended)
            }
            _ => return (!sticks).then(|| self.command(state, id))?,
        };
        state.write(id, mark, sticks);
        Some(if sticks && next != Phase::Ended { host.phase } else { next })
    }

    fn register_again(&self, state: &mut State, id: usize) -> Phase {
        if !matches!(state.hosts[id].phase, Phase::Heartbeat | Phase::Leave) {
            return Phase::Ended;
        }
        if state.has_late(id) && self.has(Rule::MarkPartial) {
            state.hosts[id].is_partial = true;
            state.write(id, Some(state.member(id)), false);
        }
        state.hosts[id].has_key = true;
        state.hosts[id].phase
    }

    /// The steps that write no record.
    fn command(&self, state: &mut State, id: usize) -> Option<Phase> {
        let Host { phase, has_key, .. } = state.hosts[id];
        Some(match phase {
            Phase::Register => {
                state.hosts[id].has_key = true;
                Phase::Preempt
            }
            Phase::Preempt if has_key => {
                (0..self.hosts).filter(|other| *other != id).for_each(|it| state.remove_key(it));
                Phase::Read
            }
            Phase::Read | Phase::Wait => return self.read(state, id),
            Phase::Open => Phase::CheckKey,
            Phase::CheckKey if has_key || !self.has(Rule::CheckKey) => {
                state.owner = Some(id);
                Phase::Announce
            }
            Phase::TakeSlot => {
                state.hosts[id].has_slot = true;
                Phase::Heartbeat
            }
            Phase::Leave => Phase::FreeSlot,
            Phase::FreeSlot => {
                state.hosts[id] = Host { has_slot: false, has_ended: true, ..state.hosts[id] };
                Phase::Close
            }
            _ => Phase::Ended,
        })
    }

    fn read(&self, state: &mut State, id: usize) -> Option<Phase> {
        let entry = state.entry();
        if state.hosts.iter().any(|host| host.has_slot) {
            return Some(Phase::Ended);
        }
        state.hosts[id].sequence = entry.sequence().max(OPENING.1);
        if state.hosts[id].phase == Phase::Wait {
            return state.late.is_empty().then_some(Phase::Open);
        }
        let has_ended = |host: Holder| state.hosts[host.slot.0 as usize].has_ended;
        if entry.is_closed(has_ended) || !self.has(Rule::WaitUnlessClosed) {
            return Some(Phase::Open);
        }
        for (other, host) in state.hosts.iter_mut().enumerate() {
            (host.has_key, host.has_foreign_key) = (host.has_key && other == id, false);
        }
        Some(Phase::Wait)
    }
}

impl Model for Succession {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State { hosts: vec![Host::default(); self.hosts], ..State::default() }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for id in 0..self.hosts {
            actions.extend([Action::Work(id), Action::TakeOver(id)]);
            if state.faults < self.faults {
                actions.extend([Action::Stick(id), Action::LoseKey(id), Action::ReplaceKey(id)]);
            }
        }
        actions.extend((0..state.late.len()).flat_map(|at| [Action::Land(at), Action::Drop(at)]));
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        state.faults += u8::from(self.is_fault(&action));
        match action {
            Action::Work(id) => state.hosts[id].phase = self.work(&mut state, id, false)?,
            Action::Stick(id) => state.hosts[id].phase = self.work(&mut state, id, true)?,
            Action::LoseKey(id) | Action::ReplaceKey(id) => {
                last.hosts[id].has_key.then(|| state.remove_key(id))?;
                state.hosts[id].has_foreign_key = action == Action::ReplaceKey(id);
            }
            Action::TakeOver(id) => state.take_over(id)?,
            Action::Land(at) => {
                let write = state.late.remove(at);
                state.land(write);
            }
            Action::Drop(at) => _ = state.late.remove(at),
        }
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_WRITER, |_, state: &State| !state.is_shared),
            Property::sometimes("each host has had a slot", |_, state: &State| {
                state.hosts.iter().all(|host| host.has_ended)
            }),
        ]
    }
}

impl Goals for Succession {
    fn is_fault(&self, action: &Action) -> bool {
        matches!(action, Action::Stick(_) | Action::LoseKey(_) | Action::ReplaceKey(_))
    }

    fn goals(&self) -> Vec<Goal<State>> {
        let have_ended = |state: &State| state.hosts.iter().all(|it| it.phase == Phase::Ended);
        vec![("no host waits for ever".into(), Box::new(have_ended))]
    }
}
