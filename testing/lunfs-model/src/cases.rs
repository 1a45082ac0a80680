//! The named configurations to explore, and their expected results.

use std::time::Instant;

use crate::anchors::{self, Anchoring};
use crate::explore::{Finding, Goals, Report, goals, safety};
use crate::file_move::{self, FileMove};
use crate::flush_log::{self, FlushLog};
use crate::guard::{self, Guarded};
use crate::hosts::Fence::{LivenessLock, Reservation};
use crate::hosts::{self, Granularity, Hosts};
use crate::identification::{self, Identification};
use crate::intents::{self, Exemptions, Positions, Sector, Succession};
use crate::lending::{self, Lending};
use crate::log_replay::{self, LogReplay};
use crate::pairing::{self, Pairs};
use crate::redo::{self, Redo};
use crate::rehoming::{self, Rehoming};
use crate::rejoin::{self, Rejoin};
use crate::relocation::{self, Relocation};
use crate::reservations::{self, Reservations};
use crate::residence::{self, Residences};
use crate::timing::{self, Timing};
use crate::tokens::{self, HandOver};
use crate::vm_record::{self, VmRecords};

/// The expected result of an exploration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expect {
    /// All properties hold.
    Holds,
    /// The named property is violated, because a rule is taken out or an assumption is broken.
    Violates(&'static str),
}

/// The model to explore.
#[derive(Clone, Debug)]
pub enum Protocol {
    /// Locks and takeovers, without clocks.
    Hosts(Hosts),
    /// Leases and silence.
    Timing(Timing),
    /// Keys and paths, without clocks.
    Reservations(Reservations),
    /// Changes of a sector under intent records.
    Sector(Sector),
    /// The choice of positions in the intent area.
    Positions(Positions),
    /// The records that a slot's own host ignores.
    Exemptions(Exemptions),
    /// A position that changes hands.
    Succession(Succession),
    /// Named locks and their guard.
    Guarded(Guarded),
    /// Paths that come to lead to another LUN.
    Identification(Identification),
    /// The move of the records of HA.
    Rehoming(Rehoming),
    /// The record of a VM, and the copies of its definition.
    VmRecords(VmRecords),
    /// The move of a plain file.
    FileMove(FileMove),
    /// The return of a fenced host.
    Rejoin(Rejoin),
    /// The move of a disk.
    Relocation(Relocation),
    /// A disk and its replicas.
    Pairs(Pairs),
    /// The site at which a VM lives.
    Residences(Residences),
    /// The hand-over between VMs without image locks.
    Tokens(HandOver),
    /// The exports of an anchored disk.
    Anchors(Anchoring),
    /// The replay of a redo log.
    Redo(Redo),
    /// The flush log of a disk.
    FlushLog(FlushLog),
    /// The replay of a flush log into its own blocks.
    LogReplay(LogReplay),
    /// First writes to lent blocks.
    Lending(Lending),
    /// Checks that single and merged steps reach the same states.
    Merging(Hosts),
}

/// One exploration.
#[derive(Clone, Debug)]
pub struct Case {
    /// Its name.
    pub name: &'static str,
    /// The model and its parameters.
    pub protocol: Protocol,
    /// The expected result.
    pub expect: Expect,
    /// Fast enough for every test run; the other cases take minutes.
    pub is_slice: bool,
}

impl Case {
    /// Checks safety and, if it holds, the goals.
    pub fn run(&self) -> (Report, Option<Report>) {
        match &self.protocol {
            Protocol::Hosts(model) => safety_and_goals(model),
            Protocol::Timing(model) => safety_and_goals(model),
            Protocol::Reservations(model) => safety_and_goals(model),
            Protocol::Sector(model) => safety_and_goals(model),
            Protocol::Positions(model) => safety_and_goals(model),
            Protocol::Exemptions(model) => safety_and_goals(model),
            Protocol::Succession(model) => safety_and_goals(model),
            Protocol::Guarded(model) => safety_and_goals(model),
            Protocol::Tokens(model) => safety_and_goals(model),
            Protocol::Anchors(model) => safety_and_goals(model),
            Protocol::Rejoin(model) => safety_and_goals(model),
            Protocol::Identification(model) => safety_and_goals(model),
            Protocol::Rehoming(model) => safety_and_goals(model),
            Protocol::VmRecords(model) => safety_and_goals(model),
            Protocol::FileMove(model) => safety_and_goals(model),
            Protocol::Relocation(model) => safety_and_goals(model),
            Protocol::Pairs(model) => safety_and_goals(model),
            Protocol::Residences(model) => safety_and_goals(model),
            Protocol::Redo(model) => safety_and_goals(model),
            Protocol::FlushLog(model) => safety_and_goals(model),
            Protocol::LogReplay(model) => safety_and_goals(model),
            Protocol::Lending(model) => safety_and_goals(model),
            Protocol::Merging(model) => (merging(model), None),
        }
    }

    /// Describes how the result differs from the expected one, if it does.
    pub fn mismatch(&self, safety: &Report, goals: Option<&Report>) -> Option<String> {
        let found = safety.finding.as_ref().or(goals.and_then(|goals| goals.finding.as_ref()));
        match (self.expect, found) {
            (Expect::Holds, None) => match goals {
                Some(goals) if goals.states != safety.states => {
                    Some(format!("two explorations count {} and {}", safety.states, goals.states))
                }
                Some(_) | None => None,
            },
            (Expect::Violates(what), Some(found)) if found.what == what => None,
            (Expect::Violates(what), None) => Some(format!("no violation found: {what}")),
            (_, Some(found)) => Some(format!("{}\n    {}", found.what, found.path.join("\n    "))),
        }
    }
}

fn merging(model: &Hosts) -> Report {
    let began = Instant::now();
    let found = hosts::compare(model);
    let is_same = found.missed == 0 && found.invented == 0;
    let finding = (!is_same).then(|| Finding {
        what: "single and merged steps reach different states".into(),
        path: vec![format!("{found:?}")],
    });
    Report { states: found.single, depth: 0, took: began.elapsed(), finding }
}

fn safety_and_goals<M>(model: &M) -> (Report, Option<Report>)
where
    M: Goals + Clone + Send + Sync + 'static,
    M::State: Clone + std::fmt::Debug + std::hash::Hash + PartialEq + Send + Sync,
    M::Action: Clone + std::fmt::Debug + PartialEq + Send + Sync,
{
    let first = safety(model.clone());
    let second = first.finding.is_none().then(|| goals(model));
    (first, second)
}

/// A scaled-down version of the shipped timing, with a lease of two heartbeat intervals.
fn timing(fence: timing::Fence, wait: u8, pause: Option<u8>, late: Option<u8>) -> Protocol {
    Protocol::Timing(Timing {
        lease: 2,
        wait,
        fence,
        pause,
        late,
        heartbeats: 2,
        rolls_back: false,
        slow_reads: true,
    })
}

fn hosts(count: u8, locks: u8, faults: u8, fence: hosts::Fence) -> Hosts {
    Hosts {
        completion_faults: false,
        blocks_fail: false,
        leaves: false,
        heartbeats: false,
        ..Hosts::new(count, locks, faults, fence)
    }
}

const LATE: &str = "no write lands after the takeover";

/// All explorations.
pub fn cases() -> Vec<Case> {
    let mut cases = host_cases();
    cases.extend(timing_cases());
    cases.extend(reservations::cases::cases());
    cases.extend(intents::cases());
    cases.extend(identification::cases());
    cases.extend(guard::cases());
    cases.extend(rehoming::cases());
    cases.extend(vm_record::cases());
    cases.extend(file_move::cases());
    cases.extend(relocation::cases());
    cases.extend(pairing::cases());
    cases.extend(residence::cases());
    cases.extend(tokens::cases());
    cases.extend(anchors::cases());
    cases.extend(redo::cases());
    cases.extend(flush_log::cases());
    cases.extend(log_replay::cases());
    cases.extend(lending::cases());
    cases.extend(rejoin::cases());
    cases
}

fn host_cases() -> Vec<Case> {
    let mut cases = single_step_cases();
    cases.extend(merged_step_cases());
    cases.extend(merging_cases());
    cases
}

fn single_step_cases() -> Vec<Case> {
    let case = |name, is_slice, model| Case {
        name,
        protocol: Protocol::Hosts(model),
        expect: Expect::Holds,
        is_slice,
    };
    let two = |faults| hosts(2, 1, faults, LivenessLock);
    vec![
        case("locks", true, two(0)),
        case("deaths", true, two(1)),
        case("completions", true, Hosts { completion_faults: true, blocks_fail: true, ..two(1) }),
        case("parents", true, Hosts { parents: true, ..two(1) }),
        case(
            "power",
            true,
            Hosts { power: true, leaves: true, slots: 3, ..hosts(1, 1, 2, LivenessLock) },
        ),
        case("leaves", true, Hosts { leaves: true, ..two(1) }),
        case("heartbeats", false, Hosts { heartbeats: true, ..two(1) }),
        case(
            "completions while leaving",
            false,
            Hosts { completion_faults: true, leaves: true, ..two(1) },
        ),
    ]
}

/// Cases too large for single steps. If all hosts may die, a spare slot lets a new host join.
fn merged_step_cases() -> Vec<Case> {
    let case = |name, is_slice, model| Case {
        name,
        protocol: Protocol::Hosts(Hosts { granularity: Granularity::Merged, ..model }),
        expect: Expect::Holds,
        is_slice,
    };
    let three =
        |faults| Hosts { slots: 4, late_transfers: false, ..hosts(3, 1, faults, LivenessLock) };
    vec![
        case("two locks", true, hosts(2, 2, 1, LivenessLock)),
        case("three hosts", true, hosts(3, 1, 1, LivenessLock)),
        case("three hosts with a reservation", true, hosts(3, 1, 1, Reservation)),
        case("two of three hosts die", false, hosts(3, 1, 2, LivenessLock)),
        case("all hosts die", false, three(3)),
        case(
            "all hosts die, with a reservation",
            false,
            Hosts { slots: 4, late_transfers: false, ..hosts(3, 1, 3, Reservation) },
        ),
        case("kept claims", false, Hosts { blocks_fail: true, ..three(3) }),
        case(
            "three hosts with parents",
            false,
            Hosts { parents: true, ..hosts(3, 1, 1, LivenessLock) },
        ),
        case(
            "three hosts that leave",
            false,
            Hosts { leaves: true, ..hosts(3, 1, 1, LivenessLock) },
        ),
        case(
            "three hosts with heartbeats",
            false,
            Hosts { heartbeats: true, ..hosts(3, 1, 1, LivenessLock) },
        ),
        case(
            "completions of two hosts",
            false,
            Hosts {
                completion_faults: true,
                slots: 3,
                late_transfers: false,
                ..hosts(2, 1, 2, LivenessLock)
            },
        ),
        case(
            "two locks, both hosts die",
            false,
            Hosts { slots: 3, late_transfers: false, ..hosts(2, 2, 2, LivenessLock) },
        ),
    ]
}

/// Small volumes at both granularities.
fn merging_cases() -> Vec<Case> {
    let case = |name, model| Case {
        name,
        protocol: Protocol::Merging(model),
        expect: Expect::Holds,
        is_slice: false,
    };
    let two = |faults| hosts(2, 1, faults, LivenessLock);
    vec![
        Case { is_slice: true, ..case("merging: deaths", two(1)) },
        case("merging: parents", Hosts { parents: true, ..two(1) }),
        case("merging: leaves", Hosts { leaves: true, ..two(1) }),
        case("merging: heartbeats", Hosts { heartbeats: true, ..two(1) }),
        case(
            "merging: completions",
            Hosts { completion_faults: true, blocks_fail: true, ..two(1) },
        ),
        case("merging: reservation", hosts(2, 1, 1, Reservation)),
        case("merging: blocks that fail", Hosts { blocks_fail: true, ..two(2) }),
        case("merging: two locks", hosts(2, 2, 1, LivenessLock)),
    ]
}

fn timing_cases() -> Vec<Case> {
    use timing::Fence::{self, Time, Watchdog};
    let case = |name, protocol, expect| Case { name, protocol, expect, is_slice: true };
    let holds = |name, protocol| case(name, protocol, Expect::Holds);
    let late = |name, protocol| case(name, protocol, Expect::Violates(LATE));
    let past = Timing {
        rolls_back: true,
        slow_reads: false,
        ..match timing(Fence::LivenessLock, 3, None, None) {
            Protocol::Timing(timing) => timing,
            _ => {
                unreachable!("it is timing")
            }
        }
    };
    vec![
        holds("liveness lock", timing(Fence::LivenessLock, 3, None, None)),
        holds("liveness lock, the device goes back in time", Protocol::Timing(past)),
        holds("reservation by time", timing(Fence::Reservation, 3, None, None)),
        holds("watchdog with late", timing(Watchdog(1), 4, None, Some(1))),
        late("watchdog without late", timing(Watchdog(1), 3, None, Some(1))),
        holds("time alone", timing(Time, 4, Some(1), Some(1))),
        late("time alone, one tick too soon", timing(Time, 3, Some(1), Some(1))),
        late("time alone, any pause", timing(Time, 6, None, Some(1))),
    ]
}
