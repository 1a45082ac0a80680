//! Machines whose daemon died, what they find at their socket, and those that come after others.
//! Each test needs root and /dev/fuse, and says so where it has neither.

mod stage;

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::process::Command;
use std::time::Duration;

use rustix::process::{Pid, Signal};
use stage::guest::{
    FLUSH, Guest, READ, WRITE, bytes, disk, export, its_daemon_dies, listed, own_disk,
};
use stage::nbd::Client;
use stage::{Host, Place, daemon_of, good, json, number_behind, told, wait_until};

const MIB: u64 = 1 << 20;

/// Has the file `full` take all space that there is.
fn fill(host: &Host) {
    let (full, mut at) = (disk(host, "full", 0), 0);
    for len in [1 << 20, 256 << 10] {
        while full.write_all_at(&bytes(len), at).is_ok() {
            at += len as u64;
        }
    }
}

/// Those that wait for space are under way for as long as the test needs.
#[test]
fn requests_under_way_are_taken_up_by_the_next_daemon() {
    let Some(place) = Place::new("guest-restart") else { return };
    let a = place.mount("a");
    disk(&a, "vm.raw", 1 << 30);
    let socket = export(&place, "a/vm.raw", &[]);
    let mut guest = Guest::connect(&socket);
    guest.ask(WRITE, 0, &bytes(4096), 0).expect("a write");
    guest.ask(FLUSH, 0, b"", 0).expect("a flush");
    fill(&a);
    // In extents that have no place yet; the second one goes over the first.
    guest.begin(1, WRITE, 2048, &bytes(8192), 0);
    guest.begin(2, WRITE, 2048, &[7; 4096], 0);
    assert_eq!(guest.done_within(Duration::from_secs(1)), None, "no error, and no success");
    guest.ask(READ, 0, b"", 4096).expect("others go on");

    let a = guest.outlives_its_daemon(&place, a);
    fs::remove_file(a.point.join("full")).expect("there is space");
    export(&place, "a/vm.raw", &[]);
    guest.reconnect(&socket);
    let limit = stage::LIMIT;
    let mut done = [guest.done_within(limit), guest.done_within(limit)].map(|done| {
        let (slot, status, _) = done.expect("it is done now");
        (slot, status)
    });
    done.sort_unstable();
    assert_eq!(done, [(1, 0), (2, 0)]);
    assert_eq!(guest.done_within(Duration::from_millis(100)), None, "each is answered once");
    assert!(guest.ask(READ, 0, b"", 4096).expect("a read") == bytes(4096));
    let both = guest.ask(READ, 2048, b"", 8192).expect("a read");
    assert!(both[4096..] == bytes(8192)[4096..]);
}

/// A guest was answered its write, its daemon died, and the next one had nothing to make durable
/// when the guest said flush: record 23 of 61 was gone, and the machine had noticed nothing.
#[test]
fn what_was_answered_is_there_when_the_next_daemon_flushes() {
    let Some(place) = Place::new("guest-answered") else { return };
    let a = place.mount("a");
    disk(&a, "vm.raw", 8 * MIB);
    let socket = export(&place, "a/vm.raw", &[]);
    let mut guest = Guest::connect(&socket);
    guest.ask(WRITE, 2048, &bytes(8192), 0).expect("a write");

    let _a = guest.outlives_its_daemon(&place, a);
    export(&place, "a/vm.raw", &[]);
    guest.reconnect(&socket);
    guest.ask(FLUSH, 0, b"", 0).expect("a flush");
    assert!(guest.ask(READ, 2048, b"", 8192).expect("a read") == bytes(8192), "it was answered");
}

/// Another mount of this computer was ready to serve the disk, and had looked for notes while the
/// first daemon lived. What the machine was answered was gone, and its next flush succeeded.
#[test]
fn what_was_answered_is_there_whoever_was_ready_before() {
    let Some(place) = Place::new("guest-ready") else { return };
    let (mut a, _b) = (place.mount("a"), place.mount("b"));
    disk(&a, "vm.raw", 8 * MIB);
    let socket = export(&place, "a/vm.raw", &[]);
    let ready = ["export", "vhost-user-blk", "b/vm.raw", "--socket", "ready.sock"];
    good(&place, &ready);
    let mut guest = Guest::connect(&socket);
    guest.ask(WRITE, 2048, &bytes(8192), 0).expect("a write");

    its_daemon_dies(&place, &mut a);
    guest.must_be_left();
    guest.reconnect(&export(&place, "b/vm.raw", &[]));
    guest.ask(FLUSH, 0, b"", 0).expect("a flush");
    assert!(guest.ask(READ, 2048, b"", 8192).expect("a read") == bytes(8192), "it was answered");
}

/// It was sent away while what its forerunner had written was still being made durable, and a
/// machine does not try again while it starts.
#[test]
fn a_machine_that_is_started_anew_gets_its_disk() {
    let Some(place) = Place::new("guest-next") else { return };
    let a = place.mount("a");
    disk(&a, "vm.raw", 8 * MIB);
    let socket = export(&place, "a/vm.raw", &[]);
    let old = Guest::connect(&socket);
    let leaves = std::thread::spawn(move || {
        std::thread::sleep(Duration::from_millis(700));
        drop(old);
    });
    let mut next = Guest::connect(&socket);
    next.ask(WRITE, 0, &[1; 4096], 0).expect("a write");
    leaves.join().expect("it has left");
}

/// A machine had written and was gone; its disk was restored through the mount. When the daemon
/// died after that, the next one put what the machine had written over it.
#[test]
fn what_a_machine_wrote_that_has_left_is_put_over_nothing() {
    let Some(place) = Place::new("guest-restored") else { return };
    let mut a = place.mount("a");
    let file = disk(&a, "vm.raw", 8 * MIB);
    let socket = export(&place, "a/vm.raw", &[]);
    let mut guest = Guest::connect(&socket);
    guest.ask(WRITE, 0, &[1; 4096], 0).expect("a write");
    drop(guest);
    wait_until("its end", || listed(&place).contains("\"clients\":0"));
    file.write_all_at(&bytes(4096), 0).expect("a write");
    file.sync_all().expect("it is durable");
    drop(file);

    its_daemon_dies(&place, &mut a);
    let _a = place.mount("a");
    let mut guest = Guest::connect(&export(&place, "a/vm.raw", &[]));
    assert!(guest.ask(READ, 0, b"", 4096).expect("a read") == bytes(4096), "it was restored");
}

/// A backup, or `qemu-img info`, had read the disk while its machine waited: the machine was taken
/// for one whose disk had been used elsewhere.
#[test]
fn a_machine_goes_on_whoever_has_read_its_disk_meanwhile() {
    let Some(place) = Place::new("guest-read") else { return };
    let (mut a, b) = (place.mount("a"), place.mount("b"));
    own_disk(&place, "a/d");
    let mut guest = Guest::connect(&export(&place, "a/d", &[]));
    for round in 1..4 {
        guest.ask(WRITE, 0, &[round; 4096], 0).expect("a write");
        its_daemon_dies(&place, &mut a);
        guest.must_be_left();
        let read = |host: &Host| {
            let mut seen = [0; 4096];
            let found =
                File::open(host.point.join("d")).and_then(|it| it.read_exact_at(&mut seen, 0));
            found.expect("a read");
        };
        read(&b);
        std::thread::sleep(Duration::from_secs(1));
        drop(a);
        a = place.mount("a");
        read(&a);
        guest.reconnect(&export(&place, "a/d", &[]));
        guest.ask(FLUSH, 0, b"", 0).expect("a flush");
        assert!(guest.ask(READ, 0, b"", 4096).expect("a read") == [round; 4096], "it was answered");
    }
}

/// The daemon of a machine died, and another host ran its disk. When the daemon was back, the
/// machine went on, with a memory older than its disk.
#[test]
fn a_machine_whose_disk_was_used_elsewhere_does_not_go_on() {
    let Some(place) = Place::new("guest-elsewhere") else { return };
    let (mut a, b) = (place.mount("a"), place.mount("b"));
    own_disk(&place, "a/d");
    let mut guest = Guest::connect(&export(&place, "a/d", &[]));
    guest.ask(WRITE, 0, &[1; 4096], 0).expect("a write");
    rustix::process::kill_process(daemon_of(&place, &a), Signal::KILL).expect("it is there");
    guest.must_be_left();
    a.must_end();

    let elsewhere = File::options().read(true).write(true).open(b.point.join("d"));
    let elsewhere = elsewhere.expect("nobody has it any more");
    elsewhere.write_all_at(&bytes(4096), 0).expect("a write");
    elsewhere.sync_all().expect("it is durable");
    assert!(place.lunfs(&["unmount", "a"]).status.success());
    let _a = place.mount("a");
    let socket = export(&place, "a/d", &[]);
    guest.must_be_refused(&socket);
    drop(elsewhere);
    std::thread::sleep(Duration::from_secs(2));
    for _ in 0..2 {
        guest.must_be_refused(&socket);
    }
    let mut seen = [0; 4096];
    let found = File::open(b.point.join("d")).and_then(|it| it.read_exact_at(&mut seen, 0));
    found.expect("a read");
    assert!(seen == bytes(4096)[..], "nothing was put over it");
}

/// The volume was full when a machine came back, so what it had been answered could not be done
/// again. Its disk was restored through the mount, on the same host, and then it went on over that.
#[test]
fn a_machine_waits_for_space_and_not_behind_others() {
    let Some(place) = Place::new("guest-waits") else { return };
    let mut a = place.mount("a");
    for is_restored in [false, true] {
        let (name, path) = if is_restored { ("e", "a/e") } else { ("d", "a/d") };
        own_disk(&place, path);
        let mut guest = Guest::connect(&export(&place, path, &[]));
        guest.ask(WRITE, 0, &[1; 4096], 0).expect("a write");
        a = guest.outlives_its_daemon(&place, a);
        fill(&a);
        let socket = export(&place, path, &[]);
        guest.must_be_refused(&socket);
        fs::remove_file(a.point.join("full")).expect("there is space");
        if !is_restored {
            guest.reconnect(&socket);
            assert!(guest.ask(READ, 0, b"", 4096).expect("a read") == [1; 4096], "it was answered");
        } else {
            let file = File::options().write(true).open(a.point.join(name)).expect("nobody has it");
            file.write_all_at(&bytes(4096), 0).and_then(|()| file.sync_all()).expect("a write");
            guest.must_be_refused(&socket);
            assert!(fs::read(a.point.join(name)).expect("a read")[..4096] == bytes(4096));
        }
        drop(guest);
        assert!(place.lunfs(&["unexport", "--force", path]).status.success());
    }
}

/// A machine waited for its daemon, and meanwhile its disk was restored, or its file made a disk.
/// It was taken for a new one there: what it had been answered was gone, and its next flush
/// succeeded.
#[test]
fn a_machine_goes_on_with_its_own_file_or_not_at_all() {
    let Some(place) = Place::new("waiting-replaced") else { return };
    let mut a = place.mount("a");
    own_disk(&place, "a/d");
    good(&place, &["snapshot", "create", "a/d@s"]);
    let plain = File::create_new(a.point.join("f")).expect("a file");
    plain.set_len(1 << 20).and_then(|()| plain.sync_all()).expect("its size");
    drop(plain);
    for (path, is_restored) in [("a/d", true), ("a/f", false)] {
        let mut guest = Guest::connect(&export(&place, path, &[]));
        guest.ask(WRITE, 0, &[1; 4096], 0).expect("a write");
        a = guest.outlives_its_daemon(&place, a);
        if is_restored {
            good(&place, &["clone", "a/d@s", "a/restored"]);
            for (from, to) in [("d", "old"), ("restored", "d")] {
                fs::rename(a.point.join(from), a.point.join(to)).expect("another name");
            }
        } else {
            good(&place, &["disk", "adopt", path]);
        }
        for more in [&[][..], &["--read-only"]] {
            guest.must_be_refused(&export(&place, path, more));
            good(&place, &["unexport", path]);
        }
        if is_restored {
            guest.reconnect(&export(&place, "a/old", &[]));
            guest.ask(FLUSH, 0, b"", 0).expect("a flush");
            assert!(guest.ask(READ, 0, b"", 4096).expect("a read") == [1; 4096], "it is its own");
            good(&place, &["unexport", "--force", "a/old"]);
        }
    }
}

/// Copies an image, into the same file if there is one.
fn copy(place: &Place, from: &str, to: &str) {
    let made =
        Command::new("cp").args(["--sparse=always", from, to]).current_dir(&place.0).status();
    assert!(made.expect("cp starts").success());
}

/// Gives the notes of a volume the names that they had in version 3d66919.
fn name_notes_as_released(volume: &str) {
    for entry in fs::read_dir("/run/lunfs/unflushed").expect("there are notes").flatten() {
        let name = entry.file_name().into_string().expect("UTF-8");
        if name.starts_with(volume) {
            let released = name.rsplitn(3, '-').last().expect("it has parts");
            fs::rename(entry.path(), entry.path().with_file_name(released)).expect("a name");
        }
    }
}

/// A copy of a volume has its identity, and its files their numbers. Its daemon took the notes of a
/// machine that waited for the original: what that had been answered was put on the copy if the
/// same process connected there, and deleted if another one did.
#[test]
fn a_copy_gets_nothing_of_what_its_original_owes_a_machine() {
    let Some(place) = Place::new("waiting-copy") else { return };
    let mut a = place.mount("a");
    disk(&a, "vm.raw", 8 * MIB);
    let volume = json(&place, &["info", "a"])["volume"].as_str().expect("its identity").to_owned();
    let exchange = || {
        for (from, to) in [("volume.img", "x"), ("copy.img", "volume.img"), ("x", "copy.img")] {
            fs::rename(place.0.join(from), place.0.join(to)).expect("another name");
        }
    };
    for is_released in [false, true] {
        good(&place, &["unmount", "a"]);
        a.must_end();
        copy(&place, "volume.img", "copy.img");
        drop(a);
        a = place.mount("a");
        let socket = export(&place, "a/vm.raw", &[]);
        let mut guest = Guest::connect(&socket);
        let answered = [1 + u8::from(is_released); 8192];
        guest.ask(WRITE, 2048, &answered, 0).expect("a write");
        its_daemon_dies(&place, &mut a);
        guest.must_be_left();
        if is_released {
            name_notes_as_released(&volume);
        }

        exchange();
        drop(a);
        a = place.mount("a");
        good(&place, &["export", "nbd", "a/vm.raw", "--socket", "copy.sock"]);
        let mut other = Client::connect(&place.0.join("copy.sock"));
        let seen = other.read(2048 * 512, 8192).expect("a read");
        assert!(seen != answered, "it was written to the original");
        other.write(0, 0, b"a change of the copy").expect("a write");
        drop(other);
        guest.must_be_refused(&export(&place, "a/vm.raw", &[]));
        good(&place, &["unmount", "--force", "a"]);
        a.must_end();

        exchange();
        drop(a);
        a = place.mount("a");
        guest.reconnect(&export(&place, "a/vm.raw", &[]));
        guest.ask(FLUSH, 0, b"", 0).expect("a flush");
        assert!(guest.ask(READ, 2048, b"", 8192).expect("a read") == answered, "it was answered");
        drop(guest);
        good(&place, &["unexport", "--force", "a/vm.raw"]);
    }
}

/// The image was restored while a machine waited for its daemon. It went on with a memory that was
/// newer than its disk, and its next flush succeeded.
#[test]
fn a_machine_does_not_go_on_with_an_older_disk() {
    let Some(place) = Place::new("waiting-backup") else { return };
    let mut a = place.mount("a");
    drop(disk(&a, "f", MIB));
    own_disk(&place, "a/d");
    for (path, socket) in [("a/f", "f.sock"), ("a/d", "d.sock")] {
        let export = ["export", "vhost-user-blk", path, "--socket", socket];
        good(&place, &export);
        let socket = place.0.join(socket);
        let mut guest = Guest::connect(&socket);
        for state in [1, 2] {
            guest.ask(WRITE, 0, &[state; 4096], 0).expect("a write");
            guest.ask(FLUSH, 0, b"", 0).expect("a flush");
            if state == 1 {
                copy(&place, "volume.img", "backup.img");
            }
        }
        its_daemon_dies(&place, &mut a);
        guest.must_be_left();
        copy(&place, "backup.img", "volume.img");
        drop(a);
        a = place.mount("a");
        let log = fs::read_to_string(place.0.join("a.log")).expect("a log");
        let is_told =
            |line: &str| line.contains("was restored") && line.contains("end this machine");
        assert!(log.lines().any(is_told), "{log}");
        // Nor when it is newer by a change of somebody else.
        let file = File::options().write(true).open(place.0.join(path)).expect("nobody has it");
        file.write_all_at(&[3; 512], 8192).and_then(|()| file.sync_all()).expect("a write");
        drop(file);
        good(&place, &export);
        guest.must_be_refused(&socket);
        good(&place, &["unexport", path]);
        assert!(fs::read(place.0.join(path)).expect("a read")[..4096] == [1; 4096]);
    }
}

/// Two mounts of one volume exported a file to clients that share it. The daemon of one client
/// died, and the notes of what it had been answered were deleted when the other one wrote.
#[test]
fn a_machine_does_not_go_on_after_a_client_of_another_mount_has_written() {
    let Some(place) = Place::new("waiting-shared") else { return };
    if Command::new("qemu-io").arg("--version").output().is_err() {
        eprintln!("skipped: qemu-io is needed");
        return;
    }
    let (mut a, _b) = (place.mount("a"), place.mount("b"));
    disk(&a, "vm.raw", 8 * MIB);
    let socket = export(&place, "a/vm.raw", &["--shared"]);
    good(&place, &["export", "nbd", "b/vm.raw", "--shared", "--socket", "other.sock"]);
    let mut guest = Guest::connect(&socket);
    guest.ask(WRITE, 2048, &bytes(8192), 0).expect("a write");
    its_daemon_dies(&place, &mut a);
    guest.must_be_left();
    let write = ["-t", "writeback", "-f", "raw", "-c", "write 4M 64k"];
    let target = format!("nbd+unix:///?socket={}", place.0.join("other.sock").display());
    let wrote = Command::new("qemu-io").args(write).arg(target).output().expect("qemu-io starts");
    assert!(wrote.status.success(), "{}", told(&wrote));
    drop(a);
    let _a = place.mount("a");
    guest.must_be_refused(&export(&place, "a/vm.raw", &["--shared"]));
}

/// After `resignature` the file of a waiting machine was not locked for it, and while one waited
/// for a file of the original, that of the copy was. `unexport` said "this is not exported".
#[test]
fn a_file_is_locked_for_the_machine_that_waits_for_it_and_no_other_volume() {
    let Some(place) = Place::new("waiting-resignature") else { return };
    let mut a = place.mount("a");
    disk(&a, "vm.raw", 8 * MIB);
    good(&place, &["unmount", "a"]);
    a.must_end();
    copy(&place, "volume.img", "copy.img");
    good(&place, &["resignature", "copy.img"]);
    fs::create_dir(place.0.join("c")).expect("a mount point");
    let log = place.0.join("c.log");
    let mount = ["mount", "--host", "c", "--log", log.to_str().expect("UTF-8"), "copy.img", "c"];
    let _a = place.mount("a");
    good(&place, &mount);
    let mut guest = Guest::connect(&export(&place, "c/vm.raw", &[]));
    guest.ask(WRITE, 0, &[1; 4096], 0).expect("a write");
    let daemon = number_behind(&good(&place, &["info", "--json", "c"]), "\"pid\":");
    let daemon = daemon.and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
    rustix::process::kill_process(daemon.expect("its process"), Signal::KILL).expect("it runs");
    guest.must_be_left();
    good(&place, &["unmount", "c"]);
    good(&place, &mount);

    let me = format!("process {}", std::process::id());
    let said = place.refused(&["unexport", "c/vm.raw"]);
    assert!(said.contains(&me) && said.contains("end that machine, or export"), "{said}");
    let said = place.refused(&["unexport", "a/vm.raw"]);
    assert!(said.contains("this is not exported") && !said.contains(&me), "{said}");
    let log = fs::read_to_string(&log).expect("a log");
    assert!(log.contains("is locked for process"), "{log}");
    let locks = |path: &str| json(&place, &["locks", path, &format!("{path}/vm.raw")]);
    let is_locked = |path: &str| locks(path).to_string().contains("fcntl");
    assert!(is_locked("c") && !is_locked("a"), "{} {}", locks("c"), locks("a"));
    good(&place, &["unmount", "c"]);
}
