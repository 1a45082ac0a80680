//! Named locks, their guard and the hold-off (R30), in ticks.
//!
//! The record and the guard's decisions are those of lunfs-rules. The model abstracts:
//! - Heartbeats: one gives a lease of `LEASE` ticks. A takeover may come at any time, as after an
//!   exit record or `lunfs fence`, and the mount need not notice it.
//! - The record: each change is atomic, as under its file lock. Its answer may be lost in a crash.
//! - The guard: it acts within `LAG` ticks, which the margin covers.
//! - Migration: the destination joins, and later the workload leaves its source in one step.

use std::time::Duration;

use lunfs_core::env::Instant;
use lunfs_rules::ha::MountId;
use lunfs_rules::ha::lock::{Entry, Mode, Outcome, Presence, Record};
use lunfs_rules::ha::ward::{Verdict, Ward};
use stateright::{Model, Property};

use crate::cases::{Case, Expect, Protocol};
use crate::explore::{Goal, Goals};

const LEASE: u8 = 2;
const LAG: u8 = 1;
/// A tick is a millisecond in a record, and a nanosecond on the guard's clock.
const NOW: Instant = Instant(100);
const ONE_RUNS: &str = "one copy runs, and its token never falls";

/// A rule that can be taken out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Others wait after the holder's last heartbeat.
    HoldOff,
    /// That wait exceeds the lease.
    Margin,
    /// The guard freezes at the end of the lease.
    Freeze,
    /// A later mount's lease counts only once the record names it.
    Regain,
    /// The record is durable before the workload starts.
    Sync,
    /// A lock is released only after its workload has ended.
    ReleaseLast,
    /// The destination of a migration is a holder.
    Join,
    /// The guard is scheduled, or a watchdog resets its machine.
    Scheduled,
}

/// The parameters.
#[derive(Clone, Debug)]
pub struct Guarded {
    /// Crashes, deaths, fences of live hosts, exits and migrations together.
    pub faults: u8,
    /// The rule that is taken out.
    pub without: Option<Rule>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Workload {
    /// It waits for a migration.
    Incoming,
    Running,
    Frozen,
    Ended,
}

/// A ticket with its ward.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Ticket {
    id: u8,
    token: u8,
    mount: Option<u8>,
    lease: u8,
    is_lost: bool,
    workload: Workload,
    /// Ticks for which the guard has owed a freeze.
    lag: u8,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Machine {
    is_up: bool,
    /// Of each of its mounts: the age of the last heartbeat, and whether it was taken over.
    mounts: Vec<(u8, bool)>,
    ticket: Option<Ticket>,
}

/// Two machines and one lock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    machines: [Machine; 2],
    record: Record,
    /// The highest token with which a workload has run.
    highest: u8,
    ids: u8,
    faults: u8,
}

/// An event. All but the first happen on one machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Time passes.
    Tick,
    /// The daemon renews its lease.
    Heartbeat(usize),
    /// The daemon dies.
    Crash(usize),
    /// The machine dies.
    Die(usize),
    /// The mount of a dead daemon is taken over.
    Recover(usize),
    /// That of a live one is.
    Fence(usize),
    /// A new daemon mounts.
    Mount(usize),
    /// A workload asks for the lock.
    Acquire(usize),
    /// The destination of a migration does.
    Join(usize),
    /// The workload arrives there.
    Arrive(usize),
    /// The guard asks for the lease, and regains the lock if it must.
    Poll(usize),
    /// The same, but the daemon dies before it confirms the change of the record.
    PollAndCrash(usize),
    /// The guard freezes, thaws or kills.
    Enforce(usize),
    /// The workload ends.
    Exit(usize),
    /// The guard releases the lock.
    Release(usize),
}

fn mount_id(machine: usize, mount: u8) -> MountId {
    MountId { slot: machine as u32, incarnation: mount.into() }
}

impl Ticket {
    fn ward(self, machine: usize) -> Ward {
        let mount = self.mount.map(|mount| mount_id(machine, mount));
        let lease_until = Instant(NOW.0 + u64::from(self.lease));
        Ward { mount, lease_until, delay: Duration::ZERO, is_lost: self.is_lost }
    }

    fn store(&mut self, ward: Ward) {
        self.mount = ward.mount.map(|mount| mount.incarnation as u8);
        (self.lease, self.is_lost) = ((ward.lease_until.0 - NOW.0) as u8, ward.is_lost);
    }

    fn owes_freeze(self) -> bool {
        self.workload == Workload::Running && self.ward(0).verdict(NOW) != Verdict::Run
    }
}

impl Machine {
    fn current(&self) -> u8 {
        self.mounts.len() as u8 - 1
    }

    fn last(&mut self) -> &mut (u8, bool) {
        self.mounts.last_mut().expect("it has mounted")
    }

    fn lease(&self) -> u8 {
        LEASE.saturating_sub(self.mounts[usize::from(self.current())].0)
    }

    fn can_write(&self) -> bool {
        self.is_up && self.lease() > 0 && !self.mounts[usize::from(self.current())].1
    }
}

impl Guarded {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn hold_off(&self) -> u8 {
        match self.without {
            Some(Rule::HoldOff) => 0,
            Some(Rule::Margin) => LEASE,
            _ => LEASE + LAG + 1,
        }
    }

    fn tick(&self, state: &mut State) -> Option<()> {
        for machine in &mut state.machines {
            machine.mounts.iter_mut().for_each(|it| it.0 = (it.0 + 1).min(LEASE + LAG + 1));
            let Some(ticket) = &mut machine.ticket else { continue };
            if ticket.owes_freeze() && self.has(Rule::Scheduled) && self.has(Rule::Freeze) {
                ticket.lag = Some(ticket.lag + 1).filter(|lag| *lag <= LAG)?;
            }
            ticket.lease = ticket.lease.saturating_sub(1);
        }
        Some(())
    }

    fn acquire(&self, state: &mut State, at: usize, mode: Mode) -> Option<()> {
        let State { machines, record, ids, .. } = state;
        (machines[at].can_write() && machines[at].ticket.is_none()).then_some(())?;
        let (id, mount) = (*ids + 1, machines[at].current());
        let hold_off_ms = self.hold_off().into();
        let entry = Entry { id: id.into(), mode, hold_off_ms, ..Entry::default() };
        let entry = Entry { mount: mount_id(at, mount), ..entry };
        let presence =
            |of: MountId| match machines[of.slot as usize].mounts[of.incarnation as usize] {
                (age, true) => Presence::Gone(Duration::from_millis(age.into())),
                (_, false) => Presence::Mounted,
            };
        let mut changed = record.clone();
        let Outcome::Granted(token) = changed.acquire(&entry, false, &presence) else {
            return None;
        };
        if mode != Mode::Joining || self.has(Rule::Join) {
            *record = changed;
        }
        let workload = if mode == Mode::Joining { Workload::Incoming } else { Workload::Frozen };
        let (token, mount) = (token as u8, Some(mount));
        *ids = id;
        machines[at].ticket =
            Some(Ticket { id, token, mount, lease: 0, is_lost: false, workload, lag: 0 });
        Some(())
    }

    fn poll(&self, state: &mut State, at: usize, crashes: bool) -> Option<()> {
        let machine = &mut state.machines[at];
        let mut ticket = machine.ticket.filter(|_| machine.is_up)?;
        let (mut ward, mount) = (ticket.ward(at), mount_id(at, machine.current()));
        if !self.has(Rule::Regain) {
            ward.mount = Some(mount);
        }
        if ward.observe(mount, Instant(NOW.0 + u64::from(machine.lease()))) && machine.can_write() {
            let is_holder = state.record.regain(ticket.id.into(), mount);
            machine.is_up = !crashes;
            if !crashes {
                ward.regained(mount, is_holder);
            }
        }
        ticket.store(ward);
        machine.ticket = Some(ticket);
        Some(())
    }

    fn enforce(&self, ticket: &mut Ticket) {
        ticket.workload = match (ticket.ward(0).verdict(NOW), ticket.workload) {
            (Verdict::Kill, _) => Workload::Ended,
            (Verdict::Run, Workload::Frozen) => Workload::Running,
            (Verdict::Freeze, Workload::Running) if self.has(Rule::Freeze) => Workload::Frozen,
            (_, same) => same,
        };
        ticket.lag = 0;
    }

    /// The source must run to send its last state. The guard holds the destination until it polls.
    fn arrive(state: &mut State, at: usize) -> Option<()> {
        let source = state.machines[1 - at].ticket.as_mut();
        source.filter(|it| it.workload == Workload::Running)?.workload = Workload::Ended;
        let destination = state.machines[at].ticket.as_mut();
        destination.filter(|it| it.workload == Workload::Incoming)?.workload = Workload::Frozen;
        Some(())
    }

    fn release(&self, state: &mut State, at: usize) -> Option<()> {
        let ticket = state.machines[at].ticket.filter(|_| state.machines[at].can_write())?;
        let has_ended = matches!(ticket.workload, Workload::Ended | Workload::Incoming);
        (has_ended || !self.has(Rule::ReleaseLast)).then_some(())?;
        state.record.release(ticket.id.into());
        state.machines[at].ticket.take_if(|_| has_ended);
        Some(())
    }

    fn stop_daemon(&self, state: &mut State, at: usize) -> Option<()> {
        std::mem::take(&mut state.machines[at].is_up).then_some(())?;
        if !self.has(Rule::Sync) {
            state.record.holders.retain(|holder| holder.mount.slot as usize != at);
        }
        Some(())
    }

    fn apply(&self, state: &mut State, action: Action) -> Option<()> {
        let take_over = |machine: &mut Machine, is_up: bool| {
            (machine.is_up == is_up && !std::mem::replace(&mut machine.last().1, true))
                .then_some(())
        };
        match action {
            Action::Tick => self.tick(state)?,
            Action::Heartbeat(at) => match &mut state.machines[at] {
                machine if !machine.is_up => return None,
                machine => match machine.last() {
                    (_, true) => machine.is_up = false,
                    (age, false) => *age = 0,
                },
            },
            Action::Crash(at) => self.stop_daemon(state, at)?,
            Action::Die(at) => {
                state.machines[at].ticket.take()?;
                state.machines[at].is_up = false;
            }
            Action::Recover(at) => take_over(&mut state.machines[at], false)?,
            Action::Fence(at) => take_over(&mut state.machines[at], true)?,
            Action::Mount(at) => {
                let machine = &mut state.machines[at];
                (!machine.is_up && machine.last().1).then_some(())?;
                machine.is_up = true;
                machine.mounts.push((0, false));
            }
            Action::Acquire(at) => self.acquire(state, at, Mode::Exclusive)?,
            Action::Join(at) => self.acquire(state, at, Mode::Joining)?,
            Action::Arrive(at) => Guarded::arrive(state, at)?,
            Action::Poll(at) => self.poll(state, at, false)?,
            Action::PollAndCrash(at) => {
                self.poll(state, at, true).filter(|()| !state.machines[at].is_up)?;
            }
            Action::Enforce(at) => self.enforce(state.machines[at].ticket.as_mut()?),
            Action::Exit(at) => {
                let ticket = state.machines[at].ticket.as_mut();
                ticket.filter(|it| it.workload == Workload::Running)?.workload = Workload::Ended;
            }
            Action::Release(at) => self.release(state, at)?,
        }
        Some(())
    }
}

impl State {
    fn running(&self) -> impl Iterator<Item = Ticket> {
        let tickets = self.machines.iter().filter_map(|machine| machine.ticket);
        tickets.filter(|ticket| ticket.workload == Workload::Running)
    }
}

impl Model for Guarded {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let machine = || Machine { is_up: true, mounts: vec![(0, false)], ticket: None };
        vec![State { machines: [machine(), machine()], ..State::default() }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        use Action::*;
        let faults = [Crash, Die, Fence, Join, PollAndCrash, Exit];
        let others = [Heartbeat, Recover, Mount, Acquire, Arrive, Poll, Enforce, Release];
        let faults = faults.into_iter().filter(|_| state.faults < self.faults);
        actions.push(Tick);
        actions.extend(faults.chain(others).flat_map(|action| [action(0), action(1)]));
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        self.apply(&mut state, action)?;
        state.faults += u8::from(self.is_fault(&action));
        state.highest = state.running().map(|it| it.token).fold(state.highest, u8::max);
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always(ONE_RUNS, |_, state: &State| {
            state.running().count() <= 1 && state.running().all(|it| it.token == state.highest)
        })]
    }
}

impl Goals for Guarded {
    fn is_fault(&self, action: &Action) -> bool {
        use Action::*;
        matches!(action, Crash(_) | Die(_) | Fence(_) | Join(_) | PollAndCrash(_) | Exit(_))
    }

    fn goals(&self) -> Vec<Goal<State>> {
        let runs = |state: &State| state.running().any(|ticket| !ticket.owes_freeze());
        vec![("the workload runs under a lease".into(), Box::new(runs))]
    }
}

/// The model with all rules, and without each.
pub fn cases() -> Vec<Case> {
    let case = |name, faults, without: Option<Rule>| Case {
        name,
        protocol: Protocol::Guarded(Guarded { faults, without }),
        expect: without.map_or(Expect::Holds, |_| Expect::Violates(ONE_RUNS)),
        is_slice: faults < 3,
    };
    vec![
        case("guard", 2, None),
        case("guard, three faults", 3, None),
        case("guard without a hold-off", 1, Some(Rule::HoldOff)),
        case("guard without a margin", 1, Some(Rule::Margin)),
        case("guard that does not freeze", 1, Some(Rule::Freeze)),
        case("guard that trusts any mount", 1, Some(Rule::Regain)),
        case("guard with an unsynced record", 1, Some(Rule::Sync)),
        case("guard that releases early", 1, Some(Rule::ReleaseLast)),
        case("guard whose migration does not join", 1, Some(Rule::Join)),
        case("guard that is not scheduled", 1, Some(Rule::Scheduled)),
    ]
}
