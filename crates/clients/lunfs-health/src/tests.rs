//! The diagnosis, as tables.

use Level::{Critical, Unknown, Warning};
use lunfs_api::record::Record as _;
use lunfs_sys::HostError;
use serde_json::{Value, from_value, json};

use super::*;
use crate::diagnose::diagnose;

/// Whether `lunfs schema status` lists the code of a problem.
pub fn is_in_schema(code: &str) -> bool {
    let quoted = format!("`{code}`");
    ProblemRow::keys().iter().any(|key| key.path == "code" && key.meaning.contains(&quoted))
}

/// The facts, with the replies as they are on the wire.
struct Replies {
    info: Value,
    counters: Value,
    watch: Value,
    hosts: Vec<Value>,
    exports: Vec<Value>,
    paths: Vec<LunPath>,
    no_queueing: Option<String>,
    failure: Option<HostError>,
    unchecked: Vec<String>,
}

/// A healthy mount on an array, with a second host and an export.
fn healthy() -> Replies {
    Replies {
        info: json!({
            "pid": 7, "pulse_ms": 1000, "claim_ms": 6000, "key": "a1", "stopped": null,
            "lease_expired": false, "program_replaced": false,
            "fullness": "enough", "blocks_total": 1000, "blocks_available": 20,
            "reservation": {
                "state": "write exclusive, all registrants", "devices_max": 2,
                "machines": [{ "key": "a1" }, { "key": "b2" }],
            },
        }),
        counters: json!({}),
        watch: json!({ "pool_full": false, "waits": [] }),
        hosts: vec![
            json!({ "slot": 0, "name": "a", "state": "live", "is_self": true }),
            json!({ "slot": 1, "name": "b", "state": "live", "claim_failure": "none" }),
        ],
        exports: vec![json!({ "path": "vm.raw", "socket": "/s", "waits_for_space": false })],
        paths: ["sdb", "sdc"]
            .map(|name| LunPath { device: name.into(), state: "running".into() })
            .into(),
        no_queueing: None,
        failure: None,
        unchecked: Vec::new(),
    }
}

fn changed(change: impl FnOnce(&mut Replies)) -> Observation {
    let mut replies = healthy();
    change(&mut replies);
    Observation::Answered(Box::new(Facts {
        source: "/dev/sdb".into(),
        counters: from_value(replies.counters).unwrap(),
        info: from_value(replies.info).unwrap(),
        watch: from_value(replies.watch).unwrap(),
        hosts: from_value(replies.hosts.into()).unwrap(),
        exports: from_value(replies.exports.into()).unwrap(),
        paths: replies.paths,
        no_queueing: replies.no_queueing,
        failure: replies.failure,
        unchecked: replies.unchecked,
        ..Facts::default()
    }))
}

fn info(pointer: &str, value: impl Into<Value>) -> Observation {
    changed(|facts| *facts.info.pointer_mut(pointer).unwrap() = value.into())
}

/// A healthy mount whose daemon is too old to send this key.
fn without(key: &str) -> Observation {
    changed(|facts| drop(facts.info.as_object_mut().unwrap().remove(key)))
}

fn other_host(state: &str, silence_ms: u64, failure: &str) -> Observation {
    changed(|facts| {
        let host = &mut facts.hosts[1];
        host["state"] = state.into();
        host["silence_ms"] = silence_ms.into();
        host["claim_failure"] = failure.into();
    })
}

fn job(kind: &str, state: &str, error: Value) -> Observation {
    let jobs = json!([{ "id": "j1", "kind": kind, "state": state, "error": error }]);
    changed(|facts| facts.watch["jobs"] = jobs)
}

#[test]
fn ordinary_states_are_no_problem() {
    for observation in [
        changed(|_| {}),
        changed(|facts| (facts.info["reservation"], facts.paths) = (Value::Null, Vec::new())),
        changed(|facts| facts.paths[0].state = "live".into()),
        changed(|facts| facts.hosts[0]["silence_ms"] = 99_000.into()),
        other_host("live", 3000, "none"),
        other_host("joining", 0, "none"),
        other_host("live", 0, "fence"),
        job("merge", "lost", Value::Null),
        job("create", "failed", "exists".into()),
    ] {
        let problems = diagnose("/m", &observation);
        assert!(problems.is_empty(), "{problems:?}");
    }
}

#[test]
fn each_fault_is_one_problem_that_the_schema_lists() {
    let failure = |error| changed(|facts| facts.failure = Some(error));
    let waiting = |path: Value| {
        changed(|facts| {
            facts.exports[0] = json!({ "path": path, "socket": "/s", "waits_for_space": true });
        })
    };
    let offline = |count| {
        changed(|facts| {
            facts.paths.iter_mut().take(count).for_each(|path| path.state = "offline".into());
        })
    };
    let delayed = |ms: u64| {
        changed(|facts| {
            (facts.hosts[1]["silence_ms"], facts.hosts[1]["timeout_ms"]) =
                (ms.into(), 75_000.into());
        })
    };
    let wait = json!([{ "what": "a lock", "seconds": 7 }]);
    let table = [
        (job("merge", "failed", "no_space".into()), Warning, "job_failed", "job info j1"),
        (job("create", "lost", Value::Null), Warning, "job_failed", "ended as lost"),
        (
            changed(|facts| facts.watch["separate_reservations"] = "two gateways".into()),
            Critical,
            "separate_reservations",
            "all machines but one",
        ),
        (
            changed(|facts| facts.watch["unsound_locking"] = "LIO".into()),
            Warning,
            "locking_unsound",
            "--locking intents",
        ),
        (
            changed(|facts| facts.no_queueing = Some("set it".into())),
            Warning,
            "no_queueing",
            "set it",
        ),
        (changed(|facts| facts.watch["pool_full"] = true.into()), Critical, "pool_full", "extend"),
        (changed(|facts| facts.watch["waits"] = wait), Warning, "waiting", "(7 s) for a lock"),
        (info("/lease_expired", true), Critical, "lease_expired", "all paths run"),
        (delayed(87_000), Warning, "host_silent", "only after 75 s"),
        (delayed(87_001), Critical, "takeover_overdue", "87 s"),
        (Observation::NotMounted, Critical, "not_mounted", "mount /m"),
        (Observation::Sealed, Critical, "not_mounted", "chattr -i /m"),
        (Observation::Dead(None, None), Critical, "dead_mount", "lunfs unmount /m"),
        (Observation::Dead(Some("why".into()), None), Critical, "dead_mount", "why; synced"),
        (Observation::Hung, Critical, "daemon_hung", "--force /m"),
        (Observation::Unreachable("denied".into()), Unknown, "unreachable", "denied"),
        (info("/stopped", "a flush failed"), Critical, "stopped", "a flush failed"),
        (info("/lease_expired", true), Critical, "lease_expired", "heartbeat"),
        (failure(HostError::timeout("")), Critical, "storage_stalled", "waits"),
        (failure(HostError::new("EIO")), Unknown, "query_failed", "EIO"),
        (info("/fullness", Value::Null), Unknown, "space_unknown", "try again"),
        (info("/fullness", "low"), Warning, "space_low", "2 %"),
        (info("/fullness", "critical"), Critical, "space_critical", "disk list /m"),
        (
            changed(|facts| facts.watch["space"] = json!({ "lags_behind": ["b"] })),
            Warning,
            "space_lagging",
            "changes: b",
        ),
        (waiting("vm.raw".into()), Critical, "exports_waiting", ": vm.raw"),
        (waiting(Value::Null), Critical, "exports_waiting", ": /s"),
        (info("/reservation/state", "none"), Critical, "reservation_lost", "fenced machines can"),
        (info("/key", "c3"), Critical, "reservation_lost", "refuses its writes"),
        (info("/reservation/state", "unknown: EIO"), Warning, "reservation_unknown", "EIO"),
        (
            changed(|facts| facts.watch["reservation_lost_ms"] = 120_000.into()),
            Warning,
            "reservation_renewed",
            "2 min ago",
        ),
        (
            changed(|facts| {
                (facts.hosts[1]["silence_ms"], facts.hosts[1]["late_writes_ms"]) =
                    (40_000.into(), 5001.into());
            }),
            Warning,
            "late_writes",
            "6 s more",
        ),
        (offline(1), Warning, "paths_lost", "1 of 2 paths to the LUN work: sdb is offline"),
        (offline(2), Critical, "paths_lost", "no path"),
        (changed(|facts| facts.paths.truncate(1)), Warning, "paths_lost", "1 removed"),
        (changed(|facts| facts.paths.clear()), Critical, "paths_lost", "2 removed"),
        (other_host("live", 3001, "none"), Warning, "host_silent", "b (slot 1)"),
        (other_host("joining", 18_000, "none"), Warning, "host_silent", "for 18 s"),
        (other_host("live", 18_001, "none"), Critical, "takeover_overdue", "fence_refused"),
        (other_host("dead", 0, "none"), Warning, "host_dead", "has died"),
        (other_host("dead", 60_000, "none"), Critical, "takeover_overdue", "60 s"),
        (other_host("claimed", 60_000, "none"), Warning, "takeover", "being taken over"),
        (other_host("dead", 0, "fence"), Critical, "takeover_failed", "fence_failed"),
        (other_host("claimed", 0, "io"), Critical, "takeover_failed", "multipath"),
        (other_host("dead", 0, "corrupt"), Critical, "takeover_failed", "lunfs check"),
        (other_host("corrupt", 0, "none"), Critical, "slot_damaged", "--repair"),
        (
            changed(|facts| facts.counters["claims_kept"] = 1.into()),
            Critical,
            "takeover_stuck",
            "unmount /m",
        ),
        (info("/program_replaced", true), Warning, "daemon_outdated", "older"),
        (without("program_replaced"), Warning, "daemon_outdated", "older"),
    ];
    for (observation, level, code, words) in table {
        let problems = diagnose("/m", &observation);
        let [problem] = &problems[..] else { panic!("{code}: {problems:?}") };
        assert_eq!((problem.level, problem.code), (level, code));
        assert!(format!("{} {}", problem.what, problem.advice).contains(words), "{problem:?}");
        assert!(is_in_schema(code), "{code}");
    }
}

#[test]
fn a_check_that_could_not_be_made_is_reported_and_hides_no_problem() {
    let codes = |change: fn(&mut Replies)| {
        let observation = changed(|facts| {
            facts.unchecked.push("too many clients".into());
            change(facts);
        });
        let problems = Report::new("/m".into(), observation).problems;
        problems.iter().map(|problem| problem.code).collect::<Vec<_>>()
    };
    assert_eq!(codes(|_| {}), ["query_failed"]);
    assert_eq!(
        codes(|facts| facts.exports[0]["state"] = "deleted".into()),
        ["export_deleted", "query_failed"]
    );
    assert_eq!(codes(|facts| facts.failure = Some(HostError::timeout(""))), ["storage_stalled"]);
}

#[test]
fn the_first_of_the_worst_problems_is_the_verdict() {
    let verdict_of = |all: Vec<Observation>| {
        let reports = ["/a", "/b", "/c"]
            .map(String::from)
            .into_iter()
            .zip(all)
            .map(|(point, seen)| Report::new(point, seen));
        let Verdict { level, summary } = Verdict::of(&reports.collect::<Vec<_>>());
        (level.exit_code(), summary)
    };
    let (well, low) = (|| changed(|_| {}), || info("/fullness", "low"));
    let denied = || Observation::Unreachable("denied".into());
    let both = changed(|facts| {
        facts.paths[0].state = "blocked".into();
        facts.info["fullness"] = "critical".into();
    });
    for (all, code, summary) in [
        (vec![], 3, "no lunfs volume is mounted"),
        (vec![well()], 0, "all is well with /a"),
        (vec![well(), well()], 0, "all is well with 2 mounts"),
        (vec![well(), denied()], 3, "/b: denied"),
        (vec![denied(), low(), low()], 1, "/b: 2 % of the space is available (and 2 more)"),
        (vec![low(), both], 2, "/b: 2 % of the space is available (and 2 more)"),
    ] {
        assert_eq!(verdict_of(all), (code, summary.into()));
    }
}
