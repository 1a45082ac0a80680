//! Commands that meet on one disk, from two hosts.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::process::Stdio;

use lunfs_harness::nbd::Client;
use lunfs_harness::{Fixture, stderr_of};
use lunfs_needs::test_needs;

use crate::lines::{ok, refused, shell, state};

/// Each acts on the disk `$d`, in the directory `$dir`.
const COMMANDS: [&str; 14] = [
    "lunfs disk resize $d +1M",
    "lunfs disk resize $d 2560K",
    "lunfs disk resize $d 4M",
    "lunfs disk resize $d -1M --shrink",
    "lunfs snapshot create $d@new",
    "lunfs snapshot delete $d@old",
    "lunfs snapshot rollback $d@old",
    "lunfs clone $d $dir/clone",
    "lunfs clone $d@old $dir/clone",
    "lunfs disk delete $d",
    "lunfs disk delete $d --if-no-snapshots",
    "lunfs disk serial $d new",
    "lunfs export nbd $d --socket $socket",
    "mv -T $d $dir/moved",
];

/// Which commands succeed on a new disk, and what is left. Those of one group run at once, the
/// first command on host `a` and the second on `b`.
fn outcome(
    fixture: &Fixture,
    dir: &str,
    pair: [&str; 2],
    groups: &[&[usize]],
) -> ([bool; 2], Vec<String>, String) {
    let write =
        |text: &str| format!("echo {text} | dd of=a/{dir}/d bs=4k conv=notrunc status=none");
    let (old, new) = (write("old"), write("new"));
    ok(
        fixture,
        &format!(
            "mkdir a/{dir}; lunfs disk create a/{dir}/d --size 1M; {old}
        lunfs snapshot create a/{dir}/d@old; lunfs disk resize a/{dir}/d 2M; {new}"
        ),
    );
    let (mut succeeded, mut said) = ([false; 2], String::new());
    for group in groups {
        let start = |at: &usize| {
            let host = ["a", "b"][*at];
            let line =
                format!("dir={host}/{dir} d={host}/{dir}/d socket={host}.sock; {}", pair[*at]);
            (
                *at,
                shell(fixture, &line).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap(),
            )
        };
        for (at, child) in group.iter().map(start).collect::<Vec<_>>() {
            let output = lunfs_harness::finish(child);
            succeeded[at] = output.status.success();
            said += &stderr_of(&output);
        }
    }
    ok(fixture, "for socket in a.sock b.sock; do [ ! -e $socket ] || lunfs unexport $socket; done");
    (succeeded, state(fixture, &format!("a/{dir}")), said)
}

#[test_needs(fuse)]
fn two_commands_at_once_act_as_in_one_of_their_orders() {
    let fixture = Fixture::new("pairs");
    let _hosts = [fixture.mount("a"), fixture.mount("b")];
    let mut random = std::env::var("LUNFS_SEED").map_or(1, |seed| seed.parse::<u64>().unwrap());
    for round in 0..lunfs_harness::sample_or(12, 100) {
        let pair = [(); 2].map(|()| {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            COMMANDS[(random >> 33) as usize % COMMANDS.len()]
        });
        let found = outcome(&fixture, &format!("{round}"), pair, &[&[0, 1]]);
        let is_order = |first: usize| {
            let serial =
                outcome(&fixture, &format!("{round}-{first}"), pair, &[&[first], &[1 - first]]);
            (serial.0, &serial.1) == (found.0, &found.1)
        };
        assert!(is_order(0) || is_order(1), "{pair:?}: {found:?}");
    }
}

/// Each command computed its size from one that it had read earlier.
#[test_needs(fuse)]
fn concurrent_resizes_all_count_and_none_shrinks() {
    let fixture = Fixture::new("resizes");
    let _hosts = [fixture.mount("a"), fixture.mount("b")];
    for (sizes, mib) in [("+1M +1M +1M +1M +1M +1M", 13), ("90M 80M 70M 60M 50M 40M", 90)] {
        let line = format!(
            "lunfs disk create a/d --size 1M >&2
            for size in {sizes}; do
                for host in a b; do lunfs disk resize $host/d $size >&2 & done
            done
            wait; stat -c %s a/d; rm a/d"
        );
        assert_eq!(ok(&fixture, &line), (mib << 20).to_string(), "{sizes}");
    }
}

/// Pruning old snapshots gave a running backup I/O errors.
#[test_needs(fuse)]
fn a_snapshot_stays_while_a_client_reads_it() {
    let fixture = Fixture::new("pinned");
    let _hosts = [fixture.mount("a"), fixture.mount("b")];
    ok(
        &fixture,
        "lunfs disk create a/d --size 1M
        for day in sun mon tue; do lunfs snapshot create a/d@$day; done
        lunfs export nbd a/d@tue --since mon --socket s",
    );
    let mut backup = Client::connect(&fixture.0.join("s"));
    for host in ["a", "b"] {
        for command in ["snapshot delete $d@tue", "snapshot delete $d@mon", "disk delete $d"] {
            refused(&fixture, &format!("d={host}/d; lunfs {command}"), "a client reads a snapshot");
        }
        refused(&fixture, &format!("LC_ALL=C rm {host}/d"), "busy");
    }
    ok(&fixture, "lunfs snapshot rollback b/d@sun; lunfs snapshot delete b/d@sun; mv b/d b/e");
    assert_eq!(backup.read(0, 4096), Ok(vec![0; 4096]));
    drop(backup);
    ok(&fixture, "lunfs snapshot delete b/e@mon b/e@tue");
}
