//! `lunfs export file`, mostly with qemu-io as its client.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::process::{Child, ChildStdout, Command, Stdio};

use lunfs_harness::{
    Fixture, Host, daemon_of, is_mounted, json, open, problems, run_ok, wait_until,
};
use lunfs_needs::test_needs;
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::process::{Pid, Signal, kill_process};

/// A qemu-io that flushes only when it is told to.
pub struct Qemu(Child, BufReader<ChildStdout>);

impl Qemu {
    pub fn start(fixture: &Fixture, arguments: &str) -> Qemu {
        let mut command = Command::new("sh");
        command.args(["-c", &format!("exec qemu-io -f raw -t none -d unmap {arguments} 2>&1")]);
        command.current_dir(&fixture.0).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("qemu-io starts");
        let output = BufReader::new(child.stdout.take().expect("it is piped"));
        let mut qemu = Qemu(child, output);
        assert_eq!(qemu.output(), "qemu-io>");
        qemu
    }

    pub fn send(&mut self, command: &str) {
        let stdin = self.0.stdin.as_mut().expect("it is piped");
        stdin.write_all(format!("{command}\n").as_bytes()).expect("qemu-io runs");
    }

    /// Up to the next prompt.
    pub fn output(&mut self) -> String {
        let mut output = Vec::new();
        self.1.read_until(b'>', &mut output).expect("a pipe");
        String::from_utf8_lossy(&output).trim().into()
    }

    #[track_caller]
    pub fn run(&mut self, commands: &[&str]) {
        for command in commands {
            self.send(command);
            assert_eq!(self.output(), "qemu-io>", "{command}");
        }
    }

    #[track_caller]
    fn fail(&mut self, command: &str, message: &str) {
        self.send(command);
        let output = self.output();
        assert!(output.contains(message), "{command}: {output}");
    }

    pub fn kill(&mut self) {
        self.0.kill().expect("it is our child");
        wait_until("qemu-io dies", || self.0.try_wait().expect("a child").is_some());
    }
}

/// Host `a`, whose new disk is exported at `a.raw`.
fn exporting(fixture: &Fixture) -> Host {
    let a = fixture.mount("a");
    run_ok(fixture, &["disk", "create", "a/disk", "--size", "32M"]);
    run_ok(fixture, &["export", "file", "a/disk", "--at", "a.raw"]);
    a
}

fn crash(fixture: &Fixture, mut host: Host) {
    kill_process(daemon_of(fixture, &host), Signal::KILL).expect("it runs");
    host.wait_for_exit();
}

fn wait_until_unused(fixture: &Fixture, host: &str) {
    wait_until("the close", || {
        json(fixture, &["export", "list", host])["exports"][0]["clients"] == 0
    });
}

/// Each open resolved the disk's name, so the paused destination of a migration waited for
/// whichever host had the directory.
#[test_needs(fuse)]
fn only_the_first_open_of_a_process_depends_on_the_name() {
    let fixture = Fixture::new("file-reopened");
    let a = fixture.mount("a");
    let create = || {
        fs::create_dir(a.path("vm")).unwrap();
        run_ok(&fixture, &["disk", "create", "a/vm/disk", "--size", "1M"]);
    };
    create();
    run_ok(&fixture, &["export", "file", "a/vm/disk", "--at", "a.raw"]);
    let reader = File::open(fixture.0.join("a.raw")).unwrap();
    fs::rename(a.path("vm"), a.path("old")).unwrap();
    create();
    open(&fixture, "a.raw").write_all_at(&[7], 0).unwrap();
    let first_byte = |name| fs::read(a.path(name)).unwrap()[0];
    assert_eq!(["old/disk", "vm/disk"].map(first_byte), [7, 0]);
    drop(reader);
    wait_until_unused(&fixture, "a");
    assert!(File::open(fixture.0.join("a.raw")).is_err(), "the name leads to another file");
    fixture.unmount(a);
}

#[test_needs(fuse)]
fn it_behaves_like_the_file_of_its_disk() {
    let fixture = Fixture::new("file");
    let a = exporting(&fixture);
    let (file, mut model) = (open(&fixture, "a.raw"), vec![0; 32 << 20]);
    let writes = [(1 << 20, 3 << 20), (5, 7), (4095, 4098), (1 << 20, 300 << 10), (32 << 20, 700)];
    for (byte, (at, len)) in (1..).zip(writes) {
        file.write_all_at(&vec![byte; len], at as u64).unwrap();
        file.sync_data().unwrap();
        model.resize(model.len().max(at + len), 0);
        model[at..at + len].fill(byte);
    }
    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fallocate(&file, punch, 2 << 20, 1 << 20).unwrap();
    fallocate(&file, FallocateFlags::ZERO_RANGE, 6, 4096).unwrap();
    model[2 << 20..3 << 20].fill(0);
    model[6..4102].fill(0);
    assert_eq!(seek(&file, SeekFrom::Hole(1 << 20)), Ok(2 << 20));
    assert_eq!(seek(&file, SeekFrom::Data(2 << 20)), Ok(3 << 20));
    for path in ["a.raw", "a/disk"] {
        assert!(fs::read(fixture.0.join(path)).unwrap() == model, "{path}");
    }
    run_ok(&fixture, &["disk", "resize", "a/disk", "40M"]);
    assert_eq!(file.metadata().unwrap().len(), 40 << 20);
    file.set_len(48 << 20).unwrap();
    assert_eq!(fs::metadata(a.path("disk")).unwrap().len(), 48 << 20);
    std::os::unix::fs::fchown(&file, Some(77), None).unwrap();
    assert_eq!(
        [file.metadata(), fs::metadata(a.path("disk"))].map(|it| it.unwrap().uid()),
        [77, 0]
    );

    assert!(fixture.refused(&["unexport", "a.raw"]).contains("a client"));
    assert!(fs::remove_file(a.path("disk")).is_err());
    drop(file);
    wait_until_unused(&fixture, "a");
    fixture.unmount(a);
    wait_until("its removal", || !fixture.0.join("a.raw").exists());
    run_ok(&fixture, &["check", "volume.img"]);
}

#[test_needs(fuse, linux_6_9)]
fn it_covers_no_file_and_may_be_repeated() {
    let fixture = Fixture::new("names");
    let a = exporting(&fixture);
    run_ok(&fixture, &["export", "file", "a/disk", "--at", "a.raw", "--managed"]);
    fs::write(a.path("plain"), [1; 4096]).unwrap();
    fs::write(fixture.0.join("letter"), "precious").unwrap();
    for (at, why) in [("a.raw", "exported there"), ("letter", "is there"), ("a/x", "lunfs mount")] {
        assert!(fixture.refused(&["export", "file", "a/plain", "--at", at]).contains(why), "{at}");
    }
    assert_eq!(fs::read(fixture.0.join("letter")).unwrap(), b"precious");

    open(&fixture, "a.raw").write_all_at(b"old", 0).unwrap();
    run_ok(&fixture, &["snapshot", "create", "a/disk@s"]);
    open(&fixture, "a.raw").write_all_at(b"new", 0).unwrap();
    let snapshot = format!("/run/lunfs-disks{}@s", a.path("disk").display());
    assert_eq!(json(&fixture, &["export", "file", "a/disk@s"])["socket"], snapshot);
    assert_eq!(fs::read(&snapshot).unwrap()[..3], *b"old");
    assert!(File::options().write(true).open(&snapshot).is_err());
    assert!(File::create(format!("{snapshot}.backup")).is_err(), "a reboot would delete it");
    run_ok(&fixture, &["unexport", "--force", &snapshot]);
    wait_until("its removal", || fs::metadata(&snapshot).is_err());

    let flags = rustix::mount::UnmountFlags::DETACH;
    rustix::mount::unmount(fixture.0.join("a.raw"), flags).unwrap();
    wait_until("umount ends it", || json(&fixture, &["export", "list"])["exports"][0].is_null());
    fixture.unmount(a);
}

#[test_needs(fuse, qemu)]
fn the_disk_follows_the_write_lock_between_exports_and_the_mount() {
    let fixture = Fixture::new("hand-over");
    let (_a, _b) = (exporting(&fixture), fixture.mount("b"));
    run_ok(&fixture, &["export", "file", "b/disk", "--at", "b.raw"]);
    let mut source = Qemu::start(&fixture, "a.raw");
    for path in ["b.raw", "b/disk"] {
        source.run(&["write -q -P 1 0 64k"]);
        let mut destination = Qemu::start(&fixture, &format!("-r {path}"));
        destination.run(&["read -q -P 1 0 64k"]);
        source.run(&["reopen -r"]);
        destination.run(&["reopen -w", "write -q -P 2 0 64k"]);
        let refused = open(&fixture, "a.raw").write_all_at(b"x", 0).unwrap_err();
        assert_eq!(refused.kind(), std::io::ErrorKind::ResourceBusy, "{path}");
        destination.run(&["reopen -r"]);
        destination.kill();
        source.run(&["reopen -w", "read -q -P 2 0 64k"]);
    }
    source.kill();
}

#[test_needs(fuse, qemu, linux_6_9)]
fn a_client_keeps_its_writes_and_locks_through_crashes_and_restarts() {
    let fixture = Fixture::new("crash");
    let mut a = exporting(&fixture);
    let mut qemu = Qemu::start(&fixture, "a.raw");
    for round in 1..=2 {
        qemu.run(&[&format!("write -q -P {round} {round}M 68k")]);
        (0..24).for_each(|n| qemu.run(&[&format!("aio_write -q -P {round} {}M 1M", 8 + n)]));
        crash(&fixture, a);
        qemu.send(&format!("read -q -P {round} {round}M 68k"));
        a = fixture.mount("a");
        assert_eq!(qemu.output(), "qemu-io>");
        qemu.run(&["aio_flush", &format!("read -q -P {round} 8M 24M")]);
        replace_keeper(&fixture);
    }
    qemu.run(&["write -q -P 9 0 4k"]);
    run_ok(&fixture, &["restart", "a"]);
    qemu.run(&["read -q -P 9 0 4k", "read -q -P 1 1M 68k"]);
    let refusal = fixture.refused(&["export", "nbd", "a/disk", "--socket", "s"]);
    assert!(refusal.contains("qemu-io"), "{refusal}");
    qemu.kill();
    wait_until_unused(&fixture, "a");
    fixture.unmount(a);
    wait_until("the keeper exits", || keeper().is_none());
    run_ok(&fixture, &["check", "volume.img"]);
}

/// The restart put the first guest's unflushed write back over the second's flushed one.
#[test_needs(fuse, qemu, linux_6_9)]
fn guests_that_share_a_disk_keep_each_others_writes_through_restarts_and_crashes() {
    let fixture = Fixture::new("sharing");
    let (hosts, mut mounted) = ([fixture.mount("a"), fixture.mount("b")], Vec::new());
    run_ok(&fixture, &["disk", "create", "a/disk", "--size", "32M"]);
    run_ok(&fixture, &["disk", "share", "a/disk"]);
    let [mut one, mut other] = [["a/disk", "a.raw"], ["b/disk", "b.raw"]].map(|[disk, at]| {
        run_ok(&fixture, &["export", "file", "--shared", disk, "--at", at]);
        Qemu::start(&fixture, at)
    });
    for ((host, name), at) in hosts.into_iter().zip(["a", "b"]).zip([1, 2]) {
        let io = |verb: &str, byte: u8, block: u64| {
            format!("{verb} -q -P {byte} {}k 4k", at * 1024 + block * 4)
        };
        one.run(&[&io("write", 1, 0)]);
        other.run(&[&io("write", 2, 0), "flush"]);
        run_ok(&fixture, &["restart", name]);
        one.run(&[&io("read", 2, 0), &io("write", 3, 1), &io("write", 3, 2)]);
        crash(&fixture, host);
        other.run(&[&io("write", 4, 1), "flush"]);
        mounted.push(fixture.mount(name));
        one.run(&[&io("read", 4, 1), &io("read", 3, 2)]);
        std::mem::swap(&mut one, &mut other);
    }
    one.kill();
    other.kill();
}

#[test_needs(fuse, qemu, linux_6_9)]
fn a_direct_write_on_the_mount_outlasts_the_older_one_of_a_guest() {
    let fixture = Fixture::new("neighbour");
    let a = exporting(&fixture);
    let (mut guest, mut neighbour) =
        (Qemu::start(&fixture, "a.raw"), Qemu::start(&fixture, "a/disk"));
    // From the third on, its writes use a map cache.
    neighbour.run(&["write -q 0 64k", "flush", "write -q 0 4k", "write -q 0 4k"]);
    guest.run(&["write -q -P 1 0 9k"]);
    neighbour.run(&["write -q -P 2 0 4k", "flush"]);
    neighbour.kill();
    crash(&fixture, a);
    let _a = fixture.mount("a");
    guest.run(&["read -q -P 2 0 4k", "read -q -P 1 4k 5k"]);
    guest.kill();
}

/// That of this test's mount namespace.
fn keeper() -> Option<Pid> {
    let namespace = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/mnt")).ok();
    let is_keeper = |pid: &String| {
        namespace(pid) == namespace("self")
            && fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|it| it.ends_with(b"\0keeper\0"))
    };
    let names = fs::read_dir("/proc").ok()?.flatten().flat_map(|it| it.file_name().into_string());
    Pid::from_raw(names.into_iter().find(is_keeper)?.parse().ok()?)
}

fn replace_keeper(fixture: &Fixture) {
    let old = keeper().expect("a keeper runs");
    kill_process(old, Signal::KILL).expect("it runs");
    wait_until("another keeper", || keeper().is_some_and(|new| new != old));
    wait_until("its link", || {
        json(fixture, &["export", "list", "a"])["exports"][0]["state"] == "ok"
    });
}

#[test_needs(fuse, qemu, linux_6_9)]
fn a_client_is_refused_after_another_writer_or_without_its_redo_log() {
    let fixture = Fixture::new("refusal");
    let (mut a, _b) = (exporting(&fixture), fixture.mount("b"));
    for is_log_lost in [false, true] {
        let mut qemu = Qemu::start(&fixture, "a.raw");
        qemu.run(&["write -q -P 1 4k 4k"]);
        crash(&fixture, a);
        match is_log_lost {
            true => fs::remove_dir_all("/run/lunfs/unflushed").unwrap(),
            false => open(&fixture, "b/disk").write_all_at(&[2; 8192], 0).unwrap(),
        }
        a = fixture.mount("a");
        for command in ["read -q 0 4k", "write -q -P 3 0 4k"] {
            qemu.fail(command, "Input/output error");
        }
        wait_until("the problem", || problems(&fixture, "a").contains(&"guest_refused".into()));
        let locks = json(&fixture, &["locks", "a", "a/disk"])["range_locks"].take();
        assert!(locks.as_array().unwrap().iter().all(|it| it["pid"] != qemu.0.id()), "{locks}");
        qemu.kill();
        assert_eq!(fs::read(fixture.0.join("a.raw")).unwrap()[..4096], [2; 4096]);
    }
}

#[test_needs(fuse, qemu, linux_6_9)]
fn a_client_without_a_daemon_can_be_killed_or_cut_off() {
    let fixture = Fixture::new("abandoned");
    let a = exporting(&fixture);
    run_ok(&fixture, &["export", "file", "a/disk", "--at", "second.raw"]);
    let mut clients = ["a.raw", "-r second.raw"].map(|it| Qemu::start(&fixture, it));
    crash(&fixture, a);
    clients.iter_mut().for_each(|qemu| qemu.send("read -q 0 4k"));
    let [mut killed, mut cut_off] = clients;
    killed.kill();
    assert!(!is_mounted(&fixture.0.join("a.raw")));
    assert!(fixture.refused(&["unexport", "second.raw"]).contains("no daemon serves"));
    run_ok(&fixture, &["unexport", "--force", "second.raw"]);
    assert!(cut_off.output().contains("read failed"));
    cut_off.kill();
    wait_until("the keeper exits", || keeper().is_none());
}

#[test_needs(fuse)]
fn exports_share_the_guest_threads() {
    let fixture = Fixture::new("threads");
    let a = exporting(&fixture);
    let processors = std::thread::available_parallelism().unwrap().get();
    for number in 0..24 {
        let at = format!("{number}.raw");
        run_ok(&fixture, &["export", "file", "a/disk", "--at", &at]);
        open(&fixture, &at).read_exact_at(&mut [0; 4096], 0).unwrap();
    }
    let threads = fs::read_dir(format!("/proc/{}/task", daemon_of(&fixture, &a))).unwrap();
    let names = threads.flatten().flat_map(|it| fs::read_to_string(it.path().join("comm")));
    assert!((1..=processors).contains(&names.filter(|name| name == "lunfs-guest\n").count()));
}
