//! Guests that reconnect after their daemon died, or that replace an earlier guest.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use lunfs_harness::guest::{
    FLUSH, Guest, READ, WRITE, bytes, create_disk, disk, export, kill_daemon, listed,
};
use lunfs_harness::nbd::Client;
use lunfs_harness::{Fixture, Host, daemon_of, json, number_after, run_ok, stderr_of, wait_until};
use lunfs_needs::test_needs;
use rustix::process::{Pid, Signal};

const MIB: u64 = 1 << 20;

/// Fills the volume with the file `full`.
fn exhaust_space(host: &Host) {
    let (full, mut at) = (disk(host, "full", 0), 0);
    for len in [1 << 20, 256 << 10] {
        while full.write_all_at(&bytes(len), at).is_ok() {
            at += len as u64;
        }
    }
}

/// Requests that wait for space stay in flight as long as the test needs.
#[test_needs(fuse)]
fn next_daemon_resumes_requests_in_flight() {
    let fixture = Fixture::new("guest-restart");
    let a = fixture.mount("a");
    disk(&a, "vm.raw", 1 << 30);
    let socket = export(&fixture, "a/vm.raw", &[]);
    let mut guest = Guest::connect(&socket);
    guest.execute(WRITE, 0, &bytes(4096), 0).expect("a write");
    guest.execute(FLUSH, 0, b"", 0).expect("a flush");
    exhaust_space(&a);
    // Two overlapping writes to an unallocated extent.
    guest.begin(1, WRITE, 2048, &bytes(8192), 0);
    guest.begin(2, WRITE, 2048, &[7; 4096], 0);
    assert_eq!(guest.done_within(Duration::from_secs(1)), None, "no error, and no success");
    guest.execute(READ, 0, b"", 4096).expect("others are unaffected");

    let a = guest.restart_daemon(&fixture, a);
    fs::remove_file(a.point.join("full")).expect("there is space");
    export(&fixture, "a/vm.raw", &[]);
    guest.reconnect(&socket);
    let limit = lunfs_harness::LIMIT;
    let mut done = [guest.done_within(limit), guest.done_within(limit)].map(|done| {
        let (slot, status, _) = done.expect("completes now");
        (slot, status)
    });
    done.sort_unstable();
    assert_eq!(done, [(1, 0), (2, 0)]);
    assert_eq!(guest.done_within(Duration::from_millis(100)), None, "each is completed once");
    assert!(guest.execute(READ, 0, b"", 4096).expect("a read") == bytes(4096));
    let both = guest.execute(READ, 2048, b"", 8192).expect("a read");
    assert!(both[4096..] == bytes(8192)[4096..]);
}

/// Regression: it was logged as refused, whose cure is to stop the VM, and `status` left it out.
#[test_needs(fuse)]
fn a_guest_whose_replay_finds_no_space_is_shown_as_waiting() {
    let fixture = Fixture::new("guest-replay-full");
    let a = fixture.mount("a");
    run_ok(&fixture, &["disk", "create", "a/vm.raw", "--size=64M"]);
    let socket = export(&fixture, "a/vm.raw", &[]);
    let mut guest = Guest::connect(&socket);
    (0..768).for_each(|n| drop(guest.execute(WRITE, n * 128, &bytes(64 << 10), 0).unwrap()));

    let a = guest.restart_daemon(&fixture, a);
    run_ok(&fixture, &["snapshot", "create", "a/vm.raw@s"]);
    exhaust_space(&a);
    export(&fixture, "a/vm.raw", &[]);
    guest.assert_refused(&socket);
    assert!(listed(&fixture).contains(r#""waits_for_space":true"#));
    fs::remove_file(a.point.join("full")).expect("there is space");
    guest.reconnect(&socket);
    assert!(guest.execute(READ, 767 * 128, b"", 64 << 10).expect("a read") == bytes(64 << 10));
}

/// Regression: a write was acknowledged, the daemon died, and the next daemon completed a flush
/// without it. The guest silently lost the write.
#[test_needs(fuse)]
fn acknowledged_writes_survive_a_daemon_restart() {
    let fixture = Fixture::new("guest-answered");
    let a = fixture.mount("a");
    disk(&a, "vm.raw", 8 * MIB);
    let socket = export(&fixture, "a/vm.raw", &[]);
    let mut guest = Guest::connect(&socket);
    guest.execute(WRITE, 2048, &bytes(8192), 0).expect("a write");

    let _a = guest.restart_daemon(&fixture, a);
    export(&fixture, "a/vm.raw", &[]);
    guest.reconnect(&socket);
    guest.execute(FLUSH, 0, b"", 0).expect("a flush");
    assert!(
        guest.execute(READ, 2048, b"", 8192).expect("a read") == bytes(8192),
        "acknowledged data"
    );
}

/// Regression: a standby export on another local mount had checked for unflushed writes while the
/// first daemon was alive. Acknowledged writes were lost, and the next flush succeeded.
#[test_needs(fuse)]
fn acknowledged_writes_survive_with_a_standby_export() {
    let fixture = Fixture::new("guest-ready");
    let (mut a, _b) = (fixture.mount("a"), fixture.mount("b"));
    disk(&a, "vm.raw", 8 * MIB);
    let socket = export(&fixture, "a/vm.raw", &[]);
    let ready = ["export", "vhost-user-blk", "b/vm.raw", "--socket", "ready.sock"];
    run_ok(&fixture, &ready);
    let mut guest = Guest::connect(&socket);
    guest.execute(WRITE, 2048, &bytes(8192), 0).expect("a write");

    kill_daemon(&fixture, &mut a);
    guest.assert_disconnected();
    guest.reconnect(&export(&fixture, "b/vm.raw", &[]));
    guest.execute(FLUSH, 0, b"", 0).expect("a flush");
    assert!(
        guest.execute(READ, 2048, b"", 8192).expect("a read") == bytes(8192),
        "acknowledged data"
    );
}

/// Regression: a new VM was refused while its predecessor's writes were being flushed, and a
/// starting VM does not retry.
#[test_needs(fuse)]
fn restarted_guest_waits_for_its_predecessor() {
    let fixture = Fixture::new("guest-next");
    let a = fixture.mount("a");
    disk(&a, "vm.raw", 8 * MIB);
    let socket = export(&fixture, "a/vm.raw", &[]);
    let old = Guest::connect(&socket);
    let leaves = std::thread::spawn(move || {
        std::thread::sleep(Duration::from_millis(700));
        drop(old);
    });
    let mut next = Guest::connect(&socket);
    next.execute(WRITE, 0, &[1; 4096], 0).expect("a write");
    leaves.join().expect("it has left");
}

/// Regression: a guest wrote and disconnected, and its disk was restored through the mount. After a
/// later daemon crash, the guest's writes were replayed over the restored data.
#[test_needs(fuse)]
fn writes_of_a_disconnected_guest_are_not_replayed() {
    let fixture = Fixture::new("guest-restored");
    let mut a = fixture.mount("a");
    let file = disk(&a, "vm.raw", 8 * MIB);
    let socket = export(&fixture, "a/vm.raw", &[]);
    let mut guest = Guest::connect(&socket);
    guest.execute(WRITE, 0, &[1; 4096], 0).expect("a write");
    drop(guest);
    wait_until("its end", || listed(&fixture).contains("\"clients\":0"));
    file.write_all_at(&bytes(4096), 0).expect("a write");
    file.sync_all().expect("it is durable");
    drop(file);

    kill_daemon(&fixture, &mut a);
    let _a = fixture.mount("a");
    let mut guest = Guest::connect(&export(&fixture, "a/vm.raw", &[]));
    assert!(guest.execute(READ, 0, b"", 4096).expect("a read") == bytes(4096), "it was restored");
}

/// Regression: a read by a backup or `qemu-img info` counted as use of the disk, and the waiting
/// guest was refused.
#[test_needs(fuse)]
fn reconnect_after_another_reader_succeeds() {
    let fixture = Fixture::new("guest-read");
    let (mut a, b) = (fixture.mount("a"), fixture.mount("b"));
    create_disk(&fixture, "a/d");
    let mut guest = Guest::connect(&export(&fixture, "a/d", &[]));
    for round in 1..4 {
        guest.execute(WRITE, 0, &[round; 4096], 0).expect("a write");
        kill_daemon(&fixture, &mut a);
        guest.assert_disconnected();
        let read = |host: &Host| {
            let mut seen = [0; 4096];
            let found =
                File::open(host.point.join("d")).and_then(|it| it.read_exact_at(&mut seen, 0));
            found.expect("a read");
        };
        read(&b);
        std::thread::sleep(Duration::from_secs(1));
        drop(a);
        a = fixture.mount("a");
        read(&a);
        guest.reconnect(&export(&fixture, "a/d", &[]));
        guest.execute(FLUSH, 0, b"", 0).expect("a flush");
        assert!(
            guest.execute(READ, 0, b"", 4096).expect("a read") == [round; 4096],
            "acknowledged data"
        );
    }
}

/// Regression: the daemon died, and another host wrote to the disk. The guest later resumed with
/// memory older than its disk.
#[test_needs(fuse)]
fn reconnect_after_another_writer_is_refused() {
    let fixture = Fixture::new("guest-elsewhere");
    let (mut a, b) = (fixture.mount("a"), fixture.mount("b"));
    create_disk(&fixture, "a/d");
    let mut guest = Guest::connect(&export(&fixture, "a/d", &[]));
    guest.execute(WRITE, 0, &[1; 4096], 0).expect("a write");
    rustix::process::kill_process(daemon_of(&fixture, &a), Signal::KILL).expect("exists");
    guest.assert_disconnected();
    a.wait_for_exit();

    let elsewhere = File::options().read(true).write(true).open(b.point.join("d"));
    let elsewhere = elsewhere.expect("no longer in use");
    elsewhere.write_all_at(&bytes(4096), 0).expect("a write");
    elsewhere.sync_all().expect("it is durable");
    assert!(fixture.lunfs(&["unmount", "a"]).status.success());
    let _a = fixture.mount("a");
    let socket = export(&fixture, "a/d", &[]);
    guest.assert_refused(&socket);
    drop(elsewhere);
    std::thread::sleep(Duration::from_secs(2));
    for _ in 0..2 {
        guest.assert_refused(&socket);
    }
    let mut seen = [0; 4096];
    let found = File::open(b.point.join("d")).and_then(|it| it.read_exact_at(&mut seen, 0));
    found.expect("a read");
    assert!(seen == bytes(4096)[..], "nothing was replayed over it");
}

/// Regression: a full volume prevented the replay of acknowledged writes. The disk was then
/// restored through the same host's mount, and the guest resumed on top of it.
#[test_needs(fuse)]
fn reconnect_delayed_by_enospc_still_detects_other_writers() {
    let fixture = Fixture::new("guest-waits");
    let mut a = fixture.mount("a");
    for is_restored in [false, true] {
        let (name, path) = if is_restored { ("e", "a/e") } else { ("d", "a/d") };
        create_disk(&fixture, path);
        let mut guest = Guest::connect(&export(&fixture, path, &[]));
        guest.execute(WRITE, 0, &[1; 4096], 0).expect("a write");
        a = guest.restart_daemon(&fixture, a);
        create_disk(&fixture, "a/scraps");
        exhaust_space(&a);
        // Unlike a file, a disk also uses the pieces that are smaller than an extent.
        let scraps = lunfs_harness::open(&fixture, "a/scraps");
        assert!((0..1 << 14).any(|n| scraps.write_all_at(&[1; 4096], n << 12).is_err()));
        drop(scraps);
        let socket = export(&fixture, path, &[]);
        guest.assert_refused(&socket);
        for name in ["full", "scraps"] {
            fs::remove_file(a.point.join(name)).expect("there is space");
        }
        if !is_restored {
            guest.reconnect(&socket);
            assert!(
                guest.execute(READ, 0, b"", 4096).expect("a read") == [1; 4096],
                "acknowledged data"
            );
        } else {
            let file = File::options().write(true).open(a.point.join(name)).expect("not in use");
            file.write_all_at(&bytes(4096), 0).and_then(|()| file.sync_all()).expect("a write");
            guest.assert_refused(&socket);
            assert!(fs::read(a.point.join(name)).expect("a read")[..4096] == bytes(4096));
        }
        drop(guest);
        assert!(fixture.lunfs(&["unexport", "--force", path]).status.success());
    }
}

/// Regression: while a guest waited, its disk was restored or its file converted. It was treated as
/// a new client: its acknowledged writes were lost, and its next flush succeeded.
#[test_needs(fuse)]
fn reconnect_to_a_different_file_is_refused() {
    let fixture = Fixture::new("waiting-replaced");
    let mut a = fixture.mount("a");
    create_disk(&fixture, "a/d");
    run_ok(&fixture, &["snapshot", "create", "a/d@s"]);
    let plain = File::create_new(a.point.join("f")).expect("a file");
    plain.set_len(1 << 20).and_then(|()| plain.sync_all()).expect("its size");
    drop(plain);
    for (path, is_restored) in [("a/d", true), ("a/f", false)] {
        let mut guest = Guest::connect(&export(&fixture, path, &[]));
        guest.execute(WRITE, 0, &[1; 4096], 0).expect("a write");
        a = guest.restart_daemon(&fixture, a);
        let other = if is_restored { "a/restored" } else { path };
        if is_restored {
            run_ok(&fixture, &["clone", "a/d@s", other]);
            fs::rename(a.point.join("restored"), a.point.join("d")).expect_err("a guest waits");
        } else {
            run_ok(&fixture, &["disk", "convert", path]);
        }
        for more in [&[][..], &["--read-only"]] {
            guest.assert_refused(&export(&fixture, other, more));
            run_ok(&fixture, &["unexport", other]);
        }
        if is_restored {
            guest.reconnect(&export(&fixture, path, &[]));
            guest.execute(FLUSH, 0, b"", 0).expect("a flush");
            assert!(
                guest.execute(READ, 0, b"", 4096).expect("a read") == [1; 4096],
                "it is its own"
            );
            run_ok(&fixture, &["unexport", "--force", path]);
        }
    }
}

/// Copies an image, in place if the destination exists.
fn copy(fixture: &Fixture, from: &str, to: &str) {
    let made =
        Command::new("cp").args(["--sparse=always", from, to]).current_dir(&fixture.0).status();
    assert!(made.expect("cp starts").success());
}

/// The redo logs of the volume with this identity.
fn logs_of(volume: &str) -> Vec<fs::DirEntry> {
    let logs = fs::read_dir("/run/lunfs/unflushed").expect("unflushed logs").flatten();
    logs.filter(|entry| entry.file_name().to_str().expect("UTF-8").starts_with(volume)).collect()
}

/// Regression: after its redo log was removed or hidden by a mount, a guest looked like a new one.
/// It resumed without its unflushed writes, and its next flush succeeded.
#[test_needs(fuse)]
fn a_guest_is_refused_until_its_missing_redo_log_returns() {
    let fixture = Fixture::new("waiting-missing");
    let a = fixture.mount("a");
    disk(&a, "vm.raw", 8 * MIB);
    let info = json(&fixture, &["info", "a"]);
    let socket = export(&fixture, "a/vm.raw", &[]);
    let mut guest = Guest::connect(&socket);
    guest.execute(WRITE, 2048, &bytes(8192), 0).expect("a write");
    let volume = info["volume"].as_str().expect("its identity");
    let log = logs_of(volume).first().expect("the guest's log").path();
    let hidden = fixture.0.join("hidden");
    copy(&fixture, &log.to_string_lossy(), "hidden");
    fs::remove_file(&log).expect("the log exists");

    let _a = guest.restart_daemon(&fixture, a);
    guest.assert_refused(&export(&fixture, "a/vm.raw", &[]));
    fs::copy(hidden, &log).expect("the log returns");
    guest.reconnect(&socket);
    assert!(guest.execute(READ, 2048, b"", 8192).expect("a read") == bytes(8192));
}

#[test_needs(fuse)]
fn former_guests_may_return_after_an_unmount_and_have_not_changed_the_file() {
    let fixture = Fixture::new("waiting-former");
    let mut a = fixture.mount("a");
    disk(&a, "vm.raw", 8 * MIB).sync_all().expect("fsync");
    let ctime = |host: &Host| {
        let file = fs::metadata(host.point.join("vm.raw")).expect("stat");
        (file.ctime(), file.ctime_nsec())
    };
    drop(Guest::connect(&export(&fixture, "a/vm.raw", &[])));
    let before = ctime(&a);
    for _ in 0..2 {
        wait_until("the unmount", || fixture.lunfs(&["unmount", "a"]).status.success());
        a.wait_for_exit();
        drop(a);
        a = fixture.mount("a");
        let mut guest = Guest::connect(&export(&fixture, "a/vm.raw", &[]));
        guest.execute(READ, 0, b"", 4096).expect("it is admitted");
    }
    assert_eq!(ctime(&a), before);
}

/// Regression: a copy shares the volume identity and inode numbers, so its daemon took the
/// unflushed writes of a guest of the original. It replayed them onto the copy if the same process
/// connected, and deleted them otherwise.
#[test_needs(fuse)]
fn unflushed_writes_are_not_replayed_onto_a_copy() {
    let fixture = Fixture::new("waiting-copy");
    let mut a = fixture.mount("a");
    disk(&a, "vm.raw", 8 * MIB);
    let exchange = || {
        for (from, to) in [("volume.img", "x"), ("copy.img", "volume.img"), ("x", "copy.img")] {
            fs::rename(fixture.0.join(from), fixture.0.join(to)).expect("another name");
        }
    };
    run_ok(&fixture, &["unmount", "a"]);
    a.wait_for_exit();
    copy(&fixture, "volume.img", "copy.img");
    drop(a);
    a = fixture.mount("a");
    let socket = export(&fixture, "a/vm.raw", &[]);
    let mut guest = Guest::connect(&socket);
    let acknowledged = [1; 8192];
    guest.execute(WRITE, 2048, &acknowledged, 0).expect("a write");
    kill_daemon(&fixture, &mut a);
    guest.assert_disconnected();

    exchange();
    drop(a);
    a = fixture.mount("a");
    run_ok(&fixture, &["export", "nbd", "a/vm.raw", "--socket", "copy.sock"]);
    let mut other = Client::connect(&fixture.0.join("copy.sock"));
    let seen = other.read(2048 * 512, 8192).expect("a read");
    assert!(seen != acknowledged, "it was written to the original");
    other.write(0, 0, b"a change of the copy").expect("a write");
    drop(other);
    guest.assert_refused(&export(&fixture, "a/vm.raw", &[]));
    run_ok(&fixture, &["unmount", "--force", "a"]);
    a.wait_for_exit();

    exchange();
    drop(a);
    let _a = fixture.mount("a");
    guest.reconnect(&export(&fixture, "a/vm.raw", &[]));
    guest.execute(FLUSH, 0, b"", 0).expect("a flush");
    assert!(
        guest.execute(READ, 2048, b"", 8192).expect("a read") == acknowledged,
        "acknowledged data"
    );
    drop(guest);
    run_ok(&fixture, &["unexport", "--force", "a/vm.raw"]);
}

/// Regression: a guest that an unmount had cut off resumed on a disk that had changed since.
#[test_needs(fuse)]
fn a_guest_resumes_after_a_forced_unmount_only_on_an_unchanged_disk() {
    for (is_changed, name) in [(false, "guest-forced"), (true, "guest-forced-changed")] {
        let fixture = Fixture::new(name);
        let mut a = fixture.mount("a");
        create_disk(&fixture, "a/vm.raw");
        let mut guest = Guest::connect(&export(&fixture, "a/vm.raw", &[]));
        guest.execute(WRITE, 0, &bytes(4096), 0).expect("a write");
        run_ok(&fixture, &["unmount", "--force", "--deadline", "100ms", "a"]);
        a.wait_for_exit();
        guest.assert_disconnected();
        drop(a);
        let a = fixture.mount("a");
        if is_changed {
            let other = File::options().write(true).open(a.point.join("vm.raw")).expect("unused");
            other.write_all_at(b"a change", 0).and_then(|()| other.sync_all()).expect("a write");
            drop(other);
            guest.assert_refused(&export(&fixture, "a/vm.raw", &[]));
        } else {
            guest.reconnect(&export(&fixture, "a/vm.raw", &[]));
            assert!(guest.execute(READ, 0, b"", 4096).expect("a read") == bytes(4096));
        }
    }
}

/// The latest change time that any redo log has in its header.
fn last_durable_change() -> SystemTime {
    const DURABLE_CTIME_OFFSET: u64 = 1040;
    let nanoseconds = |log: std::io::Result<fs::DirEntry>| {
        let (log, mut field) = (File::open(log.expect("a log").path()).expect("a log"), [0; 8]);
        log.read_exact_at(&mut field, DURABLE_CTIME_OFFSET).expect("a header");
        u64::from_le_bytes(field)
    };
    let logs = fs::read_dir("/run/lunfs/unflushed").expect("the logs");
    UNIX_EPOCH + Duration::from_nanos(logs.map(nanoseconds).max().unwrap_or(0))
}

/// Regression: the image was restored while a guest waited. It resumed with memory newer than its
/// disk, and its next flush succeeded.
#[test_needs(fuse)]
fn reconnect_to_a_restored_volume_is_refused() {
    let fixture = Fixture::new("waiting-backup");
    let mut a = fixture.mount("a");
    drop(disk(&a, "f", MIB));
    create_disk(&fixture, "a/d");
    for (path, socket) in [("a/f", "f.sock"), ("a/d", "d.sock")] {
        let export = ["export", "vhost-user-blk", path, "--socket", socket];
        run_ok(&fixture, &export);
        let socket = fixture.0.join(socket);
        let mut guest = Guest::connect(&socket);
        for state in [1, 2] {
            let began = SystemTime::now();
            guest.execute(WRITE, 0, &[state; 4096], 0).expect("a write");
            guest.execute(FLUSH, 0, b"", 0).expect("a flush");
            wait_until("the change time follows the flush", || last_durable_change() >= began);
            if state == 1 {
                copy(&fixture, "volume.img", "backup.img");
            }
        }
        kill_daemon(&fixture, &mut a);
        guest.assert_disconnected();
        copy(&fixture, "backup.img", "volume.img");
        drop(a);
        a = fixture.mount("a");
        let is_warning =
            |line: &str| line.contains("was restored") && line.contains("stop this VM");
        fixture.wait_for_log("a", is_warning);
        // Still refused after another writer has made the disk newer again.
        let file = File::options().write(true).open(fixture.0.join(path)).expect("not in use");
        file.write_all_at(&[3; 512], 8192).and_then(|()| file.sync_all()).expect("a write");
        drop(file);
        run_ok(&fixture, &export);
        guest.assert_refused(&socket);
        run_ok(&fixture, &["unexport", path]);
        assert!(fs::read(fixture.0.join(path)).expect("a read")[..4096] == [1; 4096]);
    }
}

/// Regression: two mounts exported a shared file. After one daemon died, a write by the other
/// client deleted the first client's unflushed-write log.
#[test_needs(fuse, qemu)]
fn a_shared_guest_resumes_with_its_own_write_and_that_of_another() {
    let fixture = Fixture::new("waiting-shared");
    let (mut a, _b) = (fixture.mount("a"), fixture.mount("b"));
    disk(&a, "vm.raw", 8 * MIB);
    let socket = export(&fixture, "a/vm.raw", &["--shared"]);
    run_ok(&fixture, &["export", "nbd", "b/vm.raw", "--shared", "--socket", "other.sock"]);
    let mut guest = Guest::connect(&socket);
    guest.execute(WRITE, 2048, &bytes(8192), 0).expect("a write");
    kill_daemon(&fixture, &mut a);
    guest.assert_disconnected();
    let write = ["-t", "writeback", "-f", "raw", "-c", "write -P 7 1M 4k"];
    let target = format!("nbd+unix:///?socket={}", fixture.0.join("other.sock").display());
    let wrote = Command::new("qemu-io").args(write).arg(target).output().expect("qemu-io starts");
    assert!(wrote.status.success(), "{}", stderr_of(&wrote));
    drop(a);
    let _a = fixture.mount("a");
    guest.reconnect(&export(&fixture, "a/vm.raw", &["--shared"]));
    let both = guest.execute(READ, 2048, b"", 8192).expect("a read");
    assert!(both[..4096] == [7; 4096] && both[4096..] == bytes(8192)[4096..]);
}

/// Regression: after `resignature`, a waiting guest's file was not locked, while a guest waiting
/// for the original locked the copy. `unexport` reported the file as not exported.
#[test_needs(fuse)]
fn waiting_guest_locks_its_file_only_on_its_own_volume() {
    let fixture = Fixture::new("waiting-resignature");
    let mut a = fixture.mount("a");
    disk(&a, "vm.raw", 8 * MIB);
    run_ok(&fixture, &["unmount", "a"]);
    a.wait_for_exit();
    copy(&fixture, "volume.img", "copy.img");
    run_ok(&fixture, &["resignature", "copy.img"]);
    fs::create_dir(fixture.0.join("c")).expect("a mount point");
    let log = fixture.0.join("c.log");
    let mount = ["mount", "--host", "c", "--log", log.to_str().expect("UTF-8"), "copy.img", "c"];
    let _a = fixture.mount("a");
    run_ok(&fixture, &mount);
    let mut guest = Guest::connect(&export(&fixture, "c/vm.raw", &[]));
    guest.execute(WRITE, 0, &[1; 4096], 0).expect("a write");
    let daemon = number_after(&run_ok(&fixture, &["info", "--json", "c"]), "\"pid\":");
    let daemon = daemon.and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
    rustix::process::kill_process(daemon.expect("its process"), Signal::KILL).expect("it runs");
    guest.assert_disconnected();
    run_ok(&fixture, &["unmount", "c"]);
    run_ok(&fixture, &mount);

    let me = format!("process {}", std::process::id());
    let message = fixture.refused(&["unexport", "c/vm.raw"]);
    assert!(message.contains(&me) && message.contains("stop that VM, or export"), "{message}");
    let message = fixture.refused(&["unexport", "a/vm.raw"]);
    assert!(message.contains("this is not exported") && !message.contains(&me), "{message}");
    let log = fs::read_to_string(&log).expect("a log");
    assert!(log.contains("is locked for process"), "{log}");
    let locks = |path: &str| json(&fixture, &["locks", path, &format!("{path}/vm.raw")]);
    let is_locked = |path: &str| locks(path).to_string().contains("fcntl");
    assert!(is_locked("c") && !is_locked("a"), "{} {}", locks("c"), locks("a"));
    run_ok(&fixture, &["unmount", "c"]);
}
