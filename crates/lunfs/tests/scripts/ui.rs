//! The server of `lunfs ui`. `cargo xtask prove ui` tries the page in a browser.

use std::fs::{self, Permissions};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::process::Command;

use lunfs_harness::{Fixture, run_ok, wait_until};
use lunfs_needs::test_needs;
use serde_json::{Value, json};

use super::namespace::{DIR, GROUP, PROGRAM, with_group};
use super::server::Server;
use super::words;

fn get(server: &Server, path: &str) -> Value {
    let header = format!("Authorization: Bearer {}", server.printed["token"].as_str().unwrap());
    serde_json::from_str(&server.send(&format!("GET {path}"), &header).1).unwrap()
}

/// Asks as a page that was just opened, until the status satisfies `is_wanted`.
fn status_when(server: &Server, is_wanted: impl Fn(&Value) -> bool) -> Value {
    let mut status = Value::Null;
    wait_until("the status", || {
        std::thread::sleep(std::time::Duration::from_millis(100));
        status = get(server, "/state")["status"].take();
        is_wanted(&status)
    });
    status
}

fn file<'v>(status: &'v Value, path: &str) -> &'v Value {
    let mut files = status["updates"]["survey"]["files"].as_array().into_iter().flatten();
    files.find(|file| file["path"] == path).unwrap_or(&Value::Null)
}

fn run_all(fixture: &Fixture, lines: &[&str]) {
    lines.iter().for_each(|line| drop(run_ok(fixture, &words(line))));
}

#[test_needs(fuse)]
fn disks_of_another_host_are_shown_without_a_lock_or_a_request_to_it() {
    with_group(|fixture| {
        let (_a, _b) = (fixture.mount("a"), fixture.mount("b"));
        fs::create_dir(fixture.0.join("a/vms")).unwrap();
        run_all(
            fixture,
            &[
                "disk create a/base --size 8M",
                "snapshot create a/base@one",
                "clone a/base@one a/vms/\u{202e}clone",
                "export nbd a/base --socket nbd.sock",
            ],
        );
        let _client = lunfs_harness::nbd::Client::connect(&fixture.0.join("nbd.sock"));
        let disk = lunfs_harness::open(fixture, "a/vms/\u{202e}clone");
        disk.write_all_at(&[1; 8192], 0).unwrap();
        disk.sync_all().unwrap();
        let locking = || {
            let counters = lunfs_harness::json(fixture, &["info", "b"])["counters"].take();
            [counters["locks_acquired"].clone(), counters["rings"].clone()]
        };
        let before = locking();
        let server = Server::start(fixture.command(&words("ui b --listen 0")));
        let path = r"vms/\u202eclone";
        let status = status_when(&server, |it| file(it, path)["allocated"].as_u64() >= Some(8192));
        assert_eq!(locking(), before);
        let (base, clone) = (file(&status, "base"), file(&status, path));
        let a = status["hosts"].as_array().unwrap().iter().find(|it| it["name"] == "a").unwrap();
        let a = json!({ "slot": a["slot"], "incarnation": a["incarnation"] });
        assert_eq!(clone["origin"], json!({ "file": base["file"], "snapshot": "one" }));
        assert_eq!((&clone["user"], &base["locked_by"][0]["host"]), (&a, &a));
        assert_eq!(
            (&base["size"], &base["snapshots"][0]["name"]),
            (&json!(8 << 20), &json!("one"))
        );
    });
}

#[test_needs(fuse)]
fn data_needs_the_token_and_nothing_can_be_changed() {
    with_group(|fixture| {
        let start = || Server::start(fixture.command(&words("ui --listen 0 --token-file token")));
        drop(start());
        let (token, path) = (fs::read_to_string("token").unwrap(), fixture.0.join("token"));
        let (server, token) = (start(), token.trim());
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert!(!server.printed.to_string().contains(token));
        for (request, token, status) in [
            ("GET /", "", "200"),
            ("GET /state", "", "403"),
            ("GET /state", &token[1..], "403"),
            ("GET /state", &token[..16], "403"),
            ("GET /state", token, "200"),
            ("GET /problems", "", "403"),
            ("POST /state", token, "405"),
            ("GET /../token", token, "404"),
        ] {
            let (head, _) = server.send(request, &format!("Authorization: Bearer {token}"));
            assert!(head.starts_with(&format!("HTTP/1.1 {status}")), "{request}: {head}");
        }
        fs::write(path, "\n").unwrap();
        assert!(fixture.refused(&words("ui --listen 0 --token-file token")).contains("at least"));
        fs::write("public", "0123456789abcdef").unwrap();
        fs::set_permissions("public", Permissions::from_mode(0o644)).unwrap();
        let refusal = fixture.refused(&words("ui --listen 0 --token-file public"));
        assert!(refusal.contains("every user"), "{refusal}");
    });
}

#[test_needs(fuse)]
fn members_of_the_group_see_only_names_that_they_could_list() {
    with_group(|fixture| {
        let a = fixture.mount("a");
        for (dir, mode) in [("open", 0o755), ("closed", 0o711), ("closed/below", 0o755)] {
            fs::create_dir(a.point.join(dir)).unwrap();
            fs::set_permissions(a.point.join(dir), Permissions::from_mode(mode)).unwrap();
        }
        run_all(
            fixture,
            &[
                "disk create a/closed/below/secret --size 1M",
                "snapshot create a/closed/below/secret@secret",
                "clone a/closed/below/secret@secret a/open/clone",
                "export nbd a/closed/below/secret --socket nbd.sock",
            ],
        );
        let as_user = |groups: String, line| {
            let mut command = Command::new("setpriv");
            command.args(["--reuid=61234", "--regid=61234", &groups, PROGRAM]);
            command.args(words(line)).current_dir(DIR);
            command
        };
        let server = Server::start(as_user(format!("--groups={GROUP}"), "ui --listen 0"));
        let status = status_when(&server, |status| !file(status, "open/clone").is_null());
        assert_eq!(status["updates"]["survey"]["hidden"], 1);
        assert!(!status.to_string().contains("secret"), "{status}");
        for (groups, state) in
            [(format!("--groups={GROUP}"), "running"), ("--clear-groups".into(), "denied")]
        {
            wait_until(state, || {
                let printed = as_user(groups.clone(), "metrics").output().unwrap().stdout;
                String::from_utf8(printed).unwrap().contains(&format!("state=\"{state}\"}} 1"))
            });
        }
    });
}

/// The page said that all is well while `status` reported a failed backup or a lost socket.
#[test_needs(fuse)]
fn the_page_gets_replicas_backups_and_the_problems_of_status() {
    with_group(|fixture| {
        let _a = fixture.mount("a");
        crate::lines::ok(
            fixture,
            "lunfs disk create a/d --size 8M; yes | head -c 8M 1<>a/d
            lunfs send a/d | lunfs receive a/r; lunfs disk copy a/d a/i --instant --rate 1K
            lunfs export nbd a/d --socket s; rm s; ! lunfs backup create a/d --monitor 90min",
        );
        let server = Server::start(fixture.command(&words("ui a --listen 0")));
        let status = status_when(&server, |it| file(it, "r")["role"] == "replica");
        assert_eq!(file(&status, "i")["source_state"], "filling");
        let problems = get(&server, "/problems");
        assert_eq!(problems["mounts"][0]["expected"][0]["age_max_ms"], 5_400_000);
        let problems = problems.to_string();
        assert!(
            ["backup_failed", "export_socket_lost"].iter().all(|it| problems.contains(it)),
            "{problems}"
        );
    });
}
