//! The move of a disk between two volumes, under a guest that writes (R31, R40).
//!
//! A disk's contents are the number of the last write that it has. The command and the daemons
//! crash at any step, and the keepers preserve the stages; the command is repeated. A parked export
//! returns at any time, as after its time limit. A second VM takes the target whenever it can, and
//! an administrator may force the source back into use.

use lunfs_rules::relocation::{MoveStep, Outcome, Stage};
use stateright::{Model, Property};

use crate::cases::{Case, Expect, Protocol};
use crate::explore::{Goal, Goals};

const WRITES_MAX: u8 = 3;
const SAFE: &str = "at most one disk is writable, and it has every write";
const ALONE: &str = "at most one daemon serves the guest, and no other VM takes its disk";

/// A rule that can be taken out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// The source commits only if it equals the last snapshot.
    Compare,
    /// The target is durable before the commit.
    Sync,
    /// The target's role ends only after the commit.
    Order,
    /// The target's role ends only after the guest has its locks there.
    Arrive,
    /// The source never serves a connection that it has offered.
    Leave,
}

/// The parameters.
#[derive(Clone, Debug)]
pub struct Relocation {
    /// The rule that is taken out.
    pub without: Option<Rule>,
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
    is_promoted: bool,
    /// The next step of the command, if one runs.
    command: Option<MoveStep>,
    snapshot: u8,
    is_parked: bool,
    /// The guest's connection at the source, and at the target.
    old: Option<Stage>,
    new: Option<Stage>,
    has_rival: bool,
}

/// A step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// The guest writes, and flushes.
    Write,
    /// The command takes its next step.
    MoveStep,
    /// The command and the daemons crash.
    Crash,
    /// The time of the parking ends.
    Unpark,
    /// A second VM starts on the target.
    Rival,
    /// `disk promote --force` on the source.
    Promote,
}

impl State {
    fn is_served_by_source(&self) -> bool {
        !self.is_parked
            && self.old.is_some_and(|it| it.may_serve(self.is_moved && !self.is_promoted))
    }

    fn is_served_by_target(&self) -> bool {
        self.new.is_some_and(|it| it.may_serve(!self.is_published))
    }
}

impl Relocation {
    fn lacks(&self, rule: Rule) -> bool {
        self.without == Some(rule)
    }

    /// `None`: the step goes on.
    fn execute(&self, step: MoveStep, state: &mut State) -> Option<Outcome> {
        match step {
            MoveStep::Copy | MoveStep::CopyRest => {
                (state.snapshot, state.target) = (state.source, state.source);
                state.durable = if self.lacks(Rule::Sync) { state.durable } else { state.target };
                state.is_published = self.lacks(Rule::Order);
            }
            MoveStep::Suspend | MoveStep::Resume => state.is_parked = step == MoveStep::Suspend,
            MoveStep::Commit => {
                let is_unchanged = state.is_parked && state.snapshot == state.source;
                state.is_moved = is_unchanged || self.lacks(Rule::Compare);
                if !state.is_moved {
                    return Some(Outcome::NotYet);
                }
            }
            MoveStep::Name => state.is_published |= self.lacks(Rule::Arrive),
            MoveStep::Pass => return self.pass(state),
            MoveStep::Open => state.is_published = true,
            MoveStep::Export | MoveStep::Retire => {}
        }
        Some(Outcome::Done)
    }

    /// The command goes on once the target has confirmed, which the source may never learn.
    fn pass(&self, state: &mut State) -> Option<Outcome> {
        match (state.old, state.new) {
            (_, Some(Stage::Settled)) => return Some(Outcome::Done),
            (Some(Stage::Settled), None) if state.is_promoted => {}
            (Some(Stage::Settled), None) if !self.lacks(Rule::Leave) => {
                state.old = Some(Stage::Left);
            }
            (_, None) => state.new = Some(Stage::Arriving),
            (_, Some(stage)) if stage.is_too_late(!state.is_published) => {}
            (_, Some(_)) => state.new = Some(Stage::Settled),
        }
        None
    }
}

impl Model for Relocation {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State { old: Some(Stage::Settled), ..State::default() }]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        actions.extend([Action::Write, Action::MoveStep, Action::Crash]);
        actions.extend([Action::Unpark, Action::Rival, Action::Promote]);
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let (mut state, next) = (before.clone(), before.writes + 1);
        match action {
            Action::Write if next > WRITES_MAX => {}
            Action::Write if state.is_served_by_source() => {
                (state.writes, state.source) = (next, next);
            }
            Action::Write if state.is_served_by_target() => {
                (state.writes, state.target, state.durable) = (next, next, next);
            }
            Action::Write => {}
            Action::MoveStep => {
                let step = state.command.unwrap_or(MoveStep::first(state.is_moved));
                state.command =
                    self.execute(step, &mut state).map_or(Some(step), |it| step.after(it));
            }
            Action::Crash => (state.command, state.target) = (None, state.durable),
            Action::Unpark => state.is_parked = false,
            Action::Rival => {
                state.has_rival |= state.is_published && state.new != Some(Stage::Settled);
            }
            Action::Promote => state.is_promoted = state.is_moved,
        }
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let is_safe = |_: &Self, state: &State| match (state.is_moved, state.is_published) {
            (false, is_published) => !is_published && state.source == state.writes,
            (true, is_published) => !is_published || state.target == state.writes,
        };
        let is_alone = |_: &Self, state: &State| {
            !(state.has_rival || state.is_served_by_source() && state.is_served_by_target())
        };
        let mut all = vec![Property::always(SAFE, is_safe), Property::always(ALONE, is_alone)];
        all.retain(|it| self.without.is_none_or(|rule| it.name == rule.property()));
        all
    }
}

impl Rule {
    fn property(self) -> &'static str {
        if matches!(self, Rule::Arrive | Rule::Leave) { ALONE } else { SAFE }
    }
}

impl Goals for Relocation {
    fn is_fault(&self, action: &Action) -> bool {
        matches!(action, Action::Crash | Action::Promote)
    }

    fn goals(&self) -> Vec<Goal<State>> {
        let has_ended = |state: &State| state.is_served_by_target() || state.is_promoted;
        vec![("the target serves the guest".into(), Box::new(has_ended))]
    }
}

/// The model with all rules, and without each.
pub fn cases() -> Vec<Case> {
    let case = |name, without: Option<Rule>| Case {
        name,
        protocol: Protocol::Relocation(Relocation { without }),
        expect: without.map_or(Expect::Holds, |rule| Expect::Violates(rule.property())),
        is_slice: true,
    };
    vec![
        case("relocation", None),
        case("relocation that commits blindly", Some(Rule::Compare)),
        case("relocation without a sync", Some(Rule::Sync)),
        case("relocation that publishes first", Some(Rule::Order)),
        case("relocation that opens before the guest arrives", Some(Rule::Arrive)),
        case("relocation whose source keeps the guest", Some(Rule::Leave)),
    ]
}
