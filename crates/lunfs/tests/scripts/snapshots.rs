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
