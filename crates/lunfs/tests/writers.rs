//! Who may write an exported file, who may read it, and what may become of its name.

use std::fs::{self, File};
use std::io::{ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use lunfs_harness::guest::{Guest, READ, WRITE, create_disk, disk, kill_daemon, memory};
use lunfs_harness::nbd::{Client, FUA};
use lunfs_harness::{Fixture, Host, LIMIT, problems, run_ok, stderr_of, wait_until};
use lunfs_needs::test_needs;
use rustix::fs::{CWD, RenameFlags, renameat_with};

const MIB: u64 = 1 << 20;
const NONE: [&str; 0] = [];

fn export(fixture: &Fixture, protocol: &str, path: &str, socket: &str) -> PathBuf {
    run_ok(fixture, &["export", protocol, path, "--socket", socket]);
    fixture.0.join(socket)
}

/// Asserts that an NBD client is disconnected instead of getting the list of exports.
fn assert_refused(socket: &Path) {
    let mut stream = UnixStream::connect(socket).expect("connect");
    stream.set_read_timeout(Some(LIMIT / 4)).expect("a limit");
    stream.read_exact(&mut [0; 18]).expect("the greeting");
    stream.write_all(b"\0\0\0\x03IHAVEOPT\0\0\0\x03\0\0\0\0").expect("an option");
    match stream.read(&mut [0]) {
        Ok(len) => assert_eq!(len, 0, "it is served"),
        Err(e) => assert_eq!(e.kind(), ErrorKind::ConnectionReset),
    }
}

/// Regression: a disk was restored by a rename, and the next VM wrote to the deleted one.
#[test_needs(fuse)]
fn an_exported_file_keeps_its_name_on_every_host() {
    let fixture = Fixture::new("name");
    let (mut a, b) = (fixture.mount("a"), fixture.mount("b"));
    create_disk(&fixture, "a/disk");
    drop((disk(&a, "plain", MIB), disk(&a, "new", MIB)));
    export(&fixture, "nbd", "a/plain", "plain.sock");
    export(&fixture, "vhost-user-blk", "a/disk", "disk.sock");
    for (host, name) in [(&a, "disk"), (&a, "plain"), (&b, "disk"), (&b, "plain")] {
        let [file, new, free] = [name, "new", "free"].map(|name| host.point.join(name));
        for changed in [
            fs::remove_file(&file),
            fs::rename(&new, &file),
            fs::rename(&file, &free),
            renameat_with(CWD, &new, CWD, &file, RenameFlags::EXCHANGE).map_err(Into::into),
        ] {
            assert_eq!(changed.map_err(|e| e.kind()), Err(ErrorKind::ResourceBusy), "{file:?}");
        }
        fs::hard_link(&file, &free).and_then(|()| fs::remove_file(&free)).expect("another name");
    }
    assert_eq!(problems(&fixture, "a"), NONE);
    run_ok(&fixture, &["unexport", "plain.sock"]);
    fs::rename(b.point.join("new"), b.point.join("plain")).expect("it is not exported");
    a.kill();
    wait_until("its daemon has exited too", || a.running().is_empty());
    fs::remove_file(b.point.join("disk")).expect("the export has ended with its host");
}

#[test_needs(fuse)]
fn a_new_client_is_refused_if_the_name_leads_to_another_file() {
    let fixture = Fixture::new("directory");
    let (a, b) = (fixture.mount("a"), fixture.mount("b"));
    let rename = |from: &str, to: &str| fs::rename(b.point.join(from), b.point.join(to));
    for dir in ["vms", "restored"] {
        fs::create_dir(a.point.join(dir)).expect("a directory");
        create_disk(&fixture, &format!("a/{dir}/vm"));
    }
    let socket = export(&fixture, "nbd", "a/vms/vm", "vm.sock");
    rename("vms", "old").expect("a rename");
    assert_eq!(problems(&fixture, "a"), ["export_moved"]);
    let mut client = Client::connect(&socket);
    rename("restored", "vms").expect("a rename");
    assert_eq!(problems(&fixture, "a"), ["export_replaced"]);
    client.write(FUA, 0, b"old").expect("a running VM keeps its disk");
    drop((Client::connect(&socket), client));
    wait_until("their end", || lunfs_harness::guest::listed(&fixture).contains("\"clients\":0"));
    assert_refused(&socket);
    rename("vms", "restored").and_then(|()| rename("old", "vms")).expect("two renames");
    assert_eq!(Client::connect(&socket).read(0, 3).as_deref(), Ok(&b"old"[..]));
    assert_eq!(problems(&fixture, "a"), NONE);
}

#[test_needs(fuse)]
fn the_export_of_a_lost_snapshot_refuses_clients_and_shows_in_status() {
    let fixture = Fixture::new("snapshot");
    let (_a, _b) = (fixture.mount("a"), fixture.mount("b"));
    for (name, command) in [("d", ["snapshot", "delete", "b/d@s"]), ("e", ["disk", "rm", "b/e"])] {
        create_disk(&fixture, &format!("a/{name}"));
        let snapshot = format!("a/{name}@s");
        run_ok(&fixture, &["snapshot", "create", &snapshot]);
        let socket = export(&fixture, "nbd", &snapshot, "s.sock");
        assert_eq!(problems(&fixture, "a"), NONE);
        run_ok(&fixture, &command);
        assert_eq!(problems(&fixture, "a"), ["export_deleted"]);
        assert_refused(&socket);
        run_ok(&fixture, &["unexport", "s.sock"]);
    }
}

/// Regression: the reads of a backup failed after its open had succeeded, and rsync stored zeroes.
/// A reader that came first kept the VM from starting.
#[test_needs(fuse)]
fn a_reader_on_another_host_and_a_vm_do_not_exclude_each_other() {
    let fixture = Fixture::new("reader");
    let (_a, b) = (fixture.mount("a"), fixture.mount("b"));
    create_disk(&fixture, "a/vm");
    let socket = export(&fixture, "nbd", "a/vm", "vm.sock");
    let standby = export(&fixture, "nbd", "b/vm", "standby.sock");
    run_ok(&fixture, &["export", "nbd", "b/vm", "--read-only", "--socket", "backup.sock"]);
    let file = File::open(b.point.join("vm")).expect("open");
    let mut backup = Client::connect(&fixture.0.join("backup.sock"));
    let mut read = || {
        let mut seen = vec![0; 4096];
        file.read_exact_at(&mut seen, 0).expect("a read");
        assert!(backup.read(0, 4096).as_ref() == Ok(&seen));
        seen
    };
    assert!(read() == [0; 4096]);
    let mut vm = Client::connect(&socket);
    for byte in 1..=4 {
        vm.write(0, 0, &[byte; 4096]).expect("a write");
        assert!(read() == [byte; 4096]);
    }
    assert_refused(&standby);
    drop(vm);
    Client::connect(&standby).write(FUA, 0, b"moved").expect("the first host has no client");
}

#[test_needs(fuse)]
fn a_disk_that_another_host_deletes_stays_whole_for_its_reader() {
    let fixture = Fixture::new("reader-deleted");
    let (a, b) = (fixture.mount("a"), fixture.mount("b"));
    create_disk(&fixture, "a/vm");
    lunfs_harness::open(&fixture, "a/vm").write_all_at(&[7; 1 << 20], 4 * MIB).expect("a write");
    let mut file = File::open(b.point.join("vm")).expect("open");
    file.read_exact(&mut [0; 4096]).expect("a read");
    fs::remove_file(a.point.join("vm")).expect("nothing writes to it");
    disk(&a, "next", 0).write_all_at(&[9; 1 << 20], 0).expect("a write");
    let mut seen = vec![0; 1 << 20];
    file.read_exact_at(&mut seen, 4 * MIB).expect("a read");
    assert!(seen == [7; 1 << 20]);
}

/// Regression: the export was not restored. The new program is a script that starts the reader.
#[test_needs(fuse)]
fn a_guest_resumes_after_a_reader_has_locked_its_disk_during_a_restart() {
    let fixture = Fixture::new("restart");
    let _b = fixture.mount("b");
    let (program, point) = (fixture.own_program(), fixture.0.join("a"));
    let lunfs = env!("CARGO_BIN_EXE_lunfs");
    fs::create_dir(&point).expect("a mount point");
    let mut mount = Command::new(&program);
    mount.args(["mount", "--foreground", "--host=a", "--log=a.log", "volume.img", "a"]);
    mount.current_dir(&fixture.0).process_group(0).stdin(Stdio::null());
    let leader = mount.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("it starts");
    let _a = Host::of(point, leader);
    wait_until("it is mounted", || fixture.lunfs(&["export", "list", "a"]).status.success());
    create_disk(&fixture, "a/vm");
    let socket = export(&fixture, "vhost-user-blk", "a/vm", "vm.sock");
    let mut guest = Guest::connect(&socket);
    guest.execute(WRITE, 0, &[1; 4096], 0).expect("a write");

    let reader = "head -c 1 b/vm; touch locked; while [ -e locked ]; do sleep .1; done";
    let script = format!(
        "#!/bin/sh\n[ $1 = daemon ] && exit\nflock -s b/vm sh -c '{reader}' >/dev/null &\n\
         until [ -e locked ]; do sleep .1; done\nexec {lunfs} \"$@\"\n"
    );
    fs::remove_file(&program).and_then(|()| fs::write(&program, script)).expect("a script");
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).expect("it may run");
    run_ok(&fixture, &["restart", "a", "--assume-reconnect"]);
    guest.assert_disconnected();
    guest.assert_refused(&socket);
    assert_eq!(problems(&fixture, "a"), ["export_locked"]);
    fs::remove_file(fixture.0.join("locked")).expect("the reader ends");
    wait_until("its end", || problems(&fixture, "a").is_empty());
    guest.reconnect(&socket);
    assert!(guest.execute(READ, 0, b"", 4096) == Ok(vec![1; 4096]));
}

#[test_needs(fuse)]
fn a_second_export_warns_and_writes_beside_the_first_only_on_a_plain_file() {
    let fixture = Fixture::new("second");
    let (a, _b) = (fixture.mount("a"), fixture.mount("b"));
    create_disk(&fixture, "a/disk");
    drop(disk(&a, "plain", MIB));
    let warns = |path: &str, socket: &str, more: &[&str]| {
        let output = fixture.lunfs(&[&["export", "nbd", path, "--socket", socket], more].concat());
        assert!(output.status.success(), "{}", stderr_of(&output));
        stderr_of(&output).contains("warning")
    };
    assert!(!warns("a/plain", "p1", &[]) && warns("b/plain", "p2", &[]));
    assert!(!warns("a/disk", "d1", &[]) && warns("a/disk", "d2", &[]));
    assert!(!warns("a/disk", "d3", &["--shared"]) && !warns("a/disk", "d4", &["--read-only"]));
    let mut clients = ["p1", "p2", "d1", "d1", "d3"].map(|it| Client::connect(&fixture.0.join(it)));
    clients.iter_mut().for_each(|client| client.write(FUA, 0, b"data").expect("a write"));
    assert_refused(&fixture.0.join("d2"));
    drop(clients);
    Client::connect(&fixture.0.join("d2")).write(FUA, 0, b"next").expect("a write");
}

/// A guest on host a that has written ones to a plain file, and a destination for it on host b.
fn source_and_destination(fixture: &Fixture, a: &Host) -> (Guest, Guest) {
    drop(disk(a, "vm", 1 << 30));
    let mut source = Guest::connect(&export(fixture, "vhost-user-blk", "a/vm", "a.sock"));
    let destination =
        Guest::incoming(&export(fixture, "vhost-user-blk", "b/vm", "b.sock"), memory());
    source.execute(WRITE, 0, &[1; 4096], 0).expect("a write");
    (source, destination)
}

/// Submits a write, and asserts that it does not complete while `status` reports `code`.
fn assert_held(fixture: &Fixture, mount: &str, guest: &mut Guest, code: &str) {
    guest.begin(0, WRITE, 0, &[0xee; 4096], 0);
    wait_until(code, || problems(fixture, mount).iter().any(|found| found == code));
    assert_eq!(guest.done_within(Duration::from_millis(100)), None);
}

#[test_needs(fuse)]
fn a_second_guest_waits_until_the_first_has_gone_even_if_that_is_paused() {
    let fixture = Fixture::new("standby");
    let (a, _b) = (fixture.mount("a"), fixture.mount("b"));
    let (mut first, mut second) = source_and_destination(&fixture, &a);
    let base = first.stop();
    second.start(0);
    assert_held(&fixture, "b", &mut second, "guest_waits");
    first.start(base);
    assert!(first.execute(READ, 0, b"", 4096) == Ok(vec![1; 4096]));
    drop(first);
    assert_eq!(second.done_within(LIMIT).map(|done| done.1), Some(0));
    assert_eq!(problems(&fixture, "b"), NONE);
}

/// Regression: QEMU sends no flush, so the last writes died with the source's daemon.
#[test_needs(fuse)]
fn a_migration_makes_acknowledged_writes_durable() {
    let fixture = Fixture::new("migrated");
    let (mut a, _b) = (fixture.mount("a"), fixture.mount("b"));
    let (mut source, mut destination) = source_and_destination(&fixture, &a);
    let _log = source.send_dirty_log();
    source.start_logging();
    let base = source.stop();
    kill_daemon(&fixture, &mut a);
    destination.resume_from(&source, base);
    assert!(destination.execute(READ, 0, b"", 4096) == Ok(vec![1; 4096]));
}

/// Regression: QEMU completed the migration, and the guest ran on without its last writes.
#[test_needs(fuse)]
fn a_guest_whose_source_did_not_hand_over_is_refused() {
    let fixture = Fixture::new("source-died");
    let (mut a, _b) = (fixture.mount("a"), fixture.mount("b"));
    let (mut source, mut destination) = source_and_destination(&fixture, &a);
    kill_daemon(&fixture, &mut a);
    destination.resume_from(&source, 1);
    assert_held(&fixture, "b", &mut destination, "guest_refused");
    destination.stream.shutdown(std::net::Shutdown::Both).expect("it leaves");
    destination.reconnect(&fixture.0.join("b.sock"));
    assert_held(&fixture, "b", &mut destination, "guest_refused");
    assert_eq!(destination.stop(), 1, "its messages are answered");
    drop((destination, a));
    let _a = fixture.mount("a");
    source.reconnect(&export(&fixture, "vhost-user-blk", "a/vm", "a.sock"));
    assert!(source.execute(READ, 0, b"", 4096) == Ok(vec![1; 4096]), "the source may continue");
}

/// Regression: after `cont` on the source, both copies of the guest wrote.
#[test_needs(fuse)]
fn the_source_continues_only_if_the_destination_never_ran() {
    let fixture = Fixture::new("cont");
    let (a, b) = (fixture.mount("a"), fixture.mount("b"));
    let (mut source, mut destination) = source_and_destination(&fixture, &a);
    let migrate = |source: &mut Guest| {
        let _log = source.send_dirty_log();
        source.start_logging();
        source.stop()
    };
    let base = migrate(&mut source);
    source.start(base);
    source.execute(WRITE, 0, &[2; 4096], 0).expect("the migration was cancelled");
    let base = migrate(&mut source);
    destination.resume_from(&source, base);
    destination.execute(WRITE, 0, &[3; 4096], 0).expect("a write");
    destination.stop();
    drop(destination);
    run_ok(&fixture, &["unexport", "--force", "b.sock"]);
    source.start(base);
    assert_held(&fixture, "a", &mut source, "guest_refused");
    let mut seen = [0; 4096];
    File::open(b.point.join("vm")).and_then(|mut it| it.read_exact(&mut seen)).expect("a read");
    assert!(seen == [3; 4096]);
}

#[test_needs(fuse)]
fn a_guest_that_finds_another_on_its_file_after_a_disconnect_is_refused() {
    let fixture = Fixture::new("rival");
    let (a, _b) = (fixture.mount("a"), fixture.mount("b"));
    let (mut first, mut second) = source_and_destination(&fixture, &a);
    first.stream.shutdown(std::net::Shutdown::Both).expect("it leaves");
    second.start(0);
    second.execute(WRITE, 0, &[2; 4096], 0).expect("a write");
    first.reconnect(&fixture.0.join("a.sock"));
    assert_held(&fixture, "a", &mut first, "guest_refused");
}

/// Regression: the destination repeated a finished request, and never ran the one that had waited.
#[test_needs(fuse)]
fn a_paused_guest_migrates_unless_its_requests_wait_for_space() {
    for (is_full, name) in [(false, "paused"), (true, "paused-full")] {
        let fixture = Fixture::new(name);
        let (a, _b) = (fixture.mount("a"), fixture.mount("b"));
        let (mut source, mut destination) = source_and_destination(&fixture, &a);
        if is_full {
            let (full, mut at) = (disk(&a, "full", 0), 0);
            for len in [1 << 20, 256 << 10] {
                while full.write_all_at(&vec![1; len], at).is_ok() {
                    at += len as u64;
                }
            }
            source.begin(1, WRITE, 2048, &[2; 4096], 0);
            source.execute(READ, 0, b"", 4096).expect("it overtakes the write");
        }
        let base = source.stop();
        destination.resume_from(&source, base);
        drop(source);
        if is_full {
            assert_held(&fixture, "b", &mut destination, "guest_refused");
        } else {
            assert!(destination.execute(READ, 0, b"", 4096) == Ok(vec![1; 4096]));
        }
    }
}
