//! The migration of old volumes, and `lunfs upgrade`. `released_volumes.rs` has real old volumes.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;

use lunfs_format::{BLOCK, SUPERBLOCK_COPIES, Superblock, Upgrade};
use lunfs_harness::{Fixture, json, run_ok, wait_until};
use lunfs_needs::test_needs;
use serde_json::json;

/// The first superblock of the fixture's volume, unless it is being written.
pub fn superblock_of(fixture: &Fixture) -> Option<Superblock> {
    let mut bytes = vec![0; BLOCK];
    File::open(fixture.0.join("volume.img")).unwrap().read_exact_at(&mut bytes, 0).unwrap();
    Superblock::decode(&bytes, SUPERBLOCK_COPIES[0]).ok()
}

fn with_old_volume(test: &str) -> Fixture {
    let fixture = Fixture::empty(test);
    run_ok(&fixture, &["format", "--size=256M", "--slots=64", "volume.img"]);
    let old = superblock_of(&fixture).unwrap().with_upgrade(Upgrade::Original);
    let image = File::options().write(true).open(fixture.0.join("volume.img")).unwrap();
    for at in SUPERBLOCK_COPIES {
        image.write_all_at(&old.encode(at)[..], at.offset()).unwrap();
    }
    fixture
}

#[test_needs(fuse)]
fn only_a_writable_mount_migrates_a_volume() {
    let fixture = with_old_volume("online");
    fs::create_dir(fixture.0.join("b")).unwrap();
    run_ok(&fixture, &["check", "volume.img"]);
    run_ok(&fixture, &["mount", "--copy", "volume.img", "b", "--log", "b.log"]);
    run_ok(&fixture, &["unmount", "b"]);
    let b = fixture.mount_with("b", &[("LUNFS_MOUNT_OPTIONS", "ro")]);
    let metric = |value| {
        let text = run_ok(&fixture, &["metrics", "b"]);
        let mut lines = text.lines().filter(|line| line.starts_with("lunfs_upgrade_available"));
        lines.next().is_some_and(|line| line.ends_with(value))
    };
    wait_until("the advice", || {
        String::from_utf8(fixture.lunfs(&["status", "b"]).stdout)
            .unwrap()
            .contains("writable mount")
    });
    wait_until("the metric", || metric(" 1"));
    fixture.refused(&["mount", "-o", "remount,rw", "volume.img", "b"]);
    assert_eq!(superblock_of(&fixture).unwrap().upgrade(), Upgrade::Original);

    let a = fixture.mount("a");
    assert_eq!(superblock_of(&fixture).unwrap().upgrade(), Upgrade::Complete);
    fs::write(a.point.join("letter"), "precious").unwrap();
    wait_until("b has noticed", || metric(" 0"));
    assert_eq!(fs::read_to_string(b.point.join("letter")).unwrap(), "precious");
    assert_eq!(json(&fixture, &["upgrade", "a"])["changed"], false);
    for below in ["a/letter", "."] {
        fixture.refused(&["upgrade", below]);
    }
    fixture.unmount(a);
    fixture.unmount(b);
    run_ok(&fixture, &["check", "--offline", "volume.img"]);
}

#[test_needs(fuse)]
fn the_mount_that_migrates_a_volume_says_so() {
    let fixture = with_old_volume("says");
    fs::create_dir(fixture.0.join("a")).unwrap();
    for is_first in [true, false] {
        let said = fixture.lunfs(&["mount", "volume.img", "a", "--log", "a.log"]).stderr;
        run_ok(&fixture, &["unmount", "a"]);
        assert_eq!(String::from_utf8(said).unwrap().contains("no longer mount it"), is_first);
    }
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
