//! What an agent does with the workloads on its machine. Times are in seconds.

use super::agent::{RUNNING, Rig, error};
use super::*;
use crate::ha::agent::{Found, Phase};

const UNGUARDED: Found = Found { is_guarded: false, ..RUNNING };
const STARTING: Found = Found { has_process: false, ..RUNNING };

fn running() -> Rig {
    let mut rig = Rig::new();
    rig.find("x", RUNNING);
    rig
}

fn command(rig: &mut Rig) -> &mut Rig {
    rig.edit("x").is_domain = false;
    rig
}

#[test]
fn a_workload_is_moved_towards_its_wanted_state() {
    let rows: &[Row<'_, Rig>] = &[
        (|_| (), ""),
        (|rig| _ = rig.want("x", Wanted::Stopped), "0 Shutdown:x"),
        (|rig| _ = rig.want("x", Wanted::Killed), "0 Kill:x"),
        (|rig| _ = rig.find("x", STARTING).want("x", Wanted::Killed), ""),
        (|rig| _ = rig.find("x", Found { is_abandoned: true, ..STARTING }), "11 Examine:x"),
        (|rig| _ = rig.find("x", UNGUARDED), "0 Adopt:x"),
        (|rig| _ = rig.find("x", UNGUARDED).lock("x", Some("b")).want("x", Wanted::Killed), ""),
        (|rig| _ = rig.enter(Phase::Shutdown), ""),
        (|rig| _ = command(rig), ""),
        (|rig| _ = command(rig).enter(Phase::Shutdown), "0 Shutdown:x"),
        (|rig| _ = command(rig).send("x", "b"), "0 Shutdown:x"),
        (|rig| _ = rig.send("x", "b"), "0 Migrate:x:b"),
        (|rig| _ = rig.send("x", "b").trouble("x", "a", Kind::Paused), "0 Migrate:x:b"),
        (|rig| _ = rig.send("x", "b").trouble("x", "a", Kind::Crashed), "0 edit:x"),
        (|rig| _ = rig.enter(Phase::Leaving).send("x", "b"), ""),
        (|rig| _ = rig.find("y", RUNNING).send("x", "b").send("y", "b"), "0 Migrate:x:b"),
        (
            |rig| _ = rig.find("w", RUNNING).want("w", Wanted::Killed).send("x", "b"),
            "0 Kill:w Migrate:x:b",
        ),
    ];
    check(&running(), |rig| rig.next(0), rows);
}

#[test]
fn a_migration_has_arrived_once_its_workload_runs_only_here() {
    let mut arriving = running();
    arriving.send("x", "a");
    let destination = |rig: &mut Rig| {
        rig.tick(0);
        joined(&rig.edit("x").move_to)
    };
    let rows: &[Row<'_, Rig>] = &[
        (|_| (), ""),
        (|rig| _ = rig.trouble("x", "a", Kind::Paused), ""),
        (|rig| _ = rig.trouble("x", "a", Kind::Starting), "a"),
        (|rig| rig.run("x", "a").run("x", "b").locks.clear(), "a"),
    ];
    check(&arriving, destination, rows);
}

#[test]
fn an_order_to_move_fails_only_with_its_migration() {
    let mut rig = running();
    rig.send("x", "b");
    assert_eq!(rig.tick(0), "Migrate:x:b");
    rig.trouble("x", "a", Kind::Crashed);
    assert_eq!(rig.tick(1), "");
    assert_eq!(rig.done("x", error()), "move_failed:x edit:x");
    let Workload { move_to, error, .. } = rig.edit("x");
    assert_eq!(
        (move_to.as_deref(), error.as_deref()),
        (None, Some("it could not move to host b: broken"))
    );
}

#[test]
fn failures_are_forgotten_after_a_minute_of_progress() {
    let mut failed = running();
    failed.edit("x").failed_on = vec!["b".into()];
    let rows: &[Row<'_, Rig>] = &[
        (|_| (), "61 edit:x"),
        (|rig| _ = rig.find("x", STARTING), ""),
        (|rig| _ = rig.trouble("x", "a", Kind::Starting), ""),
    ];
    check(&failed, |rig| rig.next(0), rows);
    failed.next(0);
    assert!(failed.edit("x").failed_on.is_empty());
}

#[test]
fn only_an_early_end_of_its_own_start_counts_as_a_failure() {
    let end = |rig: &mut Rig, second| {
        rig.observation.found.clear();
        rig.tick(second)
    };
    let mut own = Rig::new();
    own.start().done("x", Ok(()));
    own.find("x", RUNNING).lock("x", None);
    assert_eq!(end(&mut own.clone(), 60), "ended:x claim:x");
    let rows: &[Row<'_, Rig>] = &[
        (|_| (), "edit:x start_failed:x"),
        (|rig| _ = rig.lock("x", Some("b")), "ended:x"),
        (|rig| _ = rig.want("x", Wanted::Stopped), "stopped:x"),
        (
            |rig| {
                command(rig).send("x", "b");
                rig.tick(0);
                rig.done("x", Ok(()));
            },
            "stopped:x",
        ),
        (
            |rig| {
                rig.send("x", "b");
                rig.tick(0);
            },
            "",
        ),
    ];
    check(&own, |rig| end(rig, 59), rows);
    let mut inherited = running();
    inherited.tick(0);
    inherited.lock("x", None);
    assert_eq!(end(&mut inherited, 1), "ended:x claim:x");
}

#[test]
fn a_ticket_is_left_alone_during_its_start() {
    let mut rig = Rig::new();
    rig.start().find("x", STARTING).edit("x").failed_on = vec!["b".into()];
    rig.tick(1);
    rig.tick(30);
    rig.find("x", RUNNING).done("x", Ok(()));
    assert_eq!(rig.next(30), "91 edit:x");
}

#[test]
fn a_report_shows_tickets_without_a_process_and_domains_that_stay_unguarded() {
    let mut rig = running();
    rig.find("y", STARTING).find("z", UNGUARDED).tick(0);
    assert_eq!(joined(rig.published().starting), "y");
    for (second, unguarded) in [(10, ""), (11, "z")] {
        rig.tick(second);
        assert_eq!(joined(rig.published().unguarded), unguarded);
    }
}

/// The next three jobs of a workload that ignores them.
fn three_jobs(rig: &mut Rig) -> String {
    let mut jobs = Vec::new();
    for second in 0..200 {
        let actions = rig.tick(second);
        if !actions.is_empty() {
            assert_eq!(rig.tick(second), "", "a workload has one job");
            rig.done("x", Ok(()));
            jobs.push(format!("{second} {actions}"));
        }
    }
    joined(jobs.iter().take(3))
}

#[test]
fn a_shutdown_is_repeated_for_a_domain_and_followed_by_a_kill() {
    let mut stopping = running();
    stopping.want("x", Wanted::Stopped);
    let rows: &[Row<'_, Rig>] = &[
        (|rig| rig.edit("x").stop_ms = 5000, "0 Shutdown:x 5 Shutdown:x 10 Kill:x"),
        (|rig| _ = rig.want("x", Wanted::Killed), "0 Kill:x 5 Kill:x 10 Kill:x"),
        (|rig| _ = command(rig), "0 Shutdown:x 101 Kill:x 102 Kill:x"),
        (|rig| _ = command(rig).enter(Phase::Shutdown), "0 Shutdown:x 61 Kill:x 62 Kill:x"),
    ];
    check(&stopping, three_jobs, rows);
}

#[test]
fn a_revoked_stop_does_not_shorten_the_next() {
    let mut rig = running();
    rig.want("x", Wanted::Stopped);
    rig.tick(0);
    rig.done("x", Ok(()));
    rig.want("x", Wanted::Started);
    rig.tick(1);
    rig.want("x", Wanted::Stopped);
    assert_eq!(rig.tick(200), "Shutdown:x");
}

#[test]
fn a_trouble_is_noted_once_and_treated_where_that_helps() {
    let treatment = |rig: &mut Rig| format!("{}, {}", rig.tick(10), rig.next(11));
    fn without_room(rig: &mut Rig) -> &mut Rig {
        rig.silence("b").report("a").obstacles.insert("x".into(), cause(Kind::NoVolume));
        rig
    }
    let rows: &[Row<'_, Rig>] = &[
        (|rig| _ = rig.trouble("x", "a", Kind::Starting), ", "),
        (|rig| _ = rig.trouble("x", "a", Kind::Paused), "stalled:x, "),
        (|rig| _ = rig.trouble("x", "a", Kind::IoError), "stalled:x Resume:x, "),
        (|rig| _ = rig.trouble("x", "a", Kind::Crashed), "stalled:x, 12 Kill:x"),
        (|rig| _ = rig.trouble("x", "a", Kind::NoVolume), "stalled:x, 190 Kill:x"),
        (|rig| _ = without_room(rig).trouble("x", "a", Kind::Crashed), "stalled:x, "),
        (
            |rig| {
                rig.trouble("x", "a", Kind::NoVolume);
                rig.tick(0);
                rig.trouble("x", "a", Kind::Crashed);
            },
            "stalled:x, 12 Kill:x",
        ),
    ];
    check(&running(), treatment, rows);
}
