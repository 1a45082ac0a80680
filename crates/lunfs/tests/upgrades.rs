//! `lunfs upgrade`. The scenario `last-release` runs it beside a real host of an older version.

use std::fs;

use lunfs_harness::{Fixture, json, run_ok, wait_until};
use lunfs_needs::test_needs;
use serde_json::json;

fn with_old_volume(test: &str) -> Fixture {
    let fixture = Fixture::empty(test);
    run_ok(&fixture, &["format", "--compat=0.3", "--size=256M", "--slots=64", "volume.img"]);
    fixture
}

#[test_needs(fuse)]
fn a_volume_is_upgraded_while_two_hosts_use_it() {
    let fixture = with_old_volume("online");
    let (a, b) = (fixture.mount("a"), fixture.mount("b"));
    fs::write(b.point.join("letter"), "precious").unwrap();
    let metric = |value| {
        let text = run_ok(&fixture, &["metrics"]);
        let mut lines = text.lines().filter(|line| line.starts_with("lunfs_upgrade_available"));
        lines.next().is_some_and(|line| line.ends_with(value))
    };
    // While the storage stalls, `status` rightly says so.
    let is_advised = |host| {
        let mut status = String::new();
        wait_until("all is well", || {
            status = String::from_utf8(fixture.lunfs(&["status", host]).stdout).unwrap();
            println!("{status}");
            status.starts_with("OK")
        });
        status.contains("`lunfs upgrade`")
    };
    assert!(is_advised("a"));
    wait_until("the metric", || metric(" 1"));
    assert_eq!(json(&fixture, &["info", "a"])["features"], json!([]));
    for below in ["a/letter", "."] {
        fixture.refused(&["upgrade", below]);
    }

    assert!(run_ok(&fixture, &["upgrade", "a"]).contains("cannot be undone"));
    let is_known = || {
        json(&fixture, &["info", "b"])["features"] == json!(["subextents", "anchors", "flush_logs"])
    };
    wait_until("b has noticed", is_known);
    assert_eq!(json(&fixture, &["upgrade", "volume.img"])["changed"], false);
    wait_until("the metric", || metric(" 0"));
    assert!(!is_advised("b"));
    assert_eq!(fs::read_to_string(a.point.join("letter")).unwrap(), "precious");
    fixture.unmount(a);
    fixture.unmount(b);
    run_ok(&fixture, &["check", "--offline", "volume.img"]);
}

#[test]
fn an_unmounted_volume_is_upgraded_once_and_stays_so() {
    let fixture = with_old_volume("offline");
    assert_eq!(json(&fixture, &["info", "volume.img"])["upgrade"], "available");
    assert_eq!(json(&fixture, &["upgrade", "volume.img"])["changed"], true);
    assert!(run_ok(&fixture, &["upgrade", "volume.img"]).contains("is up to date"));
    run_ok(&fixture, &["tune", "--timing=calm", "volume.img"]);
    run_ok(&fixture, &["resignature", "volume.img"]);
    run_ok(&fixture, &["check", "--repair", "volume.img"]);
    let info = json(&fixture, &["info", "volume.img"]);
    assert_eq!(info["features"], json!(["identity", "subextents", "anchors", "flush_logs"]));
}
