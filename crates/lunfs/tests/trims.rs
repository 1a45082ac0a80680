//! Freed space becomes holes of the image.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use lunfs_harness::{Fixture, json, run_ok, wait_until};
use lunfs_needs::test_needs;

const SIZE: usize = 48 << 20;

fn image_bytes(fixture: &Fixture) -> usize {
    fixture.0.join("volume.img").metadata().expect("the image").blocks() as usize * 512
}

/// Writes two files and deletes one. Returns the bytes of the image before the deletion.
fn write_and_delete(fixture: &Fixture) -> usize {
    for name in ["a/gone", "a/kept"] {
        fs::write(fixture.0.join(name), vec![7; SIZE]).expect("a file");
        lunfs_harness::open(fixture, name).sync_all().expect("a sync");
    }
    let before = image_bytes(fixture);
    fs::remove_file(fixture.0.join("a/gone")).expect("a deletion");
    before
}

#[test_needs(fuse)]
fn a_deleted_file_leaves_holes() {
    let fixture = Fixture::new("unmap");
    let _a = fixture.mount("a");
    let refusal = fixture.refused(&["mount", "-o", "remount,nodiscard", "a"]);
    assert!(refusal.contains("nodiscard"), "{refusal}");
    let before = write_and_delete(&fixture);
    wait_until("the image has shrunk", || image_bytes(&fixture) < before - SIZE * 3 / 4);
    assert!(run_ok(&fixture, &["info", "a"]).contains("given back"));
    assert!(fs::read(fixture.0.join("a/kept")).expect("a read") == vec![7; SIZE]);
}

#[test_needs(fuse)]
fn with_nodiscard_only_a_trim_gives_space_back() {
    let fixture = Fixture::new("trim");
    fs::create_dir_all(fixture.0.join("a")).expect("a directory");
    run_ok(&fixture, &["mount", "--host=a", "-o", "nodiscard", "volume.img", "a"]);
    let before = write_and_delete(&fixture);
    wait_until("the file is freed", || json(&fixture, &["info", "a"])["blocks_freeing"] == 0);
    let info = json(&fixture, &["info", "a"]);
    let has_shrunk = || image_bytes(&fixture) < before - SIZE * 3 / 4;
    let had_shrunk = has_shrunk();
    wait_until("a trim has made holes", || {
        json(&fixture, &["trim", "a"])["kind"] == "trim" && has_shrunk()
    });
    let kept = fs::read(fixture.0.join("a/kept")).expect("a read");
    run_ok(&fixture, &["unmount", "a"]);
    assert!(!had_shrunk && info["unmap_refusal"].is_string() && kept == vec![7; SIZE]);
    run_ok(&fixture, &["check", "--offline", "volume.img"]);
}
