//! `lunfs disk move` under the clients of a file export.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::FileExt as _;
use std::process::{Child, Command, Stdio};

use lunfs_harness::{Fixture, Mount, json, open, problems, sample_or, steps, wait_until};
use lunfs_needs::test_needs;
use rustix::process::{Pid, Signal, kill_process};

use crate::file_exports::Qemu;
use crate::gate::Gate;
use crate::lines::{ok, refused, run};
use crate::moves::{snapshots, start, two_volumes};

/// Never flushes, and checks each block before it writes it again. It answers a line of input once
/// it has checked all.
const WRITER: &str = "
import itertools, os, select, signal, sys
file, due, block = os.open(sys.argv[1], os.O_RDWR), -1, lambda n: b'%16d' % n * 256
for n in itertools.count():
    signal.alarm(120)
    assert n < 31 or os.pread(file, 4096, n % 31 * 4096) == block(n - 31), n
    os.pwrite(file, block(n), n % 31 * 4096)
    if select.select([0], [], [], 0.01)[0]: due = n + 31 if os.read(0, 1) else sys.exit()
    if n == due: print('ok', flush=True)";

/// An announced VM without image locks. It is a process of its own, since a child of the test would
/// inherit the file, and wait for its close while the export is parked.
struct Writer(Child);

impl Writer {
    fn start(fixture: &Fixture, disk: &str) -> Writer {
        let mut python = Command::new("python3");
        python.args(["-c", WRITER, &ok(fixture, &format!("lunfs attach --vm start {disk}"))]);
        let mut writer =
            Writer(python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
        writer.check_all();
        writer
    }

    #[track_caller]
    fn check_all(&mut self) {
        writeln!(self.0.stdin.as_mut().unwrap()).unwrap();
        let answer = BufReader::new(self.0.stdout.as_mut().unwrap()).lines().next();
        assert_eq!(answer.map(Result::unwrap).as_deref(), Some("ok"));
    }

    fn stop(mut self) {
        self.check_all();
        assert!(self.0.wait().unwrap().success());
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        drop(self.0.kill());
    }
}

fn kill(pid: i64) {
    kill_process(Pid::from_raw(pid.try_into().unwrap()).unwrap(), Signal::KILL).unwrap();
}

fn kill_daemon(fixture: &Fixture, host: &str) {
    kill(json(fixture, &["info", host])["pid"].as_i64().unwrap());
}

fn mount_again(fixture: &Fixture, host: &str) {
    let image = if host == "a" { "volume.img" } else { "other.img" };
    let mount = format!(
        "lunfs unmount --force {host} || :; lunfs mount {image} {host} --host {host} --log \
         {host}.log"
    );
    wait_until("a new daemon", || run(fixture, &mount).status.success());
}

/// The keepers in this test's mount namespace.
fn keepers() -> Vec<i64> {
    let namespace = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/mnt")).ok();
    let is_keeper = |pid: &String| {
        let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        line.split('\0').nth(1) == Some("keeper") && namespace(pid) == namespace("thread-self")
    };
    let all = fs::read_dir("/proc").unwrap().flat_map(|it| it.unwrap().file_name().into_string());
    all.filter(is_keeper).flat_map(|pid| pid.parse()).collect()
}

/// Kills a move just before the request that contains `words`.
fn interrupt(fixture: &Fixture, words: &str) {
    let (mut gate, mut command) = (Gate::new(), start(fixture, "disk move a/d b/d"));
    assert!(gate.run_until(&mut command, |line| line.contains(words)));
    drop((command.kill(), command.wait()));
}

#[test_needs(fuse, qemu, linux_6_9)]
fn qemu_keeps_its_file_its_locks_and_its_name() {
    let fixture = Fixture::new("live-locks");
    let _mounts = two_volumes(&fixture);
    let (before, path) = (snapshots(&fixture, "a/d"), ok(&fixture, "lunfs attach a/d"));
    let mut qemu = Qemu::start(&fixture, &path);
    for (round, (from, to)) in [("a", "b"), ("b", "a"), ("a", "b")].into_iter().enumerate() {
        qemu.run(&[&format!("write -q -P {round} 1M 64k")]);
        assert!(json(&fixture, &["disk", "move", &format!("{from}/d"), to])["pause_ms"].is_u64());
        qemu.run(&[&format!("read -q -P {round} 1M 64k"), "write -q -P 9 0 4k"]);
        refused(&fixture, &format!("lunfs disk delete {to}/d"), "which writes it");
        assert_eq!([from, to].map(|it| problems(&fixture, it)).concat(), [""; 0]);
        assert_eq!(ok(&fixture, &format!("test -L {from}/d; ls -A -I .lunfs {from}")), "d");
    }
    ok(&fixture, "lunfs restart a; lunfs restart b");
    qemu.run(&["write -q -P 8 4k 4k"]);
    qemu.kill();
    ok(&fixture, "lunfs detach a/d");
    // The name stays good through a later move without a VM.
    ok(&fixture, "lunfs disk move b/d a/e; test -L b/d");
    assert_eq!(
        (snapshots(&fixture, "a/e"), ok(&fixture, "lunfs attach a/d")),
        (before, path.clone())
    );
    ok(&fixture, &format!("qemu-io -f raw -c 'read -P 9 0 4k' -c 'read -P 8 4k 4k' {path}"));
}

#[test_needs(fuse, linux_6_9)]
fn a_vm_without_locks_keeps_its_token_and_migrates_afterwards() {
    let fixture = Fixture::new("live-token");
    let _mounts = two_volumes(&fixture);
    let _other = Mount::new(&fixture, "other.img", "c");
    // Its token is higher than the first that the new disk would draw.
    ok(&fixture, "lunfs attach --vm start a/d; lunfs detach a/d");
    let source = open(&fixture, &ok(&fixture, "lunfs attach --vm start a/d"));
    source.write_all_at(b"1", 0).unwrap();
    ok(&fixture, "lunfs disk move a/d b");
    source.write_all_at(b"2", 1).unwrap();
    refused(&fixture, "lunfs attach --vm start c/d", "in use by the VM");
    let destination = open(&fixture, &ok(&fixture, "lunfs attach --vm incoming c/d"));
    refused(&fixture, "lunfs disk move b/d a", "on host \"c\"");
    destination.write_all_at(b"3", 2).unwrap();
    drop(destination);
    ok(&fixture, "lunfs detach c/d");
    // A new disk would not know that this VM is fenced.
    refused(&fixture, "lunfs disk move b/d a", "has lost the disk");
    assert!(source.write_all_at(b"x", 0).is_err());
    assert_eq!(ok(&fixture, "head -c 3 b/d"), "123");
}

/// Moves a disk to and fro under one writer. The command is killed before each change from the
/// parking on, and `fault` then gets the source and the target. `phase` is that of [`steps`].
fn fail_at_each_step(test: &str, phase: usize, fault: impl Fn(&Fixture, [&str; 2])) {
    let fixture = Fixture::new(test);
    let _mounts = two_volumes(&fixture);
    ok(&fixture, "lunfs disk create a/v --size 1M; lunfs snapshot create a/v@s");
    let (mut writer, before) = (Writer::start(&fixture, "a/v"), snapshots(&fixture, "a/v"));
    for (round, step) in steps(phase).enumerate() {
        let [from, to] = if round % 2 == 0 { ["a", "b"] } else { ["b", "a"] };
        let line = format!("disk move {from}/v {to}/v");
        let (mut gate, mut command, mut count) = (Gate::new(), start(&fixture, &line), 0);
        let is_stopped = gate.run_until(&mut command, |request| {
            count += usize::from(count > 0 || request.contains("\"limit_ms\":10000"));
            count > step
        });
        if !is_stopped {
            assert!(step > 9 && command.wait().unwrap().success(), "{step}");
            drop(gate);
            assert_eq!(snapshots(&fixture, &format!("{to}/v")), before);
            return writer.stop();
        }
        drop((command.kill(), command.wait(), gate));
        fault(&fixture, [from, to]);
        let usable = "for d in a/v b/v ?/v.partial; do
            [ -L $d ] || ! head -c 1 $d >/dev/null || echo $d; done";
        assert!(ok(&fixture, usable).lines().count() <= 1, "step {step}");
        ok(&fixture, &format!("lunfs {line} # {step}"));
        writer.check_all();
        assert_eq!(json(&fixture, &["export", "list", from])["exports"], serde_json::json!([]));
    }
}

#[test_needs(fuse, python, linux_6_9)]
fn a_guest_outlives_a_command_that_is_killed_at_any_step() {
    fail_at_each_step("live-command", 0, |_, _| {});
}

#[test_needs(fuse, python, linux_6_9)]
fn a_guest_outlives_the_daemon_of_the_source_at_any_step() {
    fail_at_each_step("live-source", 1, |fixture, [source, _]| {
        kill_daemon(fixture, source);
        mount_again(fixture, source);
    });
}

#[test_needs(fuse, python, linux_6_9)]
fn a_guest_outlives_the_daemon_of_the_target_at_any_step() {
    fail_at_each_step("live-target", 2, |fixture, [_, target]| {
        kill_daemon(fixture, target);
        mount_again(fixture, target);
    });
}

#[test_needs(fuse, python, linux_6_9)]
fn a_guest_outlives_both_keepers_at_any_step() {
    fail_at_each_step("live-keepers", 3, |fixture, hosts| {
        let old = keepers();
        assert_eq!(old.len(), 2);
        old.iter().copied().for_each(kill);
        wait_until("new keepers", || keepers().iter().filter(|it| !old.contains(it)).count() == 2);
        for host in hosts {
            wait_until("its link", || {
                !problems(fixture, host).contains(&"export_no_keeper".into())
            });
        }
    });
}

/// The daemons also talk to each other, where no gate can stop them.
#[test_needs(fuse, python, linux_6_9)]
fn a_guest_outlives_a_daemon_that_dies_while_its_connection_is_passed() {
    let fixture = Fixture::new("live-passing");
    let _mounts = two_volumes(&fixture);
    ok(&fixture, "lunfs disk create a/v --size 1M");
    let mut writer = Writer::start(&fixture, "a/v");
    for round in sample_or(6..10, 0..16) {
        let line = if round % 2 == 0 { "disk move a/v b/v" } else { "disk move b/v a/v" };
        let pid = json(&fixture, &["info", "a"])["pid"].as_i64().unwrap();
        let (mut gate, mut command, mut killer) = (Gate::new(), start(&fixture, line), None);
        gate.run_until(&mut command, |request| {
            let is_over = killer.is_some();
            if request.contains(".offer") {
                let delay = std::time::Duration::from_micros(100 << (round / 2));
                killer = Some(std::thread::spawn(move || (std::thread::sleep(delay), kill(pid))));
            }
            is_over
        });
        drop((killer.unwrap().join(), command.kill(), command.wait(), gate));
        mount_again(&fixture, "a");
        ok(&fixture, &format!("lunfs {line} # {round}"));
        writer.check_all();
    }
    writer.stop();
}

#[test_needs(fuse, python, qemu, linux_6_9)]
fn a_guest_that_waits_for_a_move_is_reported_and_only_its_machine_finishes_that() {
    let fixture = Fixture::new("live-waits");
    let _mounts = two_volumes(&fixture);
    let _others = [Mount::new(&fixture, "volume.img", "c"), Mount::new(&fixture, "other.img", "e")];
    let mut qemu = Qemu::start(&fixture, &ok(&fixture, "lunfs attach a/d"));
    qemu.run(&["write -q -P 1 0 4k"]);
    interrupt(&fixture, "offer_exports");
    qemu.send("read -q -P 1 0 4k");
    wait_until("the report", || problems(&fixture, "a").contains(&"guest_waits".into()));
    refused(&fixture, "lunfs disk move c/d e/d", "waits on host \"a\"");
    refused(&fixture, "lunfs disk delete c/d", "in use");
    ok(&fixture, "lunfs restart a; lunfs disk move a/d b/d");
    assert_eq!(qemu.output(), "qemu-io>");
    qemu.kill();
}

#[test_needs(fuse, python, qemu, linux_6_9)]
fn a_guest_goes_on_with_a_source_that_is_promoted_and_can_be_killed_while_it_waits() {
    let fixture = Fixture::new("live-promoted");
    let _mounts = two_volumes(&fixture);
    let mut qemu = Qemu::start(&fixture, &ok(&fixture, "lunfs attach a/d"));
    interrupt(&fixture, "offer_exports");
    ok(&fixture, "lunfs disk delete b/d; lunfs disk promote --force a/d");
    qemu.run(&["write -q -P 2 0 4k"]);
    interrupt(&fixture, ".offer");
    qemu.send("write -q -P 3 0 4k");
    refused(&fixture, "lunfs disk promote --force a/d", "stop its VM");
    qemu.kill();
    ok(&fixture, "lunfs disk move a/d b/d; qemu-io -f raw -c 'read -P 2 0 4k' a/d");
}

/// Its unflushed writes are only in the redo log of the old disk.
#[test_needs(fuse, python, qemu, linux_6_9)]
fn a_guest_does_not_follow_a_disk_that_has_moved_while_its_daemon_was_dead() {
    let fixture = Fixture::new("live-behind");
    let _mounts = two_volumes(&fixture);
    let _other = Mount::new(&fixture, "volume.img", "c");
    let mut qemu = Qemu::start(&fixture, &ok(&fixture, "lunfs attach a/d"));
    qemu.run(&["write -q -P 1 5M 4k"]);
    kill_daemon(&fixture, "a");
    let (mut gate, mut command) = (Gate::new(), start(&fixture, "disk move c/d b/d"));
    assert!(gate.run_until(&mut command, |line| line.contains("release")));
    drop((command.kill(), command.wait(), gate));
    mount_again(&fixture, "a");
    run(&fixture, "lunfs disk move a/d b/d");
    assert_eq!(json(&fixture, &["export", "list", "b"])["exports"], serde_json::json!([]));
    assert!(problems(&fixture, "a").contains(&"export_unserved".into()));
    qemu.kill();
}

/// The second move made the first unfinishable, and the old name stayed with a stale disk.
#[test_needs(fuse, python, linux_6_9)]
fn an_unfinished_move_precedes_the_next_and_a_start_finishes_it() {
    let fixture = Fixture::new("live-twice");
    let _mounts = two_volumes(&fixture);
    let writer = Writer::start(&fixture, "a/d");
    let (mut gate, mut command) = (Gate::new(), start(&fixture, "disk move a/d b/d"));
    let mut is_open = false;
    assert!(gate.run_until(&mut command, |line| {
        std::mem::replace(&mut is_open, line.contains("\"role\":null"))
    }));
    drop((command.kill(), command.wait(), gate));
    refused(&fixture, "lunfs disk move b/d a/e", "finish that first");
    writer.stop();
    let writer = Writer::start(&fixture, "a/d");
    // Back through the link, which then no longer leads to the source.
    let (mut gate, mut command) = (Gate::new(), start(&fixture, "disk move a/d a"));
    assert!(gate.run_until(&mut command, |line| line.contains("offer_exports")));
    drop((command.kill(), command.wait(), gate));
    ok(&fixture, "lunfs disk move a/d a; test -L b/d");
    writer.stop();
}

/// The backups went on under the new name, so a restore by the old one returned stale data.
#[test_needs(fuse, linux_6_9)]
fn backups_and_replicas_go_on_by_the_old_name() {
    let fixture = Fixture::new("live-backups");
    let _mounts = two_volumes(&fixture);
    let with_repository = |line: &str| {
        ok(&fixture, &format!("export RESTIC_REPOSITORY=repo RESTIC_PASSWORD=x; {line}"))
    };
    with_repository(
        "lunfs disk create a/v --size 16M; dd if=/dev/urandom bs=1M count=16 1<>a/v
        lunfs backup init; lunfs backup create a/v; lunfs snapshot create a/v@1
        lunfs send a/v@1 | lunfs receive a/replica
        at=$(lunfs attach a/v); lunfs disk move a/v b; echo new 1<>$at",
    );
    let made: serde_json::Value =
        serde_json::from_str(&with_repository("lunfs backup create a/v --json")).unwrap();
    assert!(made["backups"][0]["read"].as_u64().unwrap() < 12 << 20, "{made}");
    with_repository(
        "lunfs backup restore $PWD/a/v --to b/1; cmp b/v b/1
        lunfs backup restore a/v --to b/2; cmp b/v b/2; lunfs snapshot create a/v@2
        lunfs send a/v@2 --for $(lunfs receive --state a/replica) >stream
        [ $(wc -c <stream) -lt 999999 ]; lunfs receive a/replica <stream",
    );
}

/// Runs a move, and `meanwhile` before its first request with these words.
fn move_beside(fixture: &Fixture, words: &str, meanwhile: &str) -> bool {
    let (mut gate, mut command) = (Gate::new(), start(fixture, "disk move a/d b/d"));
    let mut meanwhile = Some(meanwhile);
    gate.run_until(&mut command, |line| {
        meanwhile.take_if(|_| line.contains(words)).map(|script| ok(fixture, script));
        false
    });
    assert!(meanwhile.is_none(), "no request has {words}");
    command.wait().unwrap().success()
}

/// The margin was checked only while data was copied.
#[test_needs(fuse, python, linux_6_9)]
fn a_guest_does_not_move_to_a_volume_that_has_filled_up() {
    let fixture = Fixture::new("live-full");
    let _mounts = two_volumes(&fixture);
    ok(&fixture, "lunfs attach a/d");
    let fill = "n=0; while free=$(stat -f -c %a b); [ $free -gt 500 ]; do
        n=$((n + free * 2048)); fallocate -l $n b/filler; done";
    assert!(!move_beside(&fixture, "{\"snapshot\":{\"name\":\"lunfs-transfer", fill));
    ok(&fixture, "test ! -L a/d; rm b/filler");
}

/// The nightly backup ended a drain.
#[test_needs(fuse)]
fn a_move_outlasts_the_deletion_of_a_snapshot_that_it_has_yet_to_copy() {
    let fixture = Fixture::new("live-pruned");
    let _mounts = two_volumes(&fixture);
    let mut command = start(&fixture, "disk move a/d b/d --rate 1M");
    wait_until("the copy", || {
        fixture.0.join("b/d.partial").metadata().is_ok_and(|it| it.len() > 0)
    });
    wait_until("the deletion", || {
        run(&fixture, "lunfs snapshot delete a/d@three || lunfs snapshot delete b/d@three")
            .status
            .success()
    });
    assert!(command.wait().unwrap().success());
    assert_eq!(snapshots(&fixture, "b/d").len(), 2);
}
