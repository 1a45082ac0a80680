//! Hosts that died, and copies of a volume that name the hosts of the original. Each test needs
//! root and /dev/fuse, and says so where it has neither.

mod stage;

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, Output, Stdio};

use lunfs_format::{BlockNo, Heartbeat, JOURNAL_RING, RECORD, SlotNo, Superblock};
use rustix::io::Errno;
use rustix::process::Signal;
use stage::disks::{Disk, Mount};
use stage::{
    Host, Place, daemon_of, good, number_behind, open, slot_of, told, wait_until,
    waits_for_a_server,
};

/// Copies the volume while `host` has it mounted, as a snapshot of the storage does: all bytes are
/// of one moment. A plain `cp` reads the map of a file, and later blocks that belong to another
/// one by then: it showed the bytes of one file in another, without an error.
fn take_snapshot(place: &Place, host: &Host) {
    let daemon = daemon_of(place, host);
    host.signal(Signal::STOP);
    let state = || fs::read_to_string(format!("/proc/{daemon}/status")).expect("it runs");
    wait_until("the host stands still", || state().contains("State:\tT"));
    let copied = Command::new("cp")
        .args(["--sparse=always", "volume.img", "copy.img"])
        .current_dir(&place.0)
        .status();
    host.signal(Signal::CONT);
    assert!(copied.expect("cp starts").success());
}

fn write_durably(host: &Host, name: &str, text: &str) {
    fs::write(host.point.join(name), text).expect("a file");
    File::open(host.point.join(name)).and_then(|file| file.sync_all()).expect("durable");
}

fn read(place: &Place, name: &str) -> Option<String> {
    fs::read_to_string(place.0.join(name)).ok()
}

/// It was refused, with the advice to mount the original.
#[test]
fn a_copy_is_mounted_read_only_beside_its_original() {
    let Some(place) = Place::new("copy") else { return };
    let a = place.mount("a");
    write_durably(&a, "letter", "precious");
    take_snapshot(&place, &a);
    let before = fs::read(place.0.join("copy.img")).expect("it is small");
    fs::remove_file(a.point.join("letter")).expect("deleted from the original");

    fs::create_dir(place.0.join("view")).expect("a mount point");
    let log = place.0.join("view.log");
    let log = log.to_str().expect("UTF-8");
    let made = place.lunfs(&["mount", "--host", "a", "--log", log, "copy.img", "view"]);
    assert!(made.status.success(), "{}", told(&made));
    let said = told(&made);
    assert!(said.contains("is a copy of the volume that \"a\" has mounted here"), "{said}");
    assert!(said.contains("read-only") && said.contains("lunfs resignature"), "{said}");
    assert!(said.contains("cp --reflink=always"), "{said}");
    assert_eq!(read(&place, "view/letter").as_deref(), Some("precious"));
    assert!(fs::write(place.0.join("view/new"), "no").is_err());

    // Nobody changes it under its reader.
    let said = place.refused(&["resignature", "copy.img"]);
    assert!(said.contains("is in use") && said.contains("nothing was changed"), "{said}");
    assert!(place.lunfs(&["unmount", "copy.img"]).status.success());
    assert!(before == fs::read(place.0.join("copy.img")).expect("there"), "it was written to");
    write_durably(&a, "other", "the original goes on");
    assert!(place.lunfs(&["unmount", "a"]).status.success());
}

#[test]
fn a_copy_with_an_identity_of_its_own_is_a_volume_beside_its_original() {
    let Some(place) = Place::new("resignature") else { return };
    let a = place.mount("a");
    write_durably(&a, "letter", "precious");
    take_snapshot(&place, &a);
    let said = place.refused(&["resignature", "volume.img"]);
    assert!(said.contains("nothing was changed"), "the original is no copy: {said}");

    good(&place, &["resignature", "copy.img"]);
    let volume = |source| {
        let info = good(&place, &["info", "--json", source]);
        info.split_once("\"volume\":\"").expect("it is told").1[..36].to_owned()
    };
    assert_ne!(volume("volume.img"), volume("copy.img"));
    // What `blkid` shows, and /dev/disk/by-uuid.
    let seen =
        |image: &str| fs::read(place.0.join(image)).expect("an image")[8192 + 626..][..16].to_vec();
    assert_ne!(seen("volume.img"), seen("copy.img"));

    fs::create_dir(place.0.join("b")).expect("a mount point");
    let log = place.0.join("b.log");
    let log = log.to_str().expect("UTF-8");
    good(&place, &["mount", "--host", "a", "--log", log, "copy.img", "b"]);
    assert_eq!(read(&place, "b/letter").as_deref(), Some("precious"));
    fs::write(place.0.join("b/letter"), "changed").expect("it can be written");
    assert_eq!(read(&place, "a/letter").as_deref(), Some("precious"));
    for point in ["b", "a"] {
        assert!(place.lunfs(&["unmount", point]).status.success());
    }
    for source in ["volume.img", "copy.img"] {
        good(&place, &["check", "--offline", source]);
    }
}

/// The original was mounted anew after it was copied, so the copy named no process that lives.
/// Both were mounted for writing then, silently and with one identity.
#[test]
fn of_a_copy_and_its_original_one_is_mounted_for_writing() {
    let Some(place) = Place::new("twins") else { return };
    let a = place.mount("a");
    write_durably(&a, "letter", "precious");
    take_snapshot(&place, &a);
    good(&place, &["unmount", "a"]);
    drop(a);

    let a = place.mount("a");
    fs::create_dir(place.0.join("view")).expect("a mount point");
    let mount = ["mount", "--host", "b", "--log", "b.log"];
    let said = place.refused(&[&mount[..], &["copy.img", "view"]].concat());
    assert!(said.contains("volume.img, which \"a\""), "{said}");
    assert!(said.contains("add --copy") && said.contains("`lunfs resignature`"), "{said}");
    good(&place, &[&mount[..], &["--copy", "copy.img", "view"]].concat());
    assert_eq!(read(&place, "view/letter").as_deref(), Some("precious"));
    good(&place, &["unmount", "view"]);
    good(&place, &["unmount", "a"]);
    drop(a);

    // The copy came first, and may be what its admin means by the volume.
    let copy = Mount::new(&place, "copy.img", "copy");
    let said = place.refused(&[&mount[..], &["volume.img", "view"]].concat());
    assert!(said.contains("copy.img, which \"copy\""), "{said}");
    copy.unmount();

    let a = place.mount("a");
    good(&place, &["resignature", "copy.img"]);
    let copy = Mount::new(&place, "copy.img", "copy");
    copy.write("new");
    copy.unmount();
    good(&place, &["unmount", "a"]);
    drop(a);
}

/// With `--copy` the disk was taken for one that does not change, and blocks were read that
/// belonged to other files by then.
#[test]
fn a_second_path_to_a_disk_in_use_is_no_copy() {
    let Some(place) = Place::new("paths") else { return };
    let Some(disk) = Disk::new(&place, "volume.img", 512) else { return };
    let Some(path) = Disk::new(&place, &disk.0, 512) else { return };
    let (host, beside) =
        (Mount::new(&place, &path.0, "host"), Mount::new(&place, &path.0, "beside"));
    fs::create_dir(place.0.join("view")).expect("a mount point");
    let refused = |option: &[&str]| {
        let mount = ["mount", "--host", "b", "--log", "b.log", &disk.0, "view"];
        place.refused(&[&mount[..], option].concat())
    };
    let said = refused(&[]);
    assert!(said.contains(&format!("the same disk as {}", path.0)), "{said}");
    let said = refused(&["--copy"]);
    assert!(said.contains("is not a copy but a volume in use"), "{said}");
    let said = place.refused(&["resignature", &disk.0]);
    assert!(said.contains("this is the volume itself"), "{said}");
    host.write("one");
    beside.write("two");
    assert_eq!(host.names(), ["one", "two"]);
    host.unmount();
    beside.unmount();
}

/// Another machine mounts the copy for writing, where no lock of this one is seen.
#[test]
fn a_copy_is_not_read_any_more_when_a_host_writes_to_it() {
    let Some(place) = Place::new("written") else { return };
    let a = place.mount("a");
    take_snapshot(&place, &a);
    let copy = Mount::new(&place, "copy.img", "view");
    assert!(copy.names().is_empty());

    let image = open(&place, "copy.img");
    let mut block = [0; 4096];
    image.read_exact_at(&mut block, 0).expect("a read");
    let volume = Superblock::decode(&block, BlockNo(0)).expect("a superblock");
    let slot = SlotNo(0);
    let at = volume.geometry().slot_offset(slot);
    image.read_exact_at(&mut block, at).expect("a read");
    let mut heartbeat = Heartbeat::decode(&block[..RECORD], volume.volume, slot).expect("a slot");
    heartbeat.counter += 1;
    image.write_all_at(&heartbeat.encode(volume.volume)[..], at).expect("a write");

    wait_until("the end of the mount", || fs::read_dir(place.0.join("view")).is_err());
    let log = fs::read_to_string(place.0.join("view.log")).expect("a log");
    assert!(log.contains("is not a copy but a volume in use"), "{log}");
    good(&place, &["unmount", "a"]);
}

/// It was `live` for as long as nobody had recovered it.
#[test]
fn a_dead_host_is_not_live() {
    let Some(place) = Place::new("dead") else { return };
    let mut a = place.mount("a");
    let state = |source| {
        let hosts = good(&place, &["hosts", "--json", source]);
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
    let checked = good(&place, &["check", "--json", "volume.img"]);
    assert!(checked.contains("\"live_slots\":[]"), "{checked}");
    assert!(checked.contains("is dead: its program has ended"), "{checked}");
}

/// `ls` hung for ever, and could not be killed.
#[test]
fn a_signal_ends_a_program_that_waits_for_a_host_that_cannot_be_recovered() {
    let Some(place) = Place::new("killed") else { return };
    let (mut a, b) = (place.mount("a"), place.mount("b"));
    let slot = slot_of(&place, "a").to_string();
    let slot = good(&place, &["inspect", "volume.img", "slot", &slot]);
    let journal = number_behind(&slot, "journal: Some(BlockNo(").expect("it has one");
    // The last thing it does: its locks may go to the other host before long, and then nothing has
    // to be recovered.
    fs::create_dir(a.point.join("dir")).expect("a directory");
    write_durably(&a, "dir/file", "durable");
    // Both headers, and all records. The host is stopped meanwhile, and killed afterwards: a
    // dead one may be recovered at any moment.
    a.signal(Signal::STOP);
    let image = File::options().write(true).open(place.0.join("volume.img")).expect("the image");
    image.write_all_at(&vec![7; 256 * 4096], (journal + 4) * 4096).expect("a write");
    a.kill();

    let mut waiting = Command::new("ls").arg(b.point.join("dir")).stdout(Stdio::null()).spawn();
    let waiting = waiting.as_mut().expect("ls starts");
    wait_until("a question to the server", || waits_for_a_server(waiting));
    waiting.kill().expect("ours");
    wait_until("the end of ls", || waiting.try_wait().expect("ours").is_some());
    assert_eq!(waiting.wait().expect("it has ended").signal(), Some(Signal::KILL.as_raw()));

    let failed = fs::read_dir(b.point.join("dir")).expect_err("nobody knows what is there");
    assert_eq!(failed.raw_os_error(), Some(Errno::UCLEAN.raw_os_error()));
    let checked = place.lunfs(&["check", "volume.img"]);
    assert_eq!(checked.status.code(), Some(1));
    let checked = String::from_utf8_lossy(&checked.stdout).into_owned();
    assert!(checked.contains("both copies of its header are damaged"), "{checked}");
}

/// One bad block in the journal of a dead host: every mount refused the root directory, `check`
/// called the volume clean, and nothing led out of that.
#[test]
fn a_volume_with_a_bad_block_in_a_dead_hosts_journal_can_be_used_again() {
    let Some(place) = Place::new("bad-journal") else { return };
    let mut a = place.mount("a");
    let slot = slot_of(&place, "a").to_string();
    let slot = good(&place, &["inspect", "volume.img", "slot", &slot]);
    let journal = number_behind(&slot, "journal: Some(BlockNo(").expect("it has one");
    write_durably(&a, "letter", "precious");
    write_durably(&a, "last", "precious, too");
    a.kill();
    let image = File::options().write(true).open(place.0.join("volume.img")).expect("the image");
    image.write_all_at(&[7; 4096], (journal + JOURNAL_RING) * 4096).expect("a write");

    let said = |output: &Output| String::from_utf8_lossy(&output.stdout).into_owned();
    let checked = place.lunfs(&["check", "volume.img"]);
    assert_eq!(checked.status.code(), Some(1), "{}", said(&checked));
    assert!(said(&checked).contains("--give-up-journals"), "{}", said(&checked));
    assert_eq!(place.lunfs(&["check", "--repair", "volume.img"]).status.code(), Some(1));
    let repaired = place.lunfs(&["check", "--repair", "--give-up-journals", "volume.img"]);
    let repaired = said(&repaired);
    assert!(repaired.contains("given up: ") && repaired.contains("\n  /\n"), "{repaired}");

    let b = place.mount("b");
    assert_eq!(fs::read_to_string(b.point.join("last")).expect("it is there"), "precious, too");
    write_durably(&b, "new", "text");
}
