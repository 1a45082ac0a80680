//! `lunfs send`, `lunfs receive`, and promoting and demoting.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::fs;

use lunfs_harness::{Fixture, json};
use lunfs_needs::test_needs;

use crate::lines::{ok, refused};
use crate::moves::{snapshots, two_volumes};

/// The line of the manual that keeps a replica current.
fn replicate(fixture: &Fixture, from: &str, to: &str) -> u64 {
    let line = format!(
        "lunfs send --snapshots --for $(lunfs receive --state {to}) {from} | lunfs receive --json \
         {to}"
    );
    let output: serde_json::Value = serde_json::from_str(&ok(fixture, &line)).unwrap();
    output["transferred"].as_u64().unwrap()
}

#[test_needs(fuse)]
fn a_replica_is_kept_current_promoted_and_sent_back_without_losing_a_write() {
    let fixture = Fixture::new("failback");
    let _mounts = two_volumes(&fixture);
    replicate(&fixture, "a/d@three", "b/d");
    ok(&fixture, "lunfs snapshot create a/d@four; echo x 1<>a/d; lunfs snapshot create a/d@five");
    ok(&fixture, "lunfs send -i three a/d@four | lunfs receive b/d");
    assert_eq!([0, 1].map(|_| replicate(&fixture, "a/d@five", "b/d")), [4096, 0]);
    assert_eq!(snapshots(&fixture, "b/d"), snapshots(&fixture, "a/d"));
    refused(&fixture, "lunfs export nbd b/d --socket s", "replica");
    ok(
        &fixture,
        "lunfs disk promote b/d; cmp a/d b/d; [ $(lunfs disk serial a/d) = $(lunfs disk serial \
         b/d) ]",
    );

    ok(&fixture, "echo unsent 1<>a/d; echo second 1<>b/d; lunfs snapshot create b/d@six");
    refused(&fixture, "lunfs send -i five b/d@six | lunfs receive a/d", "lunfs disk demote");
    let kept = json(&fixture, &["disk", "demote", "a/d"])["snapshot"].take();
    assert_eq!(replicate(&fixture, "b/d@six", "a/d"), 4096);
    refused(&fixture, "lunfs send b/d@four | lunfs receive --promote a/d", "the newer five");
    ok(&fixture, "lunfs disk promote a/d; cmp a/d b/d");
    let read = format!("lunfs clone a/d@{} a/c >&2; head -c 6 a/c", kept.as_str().unwrap());
    assert_eq!(ok(&fixture, &read), "unsent");

    ok(&fixture, "echo now 1<>a/d; lunfs send a/d | lunfs receive --promote b/now; cmp a/d b/now");
    assert_eq!((snapshots(&fixture, "b/now").len(), snapshots(&fixture, "a/d").len()), (0, 7));
}

#[test_needs(fuse)]
fn a_bad_stream_is_refused_with_its_cause_and_changes_no_snapshot() {
    let fixture = Fixture::new("bad");
    let _mounts = two_volumes(&fixture);
    ok(&fixture, "dd if=/dev/urandom bs=1M count=5 1<>a/d; lunfs snapshot create a/d@four");
    ok(&fixture, "lunfs send -i three a/d@four >good; lunfs send a/d@three | lunfs receive b/d");
    let (good, before) = (fs::read(fixture.0.join("good")).unwrap(), snapshots(&fixture, "b/d"));
    let begin_len = usize::from_le_bytes(good[8 + 24..][..8].try_into().unwrap());
    let (frame, first) = ((1 << 20) + 36, 8 + 36 + begin_len);
    let flipped = |at: usize| [&good[..at], &[!good[at]], &good[at + 1..]].concat();
    let part = |number: usize| &good[first + number * frame..][..frame];
    for (bytes, why) in [
        (Vec::new(), "truncated"),
        (flipped(0), "no stream of"),
        (flipped(60), "damaged"),
        (flipped(first + 20), "damaged at byte"),
        (flipped(first + frame + 999), "damaged in the data for offset 1048576"),
        ([&good[..first], part(1), part(0), &good[first + 2 * frame..]].concat(), "out of order"),
        (good[..first + 5 * frame].to_vec(), "truncated"),
        (good[..first + 3 * frame + 9].to_vec(), "truncated"),
    ] {
        fs::write(fixture.0.join("bad"), bytes).unwrap();
        refused(&fixture, "lunfs receive b/d <bad", why);
        assert_eq!(snapshots(&fixture, "b/d"), before, "{why}");
    }
    assert_eq!(replicate(&fixture, "a/d@four", "b/d"), 2 << 20);
    ok(&fixture, "lunfs clone b/d@four b/c; cmp a/d b/c; lunfs snapshot create b/c@four");
    refused(&fixture, "lunfs send b/c@four | lunfs receive b/d", "another disk");
    refused(&fixture, "lunfs send -i one a/d@two | lunfs receive b/d", "lacks the snapshot");
    refused(&fixture, "lunfs receive b/new <good", "only has changes");
    refused(&fixture, "lunfs send a/d@two | head -c 2M | lunfs receive b/d", "truncated");
    ok(&fixture, "lunfs disk promote b/d; cmp a/d b/d");
}

#[test_needs(fuse)]
fn the_golden_stream_is_received() {
    let fixture = Fixture::new("golden");
    let _a = fixture.mount("a");
    fs::write(fixture.0.join("stream"), include_bytes!("volumes/stream-1")).unwrap();
    ok(&fixture, "lunfs receive --promote a/d <stream; lunfs clone a/d@one a/one");
    let with = |size, parts: &[(usize, &[u8])]| {
        let mut bytes = vec![0; size];
        parts.iter().for_each(|(at, part)| bytes[*at..][..part.len()].copy_from_slice(part));
        bytes
    };
    let read = |name| fs::read(fixture.0.join(name)).unwrap();
    assert!(read("a/one") == with(1 << 20, &[(0, b"first"), (8192, b"trimmed")]));
    assert!(read("a/d") == with(2 << 20, &[(0, b"first"), (1 << 20, b"second")]));
    assert_eq!(ok(&fixture, "lunfs disk serial a/d"), "golden");
}

/// The state of the other disk passed for that of the replica, which was deleted as empty.
#[test_needs(fuse)]
fn a_first_copy_stays_if_another_disk_takes_its_name() {
    let fixture = Fixture::new("taken");
    let _mounts = two_volumes(&fixture);
    ok(&fixture, "lunfs send a/d@three >stream; lunfs disk create b/other --size 1M");
    // The stream is larger than a pipe, so the rename comes after its start, and before its end.
    let line = "{ head -c -36 stream; mv b/other b/d; tail -c 36 stream; } | lunfs receive b/d";
    refused(&fixture, line, "resume with");
    assert_eq!(snapshots(&fixture, "b/d.partial").len(), 1);
}
