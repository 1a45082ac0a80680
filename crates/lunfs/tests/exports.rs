//! NBD exports.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use lunfs_harness::guest::{bytes, listed};
use lunfs_harness::nbd::{
    BLOCK_STATUS, Client, DISCONNECT, FLUSH, FUA, READ, TRIM, WRITE, WRITE_ZEROES,
};
use lunfs_harness::{Fixture, Host, run_ok, stderr_of, wait_until};
use lunfs_needs::test_needs;

const MIB: u64 = 1 << 20;
const EPERM: u64 = 1;
const EINVAL: u64 = 22;
const ENOSPC: u64 = 28;
const ENOTSUP: u64 = 95;

/// Creates and exports a sparse file.
fn export(fixture: &Fixture, host: &Host, size: u64, more: &[&str]) -> PathBuf {
    let file = File::create(host.point.join("vm.raw")).expect("a disk");
    file.set_len(size).and_then(|()| file.sync_all()).expect("its size");
    let arguments = [&["export", "nbd", "a/vm.raw", "--socket", "vm.sock"], more].concat();
    let output = fixture.lunfs(&arguments);
    assert!(output.status.success(), "{}", stderr_of(&output));
    fixture.0.join("vm.sock")
}

#[test_needs(fuse)]
fn client_writes_reach_the_file() {
    let fixture = Fixture::new("nbd-file");
    let a = fixture.mount("a");
    let socket = export(&fixture, &a, 8 * MIB, &[]);
    let info = fs::metadata(&socket).expect("exists");
    assert_eq!((info.mode() & 0o7777, info.uid(), info.gid()), (0o600, 0, 0));
    let mut client = Client::connect(&socket);
    assert_eq!(client.size, 8 * MIB);
    assert!(listed(&fixture).contains("\"clients\":1"), "{}", listed(&fixture));

    // Crosses block, extent and request chunk boundaries.
    let data = bytes(3 << 20);
    client.write(FUA, MIB - 5, &data).expect("a write");
    assert!(client.read(MIB - 5, 3 << 20).expect("a read") == data);
    let file = File::open(a.point.join("vm.raw")).expect("the file");
    let mut seen = vec![0; data.len()];
    file.read_exact_at(&mut seen, MIB - 5).expect("through FUSE");
    assert!(seen == data, "the mount shows it at once");
    let one = client.execute(READ, 1 << 2, 0, 4 << 20, b"").expect("a read in one piece");
    assert_eq!((one.len(), one[0].kind), (1, 1));
    assert!(one[0].data[8..8 + (1 << 20) - 5].iter().all(|byte| *byte == 0));

    // A second connection sees it, and its flush covers it.
    let mut other = Client::connect(&socket);
    client.write(0, 0, b"first").expect("a write");
    assert_eq!(other.read(0, 5).as_deref(), Ok(&b"first"[..]));
    other.execute(FLUSH, 0, 0, 0, b"").expect("a flush");

    // Another host sees it, too: there is one volume.
    let b = fixture.mount("b");
    assert!(fs::read(b.point.join("vm.raw")).expect("exists").starts_with(b"first"));
    drop((client, other, file));
    wait_until("the clients' end", || listed(&fixture).contains("\"clients\":0"));
    assert!(fixture.lunfs(&["unmount", "a"]).status.success(), "an export without clients");
    assert!(!socket.exists());
}

/// Writes and reads often enough that the last of each uses the map cache.
fn overwrite(client: &mut Client, byte: u8) {
    for byte in [0xee, 0xdd, byte] {
        client.write(0, MIB, &[byte; 8192]).expect("a write");
        assert!(client.read(MIB, 8192) == Ok(vec![byte; 8192]));
    }
}

#[test_needs(fuse)]
fn the_cached_map_follows_snapshots_trims_and_writes_through_the_mount() {
    let fixture = Fixture::new("nbd-cache");
    let a = fixture.mount("a");
    run_ok(&fixture, &["disk", "create", "a/vm", "--size", "8M"]);
    run_ok(&fixture, &["export", "nbd", "a/vm", "--socket", "vm.sock"]);
    let mut client = Client::connect(&fixture.0.join("vm.sock"));
    for byte in 1..=2 {
        client.write(FUA, MIB, &[0xff; 8192]).expect("a first write");
        overwrite(&mut client, byte);
        run_ok(&fixture, &["snapshot", "create", &format!("a/vm@s{byte}")]);
    }
    overwrite(&mut client, 3);
    client.execute(TRIM, 0, MIB, 1 << 20, b"").expect("a trim");
    assert!(client.read(MIB, 8192) == Ok(vec![0; 8192]));
    let file = lunfs_harness::open(&fixture, "a/vm");
    file.write_all_at(&[4; 8192], MIB).expect("a write through the mount");
    assert!(client.read(MIB, 8192) == Ok(vec![4; 8192]));
    for byte in 1..=2 {
        let (snapshot, socket) = (format!("a/vm@s{byte}"), format!("s{byte}.sock"));
        run_ok(&fixture, &["export", "nbd", &snapshot, "--socket", &socket]);
        assert!(Client::connect(&fixture.0.join(socket)).read(MIB, 8192) == Ok(vec![byte; 8192]));
    }
    drop((client, file, a));
}

#[test_needs(fuse)]
fn cached_and_logged_writes_survive_the_daemon_in_their_order() {
    let fixture = Fixture::new("nbd-restart");
    let mut a = fixture.mount("a");
    let socket = export(&fixture, &a, 8 * MIB, &[]);
    let mut client = Client::connect(&socket);
    client.write(FUA, MIB, &[1; 8192]).expect("a first write");
    overwrite(&mut client, 2);
    // A partial block is logged. Its replay must not undo the overwrites that follow.
    client.write(0, MIB + 5, b"logged").expect("a write");
    overwrite(&mut client, 3);
    let first_writes =
        [4, 5, 6].map(|n| client.request(WRITE, 0, n * MIB, 1 << 20, &bytes(1 << 20)));
    first_writes.iter().for_each(|_| drop(client.reply()));
    lunfs_harness::guest::kill_daemon(&fixture, &mut a);
    drop(a);
    let _a = fixture.mount("a");
    run_ok(&fixture, &["export", "nbd", "a/vm.raw", "--socket", "vm.sock"]);
    let mut client = Client::connect(&socket);
    assert!(client.read(MIB, 8192) == Ok(vec![3; 8192]));
    assert!(client.read(4 * MIB, 3 << 20) == Ok(bytes(1 << 20).repeat(3)));
}

#[test_needs(fuse)]
fn a_stream_of_first_writes_survives_the_daemon_and_keeps_the_data_ahead_of_it() {
    let fixture = Fixture::new("nbd-stream");
    let mut a = fixture.mount_with("a", &[("LUNFS_MOUNT_OPTIONS", "offload")]);
    let socket = export(&fixture, &a, 64 * MIB, &[]);
    let mut client = Client::connect(&socket);
    client.write(0, 45 * MIB + 5, b"ahead").expect("a write");
    (0..44).for_each(|n| client.write(0, n * MIB, &bytes(1 << 20)).expect("a write"));
    lunfs_harness::guest::kill_daemon(&fixture, &mut a);
    drop(a);
    let _a = fixture.mount("a");
    run_ok(&fixture, &["export", "nbd", "a/vm.raw", "--socket", "vm.sock"]);
    let mut client = Client::connect(&socket);
    assert!((0..44).all(|n| client.read(n * MIB, 1 << 20) == Ok(bytes(1 << 20))));
    let mut rest = vec![0; 16 << 20];
    rest[(1 << 20) + 5..][..5].copy_from_slice(b"ahead");
    assert!(client.read(44 * MIB, 16 << 20) == Ok(rest));
    assert_eq!(client.status(44 * MIB, 1 << 20), Ok(vec![(1 << 20, 3)]), "it is a hole");
    assert_eq!(client.status(56 * MIB, 8 << 20), Ok(vec![(8 << 20, 3)]));
}

#[test_needs(fuse)]
fn trim_and_write_zeroes_change_the_allocation() {
    let fixture = Fixture::new("nbd-holes");
    let a = fixture.mount("a");
    let mut client = Client::connect(&export(&fixture, &a, 16 * MIB, &[]));
    let all = 16 << 20;
    client.write(0, MIB, &bytes(2 << 20)).expect("a write");
    let runs = vec![(1 << 20, 3), (2 << 20, 0), (13 << 20, 3)];
    assert_eq!(client.status(0, all), Ok(runs.clone()));
    let first = client.execute(BLOCK_STATUS, 1 << 3, 0, all, b"").expect("the first run");
    assert_eq!(first[0].data.len(), 12);

    let blocks = || fs::metadata(a.point.join("vm.raw")).expect("exists").blocks();
    let before = blocks();
    client.execute(TRIM, FUA, MIB, 1 << 20, b"").expect("a trim");
    assert_eq!(client.status(0, all), Ok(vec![(2 << 20, 3), (1 << 20, 0), (13 << 20, 3)]));
    assert!(client.read(MIB, 1 << 20).expect("a read").iter().all(|byte| *byte == 0));
    assert!(blocks() < before, "its space was given back");

    const NO_HOLE: u16 = 1 << 1;
    const FAST_ZERO: u16 = 1 << 4;
    client.execute(WRITE_ZEROES, FAST_ZERO, 2 * MIB, 1 << 20, b"").expect("as fast as a trim");
    assert_eq!(client.status(0, all), Ok(vec![(16 << 20, 3)]));
    let emptied = blocks();
    client.execute(WRITE_ZEROES, NO_HOLE, 2 * MIB, 1 << 20, b"").expect("allocated zeroes");
    assert_eq!(blocks(), emptied + (MIB / 512));
    assert_eq!(client.execute(WRITE_ZEROES, FAST_ZERO, 5, 9, b"").err(), Some(ENOTSUP));
    assert_eq!(client.execute(WRITE_ZEROES, 0, 5, 9, b"").err(), None);
}

#[test_needs(fuse)]
fn invalid_requests_affect_only_their_connection() {
    let fixture = Fixture::new("nbd-garbage");
    let a = fixture.mount("a");
    let socket = export(&fixture, &a, MIB, &[]);
    let mut client = Client::connect(&socket);
    for kind in [READ, WRITE_ZEROES, TRIM, BLOCK_STATUS] {
        assert_eq!(client.execute(kind, 0, MIB - 1, 2, b"").err(), Some(EINVAL), "{kind}");
        assert_eq!(client.execute(kind, 1 << 9, 0, 2, b"").err(), Some(EINVAL), "{kind}");
    }
    assert_eq!(client.write(0, MIB, b"behind"), Err(EINVAL));
    assert_eq!(client.execute(99, 0, 0, 1, b"").err(), Some(EINVAL));

    for garbage in [&b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"[..], &[0xff; 4096], &[0; 4096]] {
        let mut other = Client::connect(&socket);
        other.send(garbage);
        other.assert_disconnected();
    }
    let mut other = Client::connect(&socket);
    other.request(WRITE, 0, 0, u32::MAX, b"");
    other.assert_disconnected();
    // Killed in the middle of a payload.
    let mut other = Client::connect(&socket);
    other.request(WRITE, 0, 0, 1 << 20, b"half");
    drop(other);
    let mut other = Client::connect(&socket);
    other.request(DISCONNECT, 0, 0, 0, b"");
    other.assert_disconnected();
    assert_eq!(client.read(0, 4).as_deref(), Ok(&[0; 4][..]), "the others are unaffected");
}

#[test_needs(fuse)]
fn stalled_client_does_not_block_others() {
    let fixture = Fixture::new("nbd-deaf");
    let a = fixture.mount("a");
    let socket = export(&fixture, &a, 64 * MIB, &[]);
    let mut client = Client::connect(&socket);
    client.write(0, 0, &bytes(1 << 20)).expect("a write");
    let mut stalled = Client::connect(&socket);
    // More than the window: 200 unread replies of 1 MiB each.
    let mut cookies: Vec<u64> =
        (0..200).map(|_| stalled.request(READ, 0, 0, 1 << 20, b"")).collect();
    assert!(client.read(0, 1 << 20).expect("a read") == bytes(1 << 20));
    for _ in 0..200 {
        let (cookie, _) = stalled.reply();
        cookies.retain(|known| *known != cookie);
    }
    assert!(cookies.is_empty(), "each was completed once");
}

#[test_needs(fuse)]
fn writes_fail_on_a_read_only_export_and_a_full_volume() {
    let fixture = Fixture::new("nbd-refused");
    let a = fixture.mount("a");
    let socket = export(&fixture, &a, 1 << 30, &["--read-only"]);
    let mut client = Client::connect(&socket);
    assert_eq!(client.write(0, 0, b"no"), Err(EPERM));
    assert_eq!(client.execute(TRIM, 0, 0, 4096, b"").err(), Some(EPERM));
    let other = fixture.0.join("rw.sock");
    let path = other.to_str().expect("UTF-8");
    assert!(fixture.lunfs(&["export", "nbd", "a/vm.raw", "--socket", path]).status.success());
    let mut client = Client::connect(&other);
    let some = bytes(8 << 20);
    let full = (0..128).find_map(|at| client.write(0, at * 8 * MIB, &some).err());
    assert_eq!(full, Some(ENOSPC));
    client.execute(TRIM, 0, 0, 1 << 30, b"").expect("space comes back");
    client.write(FUA, 0, &some).expect("and can be used");
}

#[test_needs(fuse)]
fn only_a_stale_socket_is_replaced() {
    let fixture = Fixture::new("nbd-socket");
    let mut a = fixture.mount("a");
    let socket = export(&fixture, &a, MIB, &[]);
    let again = ["export", "nbd", "a/vm.raw", "--socket", "vm.sock"];
    let message = fixture.refused(&again);
    assert!(message.contains("is exported there already; nothing was done"), "{message}");
    fs::write(fixture.0.join("letter"), "precious").expect("a file");
    let message = fixture.refused(&["export", "nbd", "a/vm.raw", "--socket", "letter"]);
    assert!(
        message.contains("is there already") && message.contains("nothing was done"),
        "{message}"
    );
    assert_eq!(fs::read_to_string(fixture.0.join("letter")).expect("exists"), "precious");
    let _other = UnixListener::bind(fixture.0.join("other.sock")).expect("another program");
    fixture.refused(&["export", "nbd", "a/vm.raw", "--socket", "other.sock"]);
    let message = fixture.refused(&["export", "nbd", "a/vm.raw", "--socket", "a/vm.sock"]);
    assert!(message.contains("lies on a lunfs mount"), "{message}");
    fs::create_dir(a.point.join("dir")).expect("a directory");
    let message = fixture.refused(&["export", "nbd", "a/dir", "--socket", "dir.sock"]);
    assert!(message.contains("not a regular file"), "{message}");
    let message = fixture.refused(&["export", "nbd", "letter", "--socket", "letter.sock"]);
    assert!(message.contains("not on a mounted lunfs volume"), "{message}");

    // A dead host leaves a stale socket, which the next export replaces.
    a.kill();
    assert!(fixture.lunfs(&["unmount", "a"]).status.success());
    assert!(socket.exists());
    let _a = fixture.mount("a");
    assert!(fixture.lunfs(&again).status.success());
    Client::connect(&socket).read(0, 1).expect("it works");
}

/// Regression: probing the socket, as a refused export does, acquired the disk and excluded all
/// other hosts until `unexport`.
#[test_needs(fuse)]
fn probing_an_export_does_not_acquire_its_disk() {
    let fixture = Fixture::new("nbd-look");
    let (_a, _b) = (fixture.mount("a"), fixture.mount("b"));
    run_ok(&fixture, &["disk", "create", "a/vm.raw", "--size", "1M"]);
    run_ok(&fixture, &["export", "nbd", "a/vm.raw", "--socket", "vm.sock"]);
    let socket = fixture.0.join("vm.sock");
    for _ in 0..3 {
        drop(UnixStream::connect(&socket).expect("connect"));
    }
    wait_until("their end", || listed(&fixture).contains("\"clients\":0"));
    let write = || lunfs_harness::open(&fixture, "b/vm.raw").write_all_at(b"b", 0);
    write().expect("the other host may use it");
    let client = Client::connect(&socket);
    write().expect_err("a client uses it");
    drop(client);
    wait_until("the end of its use", || write().is_ok());
}

#[test_needs(fuse)]
fn unexport_accepts_a_socket_or_a_file() {
    let fixture = Fixture::new("nbd-unexport");
    let a = fixture.mount("a");
    let socket = export(&fixture, &a, MIB, &[]);
    assert!(fixture.lunfs(&["unexport", "vm.sock"]).status.success());
    assert!(!socket.exists() && listed(&fixture).contains("\"exports\":[]"));
    let message = fixture.refused(&["unexport", "vm.sock"]);
    assert!(message.contains("neither an export nor"), "{message}");

    let socket = export(&fixture, &a, MIB, &[]);
    let mut client = Client::connect(&socket);
    let message = fixture.refused(&["unexport", "a/vm.raw"]);
    assert!(message.contains("a client of the export of vm.raw over NBD at "), "{message}");
    client.read(0, 1).expect("nothing was done");
    // A file that has lost this name stays usable and can still be unexported by it.
    fs::hard_link(a.point.join("vm.raw"), a.point.join("other")).expect("another name");
    fs::remove_file(a.point.join("vm.raw")).expect("it is removed");
    client.write(FUA, 0, b"still here").expect("it is open");
    assert!(fixture.lunfs(&["unexport", "--force", "a/vm.raw"]).status.success());
    client.assert_disconnected();
    assert!(!socket.exists());
}

/// Regression: a trailing `@` was stripped, and the export of another file was stopped.
#[test_needs(fuse)]
fn unexport_takes_names_as_exports_shows_them() {
    let fixture = Fixture::new("nbd-names");
    let a = fixture.mount("a");
    for (name, named, socket) in [("vm", "a/vm", "1.sock"), ("vm@", "a/vm@@", "2.sock")] {
        fs::write(a.point.join(name), "a disk").expect("a file");
        run_ok(&fixture, &["export", "nbd", named, "--socket", socket]);
    }
    run_ok(&fixture, &["unexport", "a/vm@"]);
    assert!(fixture.0.join("1.sock").exists() && !fixture.0.join("2.sock").exists());
}

#[test_needs(fuse)]
fn new_client_sees_the_grown_size() {
    let fixture = Fixture::new("nbd-grown");
    let a = fixture.mount("a");
    let socket = export(&fixture, &a, MIB, &[]);
    let mut before = Client::connect(&socket);
    before.write(0, 0, &bytes(4096)).expect("a write");
    let file = File::options().write(true).open(a.point.join("vm.raw")).expect("the file");
    file.set_len(2 * MIB).expect("it grows");
    assert_eq!(Client::connect(&socket).size, 2 * MIB);
    assert_eq!(before.read(MIB, 1).as_deref(), Ok(&[0][..]), "old clients can use it");
    assert_eq!(before.read(2 * MIB, 1).err(), Some(EINVAL));
    // Reads beyond the end of a truncated file fail instead of returning zeroes.
    file.set_len(4096).expect("it shrinks");
    assert_eq!(before.read(MIB / 2, 1).err(), Some(5));
    assert_eq!(before.status(MIB / 2, 1).err(), Some(5));
    assert_eq!(before.status(0, 1 << 20), Ok(vec![(4096, 0)]));
}

/// A disconnected client retries, and its first attempt must not land after the second.
#[test_needs(fuse)]
fn file_with_requests_in_flight_is_not_exported_again() {
    let fixture = Fixture::new("nbd-past");
    // The two commands below take 15 s, in which the stopped host must not be taken over.
    run_ok(&fixture, &["tune", "--timing", "60", "volume.img"]);
    let a = fixture.mount("a");
    let b = fixture.mount("b");
    let socket = export(&fixture, &a, MIB, &[]);
    let mut client = Client::connect(&socket);
    fs::write(b.point.join("vm.raw"), bytes(8192)).expect("b has its lock");
    b.signal(rustix::process::Signal::STOP);
    client.request(WRITE, 0, 0, 4096, &[1; 4096]);
    let message = fixture.refused(&["unexport", "--force", "vm.sock"]);
    assert!(message.contains("requests of its clients wait for the storage"), "{message}");
    let again = ["export", "nbd", "a/vm.raw", "--socket", "vm.sock"];
    let early = fixture.lunfs(&again);
    // The command already times out when it looks the file up, which needs the same lock.
    assert!(!early.status.success() && !socket.exists(), "{}", stderr_of(&early));
    b.signal(rustix::process::Signal::CONT);
    wait_until("old requests complete", || fixture.lunfs(&again).status.success());
    let seen = Client::connect(&socket).read(0, 4096);
    assert!(seen == Ok(vec![1; 4096]), "the old write completed");
}

#[test_needs(fuse)]
fn unmount_waits_for_clients_unless_it_is_forced() {
    let fixture = Fixture::new("nbd-unmount");
    let mut a = fixture.mount("a");
    let socket = export(&fixture, &a, MIB, &[]);
    let mut client = Client::connect(&socket);
    let message = fixture.refused(&["unmount", "a"]);
    assert!(
        message.contains("the mount is busy with a client of the export of vm.raw"),
        "{message}"
    );
    client.write(0, 0, b"kept").expect("continues");
    let forced = fixture.lunfs(&["unmount", "--force", "--deadline", "300ms", "a"]);
    assert!(forced.status.success(), "{}", stderr_of(&forced));
    assert!(
        stderr_of(&forced).contains("taken from a client of the export"),
        "{}",
        stderr_of(&forced)
    );
    client.assert_disconnected();
    assert!(!socket.exists());
    a.wait_for_exit();
    let a = fixture.mount("a");
    assert!(fs::read(a.point.join("vm.raw")).expect("the file persists").starts_with(b"kept"));
}

/// Another host may already own the files, so no further request may be acknowledged.
#[test_needs(fuse)]
fn self_fence_disconnects_clients() {
    let fixture = Fixture::new("nbd-stop");
    let mut a = fixture.mount("a");
    let socket = export(&fixture, &a, MIB, &[]);
    let mut client = Client::connect(&socket);
    client.write(FUA, 0, b"kept").expect("a write");
    fixture.corrupt_heartbeat(lunfs_harness::slot_of(&fixture, "a"));
    client.assert_disconnected();
    a.wait_for_exit();
    assert!(!socket.exists());
}

/// umount(8) does not know about clients. A lingering daemon is better than a VM losing its disk.
#[test_needs(fuse)]
fn daemon_serves_clients_after_umount() {
    let fixture = Fixture::new("nbd-umount");
    let mut a = fixture.mount("a");
    let socket = export(&fixture, &a, MIB, &[]);
    let mut client = Client::connect(&socket);
    rustix::mount::unmount(&a.point, rustix::mount::UnmountFlags::empty()).expect("unmounted");
    wait_until("the end of the socket", || !socket.exists());
    client.write(FUA, 0, b"kept").expect("continues");
    drop(client);
    a.wait_for_exit();
    assert_starts_with(&fixture, b"kept");
}

fn assert_starts_with(fixture: &Fixture, start: &[u8]) {
    let b = fixture.mount("b");
    assert!(fs::read(b.point.join("vm.raw")).expect("the file persists").starts_with(start));
    assert!(Path::new(&b.point).exists());
}
