//! Mounting and unmounting, also with a hung daemon.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use lunfs_harness::{
    Fixture, Host, daemon_of, finish, is_blocked_in_fuse, is_blocked_on_socket, is_mounted,
    is_running, parent_of, slot_of, stderr_of, wait_until,
};
use lunfs_needs::test_needs;
use rustix::process::{Pid, Signal};

/// Regression: a mount hid /etc.
#[test_needs(fuse)]
fn non_empty_mount_point_needs_a_flag() {
    let fixture = Fixture::new("nonempty");
    let point = fixture.0.join("full");
    fs::create_dir(&point).expect("a directory");
    fs::write(point.join("letter"), "mine").expect("a file");
    let message = fixture.refused(&["mount", "volume.img", "full"]);
    assert!(message.contains("it is not empty (letter is there)"), "{message}");
    assert!(message.contains("nothing was done") && message.contains("--nonempty"), "{message}");
    assert!(!is_mounted(&point));

    let log = fixture.0.join("log");
    let log = log.to_str().expect("UTF-8");
    let made =
        fixture.lunfs(&["mount", "--nonempty", "--host", "a", "--log", log, "volume.img", "full"]);
    assert!(made.status.success(), "{}", stderr_of(&made));
    assert!(is_mounted(&point) && !point.join("letter").exists());
    assert!(fixture.lunfs(&["unmount", "full"]).status.success());
    assert_eq!(fs::read_to_string(point.join("letter")).expect("seen again"), "mine");
}

#[test_needs(fuse)]
fn a_volume_is_not_mounted_inside_itself() {
    let fixture = Fixture::new("inside");
    let a = fixture.mount("a");
    fs::create_dir(a.point.join("empty")).expect("a directory on the volume");
    for dir in ["a/empty", "a"] {
        let message = fixture.refused(&["mount", "--host", "b", "volume.img", dir]);
        assert!(message.contains("this same volume") || message.contains("already"), "{message}");
    }
    // The same LUN under another name.
    fs::hard_link(fixture.0.join("volume.img"), fixture.0.join("other.img")).expect("a link");
    let message = fixture.refused(&["mount", "--host", "b", "other.img", "a/empty"]);
    assert!(message.contains("this same volume"), "{message}");
    assert!(fixture.lunfs(&["unmount", "a"]).status.success());
}

#[test_needs(fuse)]
fn log_in_a_missing_directory_is_refused() {
    let fixture = Fixture::new("log");
    fs::create_dir(fixture.0.join("a")).expect("a mount point");
    let message = fixture.refused(&["mount", "--log", "no/such/log", "volume.img", "a"]);
    assert!(
        message.contains("cannot log to") && message.contains("there is no directory"),
        "{message}"
    );
    assert!(!fixture.0.join("no").exists());
}

#[test_needs(fuse)]
fn missing_path_component_is_reported() {
    let fixture = Fixture::new("locks");
    let _a = fixture.mount("a");
    let message = fixture.refused(&["locks", "a", "no/such"]);
    assert!(message.starts_with("lunfs: no/such below "), "{message}");
    assert!(message.ends_with("at \"no\": no such file or name"), "{message}");
    assert!(fixture.lunfs(&["unmount", "a"]).status.success());
}

#[test_needs(fuse)]
fn unprivileged_user_gets_a_clear_error() {
    let fixture = Fixture::new("nobody");
    let a = fixture.mount("a");
    // The build directory may be accessible only to root.
    let program = std::env::temp_dir().join(format!("lunfs-nobody-{}", std::process::id()));
    fs::copy(env!("CARGO_BIN_EXE_lunfs"), &program).expect("a copy");
    let output = Command::new(&program).arg("info").arg(&a.point).uid(65534).output();
    fs::remove_file(&program).expect("succeeds");
    let output = output.expect("it starts");
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr_of(&output).contains("only root may contact"), "{}", stderr_of(&output));
    assert!(fixture.lunfs(&["unmount", "a"]).status.success());
}

/// A stopped daemon answers neither the kernel nor its control socket.
#[test_needs(fuse)]
fn forced_unmount_kills_a_hung_daemon() {
    let fixture = Fixture::new("stopped");
    let mut a = fixture.mount("a");
    fs::write(a.point.join("durable"), "kept").expect("a file");
    File::open(a.point.join("durable")).expect("it opens").sync_all().expect("an fsync");
    let daemon = daemon_of(&fixture, &a);
    rustix::process::kill_process(daemon, Signal::STOP).expect("it is stopped");

    let message = fixture.refused(&["unmount", "--force", "--deadline", "500ms", "a"]);
    assert!(message.contains("did not exit and was killed"), "{message}");
    assert!(!a.is_mounted());
    a.wait_for_exit();

    let b = fixture.mount("b");
    assert_eq!(fs::read_to_string(b.point.join("durable")).expect("the file persists"), "kept");
    assert!(fixture.lunfs(&["unmount", "b"]).status.success());
}

/// Regression: during a failover of paths, the command's own probe made the mount busy.
#[test_needs(fuse)]
fn unmount_leaves_no_request_on_a_stalled_mount() {
    let fixture = Fixture::new("stalled");
    let a = fixture.mount("a");
    let daemon = daemon_of(&fixture, &a);
    rustix::process::kill_process(daemon, Signal::STOP).expect("it is stopped");
    let mut unmount = fixture.command(&["unmount", "a"]).spawn().expect("lunfs starts");
    let waits = || {
        let threads = fs::read_dir(format!("/proc/{}/task", unmount.id())).expect("it runs");
        let waits = threads.flatten().map(|thread| fs::read_to_string(thread.path().join("wchan")));
        waits.flatten().collect::<String>()
    };
    wait_until("the control request", || waits().contains("unix_stream"));
    let blocked = waits();
    rustix::process::kill_process(daemon, Signal::CONT).expect("it continues");
    assert!(unmount.wait().expect("it ends").success());
    assert!(!blocked.contains("request_wait_answer") && !blocked.contains("fuse"), "{blocked}");
}

/// Regression: a forced unmount resumed after a new mount had reused the device number, and aborted
/// the new mount.
#[test_needs(fuse)]
fn forced_unmount_spares_the_next_mount() {
    let fixture = Fixture::new("numbers");
    let mut a = fixture.mount("a");
    let open = File::create(a.point.join("open")).expect("it is in use");
    let mut command = fixture.command(&["unmount", "--force", "--deadline", "60s", "a"]);
    let mut forced = command.spawn().expect("lunfs starts");
    wait_until("the control request", || is_blocked_on_socket(&forced));
    let pid = Pid::from_child(&forced);
    rustix::process::kill_process(pid, Signal::STOP).expect("it is stopped");
    drop(open);
    a.wait_for_exit();

    let b = fixture.mount("b");
    rustix::process::kill_process(pid, Signal::CONT).expect("continues");
    assert!(forced.wait().expect("it ends").success());
    fs::write(b.point.join("alive"), "yes").expect("b still serves");
    assert!(fixture.lunfs(&["unmount", "b"]).status.success());
}

/// Regression: Ctrl-C ended only the command. The volume was mounted a moment later, without a
/// parent to write its exit record.
#[test_needs(fuse)]
fn abandoned_mount_is_undone() {
    let fixture = Fixture::new("given-up");
    let point = fixture.0.join("a");
    fs::create_dir(&point).expect("a mount point");
    let mount = ["mount", "--detached", "--host", "a", "--log", "a.log", "volume.img", "a"];
    let mut parent = fixture.command(&mount).stdout(Stdio::piped()).spawn().expect("lunfs starts");
    drop(parent.stdout.take());
    wait_until("its end", || parent.try_wait().expect("succeeds").is_some());
    assert!(!is_mounted(&point));
    let log = fs::read_to_string(fixture.0.join("a.log")).expect("the log");
    assert!(log.contains("the mount command is gone") && log.contains("\"unmounted\""), "{log}");
}

/// Regression: four processes, two mounts and an image were left over.
#[test_needs(fuse)]
fn a_demonstration_that_is_interrupted_leaves_nothing() {
    let fixture = Fixture::new("demo");
    for signal in [Signal::INT, Signal::TERM] {
        let demo = fixture.command(&["demo"]).stdout(Stdio::null()).spawn();
        let mut demo = demo.expect("lunfs starts");
        let dir = PathBuf::from(format!("/var/tmp/lunfs-demo-{}", demo.id()));
        wait_until("its second host", || is_mounted(&dir.join("beta")));
        rustix::process::kill_process(Pid::from_child(&demo), signal).expect("it is sent");
        wait_until("its end", || demo.try_wait().expect("succeeds").is_some());
        assert!(!dir.exists() && !is_mounted(&dir.join("beta")) && !is_mounted(&dir.join("alpha")));
    }
}

/// Regression: the commands waited forever, or for two minutes.
#[test_needs(fuse)]
fn requests_to_a_hung_daemon_time_out() {
    let fixture = Fixture::new("silent");
    let a = fixture.mount("a");
    fs::create_dir(a.point.join("dir")).expect("a directory");
    let daemon = daemon_of(&fixture, &a);
    rustix::process::kill_process(daemon, Signal::STOP).expect("it is stopped");
    std::thread::scope(|scope| {
        for asked in [["info", "a"], ["hosts", "a"], ["locks", "a"], ["info", "a/dir"]] {
            let fixture = &fixture;
            scope.spawn(move || {
                let output = fixture.lunfs(&asked);
                let message = stderr_of(&output);
                assert_eq!(output.status.code(), Some(2), "{asked:?}: {message}");
                assert!(message.contains("has not responded for 10 s"), "{message}");
                assert!(message.contains("unmount --force"), "{message}");
            });
        }
        let again = scope.spawn(|| fixture.refused(&["mount", "volume.img", "a"]));
        assert!(again.join().expect("it ends").contains("is mounted at a already"));
        let checked = scope.spawn(|| fixture.lunfs(&["check", "a"]).status.code());
        assert!(checked.join().expect("check ends").is_some());
    });
    rustix::process::kill_process(daemon, Signal::CONT).expect("continues");
    assert!(fixture.lunfs(&["unmount", "a"]).status.success());
}

/// Regressions: closing an ssh session killed the parent and left the daemon unmonitored. Later,
/// any SIGHUP, even from `logrotate`, ended a busy mount that had a terminal.
#[test_needs(fuse)]
fn a_mount_ends_when_its_terminal_closes_and_not_when_logs_are_rotated() {
    let fixture = Fixture::new("hangup");
    let (point, log) = (fixture.0.join("a"), fixture.0.join("a.log"));
    fs::create_dir(&point).expect("a mount point");
    for (hang_up, is_nohup) in [("--default-signal=HUP", false), ("--ignore-signal=HUP", true)] {
        // `script` provides a terminal that closes when it exits.
        let lunfs = env!("CARGO_BIN_EXE_lunfs");
        let mount = format!(
            "exec env {hang_up} {lunfs} mount --foreground --host a --log a.log volume.img a"
        );
        let mut script = Command::new("script");
        script.args(["--quiet", "--command", &mount, "/dev/null"]);
        script.current_dir(&fixture.0).process_group(0);
        script.stdin(Stdio::null()).stdout(Stdio::null());
        let mut a = Host::of(point.clone(), script.spawn().expect("script starts"));
        wait_until("the mount", || a.is_mounted());
        let daemon = daemon_of(&fixture, &a);
        let parent = parent_of(daemon);
        let mut file = fs::File::create(point.join(hang_up)).expect("a file");
        for pid in [daemon, parent] {
            fs::rename(&log, fixture.0.join("a.log.1")).expect("the log is there");
            rustix::process::kill_process(pid, Signal::HUP).expect("it runs");
            wait_until("the new log", || log.exists());
            file.write_all(b"it serves on").and_then(|()| file.sync_all()).expect("a write");
        }
        drop(file);
        rustix::process::kill_process(Pid::from_child(&a.leader), Signal::KILL).expect("it runs");
        a.wait_for_exit();
        if is_nohup {
            assert!(fixture.lunfs(&["unmount", "a"]).status.success(), "it is still mounted");
        }
        wait_until("the end of the mount", || !a.is_mounted() && !is_running(parent));
    }
    assert!(fixture.lunfs(&["check", "--offline", "volume.img"]).status.success());
}

/// Regression: a stalled pager or journald blocked the host until it was taken over.
#[test_needs(fuse)]
fn stalled_terminal_does_not_block_the_host() {
    let fixture = Fixture::new("pager");
    let (_reader, mut terminal) = std::io::pipe().expect("a pipe");
    terminal.write_all(&[b'\n'; 64 << 10]).expect("as much as it takes");
    let point = fixture.0.join("a");
    fs::create_dir(&point).expect("a mount point");
    let mount = ["mount", "--foreground", "--host", "a", "--log", "a.log", "volume.img", "a"];
    let mut command = fixture.command(&mount);
    command.process_group(0).stdout(Stdio::null()).stderr(terminal);
    let mut a = Host::of(point, command.spawn().expect("lunfs starts"));
    wait_until("the mount", || a.is_mounted());
    fs::write(a.point.join("alive"), "yes").expect("it serves");
    assert!(fixture.lunfs(&["unmount", "a"]).status.success());
    a.wait_for_exit();
    let log = fs::read_to_string(fixture.0.join("a.log")).expect("the log");
    assert!(log.contains("\"unmounted\""), "{log}");
}

#[test_needs(fuse)]
fn daemon_logs_and_survives_the_death_of_its_parent() {
    let fixture = Fixture::new("orphan");
    let mut a = fixture.mount("a");
    let log = || fs::read_to_string(fixture.0.join("a.log")).expect("the log");
    assert!(!log().contains("parent_gone"));
    a.leader.kill().expect("it is killed");
    a.leader.wait().expect("it is dead");
    wait_until("the daemon sees it", || log().contains("parent_gone"));
    fs::write(a.point.join("alive"), "yes").expect("still serving");
    assert!(fixture.lunfs(&["unmount", "a"]).status.success());
}

/// A dead host with an unreadable slot holds a directory's lock. It cannot be taken over, so access
/// to the directory blocks. The unmount must still finish; it is clean only if the daemon aborts
/// the operation before the deadline.
#[test_needs(fuse)]
fn forced_unmount_aborts_blocked_operations() {
    let fixture = Fixture::new("unreadable");
    let mut a = fixture.mount("a");
    let mut b = fixture.mount("b");
    fs::create_dir(b.point.join("dir")).expect("b makes a directory and keeps its lock");
    let slot = slot_of(&fixture, "b");
    // SIGSTOP first: a host that sees its slot corrupted self-fences.
    b.signal(Signal::STOP);
    fixture.corrupt_heartbeat(slot);
    b.kill();

    let dir = a.point.join("dir");
    let mut list = Command::new("ls").arg(dir).stderr(Stdio::null()).spawn().expect("ls starts");
    wait_until("a request that waits", || is_blocked_in_fuse(&list));
    let ended = fixture.lunfs(&["unmount", "--force", "--deadline", "500ms", "a"]);
    let message = stderr_of(&ended);
    assert!(ended.status.success() || message.contains("is gone, but"), "{message}");
    assert!(!a.is_mounted());
    wait_until("the end of ls", || list.try_wait().expect("succeeds").is_some());
    assert!(!list.wait().expect("it ended").success(), "it saw nothing");
    a.wait_for_exit();
}

/// Locks the write unit that contains a slot, like a host stopped while ringing a doorbell on
/// storage that writes a whole slot at once.
const LOCK_SLOT: &str = "
import fcntl, struct, sys
image = open('volume.img', 'r+b')
at = (1 << 61) + 1024 * 4096 + int(sys.argv[1]) * 4096
fcntl.fcntl(image, fcntl.F_OFD_SETLKW, struct.pack('hhqqi0q', fcntl.F_WRLCK, 0, at, 4096, 0))
print('held', flush=True)
sys.stdin.read()
";

fn lock_slot(fixture: &Fixture, slot: u64) -> Child {
    let mut python = Command::new("python3");
    python.args(["-c", LOCK_SLOT, &slot.to_string()]).current_dir(&fixture.0);
    let mut keeper = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("starts");
    let mut line = String::new();
    BufReader::new(keeper.stdout.take().expect("piped")).read_line(&mut line).expect("read a line");
    assert_eq!(line, "held\n");
    keeper
}

/// Regression: in an outage, systemd's generator waited in `stat` until it was killed, and a
/// `daemon-reload` dropped the units of fstab.
#[test_needs(fuse, python)]
fn without_a_lease_only_the_mount_point_answers_and_only_to_root() {
    let fixture = Fixture::new("outage-stat");
    let a = fixture.mount("a");
    fs::write(a.path("file"), "").expect("a file");
    let stat = |path: &str, uid| {
        let mut stat = Command::new("stat");
        stat.args(["-c", "%a %h %y", path]).current_dir(&fixture.0).uid(uid);
        stat.stdout(Stdio::piped()).spawn().expect("it starts")
    };
    let before = finish(stat("a", 0)).stdout;
    let mut keeper = lock_slot(&fixture, slot_of(&fixture, "a"));
    fixture.wait_for_log("a", |line| line.contains("\"suspended\""));

    let mut waiting = [stat("a", 65534), stat("a/file", 0)];
    for _ in 0..2 {
        assert_eq!(finish(stat("a", 0)).stdout, before);
    }
    for child in &mut waiting {
        wait_until("the request", || is_blocked_in_fuse(child));
        assert!(child.try_wait().expect("it was started").is_none());
    }
    keeper.kill().expect("it runs");
    keeper.wait().expect("it ends");
    assert!(waiting.into_iter().all(|child| finish(child).status.success()));
    fs::create_dir(a.path("dir")).expect("a directory");
    assert_ne!(finish(stat("a", 0)).stdout, before);
}

/// Regression: its checks waited 45 s for the storage, and so did the restarts of all later mounts.
#[test_needs(fuse, python)]
fn a_restart_without_a_lease_is_refused_before_its_checks() {
    let fixture = Fixture::new("outage-restart");
    let _a = fixture.mount("a");
    let mut keeper = lock_slot(&fixture, slot_of(&fixture, "a"));
    fixture.wait_for_log("a", |line| line.contains("\"suspended\""));
    let message = fixture.refused(&["restart", "a"]);
    keeper.kill().expect("it runs");
    keeper.wait().expect("it ends");
    assert!(
        message.contains("the storage does not respond, and the lease has expired"),
        "{message}"
    );
}

/// Regression: the healthy host could not send heartbeats, its lease expired, and it never counted
/// the silence of the stopped host.
#[test_needs(fuse, python)]
fn host_with_a_blocked_slot_fences_a_stopped_host() {
    let fixture = Fixture::new("blocked");
    let (a, b) = (fixture.mount("a"), fixture.mount("b"));
    fs::write(b.point.join("of-b"), "kept").expect("b makes a file and keeps its lock");
    File::open(b.point.join("of-b")).expect("it opens").sync_all().expect("an fsync");
    let (slot, daemon) = (slot_of(&fixture, "a"), daemon_of(&fixture, &b));
    let mut keeper = lock_slot(&fixture, slot);
    b.signal(Signal::STOP);
    wait_until("the end of the stopped host", || !is_running(daemon));
    keeper.kill().expect("it runs");
    keeper.wait().expect("it ends");
    assert_eq!(fs::read_to_string(a.point.join("of-b")).expect("a still serves"), "kept");
    assert!(fixture.lunfs(&["unmount", "a"]).status.success());
}
