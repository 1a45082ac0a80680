//! Hooks are called at least once, whatever they and the daemon do.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use lunfs_harness::{Fixture, run_ok, wait_until};
use lunfs_needs::test_needs;
use serde_json::Value;

use super::namespace::{DIR, with_group};
use super::words;

/// Hooks do not depend on the level of the log.
const QUIET: [(&str, &str); 1] = [("LUNFS_LOG", "error")];

pub fn install(name: &str, mode: u32, script: &str) {
    let path = format!("{DIR}/hooks/{name}");
    fs::create_dir_all(format!("{DIR}/hooks")).unwrap();
    fs::set_permissions(format!("{DIR}/hooks"), Permissions::from_mode(0o755)).unwrap();
    fs::write(&path, format!("#!/bin/sh\ncd {DIR}\n{script}\n")).unwrap();
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

/// The exit code of `lunfs hooks`, and its rows.
fn hooks(fixture: &Fixture, line: &str) -> (i32, Value) {
    let output = fixture.command(&words(line)).arg("--json").output().unwrap();
    let mut printed: Value = serde_json::from_slice(&output.stdout).unwrap();
    (output.status.code().unwrap(), printed["hooks"].take())
}

pub fn calls(name: &str) -> Vec<String> {
    let text = fs::read_to_string(format!("{DIR}/{name}")).unwrap_or_default();
    text.lines().map(String::from).collect()
}

#[test_needs(fuse)]
fn a_takeover_reaches_each_hook_despite_failures_and_a_crash_of_the_daemon() {
    with_group(|fixture| {
        install("good", 0o755, "cat > stdin; echo $* $LUNFS_HOST $LUNFS_MOUNTPOINT >> good");
        install("late", 0o755, "echo $LUNFS_ID >> late; echo not yet; test -e mended");
        let (mut a, mut b) = (fixture.mount("a"), fixture.mount_with("b", &QUIET));
        a.kill();
        wait_until("a retry", || calls("late").len() >= 2 && !calls("good").is_empty());
        assert_eq!(calls("good"), [format!("takeover recovered a b {DIR}/b")]);
        let event: Value = serde_json::from_str(&calls("stdin")[0]).unwrap();
        assert!(calls("late").iter().all(|id| event["id"] == **id), "{event}");
        let mut fields: Vec<_> = event["fields"].as_object().unwrap().keys().cloned().collect();
        fields.sort();
        let released = "applied in_place incarnation last_word name records refused revoked slot";
        assert_eq!(fields.join(" "), released);
        b.kill();
        // This waits for a runner that has outlived the daemon.
        let (code, rows) = hooks(fixture, "hooks run");
        assert_eq!((code, &rows[0]["pending"], &rows[1]["pending"]), (1, &0.into(), &1.into()));
        assert_eq!(rows[1]["failure"], "takeover recovered: exit status: 1; not yet");

        let failures = calls("late").len();
        fs::write(fixture.0.join("mended"), "").unwrap();
        let _c = fixture.mount_with("c", &QUIET);
        wait_until("both takeovers", || {
            calls("good").len() == 2 && calls("late").iter().any(|id| event["id"] != **id)
        });
        wait_until("empty queues", || {
            hooks(fixture, "hooks").1.as_array().unwrap().iter().all(|row| row["pending"] == 0)
        });
        assert!(calls("late")[failures..].iter().any(|id| event["id"] == **id));
        assert_eq!(calls("good")[1..], [format!("takeover recovered b c {DIR}/c")]);
    });
}

#[test_needs(fuse)]
fn low_space_reaches_a_hook_while_another_one_hangs() {
    with_group(|fixture| {
        install("1-hangs", 0o755, "echo $1 >> hangs; while test -e hangs; do sleep 0.2; done");
        install("2-good", 0o755, "echo $1 $2 >> good");
        let _a = fixture.mount_with("a", &QUIET);
        let info = lunfs_harness::json(fixture, &["info", "a"]);
        let [total, available] =
            ["blocks_total", "blocks_available_to_root"].map(|key| info[key].as_u64().unwrap());
        let mib = (available - total * 6 / 100) / 256;
        run_ok(fixture, &words(&format!("disk create a/fat --size {mib}M --provision thick")));
        wait_until("both hooks", || !calls("good").is_empty() && !calls("hangs").is_empty());
        run_ok(fixture, &words("disk delete a/fat"));
        wait_until("the second event", || calls("good").len() == 2);
        assert_eq!(calls("good"), ["space low", "space enough"]);
        run_ok(fixture, &["unmount", "a"]);
        install("1-hangs.new", 0o755, "");
        fs::rename("hooks/1-hangs.new", "hooks/1-hangs").unwrap();
        fs::remove_file("hangs").unwrap();
        assert_eq!(hooks(fixture, "hooks run").0, 0);
    });
}

/// Only `lunfs hooks` showed that no alarm was delivered.
#[test_needs(fuse)]
fn status_shows_a_hook_while_it_fails() {
    with_group(|fixture| {
        install("mail", 0o755, "test -e mended");
        let _a = fixture.mount("a");
        assert_eq!(hooks(fixture, "hooks test").0, 1);
        wait_until("the problem", || lunfs_harness::problems(fixture, "a") == ["hook_failing"]);
        fs::write(fixture.0.join("mended"), "").unwrap();
        wait_until("its end", || lunfs_harness::problems(fixture, "a").is_empty());
    });
}

#[test_needs(fuse)]
fn a_slow_hook_is_killed_and_an_unsafe_one_is_ignored() {
    with_group(|fixture| {
        install("plain", 0o644, "echo >> called");
        install("shared", 0o775, "echo >> called");
        install("slow~", 0o755, "echo >> called");
        install("slow", 0o755, "yes");
        let (code, rows) = hooks(fixture, "hooks test --timeout 1");
        assert_eq!((code, rows.as_array().unwrap().len(), calls("called").len()), (1, 3, 0));
        assert_eq!(rows[0]["ignored"], "it is not executable");
        assert_eq!(rows[1]["ignored"], "others than root can change it");
        assert!(rows[2]["failure"].as_str().unwrap().starts_with("test test: killed after 1 s"));
    });
}

#[test_needs(fuse)]
fn a_hook_that_others_can_replace_on_its_path_is_ignored() {
    with_group(|fixture| {
        let chmod = |path: &str, mode| {
            fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
        };
        let is_ignored = || hooks(fixture, "hooks").1[0]["ignored"].is_string();
        install("linked", 0o755, "");
        fs::create_dir("scripts").unwrap();
        fs::rename("hooks/linked", "scripts/linked").unwrap();
        std::os::unix::fs::symlink("../scripts/linked", "hooks/linked").unwrap();
        for (mode, expected) in [(0o777, true), (0o1777, false), (0o755, false)] {
            chmod("scripts", mode);
            assert_eq!(is_ignored(), expected, "{mode:o}");
        }
        chmod(DIR, 0o775);
        assert!(is_ignored());
    });
}

#[test_needs(fuse)]
fn a_problem_of_status_reaches_a_hook_when_it_begins_and_when_it_ends() {
    with_group(|fixture| {
        install("all", 0o755, "[ $1 != problem ] || echo $* $LUNFS_MOUNTPOINT >> told");
        let _a = fixture.mount("a");
        crate::lines::ok(
            fixture,
            "lunfs hooks check; lunfs expect add scrub a --within 1ms; lunfs hooks check
            lunfs hooks check; lunfs expect remove scrub a; lunfs hooks check; lunfs hooks check",
        );
        let told = |state| format!("problem {state} scrub_overdue {DIR}/a");
        assert_eq!(calls("told"), ["warning", "gone"].map(told));
    });
}
