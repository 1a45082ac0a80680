//! Ends the record of a host that stands in the way (R21).
//!
//! ```text
//!  Due --preempt--> Preempting --answered or not--> Checking --absent--> Waiting --> Done
//!   ^                                                  |
//!   +-----------------the key is listed----------------+
//! ```
//!
//! Only writes of the sector are awaited, so a write of a record may land at any time.

use lunfs_core::reservation::Finding;

use super::{Action, Host, Key, Phase, Record, Rule, Sector, State, Write, fail};
use crate::aborts::{Aborts, Held, Known, Waiting};

/// What a host has done about the record of another one that blocks it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Removal {
    /// The sequence number of that record.
    pub sequence: u8,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Stage {
    Due,
    Preempting,
    Checking,
    Waiting,
    Done,
}

impl Host {
    pub(super) fn set_stage(&mut self, victim: usize, stage: Stage) {
        self.removals[victim].as_mut().expect("it has read the record").stage = stage;
    }

    pub(super) fn abort_sector_write(&mut self) {
        if self.late.take_if(|write| matches!(write, Write::Sector { .. })).is_none() {
            fail(self);
        }
    }

    /// Whether its write of the sector is in the array.
    fn is_writing(&self) -> bool {
        matches!(self.phase, Phase::InArray(Write::Sector { .. }))
            || matches!(self.late, Some(Write::Sector { .. }))
    }
}

impl State {
    /// Drops the writes that have ended from all waits and aborts.
    pub(super) fn update_waits(&mut self) {
        for id in 0..self.hosts.len() {
            let is_writing = self.hosts[id].is_writing();
            self.hosts[id].is_aborting &= is_writing;
            self.hosts.iter_mut().for_each(|host| host.known[id].retain(is_writing.into()));
        }
    }
}

impl Sector {
    fn waiting(&self) -> Waiting {
        let without = if let Some(Rule::Wait(part)) = self.without { Some(part) } else { None };
        Waiting { aborts: self.aborts, without }
    }

    fn note(&self, state: &mut State, id: usize, victim: usize, finding: Finding) {
        let in_array = state.hosts[victim].is_writing().into();
        self.waiting().learn(&mut state.hosts[id].known[victim], finding, in_array);
    }

    /// Takes note of a record that `host` has read, and returns whether it is ignored.
    pub(super) fn is_void(&self, host: &mut Host, other: usize, record: Record) -> bool {
        match host.removals[other] {
            Some(Removal { sequence, stage }) if sequence == record.sequence => {
                stage == Stage::Done
            }
            Some(Removal { stage: Stage::Done, .. }) if !self.has(Rule::IgnoreOneImage) => true,
            _ => {
                self.waiting().learn(&mut host.known[other], Finding::Used, 0);
                let due = Removal { sequence: record.sequence, stage: Stage::Due };
                host.removals[other] = record.names.then_some(due);
                false
            }
        }
    }

    pub(super) fn removal_actions(&self, state: &State, id: usize, actions: &mut Vec<Action>) {
        let (host, may_fail) = (&state.hosts[id], state.faults < self.faults);
        for (victim, other) in state.hosts.iter().enumerate() {
            let Some(Removal { stage, .. }) = host.removals[victim] else { continue };
            let is_allowed = (may_fail && (victim == 0 || !self.is_stalled))
                || other.phase == Phase::Dead
                || other.key == Key::None;
            match stage {
                Stage::Due if is_allowed && host.key != Key::None => {
                    actions.push(Action::Preempt(id, victim));
                }
                Stage::Preempting => {
                    actions.push(Action::Await(id, victim));
                    actions.extend(may_fail.then_some(Action::LoseAnswer(id, victim)));
                    let gives_up = self.aborts == Aborts::GivenUp;
                    actions.extend(gives_up.then_some(Action::GiveUp(id, victim)));
                }
                Stage::Checking | Stage::Waiting if host.key != Key::None => {
                    actions.push(Action::Await(id, victim));
                }
                _ => {}
            }
        }
    }

    /// Reads the keys, and preempts that of `victim` if it is listed.
    pub(super) fn preempt(&self, state: &mut State, id: usize, victim: usize) {
        if self.aborts == Aborts::Instant {
            state.hosts[id].set_stage(victim, Stage::Done);
            return self.abort_at_once(&mut state.hosts[victim]);
        }
        let is_listed = self.read_key(state, id, victim);
        state.hosts[id]
            .set_stage(victim, if is_listed { Stage::Preempting } else { Stage::Waiting });
        let victim = &mut state.hosts[victim];
        victim.is_aborting |= is_listed && self.aborts.are_awaited();
        victim.key = Key::None;
    }

    fn abort_at_once(&self, victim: &mut Host) {
        let is_spared = victim.key == Key::Foreign && !self.has(Rule::RemoveUnnamedKeys);
        if self.has(Rule::PreemptFirst) && !is_spared {
            (victim.key, victim.late) = (Key::None, None);
            if matches!(victim.phase, Phase::InArray(_)) {
                fail(victim);
            }
        }
    }

    fn read_key(&self, state: &mut State, id: usize, victim: usize) -> bool {
        let is_listed = state.hosts[victim].key != Key::None;
        self.note(state, id, victim, if is_listed { Finding::Used } else { Finding::Absent });
        is_listed
    }

    /// Executes the next step after a preemption. A step that must wait changes nothing.
    pub(super) fn await_writes(&self, state: &mut State, id: usize, victim: usize) {
        let stage = match state.hosts[id].removals[victim].map(|removal| removal.stage) {
            Some(Stage::Preempting) if !state.hosts[victim].is_aborting => {
                self.note(state, id, victim, self.waiting().proof());
                Stage::Checking
            }
            Some(Stage::Checking) if self.read_key(state, id, victim) => Stage::Due,
            Some(Stage::Checking) => Stage::Waiting,
            Some(Stage::Waiting) if self.has_outlasted(state, id, victim) => {
                self.note(state, id, victim, Finding::Ended);
                Stage::Done
            }
            _ => return,
        };
        state.hosts[id].set_stage(victim, stage);
    }

    fn has_outlasted(&self, state: &State, id: usize, victim: usize) -> bool {
        let (waiting, is_aborting) = (self.waiting(), state.hosts[victim].is_aborting);
        match state.hosts[id].known[victim] {
            Known::InUse => unreachable!("it has found the key absent"),
            Known::Missing(earlier) => {
                let is_bounded = waiting.outlasts(Held { is_aborting, is_unreserved: false });
                !((earlier != 0 && is_bounded) || (is_aborting && waiting.awaits_aborts()))
            }
            Known::Drained => true,
        }
    }
}
