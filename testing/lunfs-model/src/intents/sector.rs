//! Hosts change one sector under intent records (R20, R21).
//!
//! Faults: a write of a record or of the sector ends in doubt, and may land until its path answers;
//! a host that stands in the way is preempted; other software replaces a host's key; a host dies;
//! the answer to a preemption is lost.

mod removal;

use lunfs_core::intent::rules::{IntentStep, decide_step};
use lunfs_format::Position;
use stateright::{Model, Property};

use super::Rule;
use crate::aborts::{Aborts, Known};
use crate::explore::{Goal, Goals};
use removal::{Removal, Stage};

pub(super) const ATOMIC: &str = "a write lands only on the image that it compared";

/// The parameters of the model.
#[derive(Clone, Debug)]
pub struct Sector {
    /// The number of hosts.
    pub hosts: u8,
    /// The changes that each host attempts.
    pub changes: u8,
    /// The most faults.
    pub faults: u8,
    /// The kind of array.
    pub aborts: Aborts,
    /// The first host begins with its write of the sector in the array, and no other one fails.
    pub is_stalled: bool,
    /// The rule that is taken out.
    pub without: Option<Rule>,
}

/// An intent record. Only the order of sequence numbers matters, so `State::normalise` keeps them
/// small.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Record {
    sequence: u8,
    names: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Write {
    Record { copy: usize, record: Record },
    Sector { compared: u8 },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    Idle,
    /// It reads the records one by one, and has found this lowest rival.
    Reading {
        next: u8,
        rival: Option<u8>,
    },
    Entered,
    /// Its record has to name the sector, or not, before it reads again.
    Publishing(bool),
    Compared(u8),
    InKernel(Write),
    InArray(Write),
    /// Its write of the sector has ended, or is in doubt.
    Leaving,
    Dead,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Key {
    #[default]
    Own,
    Foreign,
    None,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Host {
    phase: Phase,
    key: Key,
    copies: [Record; 2],
    sequence: u8,
    /// Its record has named the sector since before its read began, and since it last registered.
    is_announced: bool,
    wants_change: bool,
    attempts: u8,
    /// A write that has failed, and is still in the array.
    late: Option<Write>,
    /// The sector as read before the records, without `Rule::CompareLast`.
    early_read: u8,
    removals: [Option<Removal>; 3],
    /// What it knows of the writes of each host.
    known: [Known; 3],
    /// A preemption has begun to abort its write of the sector.
    is_aborting: bool,
}

impl Host {
    fn record(&self) -> Record {
        self.copies.into_iter().max_by_key(|copy| copy.sequence).unwrap_or_default()
    }
}

/// The LUN and all hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    hosts: Vec<Host>,
    /// Counts the changes of the sector.
    image: u8,
    faults: u8,
    is_broken: bool,
}

/// A step of a host, or a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Its next read or write, or the next stage of its write.
    Work(usize),
    /// A preempted host registers again.
    Register(usize),
    /// Its failed write lands.
    LandLate(usize),
    /// The path of that write answers, or the host preempts its own key there.
    EndDoubt(usize),
    /// The first host preempts the second, whose record it has read.
    Preempt(usize, usize),
    /// The next step of the first host after that: the answer, or the end of the wait.
    Await(usize, usize),
    /// The array gives up the abort, and the preemption fails.
    GiveUp(usize, usize),
    /// The answer to the preemption is lost.
    LoseAnswer(usize, usize),
    /// A running abort ends its write of the sector.
    Abort(usize),
    /// Its write ends in doubt.
    Doubt(usize),
    /// Other software registers its path.
    ForeignKey(usize),
    /// It dies.
    Die(usize),
}

impl Sector {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn work(&self, state: &mut State, id: usize) {
        let (image, host) = (state.image, &mut state.hosts[id]);
        match host.phase {
            Phase::Idle if host.attempts < self.changes => {
                (host.attempts, host.wants_change) = (host.attempts + 1, true);
                host.early_read = if self.has(Rule::CompareLast) { 0 } else { image };
                host.is_announced = !self.has(Rule::AnnounceFirst);
                host.phase = if host.is_announced { READ } else { Phase::Publishing(true) };
            }
            Phase::Idle | Phase::Dead => {}
            Phase::Publishing(names) => self.publish(host, names),
            Phase::Reading { next, rival } => self.read_record(state, id, next, rival),
            Phase::Entered if self.has(Rule::CompareLast) => host.phase = Phase::Compared(image),
            Phase::Entered => host.phase = Phase::Compared(host.early_read),
            Phase::Compared(_) if !host.is_announced => host.phase = Phase::Publishing(true),
            Phase::Compared(compared) => host.phase = Phase::InKernel(Write::Sector { compared }),
            Phase::InKernel(_) if host.key == Key::None => fail(host),
            Phase::InKernel(write) => host.phase = Phase::InArray(write),
            Phase::InArray(write) => {
                host.phase = match write {
                    Write::Sector { .. } => Phase::Leaving,
                    Write::Record { record, .. } => {
                        host.is_announced = record.names;
                        if host.wants_change { READ } else { Phase::Idle }
                    }
                };
                state.land(id, write);
            }
            Phase::Leaving => {
                if !matches!(host.late, Some(Write::Sector { .. })) || !self.has(Rule::KeepInDoubt)
                {
                    (host.wants_change, host.phase) = (false, Phase::Publishing(false));
                }
            }
        }
    }

    fn publish(&self, host: &mut Host, names: bool) {
        let is_busy = matches!(host.late, Some(Write::Record { copy: 0, .. }));
        let copy = usize::from(is_busy && self.has(Rule::SpareCopy));
        (host.sequence, host.is_announced) = (host.sequence + 1, false);
        let record = Record { sequence: host.sequence, names };
        host.phase = Phase::InKernel(Write::Record { copy, record });
    }

    fn read_record(&self, state: &mut State, id: usize, next: u8, mut rival: Option<u8>) {
        let other = usize::from(next);
        let (record, host) = (state.hosts[other].record(), &mut state.hosts[id]);
        if other != id && !self.is_void(host, other, record) {
            rival = rival.or(record.names.then_some(next));
        }
        if next + 1 < self.hosts {
            host.phase = Phase::Reading { next: next + 1, rival };
            return;
        }
        let rival = rival.map(|rival| Position(rival.into()));
        host.phase = match decide_step(Position(id as u32), host.is_announced, rival) {
            IntentStep::Enter => Phase::Entered,
            IntentStep::Announce if host.is_announced => READ,
            IntentStep::Announce => Phase::Publishing(true),
            IntentStep::Withdraw if host.record().names => Phase::Publishing(false),
            IntentStep::Withdraw => READ,
        };
    }

    fn register(&self, host: &mut Host) {
        let is_writing = matches!(host.phase, Phase::InKernel(_) | Phase::InArray(_));
        if !is_writing || !self.has(Rule::DrainPath) {
            host.key = Key::Own;
            host.is_announced &= !self.has(Rule::RestartAfterRegister);
        }
    }
}

const READ: Phase = Phase::Reading { next: 0, rival: None };

/// Ends the write of a host without success.
fn fail(host: &mut Host) {
    host.phase = match host.phase {
        Phase::InKernel(Write::Record { .. }) | Phase::InArray(Write::Record { .. }) => {
            Phase::Publishing(host.wants_change)
        }
        _ => Phase::Leaving,
    };
}

impl State {
    fn land(&mut self, id: usize, write: Write) {
        match write {
            Write::Record { copy, record } => self.hosts[id].copies[copy] = record,
            Write::Sector { compared } => {
                self.is_broken |= compared != self.image;
                self.image += 1;
            }
        }
    }

    /// Renumbers the sequence numbers of each host, keeping their order.
    fn normalise(&mut self) {
        for id in 0..self.hosts.len() {
            let mut numbers = self.sequence_numbers(id);
            let mut used: Vec<u8> = numbers.iter().map(|number| **number).collect();
            used.sort_unstable();
            used.dedup();
            for number in &mut numbers {
                **number = used.partition_point(|lower| lower < *number) as u8;
            }
        }
    }

    fn sequence_numbers(&mut self, id: usize) -> Vec<&mut u8> {
        let mut numbers = Vec::new();
        for (at, host) in self.hosts.iter_mut().enumerate() {
            numbers.extend(host.removals[id].as_mut().map(|removal| &mut removal.sequence));
            if at != id {
                continue;
            }
            numbers.push(&mut host.sequence);
            numbers.extend(host.copies.iter_mut().map(|copy| &mut copy.sequence));
            let pending = match &mut host.phase {
                Phase::InKernel(write) | Phase::InArray(write) => Some(write),
                _ => None,
            };
            for write in pending.into_iter().chain(&mut host.late) {
                if let Write::Record { record, .. } = write {
                    numbers.push(&mut record.sequence);
                }
            }
        }
        numbers
    }
}

impl Model for Sector {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut hosts = vec![Host::default(); self.hosts.into()];
        if self.is_stalled {
            let host = &mut hosts[0];
            (host.copies[0], host.sequence) = (Record { sequence: 1, names: true }, 1);
            (host.is_announced, host.wants_change, host.attempts) = (true, true, 1);
            host.phase = Phase::InArray(Write::Sector { compared: 0 });
        }
        vec![State { hosts, ..State::default() }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let may_fail = state.faults < self.faults;
        for (id, host) in state.hosts.iter().enumerate().filter(|_| !state.is_broken) {
            actions.extend(host.late.map(|_| Action::LandLate(id)));
            actions.extend(host.is_aborting.then_some(Action::Abort(id)));
            if host.phase == Phase::Dead {
                continue;
            }
            actions.push(Action::Work(id));
            actions.extend((host.key == Key::None).then_some(Action::Register(id)));
            actions.extend(host.late.map(|_| Action::EndDoubt(id)));
            self.removal_actions(state, id, actions);
            if may_fail && (id == 0 || !self.is_stalled) {
                let is_admitted = matches!(host.phase, Phase::InArray(_)) && host.late.is_none();
                actions.extend(is_admitted.then_some(Action::Doubt(id)));
                actions.extend((host.key == Key::Own).then_some(Action::ForeignKey(id)));
                actions.push(Action::Die(id));
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        state.faults += u8::from(self.is_fault(&action));
        match action {
            Action::Work(id) => self.work(&mut state, id),
            Action::Register(id) => self.register(&mut state.hosts[id]),
            Action::LandLate(id) => {
                let write = state.hosts[id].late.take()?;
                state.land(id, write);
            }
            Action::EndDoubt(id) => state.hosts[id].late = None,
            Action::Preempt(id, victim) => {
                let other = &state.hosts[victim];
                state.faults += u8::from(other.phase != Phase::Dead && other.key != Key::None);
                self.preempt(&mut state, id, victim);
            }
            Action::Await(id, victim) => self.await_writes(&mut state, id, victim),
            Action::GiveUp(id, victim) | Action::LoseAnswer(id, victim) => {
                state.hosts[id].set_stage(victim, Stage::Checking);
            }
            Action::Abort(id) => state.hosts[id].abort_sector_write(),
            Action::Doubt(id) | Action::Die(id) => {
                let host = &mut state.hosts[id];
                if let Phase::InArray(write) = host.phase {
                    host.late = host.late.or(Some(write));
                    fail(host);
                }
                if action == Action::Die(id) {
                    host.phase = Phase::Dead;
                }
            }
            Action::ForeignKey(id) => state.hosts[id].key = Key::Foreign,
        }
        state.update_waits();
        state.normalise();
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ATOMIC, |_, state: &State| !state.is_broken),
            Property::sometimes("two changes land", |_, state: &State| state.image >= 2),
        ]
    }
}

impl Goals for Sector {
    fn is_fault(&self, action: &Action) -> bool {
        matches!(
            action,
            Action::Doubt(_) | Action::ForeignKey(_) | Action::Die(_) | Action::LoseAnswer(..)
        )
    }

    fn goals(&self) -> Vec<Goal<State>> {
        let changes = self.changes;
        let is_done = move |host: &Host| {
            host.phase == Phase::Dead || (host.phase == Phase::Idle && host.attempts == changes)
        };
        let all_done = move |state: &State| state.hosts.iter().all(is_done);
        vec![("every live host ends its changes".into(), Box::new(all_done))]
    }
}
