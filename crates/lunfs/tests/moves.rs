//! `lunfs disk copy` and `lunfs disk move`. `cargo xtask prove guest-moves` has a real guest.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Stdio};

use lunfs_harness::{Fixture, LoopDevice, Mount, json, run_ok, wait_until};
use lunfs_needs::test_needs;
use rustix::process::{Pid, Signal, kill_process};

use crate::gate::Gate;
use crate::lines::{ok, refused};

/// Makes `a/d` with a history of writes, a trim, resizes and a rollback.
const HISTORY: &str = r#"
put() { dd if=/dev/urandom of=a/d ibs=512 obs=37K oflag=seek_bytes seek=$(($1 * 512)) count=$2 \
    conv=notrunc status=none; }
lunfs disk create a/d --size 8M; put 0 5000; put 9001 3; lunfs snapshot create a/d@one
put 100 9; fallocate -p -o 1M -l 300K a/d; lunfs disk resize a/d 12M; put 20000 700
lunfs snapshot create a/d@two; lunfs snapshot rollback a/d@one
lunfs disk resize a/d 2050K --shrink; lunfs disk resize a/d 6M; put 8000 8
lunfs snapshot create a/d@three; put 3 2000"#;

/// Prints the disks of a move that can be written. They must have all data.
const WRITABLE: &str = "for d in a/d b/d b/d.partial; do
    if [ -s $d ] && (exec 3<>$d) 2>/dev/null; then cmp expected $d; echo $d; fi
done";

/// Two volumes, at `a` and `b`, and the disk `a/d`.
pub fn two_volumes(fixture: &Fixture) -> [Mount<'_>; 2] {
    run_ok(fixture, &["format", "--size", "256M", "other.img"]);
    let mounts = [Mount::new(fixture, "volume.img", "a"), Mount::new(fixture, "other.img", "b")];
    ok(fixture, HISTORY);
    mounts
}

/// The name, time and checksum of each snapshot.
pub fn snapshots(fixture: &Fixture, disk: &str) -> Vec<String> {
    let all = json(fixture, &["disk", "info", disk])["snapshots"].take();
    let describe = |it: &serde_json::Value| {
        let name = it["name"].as_str().unwrap();
        let sum = format!("lunfs clone {disk}@{name} {disk}.c >&2; cksum < {disk}.c; rm {disk}.c");
        format!("{name} {} {}", it["created"], ok(fixture, &sum))
    };
    all.as_array().unwrap().iter().map(describe).collect()
}

fn everything(fixture: &Fixture, disk: &str) -> (Vec<String>, String) {
    (snapshots(fixture, disk), ok(fixture, &format!("cksum < {disk}")))
}

#[test_needs(fuse)]
fn a_copy_equals_its_source_with_or_without_snapshots() {
    let fixture = Fixture::new("copy");
    let _mounts = two_volumes(&fixture);
    let before = everything(&fixture, "a/d");
    ok(&fixture, "lunfs disk copy a/d b --snapshots; lunfs disk copy a/d a/flat");
    assert_eq!(
        [everything(&fixture, "b/d"), everything(&fixture, "a/d")],
        [(); 2].map(|()| before.clone())
    );
    assert_eq!(everything(&fixture, "a/flat"), (Vec::new(), before.1));
    ok(
        &fixture,
        "lunfs disk create b/two --from a/d@two; lunfs clone a/d@two a/two; cmp a/two b/two",
    );
    ok(&fixture, "[ $(lunfs disk serial a/d) != $(lunfs disk serial b/d) ]; echo 1<>b/d");
    assert_eq!(ok(&fixture, "echo $(ls -A -I .lunfs a b)"), "a: d flat two b: d two");
    refused(&fixture, "lunfs disk copy a/d b/two", "exists");
    refused(&fixture, "lunfs disk copy a/d@none b/x", "has no snapshot");
    refused(&fixture, "lunfs clone a/d@one b/x", "lunfs disk copy");
    refused(&fixture, "lunfs disk move a/d a/x", "one volume");
    let output = fixture.lunfs(&["disk", "copy", "a/d", "b/offloaded", "--offload"]);
    assert!(lunfs_harness::stderr_of(&output).contains("the array did not copy"), "{output:?}");
    ok(&fixture, "cmp a/d b/offloaded");
}

pub fn start(fixture: &Fixture, line: &str) -> Child {
    let mut command = fixture.command(&line.split(' ').collect::<Vec<_>>());
    command.stdout(Stdio::null()).spawn().unwrap()
}

fn running_job(fixture: &Fixture) -> Option<serde_json::Value> {
    let jobs = json(fixture, &["job", "list", "b"])["jobs"].take();
    jobs.as_array()
        .unwrap()
        .iter()
        .find(|it| it["kind"] == "copy" && it["ended_ms"].is_null())
        .cloned()
}

#[test_needs(fuse)]
fn an_unfinished_copy_admits_nobody_and_is_resumed_or_aborted() {
    let fixture = Fixture::new("resume");
    let _mounts = two_volumes(&fixture);
    ok(&fixture, "dd if=/dev/urandom of=a/d bs=1M count=24 conv=notrunc status=none");
    let before = everything(&fixture, "a/d");
    for name in ["kept", "dropped"] {
        let mut copy = start(&fixture, &format!("disk copy a/d b/{name} --rate 1M"));
        wait_until("progress", || {
            running_job(&fixture).is_some_and(|it| it["done"].as_u64() > Some(1 << 20))
        });
        refused(&fixture, &format!("lunfs disk copy a/d b/{name}"), "another job writes");
        run_ok(
            &fixture,
            &["job", "cancel", running_job(&fixture).unwrap()["id"].as_str().unwrap()],
        );
        assert_eq!(copy.wait().unwrap().code(), Some(1));
    }
    for line in
        ["snapshot create @@s", "disk resize @ 30M", "clone @ b/c", "export nbd @ --socket s"]
    {
        refused(
            &fixture,
            &format!("lunfs {}", line.replacen('@', "b/kept.partial", 1)),
            "unfinished copy",
        );
    }
    ok(
        &fixture,
        "for try in 'cat' 'truncate -s 0' 'tee -a'; do ! $try b/kept.partial </dev/null || exit; \
         done",
    );
    refused(&fixture, "lunfs disk move a/d b/kept", "belongs to other work");
    refused(&fixture, "lunfs disk copy a/d b/kept.partial", "exists");
    ok(&fixture, "lunfs snapshot prune a/d --keep-last 3");
    ok(&fixture, "lunfs disk copy a/d b/dropped --abort");
    assert_eq!(everything(&fixture, "a/d").1, before.1);
    ok(&fixture, "echo changed 1<>a/d; lunfs disk copy a/d b/kept; cmp a/d b/kept");
    assert_eq!(
        (snapshots(&fixture, "a/d"), ok(&fixture, "ls -A -I .lunfs b")),
        (before.0, "kept".into())
    );
}

/// Kills the command, and with `daemon` that mount, before each change that a move asks for.
fn kill_at_each_step(test: &str, phase: usize, daemon: Option<&str>) {
    let fixture = Fixture::new(test);
    run_ok(&fixture, &["format", "--size", "256M", "other.img"]);
    let _mounts = [Mount::new(&fixture, "volume.img", "a"), Mount::new(&fixture, "other.img", "b")];
    ok(&fixture, "lunfs disk create a/o --size 1M; head -c 9K /dev/urandom 1<>a/o");
    for step in lunfs_harness::steps(phase) {
        ok(
            &fixture,
            "lunfs clone a/o a/d; lunfs snapshot create a/d@s; echo new 1<>a/d; cp a/d expected",
        );
        let mut gate = Gate::new();
        let mut command = start(&fixture, "disk move a/d b/d");
        let mut changes = 0..;
        if !gate.run_until(&mut command, |_| changes.next() == Some(step)) {
            assert!(step > 10 && command.wait().unwrap().success(), "{step}");
            return;
        }
        drop((command.kill(), command.wait(), gate));
        if let Some(host) = daemon {
            let pid = json(&fixture, &["info", host])["pid"].as_i64().unwrap();
            kill_process(Pid::from_raw(pid.try_into().unwrap()).unwrap(), Signal::KILL).unwrap();
            let image = if host == "a" { "volume.img" } else { "other.img" };
            let mount = format!(
                "lunfs unmount --force {host} || :; lunfs mount {image} {host} --host {host} \
                 --log {host}.log"
            );
            wait_until("a new daemon", || crate::lines::run(&fixture, &mount).status.success());
        }
        let writable = ok(&fixture, WRITABLE);
        assert!(writable.lines().count() <= 1, "step {step}: {writable}");
        ok(
            &fixture,
            "lunfs disk move a/d b/d; cmp expected b/d; lunfs clone b/d@s b/s; cmp a/o b/s",
        );
        assert_eq!(
            json(&fixture, &["disk", "info", "b/d"])["snapshots"].as_array().unwrap().len(),
            1
        );
        assert_eq!(
            ok(&fixture, "lunfs rm b/d >&2; rm b/s; echo $(ls a b)"),
            "a: o b:",
            "step {step}"
        );
    }
}

#[test_needs(fuse, python)]
fn a_move_whose_command_is_killed_at_any_step_is_finished_by_the_next() {
    kill_at_each_step("kill-command", 0, None);
}

/// Regression: the rename of the target failed until the daemon had noticed the command's end.
#[test_needs(fuse, python)]
fn a_committed_move_waits_for_the_job_of_its_killed_command() {
    let fixture = Fixture::new("kill-lingering");
    let _mounts = two_volumes(&fixture);
    ok(&fixture, "cp a/d expected");
    let mut gate = Gate::new();
    let mut command = start(&fixture, "disk move a/d b/d");
    assert!(gate.run_until(&mut command, |line| line.contains("release")));
    let mut stand_in = gate.stand_in.take().unwrap();
    drop((command.kill(), command.wait(), gate));
    let mut next = start(&fixture, "disk move a/d b/d");
    std::thread::sleep(std::time::Duration::from_millis(200));
    drop((stand_in.kill(), stand_in.wait()));
    assert!(next.wait().unwrap().success());
    ok(&fixture, "cmp expected b/d; test ! -e a/d");
}

#[test_needs(fuse, python)]
fn a_move_whose_source_dies_at_any_step_is_finished_by_the_next() {
    kill_at_each_step("kill-source", 1, Some("a"));
}

#[test_needs(fuse, python)]
fn a_move_whose_target_dies_at_any_step_is_finished_by_the_next() {
    kill_at_each_step("kill-target", 2, Some("b"));
}

#[test_needs(fuse, qemu)]
fn a_move_keeps_snapshots_attributes_and_the_clients_that_reconnect() {
    let fixture = Fixture::new("move");
    let _mounts = two_volumes(&fixture);
    ok(
        &fixture,
        "chown 7:8 a/d; chmod 640 a/d; setfattr -n user.k -v v a/d; lunfs disk provision a/d thick",
    );
    let attributes = |disk| {
        let disk_info = json(&fixture, &["disk", "info", disk]);
        let stat = ok(
            &fixture,
            &format!("stat -c %u:%g:%a {disk}; getfattr --only-values -n user.k {disk}"),
        );
        (snapshots(&fixture, disk), stat, disk_info["serial"].clone(), disk_info["thick"].clone())
    };
    let before = attributes("a/d");
    ok(&fixture, "cp a/d expected; lunfs export nbd a/d --socket /run/d.sock");
    let client = |options: &str| {
        let image = format!("driver=nbd,server.type=unix,server.path=/run/d.sock{options}");
        let mut qemu = std::process::Command::new("qemu-io");
        qemu.args(["-t", "writeback", "--image-opts", &image])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut qemu = qemu.spawn().unwrap();
        writeln!(qemu.stdin.as_mut().unwrap(), "write -P 1 0 4k").unwrap();
        BufReader::new(qemu.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
        qemu
    };
    let plain = client("");
    refused(&fixture, "lunfs disk move a/d b", "not known to reconnect");
    lunfs_harness::finish(plain);
    let mut guest = client(",reconnect-delay=600");
    assert!(json(&fixture, &["disk", "move", "a/d", "b"])["pause_ms"].is_u64());
    writeln!(guest.stdin.as_mut().unwrap(), "write -P 2 4k 4k").unwrap();
    assert!(lunfs_harness::finish(guest).status.success());
    ok(
        &fixture,
        "qemu-io -f raw -c 'write -P 1 0 4k' -c 'write -P 2 4k 4k' expected; cmp expected b/d",
    );
    assert_eq!((attributes("b/d"), ok(&fixture, "ls -A -I .lunfs a")), (before, String::new()));
}

#[test_needs(fuse)]
fn a_disk_that_is_open_for_writing_does_not_move() {
    let fixture = Fixture::new("open");
    let _mounts = two_volumes(&fixture);
    let (_other, before) = (Mount::new(&fixture, "volume.img", "c"), everything(&fixture, "a/d"));
    refused(&fixture, "exec 3<>c/d; lunfs disk move a/d b", "a process on host \"c\"");
    refused(&fixture, "exec 3<>a/d; lunfs disk demote a/d", "open for writing on this host");
    assert_eq!(
        (everything(&fixture, "a/d"), ok(&fixture, "ls -A -I .lunfs b")),
        (before, String::new())
    );
}

#[test_needs(fuse, loop_device)]
fn offloaded_zeroes_replace_what_the_device_held() {
    let fixture = Fixture::empty("zeroes");
    ok(&fixture, "yes | head -c 256M >lun");
    let device = LoopDevice::over(&fixture.0.join("lun")).unwrap();
    let source = device.path().to_str().unwrap();
    run_ok(&fixture, &["format", "--force", source]);
    let _a = Mount::new(&fixture, source, "a");
    ok(
        &fixture,
        "lunfs disk create a/d --size 9217K --provision eager --offload
        cmp -n 9217K a/d /dev/zero",
    );
    let runs = json(&fixture, &["disk", "map", "a/d"])["map"].take();
    assert!(runs.as_array().unwrap().iter().all(|run| run["data"] == true), "{runs}");
}
