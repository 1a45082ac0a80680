//! Low space is reported before VMs stall.

use std::fs;
use std::process::Command;

use lunfs_harness::{Fixture, json, run_ok, stderr_of, wait_until};
use lunfs_needs::test_needs;
use serde_json::Value;

const BLOCK: u64 = 4096;
const MIB: u64 = 1 << 20;

/// The `fullness` of each `space` event in the log.
fn space_events(fixture: &Fixture) -> Vec<String> {
    let log = fs::read_to_string(fixture.0.join("a.log")).expect("a log");
    let lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let reply = lines.map(|line| line["fields"].clone()).filter(|reply| reply["event"] == "space");
    reply.map(|reply| reply["fullness"].as_str().expect("a word").to_owned()).collect()
}

#[test_needs(fuse)]
fn low_space_is_reported() {
    let fixture = Fixture::new("fullness");
    let _a = fixture.mount("a");
    let info = json(&fixture, &["info", "a"]);
    assert_eq!(info["fullness"], "enough");
    let keys = ["blocks_total", "blocks_available_to_root"];
    let [total, available] = keys.map(|key| info[key].as_u64().expect("a number"));
    let size = (available - total * 6 / 100) * BLOCK / MIB;
    let size = format!("{size}M");
    run_ok(&fixture, &["disk", "create", "a/fat", "--size", &size, "--provision", "thick"]);
    wait_until("a warning", || !space_events(&fixture).is_empty());
    assert_eq!(json(&fixture, &["info", "a"])["fullness"], "low");
    let shown = run_ok(&fixture, &["info", "a"]);
    assert!(shown.contains("space         low: delete disks"), "{shown}");

    run_ok(&fixture, &["disk", "delete", "a/fat"]);
    wait_until("the end of it", || space_events(&fixture).len() > 1);
    assert_eq!(space_events(&fixture), ["low", "enough"]);
}

/// Regression: `df` reported unusable space, and one user could consume the root reserve.
#[test_needs(fuse)]
fn df_reports_the_space_of_users_and_root() {
    let fixture = Fixture::new("fullness-df");
    let _a = fixture.mount("a");
    let dir = fixture.0.join("a/theirs");
    fs::create_dir(&dir).expect("a directory");
    std::os::unix::fs::chown(&dir, Some(61_234), Some(61_234)).expect("chown");
    let promised = || {
        let info = rustix::fs::statvfs(&dir).expect("statvfs");
        (info.f_bavail * info.f_frsize, info.f_bfree * info.f_frsize)
    };
    // Zeroes allocate space like any other data.
    let fill = |file: &str, user: &[&str]| {
        let mut fill = Command::new(user[0]);
        fill.args(&user[1..]).args(["dd", "if=/dev/zero", "bs=256K", "conv=fsync"]);
        let message =
            fill.arg(format!("of=a/{file}")).current_dir(&fixture.0).output().expect("dd starts");
        assert!(stderr_of(&message).contains("No space left on device"), "{}", stderr_of(&message));
        fs::metadata(fixture.0.join("a").join(file)).expect("the file").len()
    };
    let (for_users, for_root) = promised();
    assert!(for_users < for_root, "{for_users} {for_root}");
    let taken =
        fill("theirs/all", &["setpriv", "--reuid=61234", "--regid=61234", "--clear-groups"]);
    assert!(
        (for_users..for_users + 4 * MIB).contains(&taken),
        "{for_users} were promised: {taken}"
    );
    let (for_users, for_root) = promised();
    assert!(for_users == 0 && for_root >= 4 * MIB, "{for_users} {for_root}");
    let taken = fill("ours", &["env"]);
    assert!((for_root..for_root + 4 * MIB).contains(&taken), "{for_root} were promised: {taken}");
    fs::remove_file(dir.join("all")).expect("a full volume can be emptied");
}

/// All hosts were alive, and the mount said that it waited for silent ones.
#[test_needs(fuse)]
fn a_mount_without_space_for_its_journal_says_that_it_waits_for_space() {
    let fixture = Fixture::empty("no-journal");
    let script = "lunfs format --size 200M volume.img; mkdir a b c d e f g
        trap 'for host in ?; do lunfs unmount $host || :; done' EXIT
        lunfs mount volume.img a --host a; touch a/full
        for step in 16M 1M 64K; do
            while fallocate -o $(stat -c %s a/full) -l $step a/full; do :; done
        done
        for host in b c d e f g; do lunfs mount volume.img $host --host $host; done";
    let said = stderr_of(&crate::lines::run(&fixture, script));
    assert!(said.contains("for space for a journal") && !said.contains("silent hosts"), "{said}");
}
