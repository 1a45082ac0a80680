//! Members of the group `lunfs` query a mount without root.

use std::fs::{self, Permissions};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Output};

use lunfs_harness::{Fixture, Host, run_ok, stderr_of, wait_until};
use lunfs_needs::test_needs;
use rustix::fs::XattrFlags;
use serde_json::{Value, json};

use super::namespace::{DIR, GROUP, PROGRAM, with_group};
use super::words;

const USER: u32 = 61_234;
/// Another supplementary group of the member.
const TEAM: u32 = 61_236;

fn as_user(groups: &str, line: &str) -> Output {
    let mut command = Command::new("setpriv");
    command.args([format!("--reuid={USER}"), format!("--regid={USER}"), groups.into()]);
    command.arg(PROGRAM).args(words(line)).current_dir(DIR).output().unwrap()
}

pub fn as_member(line: &str) -> Output {
    as_user(&format!("--groups={GROUP},{TEAM}"), line)
}

fn member_json(line: &str) -> Value {
    let output = as_member(&format!("{line} --json"));
    serde_json::from_slice(&output.stdout).unwrap_or_else(|e| panic!("{e}: {}", stderr_of(&output)))
}

fn connect(host: &Host) -> UnixStream {
    let device = fs::metadata(&host.point).unwrap().dev();
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    UnixStream::connect(format!("/run/lunfs-group/{major}-{minor}.sock")).unwrap()
}

/// Sends a request to the group's socket, without the checks of the command.
fn send(host: &Host, request: &Value) -> String {
    let (mut stream, mut response) = (connect(host), String::new());
    // The daemon closes a connection that is over the limit.
    let _closed = stream.write_all(format!("{request}\n").as_bytes());
    let _closed = stream.read_to_string(&mut response);
    response
}

fn chmod(path: impl AsRef<Path>, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

/// Gives the user these permissions on a directory, the group none, and others `others`.
fn set_acl(path: &Path, user: u16, others: u16) {
    let entries = [(1, 7, !0), (2, user, USER), (4, 0, !0), (16, 5, !0), (32_u16, others, !0)];
    let mut value = vec![2, 0, 0, 0];
    for (tag, permissions, id) in entries {
        value.extend(
            [&tag.to_le_bytes()[..], &permissions.to_le_bytes(), &id.to_le_bytes()].concat(),
        );
    }
    rustix::fs::setxattr(path, "system.posix_acl_access", &value, XattrFlags::empty()).unwrap();
}

#[test_needs(fuse)]
fn members_see_what_they_may_read_and_change_nothing() {
    with_group(query_as_member);
}

fn query_as_member(fixture: &Fixture) {
    let host = fixture.mount("a");
    for (dir, mode) in [("open", 0o755), ("team", 0o750), ("closed", 0o700), ("blind", 0o711)]
        .into_iter()
        .chain([("granted", 0o700), ("barred", 0o755)])
    {
        fs::create_dir(host.point.join(dir)).unwrap();
        chmod(host.point.join(dir), mode);
        run_ok(
            fixture,
            &words(&format!("disk create a/{dir}/{dir}.raw --size 1M --provision thick")),
        );
        run_ok(fixture, &words(&format!("export nbd a/{dir}/{dir}.raw --socket {dir}")));
    }
    chown(host.point.join("team"), None, Some(TEAM)).unwrap();
    set_acl(&host.point.join("granted"), 5, 0);
    set_acl(&host.point.join("barred"), 0, 5);
    run_ok(fixture, &words("snapshot create a/open/open.raw@monday"));
    run_ok(fixture, &words("disk provision a/open/open.raw thin"));

    queries_work_and_hide_the_identity(fixture);
    names_follow_the_permissions();
    jobs_hide_names_like_exports(&host);
    changes_are_refused(fixture, &host);
    idle_members_do_not_keep_others_out(fixture, &host);

    let outsider = as_user("--clear-groups", "info a");
    assert!(stderr_of(&outsider).contains("members of the group lunfs; join it"), "{outsider:?}");
    assert_eq!(as_user("--clear-groups", "status").status.code(), Some(3));
    // The mount point itself is out of reach now.
    chmod(DIR, 0o700);
    let hidden = member_json("export list");
    assert!(hidden["exports"].as_array().unwrap().iter().all(|it| it["path"].is_null()));
    assert_eq!(member_json("disk list")["disks"], json!([]));

    run_ok(fixture, &["unmount", "a"]);
    wait_until("the socket is removed", || fs::read_dir("/run/lunfs-group").unwrap().count() == 0);
}

fn jobs_hide_names_like_exports(host: &Host) {
    let jobs = member_json("job list")["jobs"].as_array().unwrap().clone();
    let is_visible: Vec<bool> = jobs.iter().map(|job| job.to_string().contains(".raw")).collect();
    assert_eq!(is_visible, [true, true, false, false, true, false, true]);
    for job in &jobs {
        let id = job["id"].as_str().unwrap();
        assert_eq!(&member_json(&format!("job wait {id}")), job);
        assert!(send(host, &json!({ "op": "cancel_job", "id": id })).contains("only root"));
    }
    assert!(send(host, &json!({ "op": "start_merge", "path": "d" })).contains("only root"));
    let watched = &member_json("status")["mounts"][0]["jobs"];
    assert!(watched[0]["state"] == "done" && !watched.to_string().contains(".raw"), "{watched}");
}

fn queries_work_and_hide_the_identity(fixture: &Fixture) {
    let identity =
        lunfs_harness::json(fixture, &["info", "a"])["volume"].as_str().unwrap().to_owned();
    for line in [
        "df",
        "info a",
        "hosts a",
        "export list",
        "locks a",
        "disk list a/open",
        "disk info a/open/open.raw",
        "snapshot list a/open/open.raw",
    ] {
        for line in [line.to_owned(), format!("{line} --json")] {
            let output = as_member(&line);
            assert!(output.status.success(), "{line}: {output:?}");
            assert!(!String::from_utf8_lossy(&output.stdout).contains(&identity), "{line}");
        }
    }
    wait_until("all is well", || as_member("status").status.success());
    let disk = member_json("disk info a/open/open.raw");
    assert_eq!((&disk["snapshots"][0]["name"], &disk["kept"]), (&json!("monday"), &Value::Null));
}

fn names_follow_the_permissions() {
    let names = |list: &Value| -> Vec<String> {
        let paths = list.as_array().unwrap().iter().filter_map(|row| row["path"].as_str());
        let mut names: Vec<_> = paths.map(|it| it.rsplit('/').next().unwrap().into()).collect();
        names.sort();
        names
    };
    let visible = ["granted.raw", "open.raw", "team.raw"];
    assert_eq!(names(&member_json("disk list a")["disks"]), visible);
    let exports = &member_json("export list")["exports"];
    assert_eq!(names(exports), visible);
    assert_eq!(exports.as_array().unwrap().len(), 6);
    let listed = as_member("disk list a");
    assert_eq!(listed.status.code(), Some(1));
    assert!(stderr_of(&listed).contains("a/closed: permission denied"), "{listed:?}");
    assert!(as_member("disk info a/blind/blind.raw").status.success(), "as stat does");
}

fn changes_are_refused(fixture: &Fixture, host: &Host) {
    let state =
        || ["disk list a", "export list"].map(|line| lunfs_harness::json(fixture, &words(line)));
    let before = state();
    for line in ["disk delete a/open/open.raw", "unmount --force a", "fence b a", "locks a open"] {
        let output = as_member(line);
        assert!(stderr_of(&output).contains("only root may"), "{line}: {output:?}");
    }
    let operations = "fence unmount export unexport create_disk adopt_disk serial resize_disk \
                      delete_disk delete_disk_if_no_snapshots clone_disk create_snapshots \
                      rollback delete_snapshot changes map sync locks range_locks mark_directory";
    for op in operations.split(' ') {
        let path = "open/open.raw";
        let request = json!({
            "op": op, "path": path, "source": path, "since_path": path, "host": "b", "size": 512,
            "name": "monday", "since": "monday", "protocol": "nbd", "socket": "/run/new.sock",
            "all": [{ "path": path, "name": "tuesday" }], "change": "new",
        });
        let response = send(host, &request);
        assert!(response.contains("only root may do this"), "{op}: {response}");
    }
    assert_eq!(state(), before);
}

fn idle_members_do_not_keep_others_out(fixture: &Fixture, host: &Host) {
    let mut idle = Vec::new();
    // Idle connections time out, so a slow machine may need more than one round.
    wait_until("the limit is reached", || {
        idle.extend((0..8).map(|_| connect(host)));
        send(host, &json!({ "op": "counters" })).contains("too many clients")
    });
    run_ok(fixture, &["info", "a"]);
    assert!(as_member("info a").status.success());
}

/// Under root's umask, the group took "permission denied" for "no backups", and saw no failure.
#[test_needs(fuse)]
fn a_member_sees_what_root_sees_without_file_names_or_is_told_that_it_cannot() {
    with_group(|fixture| {
        let _a = fixture.mount("a");
        crate::lines::ok(
            fixture,
            "umask 027; lunfs disk create a/secret --size 1M --provision thick
            lunfs snapshot create a/secret@s; ! lunfs backup create --domain web --monitor 1h",
        );
        let status = member_json("status").to_string();
        assert!(
            ["backup_failed", "disk_short"].iter().all(|code| status.contains(code)),
            "{status}"
        );
        assert!(!status.contains("secret"), "{status}");
        chmod("/var/lib/lunfs", 0o750);
        assert!(member_json("status").to_string().contains("state_unreadable"));
    });
}
