//! Promotions, demotions and streams among three sites, and a copy of one of their volumes (R54).
//!
//! Any site promotes or demotes its disk at any time, and any ordinary disk sends to any replica. A
//! stream may be delayed, and may break between any two of its steps. Each disk's *descent* is
//! known only to the model: the promotions and the copy that its data has gone through.

use lunfs_rules::pairing::{Origin, Pairing, Place};
use stateright::{Model, Property};

use crate::cases::{Case, Expect, Protocol};
use crate::explore::{Goal, Goals};

const SITES: u8 = 3;
/// The index of the disk on the copy of a volume, and its mark in a descent.
const COPY: u8 = SITES;
const PROMOTIONS_MAX: u8 = 3;
const SAFE: &str = "no replica takes the stream of a copy, a rival or an outdated site";
const OPEN: &str = "no replica refuses its leader, or a disk that was promoted from that";

/// A rule that can be taken out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A promoted disk raises the epoch.
    Raise,
    /// So does a leader that was demoted and promoted again.
    Again,
    /// Two leaders of one epoch are told apart.
    Leader,
    /// A disk on another volume than its pairing names begins a pair of its own.
    Home,
    /// The sender stores its claim before the stream.
    Claim,
    /// The replica stores the claim before the data.
    Follow,
}

/// The parameters.
#[derive(Clone, Debug)]
pub struct Pairs {
    /// The rule that is taken out.
    pub without: Option<Rule>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Disk {
    is_replica: bool,
    pairing: Option<Pairing>,
    descent: Vec<u8>,
    /// It has sent or received a stream.
    is_paired: bool,
    /// It has begun no stream since its promotion.
    is_unannounced: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Stream {
    claim: Pairing,
    descent: Vec<u8>,
    to: u8,
    /// The replica has its data, and not yet its claim.
    is_applied: bool,
}

/// All disks, and a stream on its way.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    disks: [Option<Disk>; SITES as usize + 1],
    stream: Option<Stream>,
    promotions: u8,
    has_wrongly_admitted: bool,
    has_wrongly_refused: bool,
}

/// A step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// The first disk begins a stream to the second.
    Send(u8, u8),
    /// The replica takes the next step of that stream.
    Receive,
    /// The stream breaks.
    Break,
    /// `disk promote`.
    Promote(u8),
    /// `disk demote`.
    Demote(u8),
    /// The array copies the volume of this disk, and the copy gets a new identity.
    Copy(u8),
}

fn place_of(index: u8) -> Place {
    Place { volume: index.into(), disk: index.into() }
}

/// Whether both descents are of the original, or both of the copy.
fn are_related(a: &[u8], b: &[u8]) -> bool {
    a.contains(&COPY) == b.contains(&COPY)
}

impl Pairs {
    fn lacks(&self, rule: Rule) -> bool {
        self.without == Some(rule)
    }

    fn claim(&self, stored: Option<Pairing>, place: Place) -> Pairing {
        let at_home = stored.map(|old| Pairing { home: place.volume, ..old });
        let mut claim =
            Pairing::to_lead(if self.lacks(Rule::Home) { at_home } else { stored }, place);
        if self.lacks(Rule::Leader) {
            claim.term.leader = 0;
        }
        if let Some(old) = stored.filter(|_| self.lacks(Rule::Raise)) {
            claim.term = if old.term.pair == claim.term.pair { old.term } else { claim.term };
        }
        claim
    }

    fn send(&self, state: &mut State, from: u8, to: u8) -> Option<()> {
        let disk = state.disks[usize::from(from)].as_mut().filter(|disk| !disk.is_replica)?;
        let claim = self.claim(disk.pairing, place_of(from));
        if !self.lacks(Rule::Claim) {
            disk.pairing = Some(claim);
        }
        disk.is_paired = true;
        disk.is_unannounced = false;
        let stream = Stream { claim, descent: disk.descent.clone(), to, is_applied: false };
        state.stream.replace(stream).is_none().then_some(())
    }

    fn receive(&self, state: &mut State) -> Option<()> {
        let Stream { claim, descent, to, is_applied } = state.stream.take()?;
        let slot = &mut state.disks[usize::from(to)];
        if let Some(old) = slot.as_ref().filter(|_| !is_applied) {
            let is_related = are_related(&descent, &old.descent);
            // A copy has the snapshots of its original, if that had any.
            let is_continued = is_related || claim.origin != Origin::Unpaired;
            let is_admitted = old.pairing.is_none_or(|own| own.admit(claim, is_continued).is_ok());
            if !old.is_replica || !is_admitted {
                state.has_wrongly_refused |=
                    old.is_replica && is_related && descent.starts_with(&old.descent);
                return Some(());
            }
            let is_later = descent == old.descent || descent.len() > old.descent.len();
            state.has_wrongly_admitted |= old.is_paired && !(is_related && is_later);
        }
        let mut pairing = Some(Pairing::to_follow(claim, to.into()));
        if self.lacks(Rule::Follow) && !is_applied {
            pairing = slot.as_ref().and_then(|old| old.pairing);
            state.stream = Some(Stream { claim, descent: descent.clone(), to, is_applied: true });
        }
        *slot = Some(Disk {
            is_replica: true,
            pairing,
            descent,
            is_paired: true,
            is_unannounced: false,
        });
        Some(())
    }
}

fn promote(state: &mut State, index: u8, without: Option<Rule>) -> Option<()> {
    let disk = state.disks[usize::from(index)].as_mut().filter(|disk| disk.is_replica)?;
    disk.is_replica = false;
    disk.is_unannounced = true;
    disk.descent.push(index);
    if without != Some(Rule::Again) {
        disk.pairing = disk.pairing.map(Pairing::to_promote);
    }
    // It evicts a receiver that has begun.
    state.stream.take_if(|stream| stream.to == index && stream.is_applied);
    state.promotions += 1;
    (state.promotions <= PROMOTIONS_MAX).then_some(())
}

fn demote(state: &mut State, index: u8) -> Option<()> {
    let disk = state.disks[usize::from(index)].as_mut().filter(|disk| !disk.is_replica)?;
    disk.is_replica = true;
    // This undoes a promotion of which no other disk knows.
    if std::mem::take(&mut disk.is_unannounced) {
        disk.descent.pop();
    }
    Some(())
}

fn copy(state: &mut State, index: u8) -> Option<()> {
    let mut disk = state.disks[usize::from(index)].clone()?;
    disk.descent.push(COPY);
    let copy = Disk { is_replica: false, ..disk };
    state.disks[usize::from(COPY)].replace(copy).is_none().then_some(())
}

impl Model for Pairs {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State { disks: [Some(Disk::default()), None, None, None], ..State::default() }]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        actions.extend([Action::Receive, Action::Break]);
        for site in 0..SITES {
            actions.extend([Action::Promote(site), Action::Demote(site), Action::Copy(site)]);
            let senders = (0..=COPY).filter(|from| *from != site);
            actions.extend(senders.map(|from| Action::Send(from, site)));
        }
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        match action {
            Action::Send(from, to) => self.send(&mut state, from, to),
            Action::Receive => self.receive(&mut state),
            Action::Break => state.stream.take().map(drop),
            Action::Promote(index) => promote(&mut state, index, self.without),
            Action::Demote(index) => demote(&mut state, index),
            Action::Copy(index) => copy(&mut state, index),
        }?;
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut all = vec![Property::always(SAFE, |_, state: &State| !state.has_wrongly_admitted)];
        if self.without.is_none() {
            all.push(Property::always(OPEN, |_, state: &State| !state.has_wrongly_refused));
        }
        all
    }
}

impl Goals for Pairs {
    fn is_fault(&self, action: &Action) -> bool {
        matches!(action, Action::Break | Action::Copy(_))
    }

    fn goals(&self) -> Vec<Goal<State>> {
        vec![("the stream ends".into(), Box::new(|state: &State| state.stream.is_none()))]
    }
}

/// The model with all rules, and without each.
pub fn cases() -> Vec<Case> {
    let case = |name, without: Option<Rule>| Case {
        name,
        protocol: Protocol::Pairs(Pairs { without }),
        expect: without.map_or(Expect::Holds, |_| Expect::Violates(SAFE)),
        is_slice: true,
    };
    vec![
        case("pairs", None),
        case("pairs whose promotions keep the epoch", Some(Rule::Raise)),
        case("pairs whose demoted leader returns to its epoch", Some(Rule::Again)),
        case("pairs whose leaders are all alike", Some(Rule::Leader)),
        case("pairs that ignore their volumes", Some(Rule::Home)),
        case("pairs whose senders store no claim", Some(Rule::Claim)),
        case("pairs whose replicas store the claim last", Some(Rule::Follow)),
    ]
}
