//! `lunfs metrics`. `cargo xtask prove monitoring` tries it with Prometheus.

use std::collections::BTreeSet;
use std::fs;

use lunfs_harness::guest::{self, Guest};
use lunfs_harness::{Fixture, run_ok, wait_until};
use lunfs_needs::test_needs;
use rustix::process::Signal;

use super::namespace::{DIR, with_group};
use super::server::Server;
use super::words;

const ALERTS: &str = include_str!("../../../../packaging/monitoring/alerts.yml");
const DASHBOARD: &str = include_str!("../../../../packaging/monitoring/dashboard.json");
const MANUAL: &str = include_str!("../../../../docs/reference/metrics.md");

/// The sum of the samples of a host that have this name and a label with this value.
fn metric(fixture: &Fixture, host: &str, name: &str, label: &str) -> f64 {
    let all = lunfs_harness::json(fixture, &["metrics", host]);
    let samples = all["metrics"].as_array().unwrap().iter().filter(|sample| {
        let mut labels = sample["labels"].as_object().unwrap().values();
        sample["name"] == name && (label.is_empty() || labels.any(|value| value == label))
    });
    samples.map(|sample| sample["value"].as_f64().unwrap()).sum()
}

fn names_in(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("lunfs_")).collect()
}

#[test_needs(fuse)]
fn alerts_dashboard_and_manual_name_only_series_that_exist() {
    with_group(|fixture| {
        let _a = fixture.mount("a");
        let mut printed = String::new();
        wait_until("an answer", || {
            printed = run_ok(fixture, &["metrics"]);
            printed.contains("lunfs_io_duration_seconds_bucket")
        });
        let existing = names_in(&printed);
        for text in [ALERTS, DASHBOARD, MANUAL] {
            let named = names_in(text);
            assert!(named.len() > 5 && named.is_subset(&existing), "{:?}", &named - &existing);
        }
        let types: String = printed.lines().filter(|line| line.starts_with("# TYPE")).collect();
        assert_eq!(&names_in(&types) - &names_in(MANUAL), BTreeSet::new(), "not in the manual");
    });
}

#[test_needs(fuse)]
fn a_hung_or_dead_daemon_is_reported_with_the_waits_and_the_takeover_of_the_other_host() {
    with_group(|fixture| {
        let (mut a, b) = (fixture.mount("a"), fixture.mount("b"));
        let reaches = |host, name, label, value| {
            wait_until(name, || metric(fixture, host, name, label) >= value);
        };
        fs::write(a.point.join("file"), "of a").unwrap();
        fs::File::open(a.point.join("file")).unwrap().sync_all().unwrap();
        reaches("b", "lunfs_hosts", "live", 2.0);
        a.signal(Signal::STOP);
        std::thread::scope(|scope| {
            let reader = scope.spawn(|| fs::read_to_string(b.point.join("file")).unwrap());
            // On a loaded machine, b may have taken over before it is asked.
            let has_taken_over = || metric(fixture, "b", "lunfs_takeovers_total", "") > 0.0;
            wait_until("a wait", || {
                metric(fixture, "b", "lunfs_locks_awaited", "") > 0.0 || has_taken_over()
            });
            assert!(metric(fixture, "a", "lunfs_mount_state", "hung") == 1.0 || has_taken_over());
            a.kill();
            assert_eq!(reader.join().unwrap(), "of a");
        });
        reaches("a", "lunfs_mount_state", "dead", 1.0);
        assert_eq!(metric(fixture, "a", "lunfs_up", ""), 0.0);
        reaches("b", "lunfs_takeovers_total", "", 1.0);
        reaches("b", "lunfs_lock_wait_seconds_total", "", 0.1);
        wait_until("no wait", || metric(fixture, "b", "lunfs_locks_awaited", "") == 0.0);
        run_ok(fixture, &["unmount", "a"]);
        assert_eq!(metric(fixture, "a", "lunfs_mount_state", "unmounted"), 1.0);
        assert!(!run_ok(fixture, &["metrics"]).contains(&format!("{DIR}/a")));
    });
}

#[test_needs(fuse)]
fn direct_io_of_a_guest_is_counted() {
    with_group(|fixture| {
        let _a = fixture.mount("a");
        guest::create_disk(fixture, "a/disk");
        let mut guest = Guest::connect(&guest::export(fixture, "a/disk", &[]));
        let data = guest::bytes(1 << 20);
        guest.execute(guest::WRITE, 2048, &data, 0).unwrap();
        guest.execute(guest::FLUSH, 0, &[], 0).unwrap();
        (0..32).for_each(|_| drop(guest.execute(guest::WRITE, 2048, &data, 0).unwrap()));
        let written = || metric(fixture, "a", "lunfs_io_bytes_total", "write");
        wait_until("all bytes", || written() >= f64::from(33 << 20));
        wait_until("a client", || metric(fixture, "a", "lunfs_export_clients", "") == 1.0);
        let of_export = |name| metric(fixture, "a", &format!("lunfs_export_{name}_total"), "write");
        assert_eq!(
            ["requests", "bytes", "errors"].map(of_export),
            [33.0, f64::from(33 << 20), 0.0]
        );
        assert!(of_export("request_seconds") > 0.0);
    });
}

#[test_needs(fuse)]
fn the_endpoint_serves_both_formats_and_escapes_names() {
    with_group(|fixture| {
        let line = format!("metrics --listen {DIR}/metrics.sock \"\\\n");
        // The second server replaces the socket that the first has left.
        drop(Server::start(fixture.command(&words(&line))));
        let server = Server::start(fixture.command(&words(&line)));
        assert!(fixture.refused(&words(&line)).contains("cannot listen"));
        let (head, body) = server.send("GET /metrics", "Accept: application/openmetrics-text");
        assert!(head.contains("openmetrics-text; version=1.0.0") && body.ends_with("\n# EOF\n"));
        assert!(body.contains("# TYPE lunfs_takeovers counter\n"), "{body}");
        assert!(body.contains(&format!(r#"lunfs_up{{mountpoint="{DIR}/\"\\\\n"}} 0"#)), "{body}");
        let (head, body) = server.send("GET /metrics", "Accept: */*");
        assert!(head.contains("version=0.0.4") && body.contains("lunfs_takeovers_total counter\n"));
        assert!(server.send("GET /", "A: b").0.starts_with("HTTP/1.1 404"));
        let port = Server::start(fixture.command(&words("metrics --listen 0")));
        assert!(port.send("GET /metrics", "Host: localhost").0.starts_with("HTTP/1.1 200"));
        assert!(port.send("GET /metrics", "Host: a.example").0.starts_with("HTTP/1.1 403"));
        for command in ["metrics", "ui"] {
            let remote = fixture.lunfs(&[command, "--listen", "0.0.0.0:0"]);
            assert_eq!(remote.status.code(), Some(2));
        }
    });
}
