//! Jobs on real mounts: following, cancelling, and the end of their command or daemon.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::process::{Child, Stdio};

use lunfs_api::request::{Provisioning, StartCreate};
use lunfs_client::control;
use lunfs_harness::{Fixture, open, stderr_of, wait_until};
use lunfs_needs::test_needs;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::lines;

const MIB: u64 = 1 << 20;
/// Takes many minutes and writes little, so each test ends it long before it is complete.
const ENDLESS: &str = "disk create a/d --size 7T --provision thick";

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn run_ok(fixture: &Fixture, line: &str) -> String {
    lunfs_harness::run_ok(fixture, &words(line)).trim().to_owned()
}

fn json(fixture: &Fixture, line: &str) -> Value {
    lunfs_harness::json(fixture, &words(line))
}

/// A fixture with a sparse volume of 8 TiB.
#[track_caller]
fn large(test: &str) -> Fixture {
    let fixture = Fixture::new(test);
    run_ok(&fixture, "format --force --size 8T volume.img");
    fixture
}

fn spawn(fixture: &Fixture, line: &str) -> Child {
    fixture.command(&words(line)).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// The exit code and stderr of a command.
fn end_of(command: Child) -> (Option<i32>, String) {
    let output = lunfs_harness::finish(command);
    (output.status.code(), stderr_of(&output))
}

fn jobs(fixture: &Fixture) -> Vec<Value> {
    json(fixture, "job list a")["jobs"].as_array().unwrap().clone()
}

/// Waits until a job has done more than `bytes`, and returns it. The disk of a cancelled creation
/// may still be freed by a job of its own.
fn running_beyond(fixture: &Fixture, bytes: u64) -> Value {
    let is_wanted = |job: &Value| {
        job["kind"] != "free" && job["state"] == "running" && job["done"].as_u64() > Some(bytes)
    };
    let mut found = None;
    wait_until("progress", || {
        found = jobs(fixture).into_iter().find(is_wanted);
        found.is_some()
    });
    found.unwrap()
}

fn id_of(job: &Value) -> &str {
    job["id"].as_str().unwrap()
}

fn start_endless(fixture: &Fixture) -> String {
    let id = run_ok(fixture, &format!("{ENDLESS} --no-wait"));
    assert_eq!(id_of(&running_beyond(fixture, 0)), id);
    id
}

fn names(fixture: &Fixture) -> Vec<String> {
    let entries = fs::read_dir(fixture.0.join("a")).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name != ".lunfs").collect()
}

fn free(fixture: &Fixture) -> u64 {
    statvfs(fixture.0.join("a")).map(|it| it.f_bfree * it.f_frsize).unwrap()
}

fn state(fixture: &Fixture, id: &str) -> Value {
    json(fixture, &format!("job info {id}"))["state"].clone()
}

fn unmount_and_check(fixture: &Fixture) {
    run_ok(fixture, "unmount a");
    run_ok(fixture, "check volume.img");
}

#[test_needs(fuse)]
fn a_job_without_waiting_has_an_id_a_result_and_a_log_event() {
    let fixture = Fixture::new("result");
    let _a = fixture.mount("a");
    for (format, allocated) in [("thin", 0), ("lazy", 5), ("eager", 5)] {
        let line = format!("disk create a/{format} --size 5M --format {format} --no-wait");
        let id = run_ok(&fixture, &line);
        let job = json(&fixture, &format!("job wait {id}"));
        assert_eq!([&job["kind"], &job["state"]], ["create", "done"]);
        assert_eq!(job["path"].as_str(), fixture.0.join("a").join(format).to_str());
        assert_eq!(jobs(&fixture).last(), Some(&job));
        let disk = json(&fixture, &format!("disk info a/{format}"));
        assert_eq!(disk["allocated"].as_u64().unwrap() / MIB, allocated);
        assert!(fixture.refused(&["job", "cancel", &id]).contains("is done"));
        fixture.wait_for_log("a", |line| line.contains(r#""event":"job""#) && line.contains(&id));
    }
    assert_eq!(fs::read(fixture.0.join("a/eager")).unwrap(), vec![0; 5 << 20]);
    assert!(fixture.refused(&words("job info 0123456789ab")).contains("no job 0123456789ab"));
    assert!(fixture.refused(&words("disk create a/lazy --size 1M --no-wait")).contains("exists"));
    unmount_and_check(&fixture);
}

#[test_needs(fuse)]
fn a_job_outlives_its_command_and_a_cancellation_frees_its_space() {
    let fixture = large("outlive");
    let _a = fixture.mount("a");
    let before = free(&fixture);
    for signal in [Signal::KILL, Signal::HUP] {
        let command = spawn(&fixture, ENDLESS);
        running_beyond(&fixture, 0);
        kill_process(Pid::from_child(&command), signal).unwrap();
        assert_eq!(end_of(command).0, None);
        let job = running_beyond(&fixture, running_beyond(&fixture, 0)["done"].as_u64().unwrap());
        let id = id_of(&job);
        assert_eq!(names(&fixture), ["d.partial"]);
        assert!(fixture.refused(&words(ENDLESS)).contains("d.partial exists"));
        assert_eq!(fixture.lunfs(&["job", "wait", id, "--timeout", "0"]).status.code(), Some(2));
        let waiter = spawn(&fixture, &format!("job wait {id}"));
        assert_eq!(json(&fixture, &format!("job cancel {id}"))["state"], "cancelled");
        assert_eq!(names(&fixture), [""; 0]);
        let (code, message) = end_of(waiter);
        assert!(code == Some(1) && message.contains("was cancelled"), "{message}");
        run_ok(&fixture, &format!("job cancel {id}"));
        wait_until("the space", || free(&fixture) + MIB > before);
    }
    unmount_and_check(&fixture);
}

#[test_needs(fuse)]
fn an_interrupt_cancels_a_job_only_through_the_command_that_started_it() {
    let fixture = large("interrupt");
    let _a = fixture.mount("a");
    for signal in [Signal::INT, Signal::TERM] {
        let command = spawn(&fixture, ENDLESS);
        let job = running_beyond(&fixture, 0);
        let waiter = spawn(&fixture, &format!("job wait {}", id_of(&job)));
        kill_process(Pid::from_child(&waiter), Signal::TERM).unwrap();
        assert_eq!((end_of(waiter).0, state(&fixture, id_of(&job))), (None, "running".into()));
        kill_process(Pid::from_child(&command), signal).unwrap();
        let (code, message) = end_of(command);
        assert!(code == Some(1) && message.contains("interrupted by a signal"), "{message}");
        assert_eq!((state(&fixture, id_of(&job)), names(&fixture)), ("cancelled".into(), vec![]));
    }
}

/// The command looks for room first, but other writers may take it.
#[test_needs(fuse)]
fn a_creation_that_runs_out_of_space_leaves_nothing() {
    let fixture = Fixture::new("full");
    let a = fixture.mount("a");
    let before = free(&fixture);
    let start = StartCreate {
        path: "d".into(),
        size: 1 << 30,
        provisioning: Provisioning::Lazy,
        offload: false,
    };
    let id = control::call(&control::find_mount(&a.point).unwrap(), start).unwrap().id;
    assert!(fixture.refused(&["job", "wait", &id]).contains("the partial copy was deleted"));
    assert_eq!(json(&fixture, &format!("job info {id}"))["error"], "no_space");
    assert_eq!(names(&fixture), [""; 0]);
    wait_until("the space", || free(&fixture) + MIB > before);
    unmount_and_check(&fixture);
}

/// Tries to use `d.partial`, which the job `id` of host `a` fills, on that host and on `b`.
pub fn assert_is_protected(fixture: &Fixture, id: &str) {
    for (host, advice) in [("a", format!("lunfs job cancel {id}")), ("b", "on that host".into())] {
        let refused = |line, why| lines::refused(fixture, &format!("cd {host}; {line}"), why);
        for line in [
            "lunfs snapshot create d.partial@s",
            "lunfs clone d.partial c",
            "lunfs disk resize d.partial 100T",
            "lunfs disk resize d.partial 1M --shrink",
            "lunfs disk delete d.partial",
            "lunfs export nbd d.partial --shared --socket ../s",
        ] {
            refused(line, &advice);
        }
        for line in [
            "LC_ALL=C truncate -s 0 d.partial",
            "LC_ALL=C ln d.partial c",
            "LC_ALL=C mv d.partial c",
        ] {
            refused(line, "busy");
        }
    }
}

/// A job outlives its command. It would have zeroed what a VM wrote to the renamed file.
#[test_needs(fuse)]
fn a_partial_disk_keeps_its_name_and_cannot_be_used() {
    let fixture = large("protected");
    let (a, _b) = (fixture.mount("a"), fixture.mount("b"));
    let id = start_endless(&fixture);
    let (partial, other) = (a.point.join("d.partial"), a.point.join("other"));
    fs::write(&other, "other").unwrap();
    let renames = [fs::rename(&other, &partial), fs::rename(&partial, a.point.join("d"))];
    for result in renames.into_iter().chain([fs::remove_file(&partial)]) {
        assert_eq!(result.unwrap_err().kind(), std::io::ErrorKind::ResourceBusy);
    }
    assert_is_protected(&fixture, &id);
    run_ok(&fixture, &format!("job cancel {id}"));
    assert_eq!(names(&fixture), ["other"]);
}

#[test_needs(fuse)]
fn a_job_whose_daemon_died_is_lost_and_says_what_to_do() {
    let fixture = large("lost");
    let mut a = fixture.mount("a");
    let command = spawn(&fixture, ENDLESS);
    let job = running_beyond(&fixture, 0);
    kill_process(lunfs_harness::daemon_of(&fixture, &a), Signal::KILL).unwrap();
    a.wait_for_exit();
    let (code, message) = end_of(command);
    assert!(code == Some(1) && message.contains("is lost: its daemon has died"), "{message}");
    assert!(message.contains("a/d.partial`"), "{message}");
    let listed = fixture.lunfs(&words("job list a"));
    assert_eq!(listed.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&listed.stdout).contains(id_of(&job)));
    drop(a);
    assert_eq!(state(&fixture, id_of(&job)), "lost");

    let _a = fixture.mount("a");
    assert_eq!([&jobs(&fixture)[0]["id"], &jobs(&fixture)[0]["state"]], [id_of(&job), "lost"]);
    assert!(lunfs_harness::problems(&fixture, "a").contains(&"job_failed".into()));
    assert!(!names(&fixture).contains(&"d".into()));
    if !names(&fixture).is_empty() {
        run_ok(&fixture, "disk delete a/d.partial");
    }
    run_ok(&fixture, "disk create a/d --size 1M --provision thick");
    unmount_and_check(&fixture);
}

#[test_needs(fuse)]
fn a_creation_keeps_the_mount_until_an_unmount_is_forced() {
    let fixture = large("unmount");
    let mut a = fixture.mount("a");
    let id = start_endless(&fixture);
    for line in ["unmount a", "restart a"] {
        let message = fixture.refused(&words(line));
        assert!(message.contains(&format!("lunfs job cancel {id}")), "{message}");
    }
    let waiter = spawn(&fixture, &format!("job wait {id}"));
    let forced = fixture.lunfs(&words("unmount --force --deadline 0s a"));
    assert!(stderr_of(&forced).contains(&format!("taken from job {id}")), "{forced:?}");
    a.wait_for_exit();
    assert_eq!(end_of(waiter).0, Some(1));
    let message = fixture.refused(&["job", "wait", &id]);
    assert!(message.contains("was cancelled: the mount has ended"), "{message}");
    drop(a);
    let _a = fixture.mount("a");
    assert_eq!(names(&fixture), [""; 0]);
    unmount_and_check(&fixture);
}

#[test_needs(fuse)]
fn status_and_metrics_show_jobs() {
    let fixture = large("monitoring");
    let _a = fixture.mount("a");
    let id = start_endless(&fixture);
    let status = String::from_utf8(fixture.lunfs(&words("status a")).stdout).unwrap();
    assert!(status.contains(&format!("{id} create")) && status.contains("allocating"), "{status}");
    let has = |series: &str, end: &str| {
        run_ok(&fixture, "metrics a").lines().any(|it| it.starts_with(series) && it.ends_with(end))
    };
    wait_until("the gauge", || has("lunfs_jobs_running", r#"kind="create"} 1"#));
    run_ok(&fixture, &format!("job cancel {id}"));
    wait_until("the counter", || has("lunfs_jobs_ended_total", r#""create",state="cancelled"} 1"#));
    wait_until("no job", || has("lunfs_jobs_running", r#"kind="create"} 0"#));
}

/// Leaves `a/d` with a deleted snapshot whose data is overwritten.
fn overwrite_and_delete_snapshot(fixture: &Fixture, byte: u8) {
    run_ok(fixture, "snapshot create a/d@s");
    open(fixture, "a/d").write_all_at(&vec![byte; 4 << 20], 0).unwrap();
    run_ok(fixture, "snapshot delete a/d@s");
}

#[test_needs(fuse)]
fn merges_are_jobs_on_request_and_in_the_background() {
    let fixture = Fixture::new("merge");
    let (_a, _b) = (fixture.mount("a"), fixture.mount("b"));
    run_ok(&fixture, "disk create a/d --size 4M --provision eager");
    overwrite_and_delete_snapshot(&fixture, 1);
    let path = fixture.0.join("a/d");
    wait_until("a merge in the background", || {
        let is_merge = |job: &Value| job["kind"] == "merge" && job["state"] == "done";
        jobs(&fixture).iter().any(|job| is_merge(job) && job["path"].as_str() == path.to_str())
    });
    overwrite_and_delete_snapshot(&fixture, 2);
    assert_eq!(json(&fixture, "disk merge a/d")["state"], "done");
    assert_eq!(json(&fixture, "disk info a/d")["kept"], 0);
    assert_eq!(fs::read(&path).unwrap(), vec![2; 4 << 20]);
    let used_elsewhere = open(&fixture, "b/d");
    used_elsewhere.write_all_at(&[3; 4096], 0).unwrap();
    assert!(fixture.refused(&words("disk merge a/d")).contains("Do it there"));
}

#[test_needs(fuse)]
fn a_cancelled_merge_leaves_the_disk_intact_and_can_be_resumed() {
    const SIZE: u64 = 16 << 30;
    let fixture = large("merge-cancel");
    let _a = fixture.mount("a");
    run_ok(&fixture, &format!("disk create a/d --size {SIZE} --format raw --provision thick"));
    open(&fixture, "a/d").write_all_at(b"old", SIZE - MIB).unwrap();
    run_ok(&fixture, "snapshot create a/d@s");
    // An open disk is merged slowly, and two full maps take a thousand steps.
    let disk = open(&fixture, "a/d");
    fallocate(&disk, FallocateFlags::KEEP_SIZE, 0, SIZE).unwrap();
    disk.write_all_at(b"new", 0).unwrap();
    run_ok(&fixture, "snapshot delete a/d@s");
    let job = running_beyond(&fixture, 0);
    let cancelled = json(&fixture, &format!("job cancel {}", id_of(&job)));
    assert!(cancelled["result"].as_str().unwrap().contains("resumes by itself"), "{cancelled}");
    assert_ne!(json(&fixture, "disk info a/d")["kept"], 0);
    drop(disk);
    run_ok(&fixture, "disk merge a/d");
    assert_eq!(json(&fixture, "disk info a/d")["kept"], 0);
    for (at, expected) in [(0, b"new"), (SIZE - MIB, b"old")] {
        let mut found = [0; 3];
        open(&fixture, "a/d").read_exact_at(&mut found, at).unwrap();
        assert_eq!(&found, expected);
    }
    unmount_and_check(&fixture);
}

#[test_needs(fuse)]
fn freeing_a_large_disk_is_a_job_and_shows_in_df() {
    const SIZE: u64 = 8 << 30;
    let fixture = large("free");
    let _a = fixture.mount("a");
    let df = || json(&fixture, "df a")["mounts"][0].clone();
    let used = df()["used"].clone();
    run_ok(&fixture, &format!("disk create a/d --size {SIZE} --format raw --provision thick"));
    let disk = open(&fixture, "a/d");
    fs::remove_file(fixture.0.join("a/d")).unwrap();
    assert!(df()["freeing"].as_u64() >= Some(SIZE), "{}", df());
    drop(disk);
    wait_until("the job is done", || {
        let is_done = |job: &Value| job["kind"] == "free" && job["state"] == "done";
        jobs(&fixture).iter().any(|job| is_done(job) && job["done"].as_u64() >= Some(SIZE))
    });
    wait_until("all is free", || df()["freeing"] == 0 && df()["used"] == used);
    unmount_and_check(&fixture);
}
