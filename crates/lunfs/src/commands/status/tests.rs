//! The diagnosis as tables: each code of a problem, in each place that shows it.

use std::collections::BTreeSet;
use std::time::Duration;

use lunfs_api::backup::{Code, Finding};
use lunfs_api::record::Record as _;
use lunfs_api::watchlist::{Expectation, Routine};
use lunfs_health::Level::{Critical, Unknown, Warning};
use lunfs_health::{
    Diagnosis, Disagreements, Facts, Level, Local, LunPath, Machine, Observation, ProblemRow,
};
use lunfs_paths::pool::Backlog;
use lunfs_paths::pool::watched::Watched;
use lunfs_rules::census::{KnownVm, Survey};
use lunfs_rules::vm_record::VmRecord;
use lunfs_sys::HostError;
use serde_json::{Value, from_value, json};

use crate::commands::hooks::problems::{Reported, changes};
use crate::commands::{metrics, ui};

const NOW_MS: u64 = 1_000_000;

/// A machine, with the level and the code of its only problem, and words of its message.
type Fault<T> = (T, Level, &'static str, &'static str);

/// The codes that `lunfs schema status` lists, and those of `ha status`.
fn all_codes() -> BTreeSet<String> {
    let key = ProblemRow::keys().into_iter().find(|key| key.path == "code").unwrap();
    let quoted = key.meaning.split('`').skip(1).step_by(2).filter(|word| !word.contains(' '));
    quoted.chain(lunfs_rules::ha::health::CODES).map(Into::into).collect()
}

fn machine(observation: Observation) -> Machine {
    Machine { mounts: vec![("/m".into(), observation)], now_ms: NOW_MS, ..Machine::default() }
}

fn codes(observation: Observation) -> Vec<&'static str> {
    Diagnosis::of(machine(observation)).problems().map(|(_, problem)| problem.code).collect()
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

fn with_facts(change: impl FnOnce(&mut Facts)) -> Observation {
    let Observation::Answered(mut facts) = changed(|_| {}) else { unreachable!() };
    change(&mut facts);
    Observation::Answered(facts)
}

fn watched(key: &str, value: Value) -> Observation {
    changed(|facts| facts.watch[key] = value)
}

fn listed(list: Value) -> Observation {
    with_facts(|facts| facts.watchlist = from_value(list).unwrap())
}

fn export(state: &str) -> Observation {
    changed(|facts| facts.exports[0]["state"] = state.into())
}

fn in_pool(member: Watched) -> Observation {
    with_facts(|facts| facts.pool = vec![Watched { pool: "p".into(), ..member }])
}

fn member(point: &str) -> Watched {
    Watched { point: point.into(), is_mounted: true, ..Watched::default() }
}

fn info(pointer: &str, value: impl Into<Value>) -> Observation {
    changed(|facts| *facts.info.pointer_mut(pointer).unwrap() = value.into())
}

fn other_host(state: &str, silence_ms: u64, failure: &str) -> Observation {
    changed(|facts| {
        let host = &mut facts.hosts[1];
        host["state"] = state.into();
        host["silence_ms"] = silence_ms.into();
        host["claim_failure"] = failure.into();
    })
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
        export("ok"),
        in_pool(member("/other")),
        listed(json!({ "disks": [{ "path": "d" }], "expected": [{ "age_max_ms": NOW_MS }] })),
    ] {
        assert_eq!(codes(observation), [""; 0]);
    }
}

fn faults_of_storage_and_hosts() -> Vec<Fault<Observation>> {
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
    vec![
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
        (other_host("claimed", 66_001, "none"), Critical, "takeover_stuck", "claim_kept"),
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
    ]
}

fn faults_of_exports() -> Vec<Fault<Observation>> {
    let lists = |missing: &[&str], differing: &[&str]| {
        let [missing, differing] =
            [missing, differing].map(|all| all.iter().map(|line| (*line).into()).collect());
        with_facts(|facts| facts.lists = Disagreements { missing, differing })
    };
    let lacks_huge_pages = |facts: &mut Facts| {
        facts.lacks_shared_huge_pages = true;
        facts.exports[0].needs_huge_pages = true;
    };
    vec![
        (export("moved"), Warning, "export_moved", "rename it back"),
        (export("replaced"), Critical, "export_replaced", "had this name"),
        (export("deleted"), Critical, "export_deleted", "a deleted file"),
        (export("snapshot_deleted"), Warning, "export_deleted", "snapshot"),
        (export("awaits_reader"), Critical, "export_locked", "stop that reader"),
        (export("guest_waits"), Critical, "guest_waits", "requests wait"),
        (export("guest_refused"), Critical, "guest_refused", "stop that VM"),
        (export("socket_lost"), Critical, "export_socket_lost", "export all"),
        (export("write_protected"), Warning, "export_write_protected", "remount"),
        (export("no_keeper"), Warning, "export_no_keeper", "keeper"),
        (export("client_gone"), Warning, "export_client_gone", "--loop"),
        (export("unknown"), Unknown, "export_unchecked", "try again"),
        (export("of_a_later_version"), Unknown, "export_unchecked", "try again"),
        (lists(&["a:1"], &[]), Warning, "export_missing", "a:1"),
        (lists(&[], &["a:2"]), Warning, "export_differs", "a:2"),
        (with_facts(|facts| facts.unserved = vec!["/f".into()]), Critical, "export_unserved", "/f"),
        (with_facts(lacks_huge_pages), Warning, "small_pages", "huge-pages.conf"),
    ]
}

fn faults_of_data() -> Vec<Fault<Observation>> {
    let source = |source: Value| watched("sources", json!([source]));
    let expected = |kind: &str, error: Option<&str>| {
        let entry = json!({ "kind": kind, "name": "a b", "last_good_ms": 1000, "error": error });
        listed(json!({ "expected": [entry] }))
    };
    let failed =
        |kind: &str| listed(json!({ "failed": [{ "id": "j2", "kind": kind, "host": "b" }] }));
    let blocked = Backlog { blocked: 2, ..Backlog::default() };
    vec![
        (watched("damage", json!([{ "owner": "file", "path": "d" }])), Critical, "damaged", "/m/d"),
        (watched("scrub", json!({ "damaged_ranges": 1 })), Critical, "scrub_data", "1 in all"),
        (watched("scrub", json!({ "metadata_errors": 2 })), Critical, "scrub_metadata", "2 in all"),
        (watched("repaired_ms", json!(0)), Warning, "repaired", "lost+found"),
        (source(json!({ "waited_ms": 10_000 })), Critical, "source_unreachable", "10 s"),
        (source(json!({ "left": 1, "fault": "gone" })), Warning, "fill_stalled", "gone"),
        (source(json!({ "is_paused": true })), Warning, "fill_paused", "disk fill"),
        (failed("fill"), Warning, "fill_stalled", "on host b"),
        (failed("import"), Warning, "job_failed", "job dismiss j2"),
        (expected("backup", Some("no room")), Warning, "backup_failed", "no room"),
        (expected("backup", None), Warning, "backup_overdue", "expect remove backup 'a b'"),
        (expected("replication", Some("no route")), Warning, "replication_failed", "no route"),
        (expected("replication", None), Warning, "replication_overdue", "lunfs-replicate"),
        (expected("replica", Some("truncated")), Warning, "replica_failed", "truncated"),
        (expected("replica", None), Warning, "replica_overdue", "16m"),
        (expected("scrub", Some("killed")), Warning, "scrub_failed", "killed"),
        (expected("scrub", None), Warning, "scrub_overdue", "expect remove scrub /m"),
        (
            listed(json!({ "disks": [{ "path": "d", "long_chain": 512 }] })),
            Warning,
            "chain_long",
            "prune /m/d",
        ),
        (listed(json!({ "disks": [{ "is_short": true }] })), Warning, "disk_short", "only root"),
        (listed(json!({ "invalid": 1 })), Unknown, "query_failed", "watchlist"),
        (in_pool(Watched { is_mounted: false, ..member("/b") }), Critical, "member_missing", "/b"),
        (in_pool(Watched { is_split: true, ..member("/m") }), Critical, "members_split", "--force"),
        (in_pool(Watched { duplicates: 1, ..member("/m") }), Critical, "names_duplicate", "work"),
        (in_pool(Watched { backlog: blocked, ..member("/m") }), Warning, "moves_blocked", ": 2"),
        (
            watched("holds", json!([{ "name": "l", "is_frozen": true }])),
            Critical,
            "lock_frozen",
            "l ",
        ),
        (watched("failing_hooks", json!(["mail"])), Warning, "hook_failing", "mail"),
        (with_facts(|facts| facts.rejoined = Some(Duration::ZERO)), Warning, "rejoined", "0 min"),
    ]
}

fn faults_of_ha() -> impl Iterator<Item = Fault<Observation>> {
    lunfs_rules::ha::health::CODES.into_iter().chain(["ha_unreadable"]).map(|code| {
        let problem =
            json!({ "code": code, "is_critical": true, "what": "down", "advice": "wait" });
        let agent = json!({ "is_running": true, "summary": { "problems": [problem] } });
        (watched("ha", agent), Critical, code, "down wait")
    })
}

fn faults_of_the_machine() -> Vec<Fault<Machine>> {
    let with = |local| Machine { local, ..machine(changed(|_| {})) };
    let beside = |other| Machine {
        other_members: vec![("/b".into(), other)],
        ..machine(in_pool(member("/b")))
    };
    let findings = Code::NAMES.iter().map(|code| {
        let (what, advice) = ("lost".into(), "look".into());
        let finding =
            Finding { code: (*code).into(), what, advice, due_ms: u64::MAX, ..Finding::default() };
        let level = if finding.is_critical() { Critical } else { Warning };
        let mut backup =
            Expectation { last_good_ms: 1, age_max_ms: u64::MAX, ..Expectation::default() };
        backup.subject.kind = Routine::Backup;
        let local = Local { findings: vec![finding], expected: vec![backup], ..Local::default() };
        (with(local), level, *code, "lost look")
    });
    let vm = KnownVm { missing_storages: ["ds1".into()].into(), ..KnownVm::default() };
    let vms = Survey { own: vec![vm], ..Survey::default() };
    let stopped = VmRecord::default();
    let mut left = VmRecord::default();
    left.vm.is_running = true;
    left.residence.leave("dr1:/m", 1);
    let recorded = |record| {
        let waiting = [(String::new(), "dr1:/m".into())].into();
        let vms = Survey { records: vec![("/m".into(), record)], waiting, ..Survey::default() };
        with(Local { vms, ..Local::default() })
    };
    let others = [
        (recorded(stopped), Warning, "vm_waits", "dr1:/m"),
        (recorded(left), Critical, "vm_runs_twice", "dr1:/m"),
        (with(Local { vms, ..Local::default() }), Critical, "storage_missing", "storage ds1"),
        (Machine::default(), Unknown, "no_mounts", "no lunfs volume"),
        (
            with(Local { unreadable: vec!["denied".into()], ..Local::default() }),
            Unknown,
            "state_unreadable",
            "chmod",
        ),
        (with(Local { run_free: Some(0), ..Local::default() }), Warning, "run_full", "/run/lunfs"),
        (
            with(Local { unserved: vec!["/s".into()], ..Local::default() }),
            Critical,
            "socket_unserved",
            "/s",
        ),
        (beside(Observation::Dead(None, None)), Critical, "member_missing", "/b is down"),
        (beside(Observation::Hung), Critical, "member_missing", "status /b"),
    ];
    findings.chain(others).collect()
}

#[test]
fn each_code_shows_in_status_the_metrics_the_page_and_hooks() {
    let of_mounts = [faults_of_storage_and_hosts(), faults_of_exports(), faults_of_data()];
    let of_mounts = of_mounts.into_iter().flatten().chain(faults_of_ha());
    let of_mounts = of_mounts.map(|(seen, level, code, words)| (machine(seen), level, code, words));
    let mut provoked = BTreeSet::new();
    for (machine, level, code, words) in of_mounts.chain(faults_of_the_machine()) {
        let diagnosis = Diagnosis::of(machine);
        let problems = Vec::from_iter(diagnosis.problems());
        let [(point, problem)] = problems[..] else { panic!("{code}: {problems:?}") };
        assert_eq!((problem.level, problem.code, diagnosis.level()), (level, code, level));
        assert!(format!("{} {}", problem.what, problem.advice).contains(words), "{problem:?}");
        let level = level.name();

        let first_line = super::lines(&diagnosis).remove(0);
        assert!(
            first_line.starts_with(&level.to_uppercase()) && first_line.contains(&problem.what)
        );
        let sample =
            format!("lunfs_problem{{mountpoint=\"{point}\",code=\"{code}\",level=\"{level}\"}} 1");
        assert!(metrics::lines_of(&diagnosis).contains(&sample), "{sample}");
        let page = ui::problems(&diagnosis);
        let shown = if point.is_empty() { &page } else { &page["mounts"][0] };
        assert_eq!([&shown["status"], &shown["problems"][0]["code"]], [level, code]);
        let (notices, _) = changes(&diagnosis, &Reported::new());
        assert_eq!([&notices[0].state, &notices[0].subject], [level, code]);
        provoked.insert(code.to_owned());
    }
    assert_eq!(provoked, all_codes());
}

#[test]
fn hooks_hear_of_no_end_of_a_problem_that_cannot_be_examined() {
    let mut reported = Reported::new();
    for (observation, wanted) in [
        (info("/fullness", "low"), "warning space_low"),
        (info("/fullness", "low"), ""),
        (Observation::Hung, "critical daemon_hung"),
        (info("/fullness", "low"), "gone daemon_hung"),
        (changed(|_| {}), "gone space_low"),
    ] {
        let (notices, now) = changes(&Diagnosis::of(machine(observation)), &reported);
        let told = notices.iter().map(|notice| format!("{} {}", notice.state, notice.subject));
        assert_eq!(Vec::from_iter(told).join(", "), wanted);
        reported = now;
    }
}

#[test]
fn a_check_that_could_not_be_made_is_reported_and_hides_no_problem() {
    let codes = |change: fn(&mut Replies)| {
        codes(changed(|facts| {
            facts.unchecked.push("too many clients".into());
            change(facts);
        }))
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
        let mounts = ["/a", "/b", "/c"].map(String::from).into_iter().zip(all).collect();
        let diagnosis = Diagnosis::of(Machine { mounts, ..Machine::default() });
        (diagnosis.level().exit_code(), diagnosis.summary())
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
