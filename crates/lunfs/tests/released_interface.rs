//! Commands, options, exit codes and JSON keys of released versions, which all later versions must
//! keep. Releases add to these tables and never remove from them.
//!
//! `released_schema.rs` has all options and keys of the last release.

use std::collections::BTreeSet;
use std::fs;
use std::process::{Child, Command, Stdio};

use lunfs_harness::{Fixture, stderr_of};
use lunfs_needs::test_needs;
use serde_json::Value;

/// Each command, with its options.
const OPTIONS: &[(&str, &[&str])] = &[
    ("format", &["--label", "--size", "--slots", "--timing", "--force", "--others-are-gone"]),
    ("mount", &["--host", "--foreground", "--read-only", "--gone", "--nonempty", "--log"]),
    ("unmount", &["--force", "--deadline"]),
    ("info", &["--json"]),
    ("hosts", &["--json"]),
    ("locks", &["--json"]),
    ("disk create", &["--size", "--format", "--from", "--from-format", "--json"]),
    ("disk adopt", &["--json"]),
    ("disk list", &["--json"]),
    ("disk info", &["--json"]),
    ("disk map", &["--json"]),
    ("disk resize", &["--shrink"]),
    ("disk delete", &[]),
    ("snapshot create", &["--json"]),
    ("snapshot list", &["--json"]),
    ("snapshot rollback", &["--json"]),
    ("snapshot delete", &[]),
    ("clone", &["--json"]),
    ("diff", &["--json"]),
    ("export nbd", &["--socket", "--read-only", "--since", "--json"]),
    ("export vhost-user-blk", &["--socket", "--read-only", "--queues", "--json"]),
    ("exports", &["--json"]),
    ("unexport", &["--force"]),
    ("check", &["--offline", "--repair", "--others-are-gone", "--json"]),
    ("inspect", &["superblock", "slot", "block", "lock", "journal"]),
    ("demo", &["--keep"]),
];

const DISK: &str = "allocated kept path shared_max size snapshots";
const CHECKED: &str = "blocks_free blocks_used can_mend clean clusters directories files findings \
                       live_slots mended orphans others pending_journals symlinks";
const SNAPSHOT: &str = "snapshots[].allocated snapshots[].created snapshots[].freed_max \
                        snapshots[].freed_min snapshots[].id snapshots[].name snapshots[].size";
const HEARTBEAT: &str = "hosts[].claim_attempts hosts[].claimer hosts[].counter hosts[].has_parent \
                     hosts[].incarnation hosts[].name hosts[].pid hosts[].progress hosts[].slot \
                     hosts[].state";

/// Command lines in order, each with its exit code and JSON keys.
const SCRIPT: &[(&str, i32, &[&str])] = &[
    ("format --label ds1 --size 256M --slots 64 --timing fast v.img", 0, &[]),
    (
        "info v.img --json",
        0,
        &["claim_ms cluster_blocks label lease_ms logical_block pulse_ms \
      slots_in_use source volume volume_blocks"],
    ),
    ("mount --host a --log a.log v.img a", 0, &[]),
    (
        "info a --json",
        0,
        &["blocks_available blocks_free blocks_total claim_ms cluster_blocks \
      counters device fence fullness label lease_ms logical_block mountpoint name pid pulse_ms \
      read_only slot source stopped volume volume_blocks"],
    ),
    (
        "hosts a --json",
        0,
        &[
            HEARTBEAT,
            "hosts[].boot hosts[].claim_failure hosts[].is_self \
      hosts[].machine hosts[].silence_ms",
        ],
    ),
    ("hosts v.img --json", 0, &[HEARTBEAT]),
    ("disk create a/d --size 1M --json", 0, &[DISK]),
    ("disk create a/l --size 1M --format lazy", 0, &[]),
    ("disk create a/l --size 1M", 1, &[]),
    ("-lock a/lock", 0, &[]),
    (
        "locks a a/lock --json",
        0,
        &["locks[].address locks[].generation locks[].holder \
      locks[].mode range_locks[].call range_locks[].file range_locks[].first range_locks[].host \
      range_locks[].last range_locks[].mode range_locks[].pid range_locks[].slot \
      range_locks[].state"],
    ),
    ("-unlock", 0, &[]),
    ("-write a/f", 0, &[]),
    ("disk adopt a/f --json", 0, &[DISK]),
    (
        "disk list a --json",
        0,
        &["disks[].allocated disks[].kept disks[].path disks[].shared_max \
      disks[].size disks[].snapshots"],
    ),
    (
        "snapshot create a/f@s --json",
        0,
        &["snapshots[].created snapshots[].id snapshots[].name \
      snapshots[].path snapshots[].size"],
    ),
    ("snapshot list a/f --json", 0, &[SNAPSHOT]),
    ("disk info a/f --json", 0, &[DISK, SNAPSHOT]),
    (
        "disk map a/f --json",
        0,
        &["size snapshots map[].data map[].depth map[].length map[].offset \
      map[].present map[].start map[].zero"],
    ),
    ("-write a/f", 0, &[]),
    ("diff a/f@s --json", 0, &["size snapshots changes[].data changes[].length changes[].offset"]),
    ("clone a/f@s a/c --json", 0, &[DISK]),
    ("snapshot rollback a/f@s --json", 0, &[DISK, SNAPSHOT]),
    (
        "export nbd a/f --socket s --json",
        0,
        &["clients copied moved path protocol read_only socket"],
    ),
    (
        "exports --json",
        0,
        &["exports[].clients exports[].copied exports[].mountpoint \
      exports[].moved exports[].path exports[].protocol exports[].read_only exports[].socket"],
    ),
    ("unexport s", 0, &[]),
    // Since 0.2.0.
    ("status a --json", 0, &["status summary mounts[].mountpoint mounts[].problems"]),
    ("df a --json", 0, &["mounts[].size mounts[].available mounts[].used_percent"]),
    ("ls a --json", 0, &["disks[].path disks[].size"]),
    ("disk serial a/f one --json", 0, &["path serial"]),
    ("disk convert a/none", 1, &[]),
    ("rm --if-no-snapshots a/f", 1, &[]),
    ("rm a/l --json", 0, &["path names_left snapshots deleted_snapshots"]),
    ("fence none a", 1, &[]),
    ("schema none", 2, &[]),
    // Since 0.1.0.
    ("disk resize a/f +1M", 0, &[]),
    ("disk resize a/f 1M", 1, &[]),
    ("disk resize --shrink a/f 1M", 0, &[]),
    ("snapshot delete a/f@s", 0, &[]),
    ("disk delete a/c", 0, &[]),
    ("disk delete a/none", 1, &[]),
    ("check a --json", 0, &[CHECKED]),
    ("unmount a", 0, &[]),
    ("unmount a", 1, &[]),
    ("check --offline v.img --json", 0, &[CHECKED]),
    ("check --repair v.img", 0, &[]),
    ("check --json none", 2, &["error"]),
    ("inspect v.img slot 0", 0, &[]),
    ("none", 2, &[]),
    ("info", 2, &[]),
];

/// Collects the paths of all keys in a value.
fn keys(value: &Value, prefix: &str, found: &mut BTreeSet<String>) {
    match value {
        Value::Object(fields) => {
            for (key, value) in fields {
                let key = format!("{prefix}{key}");
                keys(value, &format!("{key}."), found);
                found.insert(key);
            }
        }
        Value::Array(all) => {
            let prefix = format!("{}[].", prefix.trim_end_matches('.'));
            all.iter().for_each(|value| keys(value, &prefix, found));
        }
        _ => {}
    }
}

/// File operations between the commands. The lock holder exits when its stdin is closed.
fn act(fixture: &Fixture, what: &str, locked: &mut Option<Child>) {
    match what {
        "-write a/f" => fs::write(fixture.0.join("a/f"), vec![b'x'; 1 << 20]).expect("a write"),
        "-lock a/lock" => {
            let mut lock = Command::new("flock");
            lock.args(["a/lock", "sh", "-c", "touch locked; read end"]).current_dir(&fixture.0);
            *locked = Some(lock.stdin(Stdio::piped()).spawn().expect("flock starts"));
            lunfs_harness::wait_until("the lock", || fixture.0.join("locked").exists());
        }
        "-unlock" => {
            // Waiting closes its stdin first.
            locked.take().expect("it has a lock").wait().expect("it ends");
        }
        other => panic!("{other}"),
    }
}

/// Unmounts on drop, also after a failure.
struct UnmountOnDrop<'p>(&'p Fixture);

impl Drop for UnmountOnDrop<'_> {
    fn drop(&mut self) {
        self.0.lunfs(&["unmount", "--force", "a"]);
    }
}

#[test_needs(fuse)]
fn released_commands_keep_their_exit_codes_and_keys() {
    let fixture = Fixture::new("interface");
    fs::create_dir(fixture.0.join("a")).expect("a mount point");
    let _end = UnmountOnDrop(&fixture);
    let mut locked = None;
    for (line, code, wanted) in SCRIPT {
        if line.starts_with('-') {
            act(&fixture, line, &mut locked);
            continue;
        }
        let output = fixture.lunfs(&line.split(' ').collect::<Vec<_>>());
        assert_eq!(output.status.code(), Some(*code), "{line}: {}", stderr_of(&output));
        if line.contains("--json") {
            let mut found = BTreeSet::new();
            keys(&serde_json::from_slice(&output.stdout).expect(line), "", &mut found);
            for key in wanted.iter().flat_map(|keys| keys.split_whitespace()) {
                assert!(found.contains(key), "{line}: {key} is not in {found:?}");
            }
        }
    }
}

#[test]
fn released_options_exist() {
    for (command, options) in OPTIONS {
        for option in *options {
            assert!(crate::released_schema::has_option(command, option), "{command} {option}");
        }
    }
}
