//! The pair of a VM's disk at two sites, with the VM's record at each (R57).
//!
//! A site has an outage at any time. A person fails over at any time, but to a site that cannot
//! reach the other only if that is down. An answer may be late or lost, and a switch or a failover
//! may end between its steps.

use std::collections::BTreeSet;

use lunfs_rules::pairing::{Pairing, Place};
use lunfs_rules::residence::{Residence, Route, SentRecord, has_left};
use stateright::{Model, Property};

use crate::cases::{Case, Expect, Protocol};
use crate::explore::{Goal, Goals};

const OUTAGES_MAX: u8 = 2;
const PROMOTIONS_MAX: u8 = 3;
const SAFE: &str = "the VM runs at one site";

/// A rule that can be taken out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A site asks its standby after an outage.
    Ask,
    /// A failover tells a site that is up.
    Tell,
    /// No question is answered between that and the promotion.
    Lock,
    /// An answer counts only for the mounts that have existed before its question.
    Before,
    /// The site that a switch has left is a standby, although no stream has reached it.
    Switched,
}

/// The parameters.
#[derive(Clone, Debug)]
pub struct Residences {
    /// The rule that is taken out.
    pub without: Option<Rule>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Site {
    is_down: bool,
    /// The incarnation of its mount.
    mount: u8,
    runs: bool,
    pairing: Option<Pairing>,
    /// While its disk is a replica: the epoch of its point, and whether a switch has sent that.
    point: Option<(u64, bool)>,
    residence: Residence,
    /// A failover has the VM's lock, and has told the other site.
    is_taking_over: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Answer {
    to: usize,
    mounts: BTreeSet<String>,
    /// The epoch of the question.
    asked: u64,
    /// The epoch since which the VM has left.
    successor: Option<u64>,
}

/// Both sites, and an answer on its way.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    sites: [Site; 2],
    answer: Option<Answer>,
    promotions: u8,
}

/// A step at a site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Step {
    /// All its mounts end, with the VM and the commands.
    Outage,
    /// It mounts again.
    Boot,
    /// The hook admits the VM.
    Start,
    /// The VM stops.
    Stop,
    /// It asks the other site, which answers.
    Ask,
    /// That answer arrives.
    Hear,
    /// It is lost.
    Lose,
    /// It sends a recovery point.
    Send,
    /// It sends the last one of a switch, and demotes its disk.
    GiveUp,
    /// A failover begins.
    Begin,
    /// That promotes the disk.
    Promote,
}

/// A step, and its site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Action {
    at: usize,
    step: Step,
}

const STEPS: [Step; 11] = {
    use Step::*;
    [Outage, Boot, Start, Stop, Ask, Hear, Lose, Send, GiveUp, Begin, Promote]
};

impl Site {
    fn mounts(&self) -> BTreeSet<String> {
        [self.mount.to_string()].into()
    }

    fn leads(&self) -> bool {
        self.point.is_none() && self.residence.is_here()
    }

    /// What its disk follows or claims.
    fn pairing(&self, index: usize) -> Pairing {
        match self.pairing {
            Some(followed) if self.point.is_some() => followed,
            stored => Pairing::to_lead(stored, Place { volume: index as u64, disk: index as u64 }),
        }
    }
}

impl Residences {
    fn lacks(&self, rule: Rule) -> bool {
        self.without == Some(rule)
    }

    /// The answer of the other site, if that gives one.
    fn ask(&self, state: &mut State, from: usize) -> Option<Answer> {
        let [asker, other] = state.sites.get_disjoint_mut([from, 1 - from]).ok()?;
        if !asker.leads() || other.is_down || other.is_taking_over && !self.lacks(Rule::Lock) {
            return None;
        }
        let claim = asker.pairing(from);
        asker.pairing = Some(claim);
        let own = other.pairing(1 - from);
        let mut answer = Answer {
            to: from,
            mounts: asker.mounts(),
            asked: asker.residence.epoch,
            successor: None,
        };
        let epoch = if other.leads() { Some(other.residence.epoch) } else { None };
        if has_left(asker.residence.epoch, epoch, &[(own, claim)]) {
            answer.successor = Some(other.residence.epoch);
        } else if other.point.is_some() {
            own.admit(claim, true).ok()?;
        } else if own.is_outdated_by(claim) && !other.runs {
            other.residence.leave("", asker.residence.epoch);
        } else {
            return None;
        }
        Some(answer)
    }

    fn hear(&self, site: &mut Site, answer: &Answer) {
        let mounts = if self.lacks(Rule::Before) { &site.mounts() } else { &answer.mounts };
        match answer.successor {
            Some(_) if answer.asked != site.residence.epoch => {}
            Some(epoch) => site.residence.leave("", epoch),
            None => site.residence.confirm(&Route::default(), mounts),
        }
    }

    fn send(&self, state: &mut State, from: usize, is_switch: bool) -> Option<()> {
        let answer = self.ask(state, from)?;
        let [sender, other] = state.sites.get_disjoint_mut([from, 1 - from]).ok()?;
        self.hear(sender, &answer);
        if answer.successor.is_some() {
            return Some(());
        }
        other.pairing = Some(Pairing::to_follow(sender.pairing(from), 1 - from as u64));
        other.point = Some((sender.residence.epoch, is_switch));
        if is_switch {
            sender.runs = false;
            sender.point = other.point;
            sender.residence.leave("", sender.residence.epoch + 1);
        }
        Some(())
    }

    fn begin(&self, state: &mut State, at: usize) -> Option<()> {
        let [site, other] = state.sites.get_disjoint_mut([at, 1 - at]).ok()?;
        let (epoch, _) = site.point?;
        if !other.is_down && !self.lacks(Rule::Tell) {
            if other.runs || other.is_taking_over {
                return None;
            }
            other.residence.leave("", epoch + 1);
        }
        site.is_taking_over = true;
        Some(())
    }

    fn promote(&self, site: &mut Site) -> Option<()> {
        let (epoch, is_switched) = site.point.take()?;
        let is_switched = is_switched && !self.lacks(Rule::Switched);
        let sent = SentRecord { epoch, is_switched, ..SentRecord::default() };
        site.residence.arrive(&sent, Some(Route::default()), &site.mounts());
        site.pairing = site.pairing.map(Pairing::to_promote);
        site.is_taking_over = false;
        Some(())
    }

    fn may_start(&self, site: &Site) -> bool {
        let is_witness = site.residence.to_ask(&site.mount.to_string()).is_empty();
        site.leads() && (is_witness || self.lacks(Rule::Ask))
    }
}

impl Model for Residences {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut state = State::default();
        let first = state.sites[0].pairing(0);
        state.sites[0].residence.confirm(&Route::default(), &state.sites[0].mounts());
        state.sites[1].pairing = Some(Pairing::to_follow(first, 1));
        state.sites[1].point = Some((0, false));
        vec![state]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        actions.extend((0..2).flat_map(|site| STEPS.map(|step| Action { at: site, step })));
    }

    fn next_state(&self, before: &State, Action { at, step }: Action) -> Option<State> {
        let mut state = before.clone();
        let outages = before.sites[0].mount + before.sites[1].mount;
        let site = &mut state.sites[at];
        match step {
            Step::Boot => site.is_down = false,
            Step::Lose => state.answer = None,
            _ if site.is_down => return None,
            Step::Outage if outages < OUTAGES_MAX => {
                site.is_down = true;
                site.mount += 1;
                site.runs = false;
                site.is_taking_over = false;
            }
            Step::Start if self.may_start(site) => site.runs = true,
            Step::Stop => site.runs = false,
            Step::Ask if before.answer.is_none() => state.answer = Some(self.ask(&mut state, at)?),
            Step::Hear => self.hear(site, &state.answer.take_if(|answer| answer.to == at)?),
            Step::Send => self.send(&mut state, at, false)?,
            Step::GiveUp => self.send(&mut state, at, true)?,
            Step::Begin if before.promotions < PROMOTIONS_MAX => self.begin(&mut state, at)?,
            Step::Promote if site.is_taking_over => {
                self.promote(site)?;
                state.promotions += 1;
            }
            _ => return None,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always(SAFE, |_, state: &State| !state.sites.iter().all(|site| site.runs))]
    }
}

impl Goals for Residences {
    fn is_fault(&self, action: &Action) -> bool {
        matches!(action.step, Step::Outage | Step::Lose)
    }

    fn goals(&self) -> Vec<Goal<State>> {
        let runs = |state: &State| {
            let [first, second] = [0, 1].map(|index| state.sites[index].pairing(index).term);
            // A person chooses between two promotions from one epoch.
            let are_rivals = first.epoch == second.epoch && first.leader != second.leader;
            are_rivals
                || state.promotions >= PROMOTIONS_MAX
                || state.sites.iter().any(|site| site.runs)
        };
        vec![("the VM runs without a person's claim".into(), Box::new(runs))]
    }
}

/// The model with all rules, and without each.
pub fn cases() -> Vec<Case> {
    let case = |name, without: Option<Rule>| Case {
        name,
        protocol: Protocol::Residences(Residences { without }),
        expect: without.map_or(Expect::Holds, |_| Expect::Violates(SAFE)),
        is_slice: true,
    };
    vec![
        case("residence", None),
        case("residence whose sites return without asking", Some(Rule::Ask)),
        case("residence whose failovers tell no site", Some(Rule::Tell)),
        case("residence whose sites answer during a failover", Some(Rule::Lock)),
        case("residence whose answers outlast an outage", Some(Rule::Before)),
        case("residence that forgets the replicas of a switch", Some(Rule::Switched)),
    ]
}
