//! The hand-over of a disk between VMs without image locks (R37).
//!
//! Each VM has a host of its own, and they are announced in order, each as a start or a migration.
//! Any VM writes at any time, so also a source that should be paused. A step is what a host does
//! under the disk's lock. Its changes are durable once another host has taken that lock.

use lunfs_core::token::{Occasion, Token, Tokens};
use stateright::{Model, Property};

use crate::cases::{Case, Expect, Protocol};
use crate::explore::{Goal, Goals};

const VMS: usize = 3;
const ORDERED: &str = "no VM writes after a later one has started or written";
const SERVED: &str = "until then, none of its writes fails";
const ALONE: &str = "no VM starts beside one whose daemon lives";

/// A rule that can be taken out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A write compares its token with the floor.
    Floor,
    /// The counters are durable before anything relies on them.
    Commit,
    /// A destination takes the disk from its live user.
    Displace,
    /// An open disk refuses a start.
    Marker,
}

/// The parameters.
#[derive(Clone, Debug)]
pub struct HandOver {
    /// The rule that is taken out.
    pub without: Option<Rule>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Vm {
    token: Token,
    is_open: bool,
    has_daemon: bool,
    has_redeemed: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Disk {
    tokens: Tokens,
    user: Option<usize>,
}

/// The disk, and its VMs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    disk: Disk,
    /// What a crash of the lock's holder leaves.
    durable: Disk,
    holder: usize,
    vms: Vec<Vm>,
    /// The last VM that has started or written.
    latest: usize,
    broken: Option<&'static str>,
}

/// A step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// The next VM is announced, and opens the disk.
    Announce(Occasion),
    /// A VM writes, or takes the step before its first write.
    Write(usize),
    /// It exits.
    Exit(usize),
    /// Its daemon dies.
    Crash(usize),
    /// The next daemon continues for it.
    Resume(usize),
}

impl State {
    fn lock(&mut self, host: usize) {
        if std::mem::replace(&mut self.holder, host) != host {
            self.durable = self.disk;
        }
    }

    fn is_live(&self, vm: usize) -> bool {
        self.vms[vm].is_open && self.vms[vm].has_daemon
    }

    fn require(&mut self, holds: bool, property: &'static str) {
        self.broken = self.broken.or((!holds).then_some(property));
    }
}

impl HandOver {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn commit(&self, state: &mut State) {
        if self.has(Rule::Commit) {
            state.durable = state.disk;
        }
    }

    fn announce(&self, state: &mut State, occasion: Occasion) {
        let (new, is_start) = (state.vms.len(), occasion == Occasion::Start);
        let is_second = is_start && (0..new).any(|vm| state.is_live(vm));
        if is_second && self.has(Rule::Marker) {
            return;
        }
        state.require(!is_second, ALONE);
        state.lock(new);
        let token = state.disk.tokens.draw(occasion);
        if is_start {
            state.disk.tokens.redeem(token);
        }
        self.commit(state);
        state.vms.push(Vm { token, is_open: true, has_daemon: true, has_redeemed: false });
        state.latest = if is_start { new } else { state.latest };
    }

    fn write(&self, state: &mut State, vm: usize) {
        state.lock(vm);
        let token = state.vms[vm].token;
        if !std::mem::replace(&mut state.vms[vm].has_redeemed, true) {
            if state.disk.tokens.redeem(token) && self.has(Rule::Displace) {
                state.disk.user = None;
            }
            state.latest = state.latest.max(vm);
            return self.commit(state);
        }
        let is_fenced = state.disk.tokens.fences(token) && self.has(Rule::Floor);
        if is_fenced || state.disk.user.is_some_and(|user| user != vm) {
            // Without other rules, that only follows from a breach of the order.
            let is_judged = self.without.is_none_or(|rule| rule == Rule::Displace);
            return state.require(vm < state.latest || !is_judged, SERVED);
        }
        state.disk.user = Some(vm);
        state.require(vm >= state.latest, ORDERED);
    }
}

impl Model for HandOver {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.vms.len() < VMS {
            actions.extend([Occasion::Start, Occasion::Incoming].map(Action::Announce));
        }
        for (index, vm) in state.vms.iter().enumerate().filter(|(_, vm)| vm.is_open) {
            actions.push(Action::Exit(index));
            match vm.has_daemon {
                true => actions.extend([Action::Write(index), Action::Crash(index)]),
                false => actions.push(Action::Resume(index)),
            }
        }
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        match action {
            Action::Announce(occasion) => self.announce(&mut state, occasion),
            Action::Write(vm) => self.write(&mut state, vm),
            Action::Exit(vm) => state.vms[vm].is_open = false,
            Action::Resume(vm) => state.vms[vm].has_daemon = true,
            Action::Crash(vm) => {
                (state.vms[vm].has_daemon, state.vms[vm].has_redeemed) = (false, false);
                state.disk = if state.holder == vm { state.durable } else { state.disk };
            }
        }
        // A host that has closed the disk, or has died, excludes no other.
        state.disk.user = state.disk.user.filter(|user| state.is_live(*user));
        state.durable.user = state.durable.user.filter(|user| state.is_live(*user));
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ORDERED, |_, state: &State| state.broken != Some(ORDERED)),
            Property::always(SERVED, |_, state: &State| state.broken != Some(SERVED)),
            Property::always(ALONE, |_, state: &State| state.broken != Some(ALONE)),
        ]
    }
}

impl Goals for HandOver {
    fn is_fault(&self, action: &Action) -> bool {
        matches!(action, Action::Crash(_) | Action::Exit(_))
    }

    fn goals(&self) -> Vec<Goal<State>> {
        let writes = |state: &State| {
            state.disk.user == Some(VMS - 1) || state.vms.get(VMS - 1).is_some_and(|it| !it.is_open)
        };
        vec![("the last VM writes, although no other exits".into(), Box::new(writes))]
    }
}

/// The model with all rules, and without each.
pub fn cases() -> Vec<Case> {
    let case = |name, without, expect| Case {
        name,
        protocol: Protocol::Tokens(HandOver { without }),
        expect,
        is_slice: true,
    };
    vec![
        case("tokens", None, Expect::Holds),
        case("tokens without a floor", Some(Rule::Floor), Expect::Violates(ORDERED)),
        case("tokens without a commit", Some(Rule::Commit), Expect::Violates(ORDERED)),
        case("tokens that displace no user", Some(Rule::Displace), Expect::Violates(SERVED)),
        case("tokens without a marker", Some(Rule::Marker), Expect::Violates(ALONE)),
    ]
}
