//! `export all` and `status` compare the lists with the exports that run.

use std::fs;

use lunfs_harness::nbd::Client;
use lunfs_harness::{Fixture, json, problems};
use lunfs_needs::test_needs;
use rustix::process::Signal;

use crate::lines::{ok, refused};

const APPLY: &str = "lunfs export all --config conf";

fn list(fixture: &Fixture, protocol: &str, options: &str) {
    let line = format!("echo {protocol} $PWD/a/d --socket $PWD/run/s {options} > conf/exports");
    ok(fixture, &line);
}

fn setup(fixture: &Fixture) {
    ok(fixture, "mkdir conf; lunfs disk create a/d --size 1M; lunfs snapshot create a/d@old");
    list(fixture, "nbd", "");
    ok(fixture, APPLY);
}

#[test_needs(fuse)]
fn a_changed_line_is_applied_or_named() {
    let fixture = Fixture::new("changed");
    let _a = fixture.mount("a");
    setup(&fixture);
    refused(&fixture, "lunfs export all --config mistyped", "cannot read mistyped");
    for (protocol, options, named, key, value) in [
        ("nbd", "--read-only", "--read-only", "/read_only", "true"),
        ("nbd", "--shared", "--shared", "/shared", "true"),
        ("nbd", "--since old", "--since", "/settings/since", "\"old\""),
        ("nbd", "--format raw", "--format", "/settings/raw", "true"),
        ("nbd", "--owner 7", "--owner", "/settings/uid", "7"),
        ("nbd", "--group 7", "--group", "/settings/gid", "7"),
        ("nbd", "--mode 666", "--mode", "/settings/mode", "\"0666\""),
        ("vhost-user-blk", "--queues 3", "the protocol", "/settings/queues", "3"),
    ] {
        let client = Client::connect(&fixture.0.join("run/s"));
        list(&fixture, protocol, options);
        refused(&fixture, APPLY, named);
        assert!(problems(&fixture, "a").contains(&"export_differs".into()), "{options}");
        drop(client);
        assert!(ok(&fixture, APPLY).contains("is exported") && ok(&fixture, APPLY).is_empty());
        let export = &json(&fixture, &["export", "list", "a"])["exports"][0];
        assert_eq!(export.pointer(key).unwrap().to_string(), value);
        assert!(!problems(&fixture, "a").contains(&"export_differs".into()), "{options}");
    }
}

#[test_needs(fuse)]
fn a_bad_change_leaves_the_export_running() {
    let fixture = Fixture::new("bad");
    let _a = fixture.mount("a");
    setup(&fixture);
    for options in ["--owner mistyped", "--group mistyped", "--since mistyped"] {
        list(&fixture, "nbd", options);
        refused(&fixture, APPLY, "mistyped");
        assert!(problems(&fixture, "a").contains(&"export_differs".into()), "{options}");
        assert_eq!(Client::connect(&fixture.0.join("run/s")).read(0, 512), Ok(vec![0; 512]));
    }
}

#[test_needs(fuse)]
fn a_lost_socket_is_reported_and_comes_back_under_its_clients() {
    let fixture = Fixture::new("socket");
    let _a = fixture.mount("a");
    setup(&fixture);
    let socket = fixture.0.join("run/s");
    let mut client = Client::connect(&socket);
    for (byte, removal) in (1..).zip(["rm run/s", "rm -r run", "rm -rf old; mv run old"]) {
        ok(&fixture, removal);
        assert!(problems(&fixture, "a").contains(&"export_socket_lost".into()), "{removal}");
        ok(&fixture, APPLY);
        assert!(!problems(&fixture, "a").contains(&"export_socket_lost".into()), "{removal}");
        client.write(0, 0, &[byte; 512]).unwrap();
        assert_eq!(Client::connect(&socket).read(0, 512), Ok(vec![byte; 512]));
    }
    fs::remove_file(&socket).and_then(|()| fs::write(&socket, "")).unwrap();
    refused(&fixture, APPLY, "is not a stale socket");
}

/// Regression: each line waited 10 s for each hung daemon of another volume, and a mount with it.
#[test_needs(fuse)]
fn a_hung_daemon_of_another_volume_does_not_stop_the_list() {
    let fixture = Fixture::new("beside-hung");
    let other = Fixture::new("hung-beside");
    let _a = fixture.mount("a");
    let hung = other.mount("a");
    setup(&fixture);
    let line = "echo nbd $PWD/a/d@old --read-only --socket $PWD/run/$n";
    ok(&fixture, &format!("for n in $(seq 30); do {line}; done > conf/exports"));
    hung.signal(Signal::STOP);
    let started = ok(&fixture, APPLY);
    hung.signal(Signal::CONT);
    assert_eq!(started.matches("is exported").count(), 30);
}
