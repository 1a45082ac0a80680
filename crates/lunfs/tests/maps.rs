//! Block maps, changed ranges and space usage of disks.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;

use lunfs_harness::nbd::{BLOCK_STATUS, Client};
use lunfs_harness::{Fixture, json, open, run_ok, stderr_of};
use lunfs_needs::test_needs;
use rustix::fs::{FallocateFlags, fallocate};
use serde_json::{Value, json};

const MIB: u64 = 1 << 20;
const BLOCK: u64 = 4096;

/// A disk with two snapshots, and a write and a hole punch between them.
fn changed_disk(fixture: &Fixture) -> File {
    run_ok(fixture, &["disk", "create", "a/d", "--size", "16M"]);
    let disk = open(fixture, "a/d");
    disk.write_all_at(&vec![1; 4 << 20], 0).expect("a write");
    run_ok(fixture, &["snapshot", "create", "a/d@monday"]);
    disk.write_all_at(b"new", 8 * MIB + 5).expect("a write");
    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fallocate(&disk, punch, MIB, MIB).expect("a hole");
    run_ok(fixture, &["snapshot", "create", "a/d@tuesday"]);
    disk
}

#[test_needs(fuse)]
fn diff_lists_changed_ranges() {
    let fixture = Fixture::new("maps-diff");
    let (_a, _b) = (fixture.mount("a"), fixture.mount("b"));
    let disk = changed_disk(&fixture);
    let run = |offset: u64, length: u64, data: bool| -> Value {
        json!({ "offset": offset, "length": length, "data": data })
    };
    let changes = [run(MIB, MIB, false), run(8 * MIB, BLOCK, true)];
    let reply = json(&fixture, &["diff", "a/d@monday"]);
    assert_eq!(reply["changes"], json!(changes));
    assert_eq!(reply["size"], 16 * MIB);
    let reply = json(&fixture, &["diff", "b/d@monday", "b/d@tuesday"]);
    assert_eq!(reply["changes"], json!(changes), "on a host that does not use it");
    let list = json(&fixture, &["snapshot", "list", "b/d"]);
    let ids = [&list["snapshots"][1]["id"], &list["snapshots"][0]["id"]];
    assert_eq!(reply["snapshots"], json!(ids), "the compared snapshots are reported");

    disk.write_all_at(&[7], 0).expect("a write");
    assert_eq!(json(&fixture, &["diff", "a/d@tuesday"])["changes"], json!([run(0, BLOCK, true)]));
    let message = run_ok(&fixture, &["diff", "a/d@tuesday", "a/d"]);
    assert_eq!(
        message.lines().nth(1).map(str::trim),
        Some("0              4096  data"),
        "{message}"
    );
    let message = fixture.refused(&["diff", "a/d@gone"]);
    assert!(message.contains("a/d: the disk has no snapshot \"gone\""), "{message}");
    let message = fixture.refused(&["diff", "b/d@monday"]);
    assert!(message.contains("the disk is in use on host"), "{message}");
}

#[test_needs(fuse, qemu, nbdinfo)]
fn nbd_dirty_bitmap_lists_changed_ranges() {
    let fixture = Fixture::new("maps-nbd");
    let _a = fixture.mount("a");
    let disk = changed_disk(&fixture);
    let export = |what: &str, socket: &str| {
        run_ok(&fixture, &["export", "nbd", what, "--since", "monday", "--socket", socket]);
        fixture.0.join(socket)
    };
    let (now, then) = (export("a/d", "now.sock"), export("a/d@tuesday", "then.sock"));
    disk.write_all_at(&[7], 0).expect("a write");
    let name = "qemu:dirty-bitmap:monday";
    let before = [(1 << 20, 0), (1 << 20, 1), (6 << 20, 0), (4096, 1), ((8 << 20) - 4096, 0)];
    let mut client = Client::connect_for(&then, &["base:allocation", name]);
    let chunks = client.execute(BLOCK_STATUS, 0, 0, 16 << 20, b"").expect("both answers");
    assert_eq!(chunks.iter().map(|chunk| chunk.data[3]).collect::<Vec<_>>(), [1, 2]);
    let holes = [(1 << 20, 0), (1 << 20, 3), (2 << 20, 0), (4 << 20, 3), (4096, 0)];
    let found = Client::connect(&then).status(0, 16 << 20).expect("runs");
    assert_eq!(found[..5], holes, "a snapshot has holes");
    let mut client = Client::connect_for(&then, &[name]);
    assert_eq!(client.status(0, 16 << 20), Ok(before.to_vec()));
    assert_eq!(client.status(8 * MIB + 5, 4096), Ok(vec![(4091, 1), (5, 0)]));
    let mut client = Client::connect_for(&now, &[name]);
    assert_eq!(client.status(0, 1 << 20), Ok(vec![(4096, 1), ((1 << 20) - 4096, 0)]));
    let message =
        fixture.refused(&["export", "nbd", "a/d", "--since", "gone", "--socket", "x.sock"]);
    assert!(message.contains("no snapshot \"gone\""), "{message}");

    let uri = |socket: &Path| format!("nbd+unix:///?socket={}", socket.display());
    let map = format!("--map={name}");
    let output = Command::new("nbdinfo")
        .args([&map, "--json", &uri(&then)])
        .output()
        .expect("nbdinfo starts");
    let runs: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let of = |run: &Value| (run["offset"].as_u64(), run["description"].clone());
    let runs: Vec<_> = runs.as_array().expect("a list").iter().map(of).collect();
    assert_eq!(runs[1], (Some(MIB), json!("dirty")), "{}", stderr_of(&output));
    assert_eq!((runs[2].0, runs.len()), (Some(2 * MIB), 5));
    let options =
        format!("driver=nbd,server.type=unix,server.path={},x-dirty-bitmap={name}", then.display());
    let output = Command::new("qemu-img")
        .args(["map", "--output=json", "--image-opts", &options])
        .output()
        .expect("qemu-img starts");
    let runs: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    // QEMU reports dirty ranges as `data: false`.
    let dirty = runs.as_array().expect("a list").iter().filter(|run| run["data"] == false);
    let starts: Vec<_> = dirty.map(|run| run["start"].as_u64()).collect();
    assert_eq!(starts, [Some(MIB), Some(8 * MIB)], "{}", stderr_of(&output));

    let message = fixture.refused(&["snapshot", "delete", "a/d@monday"]);
    assert!(message.contains("a client reads"), "{message}");
    assert!(client.status(0, 1 << 20).is_ok());
    run_ok(&fixture, &["unexport", "--force", "a/d"]);
    run_ok(&fixture, &["snapshot", "delete", "a/d@monday"]);
}

#[test_needs(fuse)]
fn disk_reports_its_map_and_space_usage() {
    let fixture = Fixture::new("maps-space");
    let (_a, _b) = (fixture.mount("a"), fixture.mount("b"));
    let _disk = changed_disk(&fixture);
    let map = json(&fixture, &["disk", "map", "a/d"]);
    let runs = map["map"].as_array().expect("a list");
    let number = |run: &Value, key: &str| run[key].as_u64().expect("a number");
    let end = runs.iter().fold(0, |at, run| {
        assert_eq!(number(run, "start"), at);
        assert_eq!(
            (&run["data"] == true, &run["zero"] == true),
            (run["offset"].is_u64(), run["offset"].is_null())
        );
        at + number(run, "length")
    });
    assert_eq!((end, &map["size"]), (16 * MIB, &json!(16 * MIB)));
    // Monday's layer, the hole that hides a part of it, and Tuesday's write.
    let depths: Vec<_> =
        runs.iter().map(|run| (&run["present"] == true, number(run, "depth"))).collect();
    assert!(depths.contains(&(true, 2)) && depths.contains(&(true, 1)), "{map}");
    let monday = json(&fixture, &["disk", "map", "b/d@monday"]);
    let with_data = || {
        let runs = monday["map"].as_array().expect("a list").iter();
        runs.filter(|run| run["data"] == true)
    };
    assert_eq!(with_data().map(|run| number(run, "length")).sum::<u64>(), 4 * MIB);
    let message = run_ok(&fixture, &["disk", "map", "b/d@monday"]);
    assert_eq!(message.lines().count(), 1 + with_data().count(), "only what has data: {message}");

    run_ok(&fixture, &["clone", "a/d@monday", "a/c"]);
    let info = json(&fixture, &["disk", "info", "b/d"]);
    let [kept, shared] = ["kept", "shared_max"].map(|key| number(&info, key));
    assert!(kept < MIB && (4 * MIB..5 * MIB).contains(&shared), "{info}");
    let list = json(&fixture, &["disk", "list", "b"]);
    assert_eq!(
        (&list["disks"][1]["kept"], &list["disks"][1]["shared_max"]),
        (&info["kept"], &info["shared_max"])
    );
    let snapshots = json(&fixture, &["snapshot", "list", "a/d"]);
    assert_eq!(snapshots["snapshots"][0]["freed_min"], 0, "a clone needs it: {snapshots}");
    let message = run_ok(&fixture, &["snapshot", "list", "a/d"]);
    assert!(message.contains(" 0 B  monday"), "{message}");
    assert!(run_ok(&fixture, &["disk", "info", "a/d"]).contains("for snapshots"));
}

#[test_needs(fuse)]
fn a_plain_file_becomes_a_disk() {
    let fixture = Fixture::new("maps-adopt");
    let (_a, _b) = (fixture.mount("a"), fixture.mount("b"));
    let bytes: Vec<u8> = (0..3 << 20).map(|at: u32| at.to_le_bytes()[1] | 1).collect();
    fs::write(fixture.0.join("a/old.raw"), &bytes).expect("a file");
    let file = open(&fixture, "a/old.raw");
    let message = fixture.refused(&["disk", "convert", "a/old.raw"]);
    assert!(
        message.contains("a process on this host uses") && message.contains("nothing was done"),
        "{message}"
    );
    drop(file);
    let elsewhere = open(&fixture, "b/old.raw");
    let reply = json(&fixture, &["disk", "convert", "a/old.raw"]);
    assert_eq!(reply["size"], 3 * MIB);
    let stale = elsewhere.read_exact_at(&mut [0], 0).expect_err("it is another file now");
    assert_eq!(stale.raw_os_error(), Some(rustix::io::Errno::STALE.raw_os_error()));
    drop(elsewhere);
    run_ok(&fixture, &["snapshot", "create", "a/old.raw@s"]);
    open(&fixture, "a/old.raw").write_all_at(b"new", 0).expect("a write");
    run_ok(&fixture, &["clone", "a/old.raw@s", "a/copy"]);
    assert!(fs::read(fixture.0.join("b/copy")).expect("it can be read") == bytes);
    fs::write(fixture.0.join("a/odd"), "odd").expect("a file");
    for (file, why) in
        [("a/odd", "whole sectors"), ("a/copy", "it is a disk already"), ("a/no", "cannot access")]
    {
        let message = fixture.refused(&["disk", "convert", file]);
        assert!(message.contains(why), "{message}");
    }
}
