//! Instant copies and imports. The tests of `lunfs-backup` have restores, mounts and archives.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use lunfs_harness::{Fixture, json, problems, wait_until};
use lunfs_needs::test_needs;

use crate::lines::{ok, refused};
use crate::moves::two_volumes;

/// 40 MiB, with data, a hole and a short last piece.
const IMAGE: &str =
    "head -c 5M /dev/urandom >raw; truncate -s 39M raw; head -c 1049088 /dev/urandom >>raw";

#[test_needs(fuse)]
fn an_instant_copy_is_the_state_at_its_start_whatever_becomes_of_the_original() {
    let fixture = Fixture::new("copy");
    let _mounts = two_volumes(&fixture);
    ok(&fixture, "cp a/d expected; lunfs disk copy a/d b/d --instant --rate 1K; lunfs rm a/d");
    assert_eq!(json(&fixture, &["disk", "info", "b/d"])["source_state"], "filling");
    for line in ["clone b/d b/c", "disk copy --instant b/d a/e"] {
        refused(&fixture, &format!("lunfs {line}"), "lunfs disk fill");
    }
    ok(&fixture, "for d in expected b/d; do echo x | dd of=$d bs=1 seek=5000 conv=notrunc; done");
    ok(&fixture, "lunfs job cancel $(lunfs job list b | awk '/fill/ { print $1 }')");
    wait_until("the pause", || problems(&fixture, "b").contains(&"fill_paused".into()));
    ok(&fixture, "lunfs disk copy b/d a/e; cmp expected a/e");
    ok(&fixture, "cmp expected b/d; lunfs disk fill b/d --full-speed; lunfs disk fill b/d");
    wait_until("the release", || ok(&fixture, "ls a/.lunfs/sources").is_empty());
    ok(&fixture, "lunfs clone b/d b/c; cmp expected b/c");
}

#[test_needs(fuse, qemu)]
fn a_raw_image_and_a_chain_of_qcow2_are_usable_at_once() {
    let fixture = Fixture::new("import");
    let _a = fixture.mount("a");
    ok(&fixture, IMAGE);
    ok(
        &fixture,
        "qemu-img convert -O qcow2 raw base; qemu-img create -f qcow2 -b base -F qcow2 top.qcow2
        lunfs disk create a/d --from top.qcow2 --instant --size 41M; cmp -n 41943552 raw a/d",
    );
    ok(&fixture, "lunfs disk fill a/d; rm top.* base; cmp -n 41943552 raw a/d; gzip <raw >packed");
    assert_eq!(json(&fixture, &["disk", "info", "a/d"])["size"], 41 << 20);
    refused(&fixture, "lunfs disk create a/e --from packed --instant", "fetched first");
    ok(&fixture, "lunfs disk create a/e --from raw --instant; cmp raw a/e");
}

#[test_needs(fuse, qemu, nbdkit)]
fn reads_wait_for_a_lost_server_until_a_copy_replaces_it_or_it_is_given_up() {
    let fixture = Fixture::new("nbd");
    let _a = fixture.mount("a");
    ok(&fixture, IMAGE);
    // Only the ends can be read.
    let script =
        "case $1 in get_size) stat -c %s raw;; pread) [ $4 -lt 2000000 -o $4 -gt 39000000 ] &&
        dd if=raw skip=$4 count=$3 iflag=skip_bytes,count_bytes;; *) exit 2;; esac";
    std::fs::write(
        fixture.0.join("plugin"),
        format!("#!/bin/sh\ncd {}\n{script}", fixture.0.display()),
    )
    .unwrap();
    let create = |disk: &str, more: &str| {
        let line = format!("$LUNFS disk create {disk} --from $uri --instant {more}");
        let is_stored = format!("$LUNFS disk map {disk} | grep -q \"^ *0 .*[0-9]$\"");
        let run = format!("{line} && until {is_stored}; do sleep .1; done");
        format!("chmod +x plugin; LUNFS=$0 nbdkit -r -U - sh $PWD/plugin --run '{run}'")
    };
    refused(&fixture, &create("a/d", ""), "--source-is-frozen");
    ok(
        &fixture,
        &[create("a/d", "--source-is-frozen"), create("a/e", "--source-is-frozen")].join(";"),
    );
    std::thread::scope(|threads| {
        threads.spawn(|| ok(&fixture, "cmp raw a/d"));
        wait_until("the alarm", || problems(&fixture, "a").contains(&"source_unreachable".into()));
        ok(&fixture, "lunfs metrics | grep '^lunfs_sources_failing{.*} [12]$'; cp raw other");
        ok(&fixture, "printf sixteen-bytes-16 | dd of=other bs=1 seek=5000 conv=notrunc");
        refused(&fixture, "lunfs disk fill a/d --from other", "differs");
        ok(&fixture, "lunfs disk fill a/d --from raw");
    });
    let said = ok(
        &fixture,
        "lunfs disk fill a/e --give-up; cmp -n 4096 raw a/e; cmp -i 3M -n 1M a/e /dev/zero",
    );
    assert!(said.contains("lost: "), "{said}");
    wait_until("the all-clear", || {
        problems(&fixture, "a").iter().all(|it| !it.starts_with("fill"))
    });
}

/// Volumes store these.
#[test]
fn the_description_of_each_kind_of_source_keeps_its_keys() {
    let backup = concat!(
        r#""backup","repository":"r","location":"l","tree":"t","path":"p","#,
        r#""chunk":1,"pin":"i","key":"k""#
    );
    let image = r#""image","location":"l","format":"raw","is_trusted":true"#;
    for origin in [r#""disk","path":"p","id":"i""#, image, backup] {
        let rest = r#""name":"n","disk":"d","volume":"v","rate":5"#;
        let stored = format!(r#"{{"origin":{{"kind":{origin}}},{rest}}}"#);
        let read: lunfs_api::source::Description = serde_json::from_str(&stored).unwrap();
        assert_eq!(serde_json::to_string(&read).unwrap(), stored);
    }
}
