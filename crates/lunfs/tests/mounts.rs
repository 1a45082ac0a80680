//! Commands on real mounts: what is refused, and what ends although a daemon hangs. Each test
//! needs root and /dev/fuse, and says so where it has neither.

mod stage;

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal};
use stage::{
    Host, Place, daemon_of, is_mounted, is_running, parent_of, slot_of, told, wait_until,
    waits_for_a_server, waits_for_an_answer,
};

/// It hid /etc once.
#[test]
fn a_directory_that_holds_something_is_a_mount_point_only_on_request() {
    let Some(place) = Place::new("nonempty") else { return };
    let point = place.0.join("full");
    fs::create_dir(&point).expect("a directory");
    fs::write(point.join("letter"), "mine").expect("a file");
    let said = place.refused(&["mount", "volume.img", "full"]);
    assert!(said.contains("it is not empty (letter is there)"), "{said}");
    assert!(said.contains("nothing was done") && said.contains("--nonempty"), "{said}");
    assert!(!is_mounted(&point));

    let log = place.0.join("log");
    let log = log.to_str().expect("UTF-8");
    let made =
        place.lunfs(&["mount", "--nonempty", "--host", "a", "--log", log, "volume.img", "full"]);
    assert!(made.status.success(), "{}", told(&made));
    assert!(is_mounted(&point) && !point.join("letter").exists());
    assert!(place.lunfs(&["unmount", "full"]).status.success());
    assert_eq!(fs::read_to_string(point.join("letter")).expect("seen again"), "mine");
}

#[test]
fn a_volume_is_not_mounted_inside_itself() {
    let Some(place) = Place::new("inside") else { return };
    let a = place.mount("a");
    fs::create_dir(a.point.join("empty")).expect("a directory on the volume");
    for dir in ["a/empty", "a"] {
        let said = place.refused(&["mount", "--host", "b", "volume.img", dir]);
        assert!(said.contains("this same volume") || said.contains("already"), "{said}");
    }
    // The same disk under another name.
    fs::hard_link(place.0.join("volume.img"), place.0.join("other.img")).expect("a link");
    let said = place.refused(&["mount", "--host", "b", "other.img", "a/empty"]);
    assert!(said.contains("this same volume"), "{said}");
    assert!(place.lunfs(&["unmount", "a"]).status.success());
}

#[test]
fn a_log_is_not_put_where_no_directory_is() {
    let Some(place) = Place::new("log") else { return };
    fs::create_dir(place.0.join("a")).expect("a mount point");
    let said = place.refused(&["mount", "--log", "no/such/log", "volume.img", "a"]);
    assert!(said.contains("cannot log to") && said.contains("there is no directory"), "{said}");
    assert!(!place.0.join("no").exists());
}

#[test]
fn a_name_that_is_not_there_is_named() {
    let Some(place) = Place::new("locks") else { return };
    let _a = place.mount("a");
    let said = place.refused(&["locks", "a", "no/such"]);
    assert!(said.starts_with("lunfs: no/such below "), "{said}");
    assert!(said.ends_with("at \"no\": no such file or name"), "{said}");
    assert!(place.lunfs(&["unmount", "a"]).status.success());
}

#[test]
fn who_is_not_root_is_told_so() {
    let Some(place) = Place::new("nobody") else { return };
    let a = place.mount("a");
    // The program may lie where only root may look.
    let program = std::env::temp_dir().join(format!("lunfs-nobody-{}", std::process::id()));
    fs::copy(env!("CARGO_BIN_EXE_lunfs"), &program).expect("a copy");
    let output = Command::new(&program).arg("info").arg(&a.point).uid(65534).output();
    fs::remove_file(&program).expect("ours");
    let output = output.expect("it starts");
    assert_eq!(output.status.code(), Some(1));
    assert!(told(&output).contains("only root may ask"), "{}", told(&output));
    assert!(place.lunfs(&["unmount", "a"]).status.success());
}

/// A stopped daemon answers neither the kernel nor its control socket.
#[test]
fn a_daemon_that_hangs_is_ended_by_force() {
    let Some(place) = Place::new("stopped") else { return };
    let mut a = place.mount("a");
    fs::write(a.point.join("durable"), "kept").expect("a file");
    File::open(a.point.join("durable")).expect("it opens").sync_all().expect("an fsync");
    let daemon = daemon_of(&place, &a);
    rustix::process::kill_process(daemon, Signal::STOP).expect("it is stopped");

    let said = place.refused(&["unmount", "--force", "--deadline", "500ms", "a"]);
    assert!(said.contains("did not leave and was killed"), "{said}");
    assert!(!a.is_mounted());
    a.must_end();

    let b = place.mount("b");
    assert_eq!(fs::read_to_string(b.point.join("durable")).expect("it stayed"), "kept");
    assert!(place.lunfs(&["unmount", "b"]).status.success());
}

/// Who ended a mount by force heard of its end when another one had its numbers already, and took
/// that one away from its daemon.
#[test]
fn the_end_of_a_mount_by_force_is_not_that_of_the_next() {
    let Some(place) = Place::new("numbers") else { return };
    let mut a = place.mount("a");
    let open = File::create(a.point.join("open")).expect("it is in use");
    let mut command = place.command(&["unmount", "--force", "--deadline", "60s", "a"]);
    let mut forced = command.spawn().expect("lunfs starts");
    wait_until("its question", || waits_for_an_answer(&forced));
    let pid = Pid::from_child(&forced);
    rustix::process::kill_process(pid, Signal::STOP).expect("it is stopped");
    drop(open);
    a.must_end();

    let b = place.mount("b");
    rustix::process::kill_process(pid, Signal::CONT).expect("it goes on");
    assert!(forced.wait().expect("it ends").success());
    fs::write(b.point.join("alive"), "yes").expect("b serves on");
    assert!(place.lunfs(&["unmount", "b"]).status.success());
}

/// Ctrl-C ended the command, not what it had begun: the volume was mounted a moment later, with
/// nobody who would speak its exit record.
#[test]
fn a_mount_that_was_given_up_does_not_come() {
    let Some(place) = Place::new("given-up") else { return };
    let point = place.0.join("a");
    fs::create_dir(&point).expect("a mount point");
    let mount = ["mount", "--detached", "--host", "a", "--log", "a.log", "volume.img", "a"];
    let mut parent = place.command(&mount).stdout(Stdio::piped()).spawn().expect("lunfs starts");
    drop(parent.stdout.take());
    wait_until("its end", || parent.try_wait().expect("ours").is_some());
    assert!(!is_mounted(&point));
    let log = fs::read_to_string(place.0.join("a.log")).expect("the log");
    assert!(log.contains("has given it up") && log.contains("\"unmounted\""), "{log}");
}

/// Four programs, two mounts and an image stayed behind.
#[test]
fn a_demonstration_that_is_interrupted_leaves_nothing() {
    let Some(place) = Place::new("demo") else { return };
    for signal in [Signal::INT, Signal::TERM] {
        let demo = place.command(&["demo"]).stdout(Stdio::null()).spawn();
        let mut demo = demo.expect("lunfs starts");
        let dir = PathBuf::from(format!("/var/tmp/lunfs-demo-{}", demo.id()));
        wait_until("its second host", || is_mounted(&dir.join("beta")));
        rustix::process::kill_process(Pid::from_child(&demo), signal).expect("it is sent");
        wait_until("its end", || demo.try_wait().expect("ours").is_some());
        assert!(!dir.exists() && !is_mounted(&dir.join("beta")) && !is_mounted(&dir.join("alpha")));
    }
}

/// They waited for ever, or for two minutes.
#[test]
fn questions_to_a_daemon_that_hangs_have_an_end() {
    let Some(place) = Place::new("silent") else { return };
    let a = place.mount("a");
    fs::create_dir(a.point.join("dir")).expect("a directory");
    let daemon = daemon_of(&place, &a);
    rustix::process::kill_process(daemon, Signal::STOP).expect("it is stopped");
    std::thread::scope(|scope| {
        for asked in [["info", "a"], ["hosts", "a"], ["locks", "a"], ["info", "a/dir"]] {
            let place = &place;
            scope.spawn(move || {
                let output = place.lunfs(&asked);
                let said = told(&output);
                assert_eq!(output.status.code(), Some(2), "{asked:?}: {said}");
                assert!(said.contains("has not answered for 10 s"), "{said}");
                assert!(said.contains("unmount --force"), "{said}");
            });
        }
        let again = scope.spawn(|| place.refused(&["mount", "volume.img", "a"]));
        assert!(again.join().expect("it ends").contains("is mounted at a already"));
        let looked = scope.spawn(|| place.lunfs(&["check", "a"]).status.code());
        assert!(looked.join().expect("check ends").is_some());
    });
    rustix::process::kill_process(daemon, Signal::CONT).expect("it goes on");
    assert!(place.lunfs(&["unmount", "a"]).status.success());
}

/// The end of an ssh session killed the parent, and left a daemon that nobody watched. Later every
/// SIGHUP ended a mount on a terminal, also that of `logrotate`, under running programs.
#[test]
fn a_mount_ends_when_its_terminal_closes_and_not_when_logs_are_rotated() {
    let Some(place) = Place::new("hangup") else { return };
    let (point, log) = (place.0.join("a"), place.0.join("a.log"));
    fs::create_dir(&point).expect("a mount point");
    for (hang_up, is_nohup) in [("--default-signal=HUP", false), ("--ignore-signal=HUP", true)] {
        // `script` makes a terminal and has it closed when it ends.
        let lunfs = env!("CARGO_BIN_EXE_lunfs");
        let mount = format!(
            "exec env {hang_up} {lunfs} mount --foreground --host a --log a.log volume.img a"
        );
        let mut script = Command::new("script");
        script.args(["--quiet", "--command", &mount, "/dev/null"]);
        script.current_dir(&place.0).process_group(0);
        script.stdin(Stdio::null()).stdout(Stdio::null());
        let mut a = Host { point: point.clone(), leader: script.spawn().expect("script starts") };
        wait_until("the mount", || a.is_mounted());
        let daemon = daemon_of(&place, &a);
        let parent = parent_of(daemon);
        let mut file = fs::File::create(point.join(hang_up)).expect("a file");
        for told in [daemon, parent] {
            fs::rename(&log, place.0.join("a.log.1")).expect("the log is there");
            rustix::process::kill_process(told, Signal::HUP).expect("it runs");
            wait_until("the new log", || log.exists());
            file.write_all(b"it serves on").and_then(|()| file.sync_all()).expect("a write");
        }
        drop(file);
        rustix::process::kill_process(Pid::from_child(&a.leader), Signal::KILL).expect("it runs");
        a.must_end();
        if is_nohup {
            assert!(place.lunfs(&["unmount", "a"]).status.success(), "it is still mounted");
        }
        wait_until("the end of the mount", || !a.is_mounted() && !is_running(parent));
    }
    assert!(place.lunfs(&["check", "--offline", "volume.img"]).status.success());
}

/// A pager that shows a page, or a journal that hangs: the host waited until it was taken over.
#[test]
fn a_terminal_that_stands_still_holds_up_no_host() {
    let Some(place) = Place::new("pager") else { return };
    let (_reader, mut terminal) = std::io::pipe().expect("a pipe");
    terminal.write_all(&[b'\n'; 64 << 10]).expect("as much as it takes");
    let point = place.0.join("a");
    fs::create_dir(&point).expect("a mount point");
    let mount = ["mount", "--foreground", "--host", "a", "--log", "a.log", "volume.img", "a"];
    let mut command = place.command(&mount);
    command.process_group(0).stdout(Stdio::null()).stderr(terminal);
    let mut a = Host { point, leader: command.spawn().expect("lunfs starts") };
    wait_until("the mount", || a.is_mounted());
    fs::write(a.point.join("alive"), "yes").expect("it serves");
    assert!(place.lunfs(&["unmount", "a"]).status.success());
    a.must_end();
    let log = fs::read_to_string(place.0.join("a.log")).expect("the log");
    assert!(log.contains("\"unmounted\""), "{log}");
}

#[test]
fn a_daemon_without_its_parent_says_so_and_serves_on() {
    let Some(place) = Place::new("orphan") else { return };
    let mut a = place.mount("a");
    let log = || fs::read_to_string(place.0.join("a.log")).expect("the log");
    assert!(!log().contains("parent_gone"));
    a.leader.kill().expect("it is killed");
    a.leader.wait().expect("it is dead");
    wait_until("the daemon sees it", || log().contains("parent_gone"));
    fs::write(a.point.join("alive"), "yes").expect("it serves on");
    assert!(place.lunfs(&["unmount", "a"]).status.success());
}

/// The lock of a directory is held by a host that died, and its slot cannot be read: nobody may
/// take it over, and who wants the directory waits. Unmounting must end all the same; whether it
/// is clean depends on whether the daemon gives the operation up before its time is over.
#[test]
fn a_mount_whose_operations_wait_is_ended_by_force() {
    let Some(place) = Place::new("unreadable") else { return };
    let mut a = place.mount("a");
    let mut b = place.mount("b");
    fs::create_dir(b.point.join("dir")).expect("b makes a directory and keeps its lock");
    let slot = slot_of(&place, "b");
    // Stopped first: a host that saw its slot spoiled would give itself up.
    b.signal(Signal::STOP);
    place.spoil_heartbeat(slot);
    b.kill();

    let dir = a.point.join("dir");
    let mut list = Command::new("ls").arg(dir).stderr(Stdio::null()).spawn().expect("ls starts");
    wait_until("a request that waits", || waits_for_a_server(&list));
    let ended = place.lunfs(&["unmount", "--force", "--deadline", "500ms", "a"]);
    let said = told(&ended);
    assert!(ended.status.success() || said.contains("is gone, but"), "{said}");
    assert!(!a.is_mounted());
    wait_until("the end of ls", || list.try_wait().expect("ours").is_some());
    assert!(!list.wait().expect("it ended").success(), "it saw nothing");
    a.must_end();
}

/// Holds the lock of the unit around a slot, as a host does that is stopped while it rings another
/// one, on storage that writes a whole slot at once.
const KEEP_SLOT: &str = "
import fcntl, struct, sys
image = open('volume.img', 'r+b')
at = (1 << 61) + 1024 * 4096 + int(sys.argv[1]) * 4096
fcntl.fcntl(image, 37, struct.pack('hhqqi0q', fcntl.F_WRLCK, 0, at, 4096, 0))
print('held', flush=True)
sys.stdin.read()
";

/// The healthy host could not heartbeat and was suspended, and never believed in the silence of the
/// stopped one.
#[test]
fn a_host_that_is_kept_from_its_slot_fences_a_stopped_one() {
    let Some(place) = Place::new("blocked") else { return };
    let (a, b) = (place.mount("a"), place.mount("b"));
    fs::write(b.point.join("of-b"), "kept").expect("b makes a file and keeps its lock");
    File::open(b.point.join("of-b")).expect("it opens").sync_all().expect("an fsync");
    let (slot, daemon) = (slot_of(&place, "a"), daemon_of(&place, &b));
    let mut python = Command::new("python3");
    python.args(["-c", KEEP_SLOT, &slot.to_string()]).current_dir(&place.0);
    let mut keeper = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("starts");
    let mut line = String::new();
    BufReader::new(keeper.stdout.take().expect("piped")).read_line(&mut line).expect("it says so");
    assert_eq!(line, "held\n");
    b.signal(Signal::STOP);
    wait_until("the end of the stopped host", || !is_running(daemon));
    keeper.kill().expect("it runs");
    keeper.wait().expect("it ends");
    assert_eq!(fs::read_to_string(a.point.join("of-b")).expect("a goes on"), "kept");
    assert!(place.lunfs(&["unmount", "a"]).status.success());
}
