//! Disks, snapshots and clones on two hosts.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::process::{Command, Stdio};

use lunfs_harness::{Fixture, json, open, run_ok, stderr_of, wait_until};
use lunfs_needs::test_needs;
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use serde_json::Value;

const MIB: u64 = 1 << 20;

/// A pattern without zeroes that depends on `seed`.
fn bytes(len: u64, seed: u8) -> Vec<u8> {
    let len = usize::try_from(len).expect("small");
    Vec::from_iter(seed..=seed + 240).repeat(len.div_ceil(241))[..len].to_vec()
}

fn read(fixture: &Fixture, path: &str) -> Vec<u8> {
    fs::read(fixture.0.join(path)).expect("it can be read")
}

/// Waits until the other host has released the disk, shortly after its last close.
fn wait_until_released(fixture: &Fixture, path: &str) {
    wait_until("the end of its use", || open(fixture, path).read_at(&mut [0], 0).is_ok());
}

#[test_needs(fuse)]
fn a_clone_on_another_host_begins_with_the_snapshot() {
    let fixture = Fixture::new("disk-clone");
    let (_a, _b) = (fixture.mount("a"), fixture.mount("b"));
    run_ok(&fixture, &["disk", "create", "a/vm.raw", "--size", "8M"]);
    let (first, second) = (bytes(3 * MIB, 1), bytes(2 * MIB, 9));
    let disk = open(&fixture, "a/vm.raw");
    disk.write_all_at(&first, MIB).expect("a write");
    // The disk is still open, and nothing has been synced.
    let message = run_ok(&fixture, &["snapshot", "create", "a/vm.raw@monday"]);
    assert_eq!(message, "created snapshot a/vm.raw@monday\n");
    disk.write_all_at(&second, MIB / 2).expect("a write");

    let message = run_ok(&fixture, &["clone", "b/vm.raw@monday", "b/clone.raw"]);
    assert_eq!(message, "b/clone.raw is a clone of b/vm.raw@monday\n");
    let mut old = vec![0; 8 << 20];
    old[1 << 20..4 << 20].copy_from_slice(&first);
    let mut new = old.clone();
    new[1 << 19..5 << 19].copy_from_slice(&second);
    assert!(read(&fixture, "b/clone.raw") == old, "the clone has the snapshot's data");
    assert!(read(&fixture, "a/vm.raw") == new);
    open(&fixture, "b/clone.raw").write_all_at(b"mine", 0).expect("a write");
    assert!(read(&fixture, "a/vm.raw") == new, "the source is unaffected");

    let snapshots = json(&fixture, &["snapshot", "list", "b/vm.raw"]);
    let monday = &snapshots["snapshots"][0];
    assert_eq!((&monday["name"], &monday["size"]), (&"monday".into(), &(8 * MIB).into()));
    let created = monday["created"].as_str().expect("a time");
    assert!(
        created.len() == 24 && created.starts_with("20") && created.ends_with('Z'),
        "{created}"
    );
    let info = json(&fixture, &["disk", "info", "a/vm.raw"]);
    let mut listed = monday.clone();
    listed.as_object_mut().expect("an object").remove("path").expect("a list names the disk");
    assert_eq!(info["snapshots"], Value::Array(vec![listed]));
    assert_eq!(info["size"], 8 * MIB);
    assert_eq!(info["path"], fixture.0.join("a/vm.raw").to_str().expect("UTF-8"));
    let message = run_ok(&fixture, &["disk", "info", "a/vm.raw"]);
    assert!(
        message.contains("size          8 MiB\n") && message.contains("  monday\n"),
        "{message}"
    );

    drop(disk);
    wait_until_released(&fixture, "b/vm.raw");
    run_ok(&fixture, &["snapshot", "delete", "b/vm.raw@monday"]);
    assert!(json(&fixture, &["snapshot", "list", "a/vm.raw"])["snapshots"] == Value::Array(vec![]));
    old[..4].copy_from_slice(b"mine");
    assert!(read(&fixture, "a/clone.raw") == old, "a clone does not need the name");
    let cloned = json(&fixture, &["clone", "a/clone.raw", "a/now.raw"]);
    assert_eq!(cloned["size"], 8 * MIB);
    assert!(read(&fixture, "b/now.raw") == old, "without a name it begins as it is now");
    run_ok(&fixture, &["snapshot", "create", "a/vm.raw@one"]);
    run_ok(&fixture, &["snapshot", "create", "a/vm.raw@two"]);
    let message = run_ok(&fixture, &["disk", "delete", "b/vm.raw"]);
    assert_eq!(message, "b/vm.raw is deleted, with its 2 snapshots: one, two\n");
    for disk in ["a/clone.raw", "b/now.raw"] {
        assert_eq!(run_ok(&fixture, &["disk", "delete", disk]), format!("{disk} is deleted\n"));
    }
    assert_eq!(json(&fixture, &["disk", "list", "a"])["disks"], Value::Array(vec![]));
    for host in ["a", "b"] {
        run_ok(&fixture, &["unmount", host]);
    }
    assert!(run_ok(&fixture, &["check", "volume.img"]).ends_with("clean\n"));
}

/// Regression: `disk delete` only counted the deleted snapshots, and `mv` over a disk was silent.
#[test_needs(fuse)]
fn deleted_snapshots_are_named_and_can_be_kept() {
    let fixture = Fixture::new("disk-deleted-snapshots");
    let (_a, _b) = (fixture.mount("a"), fixture.mount("b"));
    for disk in ["a/vm", "a/db", "a/bare"] {
        run_ok(&fixture, &["disk", "create", disk, "--size", "1M"]);
    }
    for snapshot in ["a/vm@monday", "a/vm@tuesday", "a/db@lunfs-transfer-before upgrade"] {
        run_ok(&fixture, &["snapshot", "create", snapshot]);
    }
    let message = fixture.refused(&["disk", "delete", "--if-no-snapshots", "b/vm"]);
    assert!(message.contains("has snapshots") && message.contains("nothing was done"), "{message}");
    assert_eq!(
        json(&fixture, &["disk", "info", "a/vm"])["snapshots"].as_array().map(Vec::len),
        Some(2)
    );
    // Its snapshots stay with the other name.
    fs::hard_link(fixture.0.join("a/vm"), fixture.0.join("a/link")).expect("another name");
    let reply = json(&fixture, &["disk", "delete", "--if-no-snapshots", "a/link"]);
    assert_eq!(
        (&reply["names_left"], &reply["deleted_snapshots"]),
        (&1.into(), &Value::Array(vec![]))
    );
    run_ok(&fixture, &["disk", "delete", "--if-no-snapshots", "a/bare"]);
    let reply = json(&fixture, &["disk", "delete", "a/vm"]);
    assert_eq!(reply["deleted_snapshots"], serde_json::json!(["monday", "tuesday"]));
    assert_eq!(reply["path"], fixture.0.join("a/vm").to_str().expect("UTF-8"));

    fs::write(fixture.0.join("b/new"), "a file").expect("a file");
    fs::rename(fixture.0.join("b/new"), fixture.0.join("b/db")).expect("it replaces the disk");
    // The log is written asynchronously.
    wait_until("the line that names them", || {
        let log = fs::read_to_string(fixture.0.join("b.log")).expect("a log");
        let mut lines = log.lines().filter(|line| line.contains("before upgrade"));
        lines.any(|line| line.contains("db") && line.contains("was deleted"))
    });
}

#[test_needs(fuse)]
fn a_whiteout_rename_deletes_no_snapshots() {
    use rustix::fs::{CWD, RenameFlags, renameat_with};
    let fixture = Fixture::new("disk-whiteout");
    let a = fixture.mount("a");
    run_ok(&fixture, &["disk", "create", "a/vm", "--size", "1M"]);
    run_ok(&fixture, &["snapshot", "create", "a/vm@monday"]);
    let (new, disk) = (a.point.join("new"), a.point.join("vm"));
    fs::write(&new, "a file").expect("a file");
    let renamed = renameat_with(CWD, &new, CWD, &disk, RenameFlags::WHITEOUT);
    assert_eq!(renamed, Err(rustix::io::Errno::PERM));
}

#[test_needs(fuse)]
fn a_disk_is_a_file_on_the_mount() {
    let fixture = Fixture::new("disk-file");
    let (_a, _b) = (fixture.mount("a"), fixture.mount("b"));
    run_ok(&fixture, &["disk", "create", "a/d", "--size", "4M"]);
    let info = fs::metadata(fixture.0.join("b/d")).expect("exists");
    assert!(info.is_file());
    assert_eq!((info.len(), info.blocks(), info.mode() & 0o7777), (4 * MIB, 0, 0o600));
    let disk = open(&fixture, "a/d");
    disk.write_all_at(&bytes(MIB, 1), MIB).expect("a write");
    let blocks = || disk.metadata().expect("it is open").blocks();
    let before = blocks();
    assert!(before >= MIB / 512);
    assert_eq!(seek(&disk, SeekFrom::Data(0)), Ok(MIB));
    assert_eq!(seek(&disk, SeekFrom::Hole(MIB)), Ok(2 * MIB));
    run_ok(&fixture, &["snapshot", "create", "a/d@s"]);
    // With no block at all, `tar -S` archived zeroes instead of the data in the snapshot.
    assert_eq!(blocks(), before);
    assert_eq!(seek(&disk, SeekFrom::Data(0)), Ok(MIB), "backing data counts as data");

    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fallocate(&disk, punch, MIB, MIB / 2).expect("a hole");
    let mut expected = vec![0; 4 << 20];
    expected[3 << 19..2 << 20].copy_from_slice(&bytes(MIB, 1)[1 << 19..]);
    assert!(read(&fixture, "a/d") == expected, "the hole hides backing data");
    fallocate(&disk, FallocateFlags::KEEP_SIZE, 0, 4 * MIB).expect("space");
    assert!(read(&fixture, "a/d") == expected, "and space changes nothing");
    disk.set_len(3 * MIB / 2).and_then(|()| disk.set_len(4 * MIB)).expect("cut and grown");
    assert!(read(&fixture, "a/d").iter().all(|byte| *byte == 0), "truncated data is gone");
    disk.sync_all().expect("durable");

    fs::rename(fixture.0.join("a/d"), fixture.0.join("a/e")).expect("another name");
    fs::hard_link(fixture.0.join("a/e"), fixture.0.join("a/f")).expect("one more");
    let message = run_ok(&fixture, &["disk", "delete", "a/e"]);
    assert_eq!(message, "a/e is deleted; the disk has another name and stays\n");
    run_ok(&fixture, &["snapshot", "delete", "a/f@s"]);
    fs::remove_file(fixture.0.join("a/f")).expect("the last name");
    disk.write_all_at(b"open", 0).expect("an open file stays usable");
    let mut seen = [0; 4];
    disk.read_exact_at(&mut seen, 0).expect("a read");
    assert_eq!(&seen, b"open");
}

#[test_needs(fuse)]
fn a_disk_belongs_to_the_host_that_uses_it() {
    let fixture = Fixture::new("disk-busy");
    let (mut a, _b) = (fixture.mount("a"), fixture.mount("b"));
    run_ok(&fixture, &["disk", "create", "a/d", "--size", "4M"]);
    run_ok(&fixture, &["disk", "create", "a/other", "--size", "4M"]);
    run_ok(&fixture, &["snapshot", "create", "b/d@before"]);
    let disk = open(&fixture, "a/d");
    disk.write_all_at(b"mine", 0).expect("the first I/O");

    let busy = |result: std::io::Result<()>| {
        assert_eq!(result.expect_err("it is in use").kind(), ErrorKind::ResourceBusy);
    };
    let message = fixture.refused(&["disk", "delete", "a/d"]);
    assert!(message.contains("a process on this host uses the disk"), "{message}");
    let other = open(&fixture, "b/d");
    other.read_exact_at(&mut [0; 4], 0).expect("any host reads");
    busy(other.write_all_at(b"no", 0));
    busy(other.set_len(MIB));
    busy(fallocate(&other, FallocateFlags::KEEP_SIZE, 0, MIB).map_err(Into::into));
    busy(fs::remove_file(fixture.0.join("b/d")));
    busy(fs::rename(fixture.0.join("b/other"), fixture.0.join("b/d")));
    let message = fixture.refused(&["disk", "delete", "b/d"]);
    let slot = lunfs_harness::slot_of(&fixture, "a");
    let why = format!("b/d: the disk is in use on host \"a\", in slot {slot}");
    assert!(message.contains(&why), "{message}");
    assert!(message.contains("nothing was done. Do it there"), "{message}");
    run_ok(&fixture, &["clone", "b/d@before", "b/c"]);
    assert_eq!(json(&fixture, &["disk", "info", "b/d"])["size"], 4 * MIB, "info still works");
    // Online operations work from any host.
    let reply = json(&fixture, &["snapshot", "create", "b/d@now", "b/other@now"]);
    assert_eq!(reply["snapshots"].as_array().map(Vec::len), Some(2), "{reply}");
    run_ok(&fixture, &["clone", "b/d", "b/e"]);
    assert!(read(&fixture, "b/e").starts_with(b"mine"));
    run_ok(&fixture, &["disk", "resize", "b/d", "8M"]);
    assert_eq!(disk.metadata().expect("it is open").len(), 8 * MIB);
    disk.write_all_at(b"still", 0).expect("continues");
    run_ok(&fixture, &["snapshot", "create", "a/d@while-it-runs"]);

    drop(disk);
    wait_until_released(&fixture, "b/d");
    other.write_all_at(b"now", 0).expect("the other's turn");
    drop(other);
    // A dead host no longer owns the disk.
    wait_until_released(&fixture, "a/d");
    let disk = open(&fixture, "a/d");
    disk.write_all_at(b"again", 0).and_then(|()| disk.sync_all()).expect("durable");
    a.kill();
    assert!(read(&fixture, "b/d").starts_with(b"again"));
    run_ok(&fixture, &["disk", "delete", "b/d"]);
}

#[test_needs(fuse)]
fn rollback_requires_an_unused_disk() {
    let fixture = Fixture::new("disk-rollback");
    let (_a, _b) = (fixture.mount("a"), fixture.mount("b"));
    run_ok(&fixture, &["disk", "create", "a/d", "--size", "4M"]);
    open(&fixture, "a/d").write_all_at(&bytes(4 * MIB, 1), 0).expect("a write");
    wait_until_released(&fixture, "b/d");
    run_ok(&fixture, &["snapshot", "create", "a/d@one"]);
    run_ok(&fixture, &["disk", "resize", "a/d", "8M"]);
    let disk = open(&fixture, "a/d");
    disk.write_all_at(&bytes(8 * MIB, 2), 0).expect("a write");
    for (host, why) in [("a/d", "a process on this host uses"), ("b/d", "the disk is in use on")] {
        let message = fixture.refused(&["snapshot", "rollback", &format!("{host}@one")]);
        assert!(message.contains(&format!("{host}: {why}")), "{message}");
        assert!(message.contains("nothing was done. "), "{message}");
    }
    drop(disk);
    wait_until_released(&fixture, "b/d");
    run_ok(&fixture, &["snapshot", "create", "a/d@two"]);
    let message = run_ok(&fixture, &["snapshot", "rollback", "b/d@one"]);
    assert_eq!(message, "rolled b/d back to b/d@one; later changes are discarded\n");
    assert!(read(&fixture, "a/d") == bytes(4 * MIB, 1));
    let reply = json(&fixture, &["snapshot", "rollback", "a/d@two"]);
    assert_eq!(
        (&reply["size"], reply["snapshots"].as_array().map(Vec::len)),
        (&(8 * MIB).into(), Some(2))
    );
    assert!(read(&fixture, "b/d") == bytes(8 * MIB, 2));
}

#[test_needs(fuse)]
fn disk_grows_and_shrinks() {
    let fixture = Fixture::new("disk-resize");
    let _a = fixture.mount("a");
    run_ok(&fixture, &["disk", "create", "a/d", "--size", "4M"]);
    open(&fixture, "a/d").write_all_at(&bytes(4 * MIB, 1), 0).expect("a write");
    run_ok(&fixture, &["snapshot", "create", "a/d@s"]);
    let len = || fs::metadata(fixture.0.join("a/d")).expect("exists").len();
    let message = run_ok(&fixture, &["disk", "resize", "a/d", "+4M"]);
    assert_eq!((message.as_str(), len()), ("a/d has 8 MiB now, it had 4 MiB\n", 8 * MIB));
    let message = fixture.refused(&["disk", "resize", "a/d", "-6M"]);
    assert!(message.contains("data beyond 2 MiB would be lost; nothing was done"), "{message}");
    assert_eq!(len(), 8 * MIB);
    run_ok(&fixture, &["disk", "resize", "a/d", "-6M", "--shrink"]);
    run_ok(&fixture, &["disk", "resize", "--shrink", "a/d", "1M"]);
    run_ok(&fixture, &["disk", "resize", "a/d", "4M"]);
    let mut expected = vec![0; 4 << 20];
    expected[..1 << 20].copy_from_slice(&bytes(MIB, 1));
    assert!(read(&fixture, "a/d") == expected, "truncated data is gone");
    run_ok(&fixture, &["clone", "a/d@s", "a/c"]);
    assert!(read(&fixture, "a/c") == bytes(4 * MIB, 1), "and the snapshot has it still");
    for (size, why) in [("-1G", "is out of range"), ("+9999P", ""), ("1000", "whole sectors")] {
        let message = fixture.refused(&["disk", "resize", "a/d", size, "--shrink"]);
        assert!(message.contains(why) && message.contains("nothing was done"), "{message}");
    }
    assert_eq!(len(), 4 * MIB);
}

#[test_needs(fuse)]
fn allocation_follows_the_provisioning_mode() {
    let fixture = Fixture::new("disk-formats");
    let _a = fixture.mount("a");
    let allocated = |format| {
        let path = format!("a/{format}");
        let made = json(&fixture, &["disk", "create", &path, "--size", "16M", "--format", format]);
        let info = json(&fixture, &["disk", "info", &path]);
        assert!(made.as_object().expect("an object").iter().all(|(key, it)| info[key] == *it));
        let file = open(&fixture, &path);
        let data = seek(&file, SeekFrom::Data(0)).is_ok();
        (made["allocated"].as_u64().expect("a number") / MIB, data)
    };
    assert_eq!(allocated("thin"), (0, false));
    assert_eq!(allocated("lazy"), (16, false));
    assert_eq!(allocated("eager"), (16, true));
    let message =
        fixture.refused(&["disk", "create", "a/d", "--size", "1G", "--provision", "thick"]);
    assert!(
        message.contains("it needs 1 GiB") && message.contains("nothing was done"),
        "{message}"
    );
    assert!(!fixture.0.join("a/d").exists());
}

#[test_needs(fuse)]
fn disks_are_listed_recursively() {
    let fixture = Fixture::new("disk-list");
    let (_a, _b) = (fixture.mount("a"), fixture.mount("b"));
    fs::create_dir_all(fixture.0.join("a/deep/er")).expect("directories");
    // More names than fit into one reply.
    for at in 0..250 {
        let mut file = File::create(fixture.0.join(format!("a/deep/{at}"))).expect("a file");
        file.write_all(b"no disk").expect("a write");
    }
    for disk in ["a/top", "a/deep/middle@2", "a/deep/er/low"] {
        run_ok(&fixture, &["disk", "create", disk, "--size", "1M"]);
    }
    run_ok(&fixture, &["snapshot", "create", "a/deep/middle@2@s"]);
    run_ok(&fixture, &["clone", "a/deep/middle@2@s", "a/deep/c"]);
    run_ok(&fixture, &["clone", "a/deep/middle@2@", "a/deep/d"]);
    let paths = |list: &Value| {
        let disks = list["disks"].as_array().expect("a list").iter();
        let root = format!("{}/", fixture.0.display());
        let path = |disk: &Value| disk["path"].as_str().expect("a path").replace(&root, "");
        disks.map(path).collect::<Vec<_>>().join(" ")
    };
    let list = json(&fixture, &["disk", "list", "b"]);
    assert_eq!(paths(&list), "b/deep/c b/deep/d b/deep/er/low b/deep/middle@2 b/top");
    assert_eq!(list["disks"][3]["snapshots"], 1);
    assert_eq!(paths(&json(&fixture, &["disk", "list", "a/deep/er"])), "a/deep/er/low");
    // Mounts of concurrent tests may appear in the list.
    let all = String::from_utf8(fixture.lunfs(&["disk", "list"]).stdout).expect("UTF-8");
    let has = |path: &str| all.contains(&format!("{}\n", fixture.0.join(path).display()));
    assert!(has("a/top") && has("b/deep/er/low"), "{all}");
    let message = fixture.refused(&["disk", "list", "."]);
    assert!(message.contains("not on a mounted lunfs volume"), "{message}");
}

#[test_needs(fuse)]
fn invalid_commands_change_nothing() {
    let fixture = Fixture::new("disk-refused");
    let (_a, _b) = (fixture.mount("a"), fixture.mount("b"));
    run_ok(&fixture, &["disk", "create", "a/d", "--size", "1M"]);
    run_ok(&fixture, &["snapshot", "create", "a/d@s"]);
    fs::write(fixture.0.join("a/plain"), "mine").expect("a file");
    std::os::unix::fs::symlink("d", fixture.0.join("a/link")).expect("a link");
    let cases: &[(&[&str], &str)] = &[
        (&["disk", "create", "a/d", "--size", "1M"], "a/d exists; nothing was done"),
        (&["disk", "create", "a/no/d", "--size", "1M"], "cannot find "),
        (&["disk", "create", "d", "--size", "1M"], "is not on a mounted lunfs volume"),
        (&["disk", "create", "a/x", "--size", "0"], "whole sectors of 512 bytes"),
        (&["disk", "create", "a/x", "--size", "1000"], "whole sectors of 512 bytes"),
        (&["disk", "info", "a/plain"], "a/plain is a plain file, not a disk"),
        (&["disk", "list", "a/plain"], "a/plain: it is not a directory"),
        (&["disk", "info", "a"], "a is a directory, not a disk"),
        (&["disk", "delete", "a/plain"], "a/plain is a plain file, not a disk"),
        (&["disk", "delete", "a/link"], "a/link is a special file, not a disk"),
        (&["disk", "resize", "a/plain", "1M"], "a/plain is a plain file, not a disk"),
        (&["snapshot", "create", "a/plain@s"], "a/plain is a plain file, not a disk"),
        (&["snapshot", "create", "a/d@s"], "a/d has a snapshot \"s\" already; nothing was done"),
        (&["snapshot", "create", "a/d@t", "a/d@u"], "a disk is named twice; nothing was done"),
        (&["snapshot", "create", "a/d@t", "b/d@t"], "are on different mounts; nothing was done"),
        (&["snapshot", "delete", "a/d@t"], "a/d: the disk has no snapshot \"t\"; nothing was done"),
        (&["snapshot", "list", "a/plain"], "a/plain is a plain file, not a disk"),
        (&["clone", "a/d@t", "a/c"], "a/d: the disk has no snapshot \"t\"; nothing was done"),
        (&["clone", "a/d@s", "a/plain"], "a/plain exists; nothing was done"),
        (&["clone", "a/plain", "a/c"], "a/plain is a plain file, not a disk"),
        (&["clone", "a/d@s", "b/c"], "are on different mounts; nothing was done"),
        (&["clone", "a/d@s", "c"], "is not on a mounted lunfs volume"),
    ];
    for (command, why) in cases {
        let message = fixture.refused(command);
        assert!(message.contains(why), "{command:?}: {message}");
    }
    for (command, why) in [
        (&["disk", "create", "a/x"][..], "--size"),
        (&["disk", "create", "a/x", "--size", "1M", "--from-format", "raw"], "--from"),
        (&["snapshot", "create", "a/d"], "a snapshot is named as DISK@NAME"),
        (&["snapshot", "delete", "a/d@"], "a snapshot is named as DISK@NAME"),
        (&["snapshot", "create", "a/d@a\nb"], "control character"),
        (&["clone", "a/@s", "a/c"], "no disk is named before the @"),
        (&["disk", "resize", "a/d", "lots"], "a size is a number"),
    ] {
        let output = fixture.lunfs(command);
        assert_eq!(output.status.code(), Some(2), "{command:?}: {}", stderr_of(&output));
        assert!(stderr_of(&output).contains(why), "{command:?}: {}", stderr_of(&output));
    }
    assert_eq!(read(&fixture, "a/plain"), b"mine");
    let list = json(&fixture, &["disk", "list", "a"]);
    assert_eq!(list["disks"].as_array().map(Vec::len), Some(1), "{list}");
}

/// Regression: another host renamed and recreated a shell's working directory, and `lunfs disk
/// delete` deleted the disk in the new one.
#[test_needs(fuse)]
fn renamed_working_directory_is_not_confused_with_its_replacement() {
    let fixture = Fixture::new("renamed");
    let (a, b) = (fixture.mount("a"), fixture.mount("b"));
    fs::create_dir(a.point.join("vms")).expect("a directory");
    let here = a.point.join("vms");
    let made =
        fixture.command(&["disk", "create", "--size", "1M", "db"]).current_dir(&here).status();
    assert!(made.expect("lunfs starts").success());
    // The shell keeps this working directory.
    let mut shell = Command::new("sh");
    shell.args(["-c", "read -r _; \"$0\" disk delete db; echo $?"]);
    shell.arg(env!("CARGO_BIN_EXE_lunfs")).current_dir(&here);
    let mut shell = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("a shell");
    fs::rename(b.point.join("vms"), b.point.join("old")).expect("renamed");
    fs::create_dir(b.point.join("vms")).expect("a new one");
    fs::copy(b.point.join("old/db"), b.point.join("vms/db")).expect("a copy");
    assert!(fixture.lunfs(&["disk", "convert", "b/vms/db"]).status.success());
    shell.stdin.take().expect("piped").write_all(b"go\n").expect("it reads");
    let message = lunfs_harness::finish(shell).stdout;
    assert_eq!(message, b"db is deleted\n0\n");
    assert!(b.point.join("vms/db").exists() && !b.point.join("old/db").exists());
}

/// Regression: `disk resize --shrink` followed a user's symlink and truncated another user's disk.
#[test_needs(fuse)]
fn symlink_to_another_users_disk_is_not_followed() {
    let fixture = Fixture::new("disk-links");
    let _a = fixture.mount("a");
    for (name, user) in [("alice", 61_234), ("bob", 61_235)] {
        let dir = fixture.0.join("a").join(name);
        fs::create_dir(&dir).expect("a directory");
        run_ok(&fixture, &["disk", "create", &format!("a/{name}/disk"), "--size", "2M"]);
        for path in [dir.join("disk"), dir] {
            std::os::unix::fs::chown(path, Some(user), Some(user)).expect("chown");
        }
    }
    let link = |target: &str, name: &str, owner| {
        let link = fixture.0.join("a/alice").join(name);
        std::os::unix::fs::symlink(target, &link).expect("a link");
        std::os::unix::fs::lchown(link, Some(owner), Some(owner)).expect("chown");
    };
    link("../bob/disk", "file", 61_234);
    link("../bob", "dir", 61_234);
    link("disk", "own", 61_234);
    link("../bob/disk", "of-root", 0);
    for path in ["a/alice/file", "a/alice/dir/disk"] {
        for command in [
            &["disk", "resize", "--shrink", path, "1M"][..],
            &["snapshot", "create", &format!("{path}@s")],
            &["export", "nbd", path, "--socket", "s"],
            &["clone", path, "a/alice/clone"],
        ] {
            let message = fixture.refused(command);
            assert!(message.contains("a symbolic link that user 61234 made"), "{message}");
        }
    }
    for command in [
        &["disk", "delete", "a/alice/dir/disk"][..],
        &["disk", "create", "a/alice/dir/new", "--size", "1M"],
    ] {
        let message = fixture.refused(command);
        assert!(message.contains("a symbolic link that user 61234 made"), "{message}");
    }
    assert_eq!(json(&fixture, &["disk", "info", "a/bob/disk"])["size"], 2 * MIB);
    // Root's symlinks, and a user's symlinks to their own files, are followed.
    run_ok(&fixture, &["disk", "resize", "--shrink", "a/alice/own", "1M"]);
    assert_eq!(json(&fixture, &["disk", "info", "a/alice/disk"])["size"], MIB);
    run_ok(&fixture, &["disk", "resize", "--shrink", "a/alice/of-root", "1M"]);
    assert_eq!(json(&fixture, &["disk", "info", "a/bob/disk"])["size"], MIB);
}
