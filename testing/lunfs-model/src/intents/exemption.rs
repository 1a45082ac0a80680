//! Hosts take, claim and free one slot. Its own host ignores the records that exempt it (R20).
//!
//! Each acts on an image of any age. The end of a failed host's writes is left to `sector`.

use lunfs_core::intent::rules::first_exempt;
use lunfs_format::HeartbeatState::{Free, Live};
use lunfs_format::Incarnation;
use stateright::{Model, Property};

use super::Rule;
use super::sector::ATOMIC;
use crate::explore::{Goal, Goals};

pub(super) const UNBLOCKED: &str = "only a claim of its own incarnation blocks a slot's host";

const HOSTS: usize = 3;
const INCARNATIONS: u8 = 2;

/// The parameters of the model.
#[derive(Clone, Debug, Default)]
pub struct Exemptions {
    /// The rule that is taken out.
    pub without: Option<Rule>,
}

/// The contents of the slot. A claim and the recovery behind it are one write that frees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Image {
    incarnation: u8,
    owner: Option<usize>,
    has_heartbeat: bool,
}

impl Image {
    fn changed_by(self, id: usize) -> Image {
        match self.owner {
            None => Image { owner: Some(id), ..self },
            Some(owner) if owner == id && !self.has_heartbeat => {
                Image { has_heartbeat: true, ..self }
            }
            Some(_) => Image { incarnation: self.incarnation + 1, ..Image::default() },
        }
    }
}

/// The next step of a host. Its record names the slot from `ReadRecords` on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Hash)]
enum Phase {
    #[default]
    ReadSlot,
    Announce,
    ReadRecords,
    Compare,
    Land,
    Withdraw,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Host {
    phase: Phase,
    expected: Image,
}

/// The slot and all hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    hosts: [Host; HOSTS],
    slot: Image,
}

impl Exemptions {
    /// The images that the hosts expect whose records block host `id`.
    fn rivals(&self, state: &State, id: usize) -> Vec<Image> {
        let own = state.hosts[id].expected;
        let exempts = |rival: &Image| {
            let is_free = rival.owner.is_none() || self.without == Some(Rule::ExemptOnlyLater);
            let expected = Incarnation(rival.incarnation.into());
            first_exempt(if is_free { Free } else { Live }, expected).0 <= own.incarnation.into()
                && (own.owner == Some(id) || self.without == Some(Rule::ExemptOnlyOwner))
                && self.without != Some(Rule::Exempt)
        };
        let others = (0..HOSTS).filter(|other| *other != id).map(|other| state.hosts[other]);
        let naming = others.filter(|host| host.phase >= Phase::ReadRecords);
        naming.map(|host| host.expected).filter(|rival| !exempts(rival)).collect()
    }
}

impl Model for Exemptions {
    type State = State;
    /// The host that takes a step.
    type Action = usize;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, _: &State, actions: &mut Vec<usize>) {
        actions.extend(0..HOSTS);
    }

    fn next_state(&self, last: &State, id: usize) -> Option<State> {
        let mut state = last.clone();
        let host = &mut state.hosts[id];
        match host.phase {
            Phase::ReadSlot if last.slot.incarnation == INCARNATIONS => return None,
            Phase::ReadSlot => *host = Host { phase: Phase::Announce, expected: last.slot },
            Phase::Announce => host.phase = Phase::ReadRecords,
            Phase::ReadRecords if self.rivals(last, id).is_empty() => host.phase = Phase::Compare,
            Phase::Compare if last.slot == host.expected => host.phase = Phase::Land,
            Phase::ReadRecords | Phase::Compare => host.phase = Phase::Withdraw,
            Phase::Land => {
                (state.slot, host.phase) = (host.expected.changed_by(id), Phase::Withdraw);
            }
            Phase::Withdraw => *host = Host::default(),
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ATOMIC, |_, State { hosts, slot }: &State| {
                hosts.iter().all(|host| host.phase != Phase::Land || host.expected == *slot)
            }),
            Property::always(UNBLOCKED, |model: &Exemptions, state: &State| {
                let Image { incarnation, owner, .. } = state.slot;
                let is_claim =
                    |rival: &Image| (rival.incarnation, rival.owner) == (incarnation, owner);
                let informed = owner.filter(|id| state.hosts[*id].expected == state.slot);
                informed.is_none_or(|id| model.rivals(state, id).iter().all(is_claim))
            }),
        ]
    }
}

impl Goals for Exemptions {
    fn is_fault(&self, _: &usize) -> bool {
        false
    }

    fn goals(&self) -> Vec<Goal<State>> {
        let has_ended = |state: &State| state.slot.incarnation == INCARNATIONS;
        vec![("the slot is taken and freed twice".into(), Box::new(has_ended))]
    }
}
