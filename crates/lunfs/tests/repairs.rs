//! `lunfs check --repair` as a command. The core's tests have the kinds of damage.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;

use lunfs_format::{BLOCK, BlockNo, Inode, Superblock, peek_header};
use lunfs_harness::{Fixture, json, run_ok, stderr_of};
use lunfs_needs::test_needs;

#[track_caller]
fn refused(fixture: &Fixture, line: &str, why: &str) {
    let output = fixture.lunfs(&Vec::from_iter(line.split(' ')));
    assert!(!output.status.success() && stderr_of(&output).contains(why), "{output:?}");
}

/// A small volume with one file, whose first 4 MiB are lost.
fn headless(test: &str) -> (Fixture, File) {
    let fixture = Fixture::empty(test);
    run_ok(&fixture, &["format", "--size=64M", "--slots=64", "volume.img"]);
    let a = fixture.mount("a");
    fs::write(a.point.join("letter"), "precious").unwrap();
    fixture.unmount(a);
    let image = File::options().read(true).write(true).open(fixture.0.join("volume.img")).unwrap();
    image.write_all_at(&vec![7; 4 << 20], 0).unwrap();
    (fixture, image)
}

/// Zeroes the inodes of all frozen layers of a small volume, also in its journals.
pub fn lose_frozen_layers(fixture: &Fixture, image: &str) {
    let mut bytes = fs::read(fixture.0.join(image)).unwrap();
    for block in bytes.chunks_mut(BLOCK) {
        let inode =
            peek_header(block).and_then(|it| Inode::decode(block, it.volume, BlockNo(it.address)));
        if inode.is_ok_and(|inode| inode.layer.frozen) {
            block.fill(0);
        }
    }
    fs::write(fixture.0.join(image), bytes).unwrap();
}

#[test_needs(fuse)]
fn a_volume_without_superblocks_is_recognised_repaired_and_restored() {
    let (fixture, _) = headless("head");
    let contents = || fs::read(fixture.0.join("volume.img")).unwrap();
    let before = contents();
    for command in
        ["mount volume.img a", "info volume.img", "check volume.img", "format volume.img"]
    {
        refused(&fixture, command, "`lunfs check --repair` can");
    }
    let plan = fixture.lunfs(&["check", "--repair", "--dry-run", "volume.img"]);
    assert!(String::from_utf8_lossy(&plan.stdout).contains("to mend: both superblocks"));
    assert!(plan.status.code() == Some(1) && contents() == before);

    let done = json(&fixture, &["check", "--repair", "volume.img"]);
    run_ok(&fixture, &["check", "--undo", done["undo_file"].as_str().unwrap(), "volume.img"]);
    assert!(contents() == before);

    refused(&fixture, "check --repair --undo-file volume.img volume.img", "cannot save");
    run_ok(&fixture, &["check", "--repair", "--undo-file=u", "volume.img"]);
    let a = fixture.mount("a");
    assert_eq!(fs::read_to_string(a.point.join("letter")).unwrap(), "precious");
    fixture.unmount(a);
    refused(&fixture, "check --undo u volume.img", "does not fit");
    refused(&fixture, "check --undo volume.img volume.img", "is no undo file");
}

#[test_needs(fuse)]
fn an_interrupted_repair_keeps_hosts_out_and_needs_its_file() {
    let (fixture, image) = headless("interrupted");
    run_ok(&fixture, &["check", "--repair", "--undo-file=u", "volume.img"]);
    let id = u64::from_le_bytes(fs::read(fixture.0.join("u")).unwrap().as_chunks().0[1]);
    for (flag, said) in [("--undo-file=u", "both superblocks"), ("--start-over", "superblock in")] {
        let mut block = [0; BLOCK];
        image.read_exact_at(&mut block, 0).unwrap();
        let first = Superblock::decode(&block, BlockNo(0)).unwrap();
        let marked = Superblock { ro_compat: id << 32, ..first }.encode(BlockNo(0));
        image.write_all_at(&marked[..], 0).unwrap();
        refused(&fixture, "mount volume.img a", "was interrupted");
        refused(&fixture, "check --repair volume.img", "needs its undo file");
        assert!(run_ok(&fixture, &["check", "--repair", flag, "volume.img"]).contains(said));
    }
}

/// With the ID of the headers, a guest could write a block that a repair takes for an inode.
#[test_needs(fuse)]
fn no_report_shows_the_id_of_the_headers_and_a_repair_keeps_the_identity() {
    let fixture = Fixture::empty("secret");
    let mut said = run_ok(&fixture, &["format", "--size=64M", "--slots=64", "volume.img"]);
    let identity = || json(&fixture, &["info", "volume.img"])["volume"].clone();
    let before = identity();
    let image = File::options().read(true).write(true).open(fixture.0.join("volume.img")).unwrap();
    let mut block = [0; BLOCK];
    image.read_exact_at(&mut block, 0).unwrap();
    let secret = peek_header(&block).unwrap().volume.to_string();
    let a = fixture.mount("a");
    said +=
        &crate::lines::ok(&fixture, "lunfs info a; lunfs hosts a; lunfs metrics; lunfs check a");
    fixture.unmount(a);
    image.write_all_at(&vec![7; 4 << 20], 0).unwrap();
    said += &crate::lines::ok(&fixture, "! lunfs info volume.img 2>&1");
    said += &run_ok(&fixture, &["check", "--repair", "--undo-file=u", "volume.img"]);
    assert!(said.contains(before.as_str().unwrap()) && !said.contains(&secret), "{said}");
    assert_eq!(identity(), before);
}

/// The mount would have initialised the groups of the file again, and given them to other files.
#[test_needs(fuse)]
fn a_volume_whose_start_is_outdated_mounts_only_after_a_repair() {
    let fixture = Fixture::empty("outdated");
    run_ok(&fixture, &["format", "--size=64M", "--slots=64", "volume.img"]);
    let image = File::options().read(true).write(true).open(fixture.0.join("volume.img")).unwrap();
    let mut start = vec![0; 2 << 20];
    image.read_exact_at(&mut start, 0).unwrap();
    run_ok(&fixture, &["grow", "--size=160M", "volume.img"]);
    let a = fixture.mount("a");
    run_ok(&fixture, &["disk", "create", "a/disk", "--size=80M", "--format=lazy"]);
    fixture.unmount(a);

    image.write_all_at(&start, 0).unwrap();
    refused(&fixture, "mount volume.img a --log a.log", "the start of the volume is outdated");
    let repaired = json(&fixture, &["check", "--repair", "--undo-file=undo", "volume.img"]);
    assert_eq!(repaired["lost"], serde_json::json!([]));
    fixture.unmount(fixture.mount("a"));
}
