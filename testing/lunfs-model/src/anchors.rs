//! Exports of an anchored disk, which write without its lock (R49).
//!
//! Two hosts export the disk, and may hang at any time with a write in flight. A third removes the
//! anchor, changes the map, and anchors the disk again. Every step but a write's runs under the
//! disk's lock, and is admitted by the shipped table of states. The first host also grows the disk.
//! The daemon of the second may die under its guest, which resumes on the next one.

use lunfs_format::Holder;
use lunfs_rules::disk_state::{Condition, DiskState, Fact, Operation, User};
use stateright::{Model, Property};

use crate::cases::{Case, Expect, Protocol};
use crate::explore::{Goal, Goals};

/// How often the map changes.
const CHANGES_MAX: u8 = 2;
const OWNED: &str = "a write lands only in blocks that durably belong to the disk";
const ORDERED: &str = "no write of a guest lands after a later one of that guest";

/// A rule that can be taken out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// An export has its marker before it reads the map.
    MarkFirst,
    /// It removes the marker only after its last write has ended.
    Drain,
    /// The marker of a silent host counts until its takeover.
    Takeover,
    /// A growth is committed before an export uses it.
    Commit,
    /// A guest resumes only after the takeover of its dead daemon.
    Outlast,
}

/// The parameters.
#[derive(Clone, Debug)]
pub struct Anchoring {
    /// The rule that is taken out.
    pub without: Option<Rule>,
}

/// The blocks of the disk at some time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Map {
    /// How often blocks have moved.
    changes: u8,
    is_grown: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Host {
    is_hung: bool,
    has_marker: bool,
    /// What its export has read.
    map: Option<Map>,
    /// The map by which its write in flight was routed.
    write: Option<Map>,
}

/// The disk, and its hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    is_anchored: bool,
    durable: Map,
    /// The first host has grown the disk in memory, and holds its lock.
    has_pending_growth: bool,
    hosts: [Host; 2],
    /// The dead daemon of the second host, until its takeover.
    dead: Option<Host>,
    /// Its guest has written through the next one.
    has_later_write: bool,
    has_stray_write: bool,
    has_reordered_write: bool,
}

/// A step. Most name their host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// An export stores its marker.
    Mark(usize),
    /// It reads the map, or the part that a growth has added.
    Load(usize),
    /// Its guest writes the last block.
    Submit(usize),
    /// The LUN executes that write.
    Land(usize),
    /// The export ends.
    End(usize),
    /// The host hangs or dies.
    Hang(usize),
    /// It continues.
    Wake(usize),
    /// It is fenced and recovered, and its machine mounts again.
    TakeOver(usize),
    /// The daemon of the second host dies, and the next one mounts.
    Crash,
    /// The LUN executes the write of the dead one.
    LandLate,
    /// That daemon is recovered.
    Recover,
    /// The first host appends to the disk.
    Grow,
    /// It commits that.
    Commit,
    /// The third host sets or removes the anchor.
    Toggle,
    /// It snapshots or trims the disk.
    Change,
}

impl Anchoring {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// Whether the third host gets the lock, and is admitted.
    fn admits(&self, state: &State, operation: Operation) -> bool {
        let counts = |host: &&Host| host.has_marker && (self.has(Rule::Takeover) || !host.is_hung);
        let user = User { host: Holder::default(), is_local: false, name: None, pid: 0 };
        let export = Fact { condition: Condition::ExportedElsewhere, user: Some(user) };
        let daemons = state.hosts.iter().chain(&state.dead);
        let mut facts = Vec::from_iter(daemons.filter(counts).map(|_| export.clone()));
        facts.extend(
            state.is_anchored.then_some(Fact { condition: Condition::Anchored, user: None }),
        );
        !state.has_pending_growth && DiskState { facts }.admit(operation).is_ok()
    }

    fn actions_of(&self, state: &State, index: usize, actions: &mut Vec<Action>) {
        let host = state.hosts[index];
        actions.extend(host.write.map(|_| Action::Land(index)));
        if host.is_hung {
            return actions.extend([Action::Wake(index), Action::TakeOver(index)]);
        }
        let has_lock = index == 0 || !state.has_pending_growth;
        let may_load = state.is_anchored && (host.has_marker || !self.has(Rule::MarkFirst));
        let is_admitted = index == 0 || state.dead.is_none() || !self.has(Rule::Outlast);
        let may_submit = is_admitted && host.has_marker && host.map.is_some();
        let steps = [
            (true, Action::Hang(index)),
            (has_lock, Action::Mark(index)),
            (has_lock && may_load, Action::Load(index)),
            (may_submit && host.write.is_none(), Action::Submit(index)),
            (has_lock && (host.write.is_none() || !self.has(Rule::Drain)), Action::End(index)),
            (index == 0 && state.is_anchored && !state.durable.is_grown, Action::Grow),
            (index == 0, Action::Commit),
            (index == 1 && state.dead.is_none(), Action::Crash),
        ];
        actions.extend(steps.into_iter().filter_map(|(may, action)| may.then_some(action)));
    }
}

impl State {
    fn land(&mut self, Map { changes, is_grown }: Map) {
        self.has_stray_write |=
            changes != self.durable.changes || (is_grown && !self.durable.is_grown);
    }

    fn commit(&mut self) {
        self.durable.is_grown |= std::mem::take(&mut self.has_pending_growth);
    }
}

impl Model for Anchoring {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        (0..state.hosts.len()).for_each(|index| self.actions_of(state, index, actions));
        actions.extend([Action::LandLate, Action::Recover]);
        actions.extend(self.admits(state, Operation::Anchor).then_some(Action::Toggle));
        let changes = [Operation::Write, Operation::Snapshot, Operation::Shrink, Operation::Move];
        let may_change = changes.into_iter().any(|operation| self.admits(state, operation));
        actions
            .extend((may_change && state.durable.changes < CHANGES_MAX).then_some(Action::Change));
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        match action {
            Action::Mark(host) => state.hosts[host].has_marker = true,
            Action::Load(host) => {
                if self.has(Rule::Commit) {
                    state.commit();
                }
                let is_grown = state.durable.is_grown || state.has_pending_growth;
                state.hosts[host].map = Some(Map { is_grown, ..state.durable });
            }
            Action::Submit(host) => state.hosts[host].write = state.hosts[host].map,
            Action::Land(host) => {
                let map = state.hosts[host].write.take()?;
                state.land(map);
                state.has_later_write |= host == 1 && state.dead.is_some();
            }
            Action::Crash => state.dead = Some(std::mem::take(&mut state.hosts[1])),
            Action::LandLate => {
                let map = state.dead.as_mut()?.write.take()?;
                state.land(map);
                state.has_reordered_write |= state.has_later_write;
            }
            Action::Recover => {
                state.dead = None;
                state.has_later_write = false;
            }
            Action::End(host) => {
                (state.hosts[host].has_marker, state.hosts[host].map) = (false, None);
            }
            Action::Hang(host) => state.hosts[host].is_hung = true,
            Action::Wake(host) => state.hosts[host].is_hung = false,
            Action::TakeOver(host) => {
                state.hosts[host] = Host::default();
                state.has_pending_growth &= host != 0;
            }
            Action::Grow => state.has_pending_growth = true,
            Action::Commit => state.commit(),
            Action::Toggle => state.is_anchored = !state.is_anchored,
            Action::Change => state.durable.changes += 1,
        }
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(OWNED, |_, state: &State| !state.has_stray_write),
            Property::always(ORDERED, |_, state: &State| !state.has_reordered_write),
        ]
    }
}

impl Goals for Anchoring {
    fn is_fault(&self, action: &Action) -> bool {
        matches!(action, Action::Hang(_) | Action::Wake(_) | Action::Crash)
    }

    fn goals(&self) -> Vec<Goal<State>> {
        let is_removed = |state: &State| !state.is_anchored;
        let both_write = |state: &State| state.hosts.iter().all(|host| host.write.is_some());
        vec![
            ("the anchor can be removed, although a host never wakes".into(), Box::new(is_removed)),
            ("both hosts write at once".into(), Box::new(both_write)),
        ]
    }
}

/// The model with all rules, and without each.
pub fn cases() -> Vec<Case> {
    let case = |name, without: Option<Rule>| Case {
        name,
        protocol: Protocol::Anchors(Anchoring { without }),
        expect: match without {
            None => Expect::Holds,
            Some(Rule::Outlast) => Expect::Violates(ORDERED),
            Some(_) => Expect::Violates(OWNED),
        },
        is_slice: true,
    };
    vec![
        case("anchors", None),
        case("anchors whose map is read before the marker", Some(Rule::MarkFirst)),
        case("anchors whose marker goes before the last write", Some(Rule::Drain)),
        case("anchors that ignore a silent host", Some(Rule::Takeover)),
        case("anchors that use a growth before its commit", Some(Rule::Commit)),
        case("anchors whose guest resumes beside its dead daemon", Some(Rule::Outlast)),
    ]
}
