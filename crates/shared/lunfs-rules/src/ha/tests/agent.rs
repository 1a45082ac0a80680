//! Claims, starts and their failures. Times are in seconds.

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use super::*;
use crate::Instant;
use crate::ha::agent::{Action, Agent, Edit, Event, Failure, Found, Job, Observation, Phase};

pub const RUNNING: Found = Found { is_guarded: true, has_process: true, is_abandoned: false };

/// The agent of host "a", and what it observes.
#[derive(Clone)]
pub struct Rig {
    agent: Agent,
    pub observation: Observation,
}

impl Deref for Rig {
    type Target = View;
    fn deref(&self) -> &View {
        &self.observation.view
    }
}

impl DerefMut for Rig {
    fn deref_mut(&mut self) -> &mut View {
        &mut self.observation.view
    }
}

fn describe(action: &Action) -> String {
    match action {
        Action::Claim(name) => format!("claim:{name}"),
        Action::Release(name) => format!("release:{name}"),
        Action::Run(name, Job::Migrate(to)) => format!("Migrate:{name}:{to}"),
        Action::Run(name, job) => format!("{job:?}:{name}"),
        Action::Edit(name, _) => format!("edit:{name}"),
        Action::Warn(name, _) => format!("warn:{name}"),
        Action::Note { name, state, .. } => format!("{state}:{name}"),
    }
}

impl Rig {
    /// The workload "x" is down, and its lock is free.
    pub fn new() -> Rig {
        let mut view = two_hosts();
        view.lock("x", None);
        let observation =
            Observation { host: "a".into(), mount: mount("a"), view, ..Observation::default() };
        Rig { agent: Agent::default(), observation }
    }

    /// Steps the agent, and stores its edits.
    fn step(&mut self, event: Event) -> String {
        let actions = self.agent.step(&self.observation, event);
        for action in &actions {
            if let Action::Edit(name, edit) = action {
                edit.apply(self.edit(name));
            }
        }
        joined(actions.iter().map(describe))
    }

    pub fn tick(&mut self, second: u64) -> String {
        self.observation.now = Instant(0) + Duration::from_secs(second);
        self.step(Event::Tick)
    }

    /// The first actions from this second on, and when they come.
    pub fn next(&mut self, from: u64) -> String {
        let mut ticks = (from..from + 200).map(|second| (second, self.tick(second)));
        let first = ticks.find(|(_, actions)| !actions.is_empty());
        first.map(|(second, actions)| format!("{second} {actions}")).unwrap_or_default()
    }

    pub fn done(&mut self, name: &str, result: Result<(), Failure>) -> String {
        self.step(Event::Done(name.into(), result))
    }

    pub fn grant(&mut self, name: &str) -> &mut Rig {
        self.edit(name);
        self.step(Event::Claimed(name.into(), Ok(true)));
        self
    }

    /// Begins the start of "x" at second 0.
    pub fn start(&mut self) -> &mut Rig {
        assert_eq!(self.grant("x").tick(0), "Start:x");
        self
    }

    /// Lets the agent find a workload here. Its lock is held, unless it is unguarded.
    pub fn find(&mut self, name: &str, found: Found) -> &mut Rig {
        self.lock(name, found.is_guarded.then_some("a"));
        self.observation.found.insert(name.into(), found);
        self
    }

    pub fn enter(&mut self, phase: Phase) -> &mut Rig {
        self.observation.phase = phase;
        self
    }

    pub fn change(&mut self, name: &str) -> &mut Rig {
        self.observation.changed.insert(name.into());
        self
    }

    pub fn published(&self) -> Report {
        let mut report = Report::default();
        self.agent.describe(self.observation.now, &mut report);
        report
    }
}

pub fn error() -> Result<(), Failure> {
    Err(Failure::Error("broken".into()))
}

#[test]
fn a_free_lock_is_claimed_after_better_candidates_pauses_and_setbacks() {
    fn set_back(rig: &mut Rig, kind: Kind) {
        assert_eq!(rig.step(Event::Claimed("x".into(), Err(cause(kind)))), "warn:x");
        assert_eq!(rig.published().obstacles["x"].kind, kind);
    }
    fn listed_by_b(rig: &mut Rig) -> &mut Report {
        rig.report("b").running.insert("x".into());
        rig.report("b")
    }
    let rows: &[Row<'_, Rig>] = &[
        (|_| (), "0 claim:x"),
        (|rig| rig.report("a").free = 50, "2 claim:x"),
        (|rig| rig.report("a").free = 0, ""),
        (|rig| rig.edit("x").failed_on = vec!["b".into()], "5 claim:x"),
        (|rig| rig.edit("x").failed_on = vec!["b".into(); 3], "30 claim:x"),
        (|rig| _ = listed_by_b(rig), "3 claim:x"),
        (|rig| listed_by_b(rig).has_left = true, "0 claim:x"),
        (|rig| set_back(rig, Kind::NoVolume), "5 claim:x"),
        (|rig| set_back(rig, Kind::NoLock), "10 claim:x"),
        (|rig| _ = rig.step(Event::Claimed("x".into(), Ok(false))), "0 claim:x"),
        (|rig| rig.locks.clear(), ""),
        (|rig| rig.locks = [("x".into(), Lock::default())].into(), ""),
        (|rig| _ = rig.start(), ""),
        (|rig| _ = rig.find("x", RUNNING).lock("x", None), ""),
        (|rig| _ = rig.enter(Phase::Shutdown), ""),
        (|rig| _ = rig.find("w", RUNNING).send("w", "a").silence("b"), "0 edit:w claim:x"),
    ];
    check(&Rig::new(), |rig| rig.next(0), rows);
}

#[test]
fn a_granted_lock_leads_to_a_start_unless_a_rule_or_the_phase_is_against_it() {
    let mut granted = Rig::new();
    granted.grant("x");
    let rows: &[Row<'_, Rig>] = &[
        (|_| (), "Start:x"),
        (|rig| _ = rig.find("x", Found { is_guarded: false, ..RUNNING }), "Start:x"),
        (|rig| _ = rig.run("y", "a").keep_apart(["x", "y"]).lock("x", Some("a")), "release:x"),
        (|rig| _ = rig.run("y", "a").keep_apart(["x", "y"]).send("x", "a"), "Start:x"),
        (|rig| _ = rig.grant("y").keep_apart(["x", "y"]).lock("y", Some("a")), "Start:x release:y"),
        (|rig| rig.table.workloads.clear(), "release:x"),
        (|rig| _ = rig.enter(Phase::Shutdown), "release:x"),
        (|rig| _ = rig.copy(), "release:x"),
    ];
    check(&granted, |rig| rig.tick(0), rows);
}

#[test]
fn a_lock_that_is_given_back_is_no_end_of_a_workload() {
    let mut rig = Rig::new();
    rig.grant("x").find("x", Found { has_process: false, ..RUNNING });
    rig.run("y", "a").keep_apart(["x", "y"]);
    assert_eq!(rig.tick(0), "release:x");
    rig.observation.found.clear();
    assert_eq!(rig.tick(1), "");
}

#[test]
fn four_domains_start_at_once() {
    let mut rig = Rig::new();
    rig.find("old", RUNNING).want("old", Wanted::Stopped).silence("b");
    for name in ["t", "u", "v", "w", "x"] {
        rig.grant(name).edit(name).memory = 0;
    }
    assert_eq!(rig.change("x").tick(0), "Shutdown:old Start:t Start:u Start:v Start:w");
    assert_eq!(joined(rig.published().starting), "t u v w x");
    assert_eq!(joined(rig.published().running), "old t u v w x");
    rig.done("t", Ok(()));
    assert_eq!(rig.find("t", RUNNING).tick(1), "Start:x");
}

#[test]
fn only_an_error_or_a_refusal_of_a_start_uses_attempts() {
    for (result, actions, failures, why) in [
        (Ok(()), "started:x", 0, None),
        (Err(Failure::Unwanted), "", 0, None),
        (Err(Failure::NotReady(cause(Kind::NoFile))), "warn:x", 0, None),
        (error(), "edit:x start_failed:x", 1, Some("on host a, broken")),
        (Err(Failure::Refused("outdated".into())), "edit:x failed:x", 4, Some("outdated")),
    ] {
        let mut rig = Rig::new();
        assert_eq!(rig.start().done("x", result.clone()), actions);
        rig.observation.now = Instant::FAR;
        let Report { running, starting, unguarded, .. } = rig.published();
        assert_eq!(running.contains("x"), result.is_ok());
        assert!(starting.is_empty() && unguarded.is_empty());
        let workload = rig.edit("x");
        assert_eq!((workload.failed_on.len(), workload.error.as_deref()), (failures, why));
    }
}

#[test]
fn a_failed_start_forgets_the_ticket_that_was_found_before_it() {
    let mut rig = Rig::new();
    rig.find("x", RUNNING).tick(0);
    rig.start().done("x", error());
    assert!(rig.published().running.is_empty());
}

#[test]
fn a_start_ends_an_order_to_move_but_an_arrival_only_its_own() {
    let mut rig = Rig::new();
    rig.start().send("x", "b");
    Edit::Arrived("a".into()).apply(rig.edit("x"));
    assert_eq!(rig.done("x", Ok(())), "started:x edit:x");
    assert_eq!(rig.edit("x").move_to, None);
}

#[test]
fn a_changed_definition_is_reconciled_unless_it_runs_elsewhere_or_is_about_to_start() {
    let mut changed = Rig::new();
    changed.change("x");
    let rows: &[Row<'_, Rig>] = &[
        (|rig| _ = rig.want("x", Wanted::Stopped), "Reconcile:x"),
        (|rig| _ = rig.find("x", RUNNING), "Reconcile:x"),
        (|rig| _ = rig.find("x", Found { has_process: false, ..RUNNING }), ""),
        (|rig| _ = rig.find("x", Found { is_guarded: false, ..RUNNING }).lock("x", Some("b")), ""),
        (|rig| _ = rig.lock("x", Some("b")), ""),
        (|rig| rig.locks.clear(), ""),
        (|_| (), "claim:x"),
        (
            |rig| _ = rig.grant("x").change("s").change("t").change("u").change("v").change("w"),
            "Start:x Reconcile:s Reconcile:t Reconcile:u Reconcile:v",
        ),
    ];
    check(&changed, |rig| rig.tick(0), rows);
}

#[test]
fn a_rejected_definition_is_reported_and_tried_again_after_a_pause() {
    let mut rig = Rig::new();
    rig.start().done("x", Ok(()));
    assert_eq!(rig.find("x", RUNNING).change("x").next(0), "0 Reconcile:x");
    assert_eq!(rig.done("x", error()), "warn:x");
    assert_eq!(rig.published().rejected["x"], "broken");
    assert_eq!(rig.next(0), "5 Reconcile:x");
    assert_eq!(rig.done("x", Ok(())), "");
    assert_eq!(rig.next(5), "5 Reconcile:x", "no pause follows a success");
    rig.done("x", Ok(()));
    rig.want("x", Wanted::Stopped);
    assert_eq!(rig.next(5), "5 Shutdown:x");
    rig.done("x", error());
    assert!(rig.published().rejected.is_empty());
}

#[test]
fn an_agent_tells_which_locks_it_needs_whether_a_start_is_near_and_whether_it_may_end() {
    let state = |Rig { agent, observation }: &mut Rig| {
        let locks = joined(agent.locks_needed(&observation.view, &observation.found));
        format!("[{locks}] eager:{} may_end:{}", agent.is_eager(), agent.may_end(observation))
    };
    fn run_here(rig: &mut Rig, is_domain: bool) -> &mut Rig {
        rig.find("x", RUNNING).edit("x").is_domain = is_domain;
        rig.tick(0);
        rig
    }
    fn wait_for_lock(rig: &mut Rig) -> &mut Rig {
        rig.locks.clear();
        rig.tick(0);
        rig
    }
    let rows: &[Row<'_, Rig>] = &[
        (|rig| _ = wait_for_lock(rig), "[x] eager:true may_end:true"),
        (
            |rig| _ = wait_for_lock(rig).enter(Phase::Shutdown).tick(1),
            "[] eager:false may_end:true",
        ),
        (
            |rig| _ = rig.grant("x").keep_apart(["x", "y"]).keep_apart(["v", "w"]),
            "[x y] eager:true may_end:false",
        ),
        (|rig| _ = rig.start(), "[] eager:false may_end:false"),
        (|rig| _ = rig.find("x", Found::default()), "[x] eager:false may_end:true"),
        (|rig| run_here(rig, true).observation.found.clear(), "[x] eager:false may_end:true"),
        (|rig| _ = run_here(rig, false), "[] eager:false may_end:true"),
        (|rig| _ = run_here(rig, true).enter(Phase::Shutdown), "[] eager:false may_end:true"),
        (|rig| _ = run_here(rig, false).enter(Phase::Shutdown), "[] eager:false may_end:false"),
    ];
    check(&Rig::new(), state, rows);
}

#[test]
fn an_agent_forgets_its_workloads_on_a_copy() {
    let mut rig = Rig::new();
    rig.find("x", RUNNING).tick(0);
    rig.copy().want("x", Wanted::Killed);
    assert_eq!(rig.tick(1), "");
    assert!(rig.published().running.is_empty());
}
