//! Dead hosts, and volume copies that list the hosts of the original.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, Output, Stdio};

use lunfs_format::{BlockNo, Heartbeat, JOURNAL_RING, SECTOR, SlotNo, Superblock};
use lunfs_harness::{
    Fixture, Host, LoopDevice, Mount, daemon_of, is_blocked_in_fuse, number_after, open, run_ok,
    slot_of, stderr_of, wait_until,
};
use lunfs_needs::test_needs;
use rustix::io::Errno;
use rustix::process::Signal;

/// Makes a point-in-time copy of the mounted volume, like an array snapshot. A plain `cp` may read
/// a file's map and later its reallocated blocks, and so silently show one file's data in another.
fn take_snapshot(fixture: &Fixture, host: &Host) {
    let daemon = daemon_of(fixture, host);
    host.signal(Signal::STOP);
    let state = || fs::read_to_string(format!("/proc/{daemon}/status")).expect("it runs");
    wait_until("the host is stopped", || state().contains("State:\tT"));
    let copied = Command::new("cp")
        .args(["--sparse=always", "volume.img", "copy.img"])
        .current_dir(&fixture.0)
        .status();
    host.signal(Signal::CONT);
    assert!(copied.expect("cp starts").success());
}

fn write_durably(host: &Host, name: &str, text: &str) {
    fs::write(host.point.join(name), text).expect("a file");
    File::open(host.point.join(name)).and_then(|file| file.sync_all()).expect("durable");
}

fn read(fixture: &Fixture, name: &str) -> Option<String> {
    fs::read_to_string(fixture.0.join(name)).ok()
}

/// Regression: the mount was refused, with the advice to mount the original.
#[test_needs(fuse)]
fn copy_of_a_mounted_volume_is_mounted_read_only() {
    let fixture = Fixture::new("copy");
    let a = fixture.mount("a");
    write_durably(&a, "letter", "precious");
    take_snapshot(&fixture, &a);
    let before = fs::read(fixture.0.join("copy.img")).expect("it is small");
    fs::remove_file(a.point.join("letter")).expect("deleted from the original");

    fs::create_dir(fixture.0.join("view")).expect("a mount point");
    let log = fixture.0.join("view.log");
    let log = log.to_str().expect("UTF-8");
    let made = fixture.lunfs(&["mount", "--host", "a", "--log", log, "copy.img", "view"]);
    assert!(made.status.success(), "{}", stderr_of(&made));
    let message = stderr_of(&made);
    assert!(message.contains("is a copy of the volume that \"a\" has mounted here"), "{message}");
    assert!(message.contains("read-only") && message.contains("lunfs resignature"), "{message}");
    assert!(message.contains("cp --reflink=always"), "{message}");
    assert_eq!(read(&fixture, "view/letter").as_deref(), Some("precious"));
    assert!(fs::write(fixture.0.join("view/new"), "no").is_err());

    // The copy cannot be modified while it is mounted.
    let message = fixture.refused(&["resignature", "copy.img"]);
    assert!(message.contains("is in use") && message.contains("nothing was changed"), "{message}");
    assert!(fixture.lunfs(&["unmount", "copy.img"]).status.success());
    assert!(before == fs::read(fixture.0.join("copy.img")).expect("exists"), "it was written to");
    write_durably(&a, "other", "the original goes on");
    assert!(fixture.lunfs(&["unmount", "a"]).status.success());
}

#[test_needs(fuse)]
fn resignatured_copy_is_an_independent_volume() {
    let fixture = Fixture::new("resignature");
    let a = fixture.mount("a");
    write_durably(&a, "letter", "precious");
    take_snapshot(&fixture, &a);
    let message = fixture.refused(&["resignature", "volume.img"]);
    assert!(message.contains("nothing was changed"), "the original is no copy: {message}");

    run_ok(&fixture, &["resignature", "copy.img"]);
    let volume = |source| {
        let info = run_ok(&fixture, &["info", "--json", source]);
        info.split_once("\"volume\":\"").expect("is reported").1[..36].to_owned()
    };
    assert_ne!(volume("volume.img"), volume("copy.img"));
    // The UUID shown by `blkid` and in /dev/disk/by-uuid.
    let seen = |image: &str| {
        fs::read(fixture.0.join(image)).expect("an image")[8192 + 626..][..16].to_vec()
    };
    assert_ne!(seen("volume.img"), seen("copy.img"));

    fs::create_dir(fixture.0.join("b")).expect("a mount point");
    let log = fixture.0.join("b.log");
    let log = log.to_str().expect("UTF-8");
    run_ok(&fixture, &["mount", "--host", "a", "--log", log, "copy.img", "b"]);
    assert_eq!(read(&fixture, "b/letter").as_deref(), Some("precious"));
    fs::write(fixture.0.join("b/letter"), "changed").expect("it can be written");
    assert_eq!(read(&fixture, "a/letter").as_deref(), Some("precious"));
    for point in ["b", "a"] {
        assert!(fixture.lunfs(&["unmount", point]).status.success());
    }
    for source in ["volume.img", "copy.img"] {
        run_ok(&fixture, &["check", "--offline", source]);
    }
}

/// Regression: after the original was remounted, the copy listed no live process, and both were
/// silently mounted for writing with one identity.
#[test_needs(fuse)]
fn copy_and_original_are_not_both_writable() {
    let fixture = Fixture::new("twins");
    let a = fixture.mount("a");
    write_durably(&a, "letter", "precious");
    take_snapshot(&fixture, &a);
    run_ok(&fixture, &["unmount", "a"]);
    drop(a);

    let a = fixture.mount("a");
    fs::create_dir(fixture.0.join("view")).expect("a mount point");
    let mount = ["mount", "--host", "b", "--log", "b.log"];
    let message = fixture.refused(&[&mount[..], &["copy.img", "view"]].concat());
    assert!(message.contains("volume.img, which \"a\""), "{message}");
    assert!(message.contains("add --copy") && message.contains("`lunfs resignature`"), "{message}");
    run_ok(&fixture, &[&mount[..], &["--copy", "copy.img", "view"]].concat());
    assert_eq!(read(&fixture, "view/letter").as_deref(), Some("precious"));
    run_ok(&fixture, &["unmount", "view"]);
    run_ok(&fixture, &["unmount", "a"]);
    drop(a);

    // If the copy is mounted first, the original is refused.
    let copy = Mount::new(&fixture, "copy.img", "copy");
    let message = fixture.refused(&[&mount[..], &["volume.img", "view"]].concat());
    assert!(message.contains("copy.img, which \"copy\""), "{message}");
    copy.unmount();

    let a = fixture.mount("a");
    run_ok(&fixture, &["resignature", "copy.img"]);
    let copy = Mount::new(&fixture, "copy.img", "copy");
    copy.write("new");
    copy.unmount();
    run_ok(&fixture, &["unmount", "a"]);
    drop(a);
}

/// Regression: `--copy` assumed an unchanging LUN and read blocks reallocated to other files.
#[test_needs(fuse, loop_device)]
fn second_path_to_a_mounted_lun_is_not_a_copy() {
    let fixture = Fixture::new("paths");
    let device = LoopDevice::new(&fixture, "volume.img", 512);
    let path = LoopDevice::new(&fixture, &device.0, 512);
    let (host, second) =
        (Mount::new(&fixture, &path.0, "host"), Mount::new(&fixture, &path.0, "beside"));
    fs::create_dir(fixture.0.join("view")).expect("a mount point");
    let refused = |option: &[&str]| {
        let mount = ["mount", "--host", "b", "--log", "b.log", &device.0, "view"];
        fixture.refused(&[&mount[..], option].concat())
    };
    let message = refused(&[]);
    assert!(message.contains(&format!("the same LUN as {}", path.0)), "{message}");
    let message = refused(&["--copy"]);
    assert!(message.contains("is not a copy but a volume in use"), "{message}");
    let message = fixture.refused(&["resignature", &device.0]);
    assert!(message.contains("this is the volume itself"), "{message}");
    host.write("one");
    second.write("two");
    assert_eq!(host.names(), ["one", "two"]);
    host.unmount();
    second.unmount();
}

/// Simulates another server, which sees no local locks, mounting the copy for writing.
#[test_needs(fuse)]
fn copy_mount_ends_when_a_host_writes_to_it() {
    let fixture = Fixture::new("written");
    let a = fixture.mount("a");
    take_snapshot(&fixture, &a);
    let copy = Mount::new(&fixture, "copy.img", "view");
    assert!(copy.names().is_empty());

    let image = open(&fixture, "copy.img");
    let mut block = [0; 4096];
    image.read_exact_at(&mut block, 0).expect("a read");
    let volume = Superblock::decode(&block, BlockNo(0)).expect("a superblock");
    let slot = SlotNo(0);
    let at = volume.geometry().slot_offset(slot);
    image.read_exact_at(&mut block, at).expect("a read");
    let mut heartbeat = Heartbeat::decode(&block[..SECTOR], volume.volume, slot).expect("a slot");
    heartbeat.counter += 1;
    image.write_all_at(&heartbeat.encode(volume.volume)[..], at).expect("a write");

    wait_until("the end of the mount", || fs::read_dir(fixture.0.join("view")).is_err());
    fixture.wait_for_log("view", |line| line.contains("is not a copy but a volume in use"));
    run_ok(&fixture, &["unmount", "a"]);
}

/// Regression: a dead host was shown as `live` until it was recovered.
#[test_needs(fuse)]
fn a_dead_host_is_not_live() {
    let fixture = Fixture::new("dead");
    let mut a = fixture.mount("a");
    let state = |source| {
        let hosts = run_ok(&fixture, &["hosts", "--json", source]);
        hosts
            .split_once("\"state\":\"")
            .expect("it is listed")
            .1
            .split('"')
            .next()
            .map(str::to_owned)
    };
    assert_eq!(state("volume.img").as_deref(), Some("live"));
    a.kill();
    assert_eq!(state("volume.img").as_deref(), Some("dead"));
    let checked = run_ok(&fixture, &["check", "--json", "volume.img"]);
    assert!(checked.contains("\"live_slots\":[]"), "{checked}");
    assert!(checked.contains("is dead: its program has ended"), "{checked}");
}

/// Regression: `ls` hung forever and could not be killed.
#[test_needs(fuse)]
fn wait_for_an_unrecoverable_host_is_killable() {
    let fixture = Fixture::new("killed");
    let (mut a, b) = (fixture.mount("a"), fixture.mount("b"));
    let slot = slot_of(&fixture, "a").to_string();
    let slot = run_ok(&fixture, &["inspect", "volume.img", "slot", &slot]);
    let journal = number_after(&slot, "journal: Some(BlockNo(").expect("it has one");
    // Do this last: if the locks moved to the other host, no recovery would be needed.
    fs::create_dir(a.point.join("dir")).expect("a directory");
    write_durably(&a, "dir/file", "durable");
    // Destroy both headers and all records. The host is only stopped during that, because a dead
    // one may be recovered at any moment.
    a.signal(Signal::STOP);
    let image = File::options().write(true).open(fixture.0.join("volume.img")).expect("the image");
    image.write_all_at(&vec![7; 256 * 4096], (journal + 4) * 4096).expect("a write");
    a.kill();

    let mut waiting = Command::new("ls").arg(b.point.join("dir")).stdout(Stdio::null()).spawn();
    let waiting = waiting.as_mut().expect("ls starts");
    wait_until("a blocked FUSE request", || is_blocked_in_fuse(waiting));
    waiting.kill().expect("succeeds");
    wait_until("the end of ls", || waiting.try_wait().expect("succeeds").is_some());
    assert_eq!(waiting.wait().expect("it has ended").signal(), Some(Signal::KILL.as_raw()));

    let failed = fs::read_dir(b.point.join("dir")).expect_err("the directory is unrecoverable");
    assert_eq!(failed.raw_os_error(), Some(Errno::UCLEAN.raw_os_error()));
    let checked = fixture.lunfs(&["check", "volume.img"]);
    assert_eq!(checked.status.code(), Some(1));
    let checked = String::from_utf8_lossy(&checked.stdout).into_owned();
    assert!(checked.contains("both copies of its header are damaged"), "{checked}");
}

/// Regression: with one bad block in a dead host's journal, the root directory was inaccessible,
/// `check` reported a clean volume, and no repair existed.
#[test_needs(fuse)]
fn a_volume_with_a_bad_block_in_a_dead_hosts_journal_can_be_used_again() {
    let fixture = Fixture::new("bad-journal");
    let mut a = fixture.mount("a");
    let slot = slot_of(&fixture, "a").to_string();
    let slot = run_ok(&fixture, &["inspect", "volume.img", "slot", &slot]);
    let journal = number_after(&slot, "journal: Some(BlockNo(").expect("it has one");
    write_durably(&a, "letter", "precious");
    write_durably(&a, "last", "precious, too");
    a.kill();
    let image = File::options().write(true).open(fixture.0.join("volume.img")).expect("the image");
    image.write_all_at(&[7; 4096], (journal + JOURNAL_RING) * 4096).expect("a write");

    let message = |output: &Output| String::from_utf8_lossy(&output.stdout).into_owned();
    let checked = fixture.lunfs(&["check", "volume.img"]);
    assert_eq!(checked.status.code(), Some(1), "{}", message(&checked));
    assert!(message(&checked).contains("--give-up-journals"), "{}", message(&checked));
    assert_eq!(fixture.lunfs(&["check", "--repair", "volume.img"]).status.code(), Some(1));
    let repaired = fixture.lunfs(&["check", "--repair", "--give-up-journals", "volume.img"]);
    let repaired = message(&repaired);
    assert!(repaired.contains("given up: ") && repaired.contains("\n  /\n"), "{repaired}");

    let b = fixture.mount("b");
    assert_eq!(fs::read_to_string(b.point.join("last")).expect("exists"), "precious, too");
    write_durably(&b, "new", "text");
}
