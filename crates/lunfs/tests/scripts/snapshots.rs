//! The snapshot commands with a directory, and with several names.

use std::fs;

use lunfs_harness::{Fixture, json, run_ok, stderr_of};
use lunfs_needs::test_needs;
use serde_json::Value;

use super::words;

/// Each snapshot in the output as `DISK@NAME`, relative to the test's directory.
fn names(fixture: &Fixture, printed: &Value) -> Vec<String> {
    let prefix = format!("{}/", fixture.0.canonicalize().unwrap().display());
    let name = |snapshot: &Value| {
        let disk = snapshot["path"].as_str().unwrap().strip_prefix(&prefix).unwrap();
        format!("{disk}@{}", snapshot["name"].as_str().unwrap())
    };
    printed["snapshots"].as_array().unwrap().iter().map(name).collect()
}

#[test_needs(fuse)]
fn snapshots_are_listed_by_directory_and_deleted_by_several_names() {
    let fixture = Fixture::new("several");
    let _a = fixture.mount("a");
    fs::create_dir(fixture.0.join("a/sub")).unwrap();
    fs::write(fixture.0.join("a/plain"), "x").unwrap();
    for line in [
        "disk create a/d --size 1M",
        "disk create a/bare --size 1M",
        "disk create a/sub/e --size 1M",
        "snapshot create a/d@two a/sub/e@one",
        "snapshot create a/d@one",
    ] {
        run_ok(&fixture, &words(line));
    }
    let listed = |path| names(&fixture, &json(&fixture, &["snapshot", "list", path]));
    assert_eq!(listed("a"), ["a/d@one", "a/d@two", "a/sub/e@one"]);
    assert_eq!(listed("a/sub"), listed("a/sub/e"));
    let text = run_ok(&fixture, &words("snapshot list a/sub"));
    assert!(text.lines().count() == 2 && text.ends_with("/a/sub/e@one\n"), "{text}");
    assert!(fixture.refused(&words("snapshot list a/plain")).contains("not a disk"));

    let output = fixture.lunfs(&words("snapshot delete --json a/d@no a/d@one a/sub/e@one"));
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr_of(&output).contains("cannot delete a/d@no"), "{output:?}");
    let printed: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(names(&fixture, &printed), ["a/d@one", "a/sub/e@one"]);
    assert_eq!(printed["name"], "one");
    assert_eq!(listed("a"), ["a/d@two"]);

    run_ok(&fixture, &words("snapshot create a/bare@one"));
    let text = run_ok(&fixture, &words("snapshot delete a/d@two a/bare@one"));
    assert_eq!(text, "a/d@two is deleted\na/bare@one is deleted\n");
    assert_eq!(listed("a"), [""; 0]);
}

/// Every name was resolved first, and thousands of them ended in an error about the request.
#[test_needs(fuse)]
fn too_many_new_snapshots_are_refused_before_any_disk_is_looked_up() {
    let fixture = Fixture::new("too-many");
    let refusal = |count| {
        let names: String = (0..count).map(|number| format!(" missing{number}@s")).collect();
        fixture.refused(&words(&format!("snapshot create{names}")))
    };
    assert!(refusal(33).contains("32 disks can be frozen together at most"));
    assert!(refusal(32).contains("missing0"));
}

/// Creates disks with these snapshots, in this order.
fn create(fixture: &Fixture, disks: &[&str], snapshots: &[&str]) {
    for disk in disks {
        run_ok(fixture, &["disk", "create", disk, "--size=1M"]);
        for name in snapshots {
            run_ok(fixture, &["snapshot", "create", &format!("{disk}@{name}")]);
        }
    }
}

#[test_needs(fuse)]
fn text_has_the_oldest_snapshot_first_and_json_keeps_the_order_of_names() {
    let fixture = Fixture::new("order");
    let _a = fixture.mount("a");
    create(&fixture, &["a/d"], &["9", "10", "11"]);
    for line in ["snapshot list a/d", "snapshot list a", "disk info a/d"] {
        let text = run_ok(&fixture, &words(line));
        let last = text.lines().rev().take(3).filter_map(|line| line.rsplit([' ', '@']).next());
        assert_eq!(Vec::from_iter(last), ["11", "10", "9"], "{text}");
    }
    let listed = names(&fixture, &json(&fixture, &["snapshot", "list", "a/d"]));
    assert_eq!(listed, ["a/d@10", "a/d@11", "a/d@9"]);
}

#[test_needs(fuse)]
fn prune_deletes_the_oldest_snapshots_with_the_prefix_and_skips_one_that_is_read() {
    let fixture = Fixture::new("prune");
    let _a = fixture.mount("a");
    create(&fixture, &["a/d", "a/e"], &["mine", "n8", "n9", "n10"]);
    let listed = || names(&fixture, &json(&fixture, &["snapshot", "list", "a"]));
    let all = listed();
    for (line, code) in [
        ("a", 2),
        ("a --prefix=n", 2),
        ("a --keep-last=1 --prefix=", 2),
        ("a --keep-last=0 --dry-run", 0),
        ("a --keep-last=1 --keep-within=1h", 0),
        ("a/missing --keep-last=0", 1),
    ] {
        let output = fixture.lunfs(&words(&format!("snapshot prune {line}")));
        assert_eq!((output.status.code(), listed()), (Some(code), all.clone()), "{output:?}");
    }

    run_ok(&fixture, &words("export nbd a/d@n8 --socket s"));
    let reader = lunfs_harness::nbd::Client::connect(&fixture.0.join("s"));
    let output = fixture.lunfs(&words("snapshot prune a a/e --keep-last=1 --prefix=n --json"));
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr_of(&output).contains("d@n8: "), "{output:?}");
    let printed: Value = serde_json::from_slice(&output.stdout).unwrap();
    let outcomes = printed["snapshots"].as_array().unwrap().iter().map(|row| &row["outcome"]);
    assert_eq!(Vec::from_iter(outcomes), words("skipped deleted kept deleted deleted kept"));
    assert_eq!(listed(), ["a/d@mine", "a/d@n10", "a/d@n8", "a/e@mine", "a/e@n10"]);
    drop(reader);

    let text = run_ok(&fixture, &words("snapshot prune a/e --keep-within=0s"));
    assert_eq!(text, "a/e@mine is deleted\n1 deleted, 1 kept, 0 skipped\n");
}
