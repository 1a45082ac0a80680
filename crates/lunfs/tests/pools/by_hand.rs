//! `lunfs disk move`: its names, its queue, and the space of its source.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::process::Stdio;

use lunfs_harness::{finish, process, stderr_of, wait_until};
use lunfs_needs::test_needs;

use super::site::{Machine, images};
use crate::gate::Gate;

/// `disk move /mnt/ds1/web/root.raw /mnt/ds2` dropped the directory, and the VM lost its disk.
#[test_needs(fuse, qemu)]
fn a_disk_keeps_its_name_and_its_images_by_any_spelling() {
    let fixture = images("keeps");
    let one = Machine::first(&fixture);
    one.ok("mkdir a/vm; new a/vm/d.raw 1; lunfs pool create p a b");
    for (line, to) in [("a/vm/d.raw b", "b"), ("a/vm/d.raw b/../a", "a"), ("/@p/vm/d.raw b/", "b")]
    {
        assert_eq!(one.ok(&format!("lunfs disk move {line} >&2; files")), format!("{to}/vm/d.raw"));
    }
    one.refused("lunfs disk move b/vm/d.raw /@p", "needs one volume");
    one.refused("lunfs rm a/vm/d.raw", "is on another member");
    one.refused("mkdir b/only; lunfs snapshot list a/only", "/@p/only");
    for base in ["$X/@p/vm/d.raw", "$PWD/a/vm/d.raw"] {
        one.ok(&format!("qemu-img create -f qcow2 -u -F raw -b {base} a/vm/top.qcow2 1M"));
        one.refused("lunfs rm /@p/vm/d.raw", "top.qcow2");
        one.refused("lunfs disk move /@p/vm/d.raw c", "top.qcow2");
    }
    one.ok(
        "mkdir c/vm; lunfs pool add p c; lunfs pool remove c; lunfs snapshot create c/vm/d.raw@s",
    );
    // A job for the replicas on a former member must not reach the disks of the pool.
    one.ok("lunfs send /@p/vm/d.raw@s | lunfs receive c/vm/d.raw; mv c/vm/d.raw c/other");
    one.refused("lunfs snapshot delete c/vm/d.raw@s", "cannot find");
    one.ok("new b/other 1; mkdir -p $X/@p/vm; lunfs export file b/other --at $X/@p/vm/d.raw");
    one.refused("lunfs rm --force $X/@p/vm/d.raw", "is not the export of");
}

/// The guest waited until someone repeated the command, and its snapshots stayed.
#[test_needs(fuse, python, linux_6_9)]
fn a_worker_ends_a_killed_move_within_a_pool_and_outside() {
    let fixture = images("orphans");
    let one = Machine::first(&fixture);
    let path = one.ok("new a/d 1; lunfs pool create p a b >&2; lunfs attach a/d");
    // A process of its own: a child of this one would wait for a parked file when closing it.
    let mut guest =
        one.shell(&format!("exec 3<>{path}; echo up; while read word; do printf $word >&3; done"));
    let mut guest = guest.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    assert_eq!(process::first_line(&mut guest).unwrap(), "up");
    let (mut words, mut written) = (guest.stdin.take().unwrap(), String::new());
    for (to, last, home) in
        [("b", "suspend", "a"), ("b", "offer", "b"), ("c", "fill", "b"), ("c", "offer", "c")]
    {
        let mut gate = Gate::new();
        let mut command = one.shell(&format!("exec lunfs disk move /@p/d {to}")).spawn().unwrap();
        let is_last =
            |line: &str| line.contains(&format!(":\"{last}")) && !line.contains("_ms\":0");
        assert!(gate.run_until(&mut command, is_last));
        drop((command.kill(), command.wait(), gate));
        one.ok("lunfs pool work");
        writeln!(words, "{last}").unwrap();
        written += last;
        let read = format!("head -c {} {home}/d", written.len());
        wait_until("the guest goes on", || {
            one.shell(&read).output().unwrap().stdout == written.as_bytes()
        });
        assert_eq!(one.ok("find a b c -name .lunfs -prune -o -type f -print"), format!("{home}/d"));
        assert_eq!(one.json(&format!("disk info {home}/d"))["snapshots"], serde_json::json!([]));
    }
    drop(words);
    assert!(guest.wait().unwrap().success() && one.ok("lunfs pool work").is_empty());
}

#[test_needs(fuse)]
fn a_move_outlasts_its_terminal_and_a_worker_and_a_lost_target_leaves_no_snapshot() {
    let fixture = images("hang-up");
    let one = Machine::first(&fixture);
    one.ok("new a/d 3; lunfs pool create p a b");
    let mut command = one.shell("exec env --default-signal=HUP lunfs disk move a/d b --rate 1M");
    let command = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    wait_until("its copy", || fixture.0.join("b/d.partial").exists());
    one.ok(&format!("kill -HUP {}; lunfs pool work", command.id()));
    let output = finish(command);
    assert!(output.status.success(), "{}", stderr_of(&output));
    let mut drain = one.shell("exec lunfs pool drain b --rate 100K").spawn().unwrap();
    wait_until("its snapshot", || one.ok("lunfs snapshot list b/d").contains("lunfs-transfer"));
    drop((drain.kill(), drain.wait()));
    one.ok("lunfs unmount --force a; lunfs pool remove --force a; lunfs pool drain b --undo");
    assert_eq!(one.json("disk info b/d")["snapshots"], serde_json::json!([]));
}

/// The snapshot of a move filled its source, and the guest of a thick disk got ENOSPC.
#[test_needs(fuse, linux_6_9)]
fn a_move_gives_up_before_its_guest_runs_out_of_space() {
    let fixture = images("starved");
    let one = Machine::first(&fixture);
    let path = one.ok("lunfs disk create a/d --size 48M --provision thick >&2
        dd if=/dev/urandom of=a/d bs=1M count=1 conv=notrunc,fsync status=none
        fallocate -l $(($(stat -f -c '%a * %S' a) - (24 << 20))) a/filler; lunfs attach a/d");
    let guest = File::options().write(true).open(path).unwrap();
    let write = |mib: u64| {
        guest
            .write_all_at(&[7; 1 << 20], (mib % 48) << 20)
            .and_then(|()| guest.sync_data())
            .unwrap();
    };
    write(0);
    let mut command = one.shell("lunfs disk move a/d b --rate 50K");
    let mut command = command.stderr(Stdio::piped()).spawn().unwrap();
    let mut written = 0..;
    wait_until("its end", || {
        written.next().into_iter().for_each(write);
        std::thread::sleep(std::time::Duration::from_millis(100));
        command.try_wait().unwrap().is_some()
    });
    assert!(stderr_of(&finish(command)).contains("the move is given up"));
    (0..48).for_each(write);
    // After a signal, nothing would watch the source for a minute.
    wait_until("the space is back", || one.ok("stat -f -c %a a").parse::<u32>().unwrap() > 5000);
    let mut command = one.shell("exec lunfs disk move a/d b --rate 50K").spawn().unwrap();
    wait_until("its snapshot", || one.ok("lunfs snapshot list a/d").contains("lunfs-transfer"));
    one.ok(&format!("kill {}", command.id()));
    assert!(!command.wait().unwrap().success());
    (0..48).for_each(write);
    assert_eq!(one.ok("files"), "a/d a/filler");
}
