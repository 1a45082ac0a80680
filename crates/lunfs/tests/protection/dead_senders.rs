//! A sender that falls silent holds nothing, and one that reads zeroes is not silent.

use std::io::Write as _;
use std::process::{Child, Stdio};

use lunfs_harness::{Mount, json, wait_until};
use lunfs_needs::test_needs;

use super::{codes, snapshots, with_far_site};
use crate::backup::site::Site;

/// `far/d` has the first of two snapshots, whose bytes are in `first`. `stream` has the second.
fn with_replica(site: &Site) -> Mount<'_> {
    let far = with_far_site(site);
    site.ok("lunfs disk create a/d --size 8M; head -c 8M /dev/urandom 1<>a/d; cp a/d first
        lunfs snapshot create a/d@one; lunfs send a/d@one | lunfs receive far/d
        head -c 8M /dev/urandom 1<>a/d; lunfs snapshot create a/d@two
        lunfs send -i one a/d@two >stream");
    far
}

/// Starts a receiver whose input stays open after a part of the stream. Also returns its job.
fn start_silent_receiver(site: &Site) -> (Child, String) {
    let mut receive = site.shell("exec lunfs receive far/d");
    let mut receiver = receive.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let stream = std::fs::read(site.fixture.0.join("stream")).unwrap();
    // This is more than a pipe takes, so the job has begun.
    receiver.stdin.as_mut().unwrap().write_all(&stream[..(5 << 20) / 2]).unwrap();
    let list = json(&site.fixture, &["job", "list", "far"]);
    let mut jobs = list["jobs"].as_array().unwrap().iter();
    let job = jobs.find(|job| job["state"] == "running" && job["kind"] == "receive").unwrap();
    (receiver, job["id"].as_str().unwrap().into())
}

/// Waits for the receiver without closing its input.
#[track_caller]
fn assert_ends(mut receiver: Child, why: &str) {
    wait_until("the receiver ends", || receiver.try_wait().unwrap().is_some());
    let output = receiver.wait_with_output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && said.contains(why), "{said}");
}

/// The promotion was refused until TCP's keepalive ended the connection, after two hours.
#[test_needs(fuse)]
fn a_promotion_on_any_machine_evicts_a_receiver() {
    for mount in ["far", "far2"] {
        let site = Site::new("evict");
        let _far = with_replica(&site);
        let _other = Mount::new(&site.fixture, "far.img", "far2");
        let (receiver, _) = start_silent_receiver(&site);
        site.ok(&format!("lunfs disk promote {mount}/d; cmp first {mount}/d; cmp first far/d"));
        assert_ends(receiver, "a promotion has taken the replica");
        assert_eq!(snapshots(&site, "far/d"), ["one"]);
        // Only a promotion by the same path ends the expectation of streams.
        wait_until("all is well", || mount != "far" || codes(&site, "far").is_empty());
    }
}

#[test_needs(fuse)]
fn a_cancelled_receiver_ends_and_its_part_is_resumed() {
    let site = Site::new("cancel");
    let _far = with_replica(&site);
    // As if a promotion had been killed while it waited.
    let mark = "trusted.lunfs-evict";
    let flags = rustix::fs::XattrFlags::empty();
    rustix::fs::setxattr(site.fixture.0.join("far/d"), mark, b"promotion-1", flags).unwrap();
    let (receiver, job) = start_silent_receiver(&site);
    site.refused("lunfs disk promote far/d@typo", "typo");
    site.refused("lunfs receive far/d <stream", "another job writes");
    site.ok(&format!("timeout 60 lunfs job cancel {job}"));
    assert_ends(receiver, "cancelled");
    site.ok("lunfs send --for $(lunfs receive --state far/d) a/d@two >rest
        [ $(stat -c %s rest) -lt 7000000 ]; lunfs receive --promote far/d <rest; cmp a/d far/d");
}

#[test_needs(fuse)]
fn a_new_stream_evicts_a_receiver_that_has_stalled() {
    let site = Site::new("stall");
    let _far = with_replica(&site);
    let (receiver, _) = start_silent_receiver(&site);
    site.ok("sleep 30; for _ in 1 2 3 4 5; do lunfs receive far/d <stream && break; done");
    assert_ends(receiver, "another stream has taken the replica");
    site.ok("lunfs disk promote far/d; cmp a/d far/d");
}

/// The sender took its own silence for that of the other site. Each run began before the zeroes.
#[test_needs(fuse)]
fn a_first_copy_makes_progress_in_zeroes() {
    let site = Site::new("zeroes");
    let _far = with_far_site(&site);
    site.ok("lunfs disk create a/d --size 200M --provision eager; echo x 1<>a/d");
    let run = "lunfs replicate a/d --to far:$PWD/far";
    let slow = super::start(&site, &format!("{run} --rate 2M"), "far");
    wait_until("the receiver has passed zeroes", || {
        let list = json(&site.fixture, &["job", "list", "far"]);
        list["jobs"].as_array().unwrap().iter().any(|job| job["done"].as_u64() > Some(2 << 20))
    });
    super::kill(slow);
    wait_until("the receiver ends", || !site.ok("lunfs job list --json").contains("running"));
    let resumed: serde_json::Value = site.ok(&format!("{run} --json")).parse().unwrap();
    assert!(resumed["subjects"][0]["transferred"].as_u64().unwrap() < 198 << 20, "{resumed}");
    site.ok("[ $(du -k far/d | cut -f1) -lt 4096 ]; lunfs disk promote far/d; cmp a/d far/d");
}
