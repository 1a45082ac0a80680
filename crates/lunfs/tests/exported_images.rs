//! Image locks, format checks and serials of exports.

use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use lunfs_harness::guest::{GET_ID, Guest, WRITE};
use lunfs_harness::nbd::{Client, FUA};
use lunfs_harness::{Fixture, Host, json, run_ok, stderr_of, wait_until};
use lunfs_needs::test_needs;
use rustix::fs::{FlockOperation, flock, listxattr, removexattr};
use serde_json::{Value, json};

const MIB: u64 = 1 << 20;
const HEADER: &[u8] = b"QFI\xfb\0\0\0\x03";

/// A minimal footer of a fixed VHD.
fn vhd_footer() -> [u8; 512] {
    let mut footer = [0; 512];
    footer[..8].copy_from_slice(b"conectix");
    let sum: u32 = footer.iter().map(|byte| u32::from(*byte)).sum();
    footer[64..68].copy_from_slice(&(!sum).to_be_bytes());
    footer
}

fn image(host: &Host, name: &str) -> File {
    let options =
        File::options().read(true).write(true).create_new(true).open(host.point.join(name));
    let file = options.expect("a new file");
    file.set_len(MIB).expect("its size");
    file
}

/// A qemu-io process that holds an image open until dropped.
struct QemuIo(Child);

impl QemuIo {
    fn open(image: &Path) -> QemuIo {
        let mut command = Command::new("qemu-io");
        command.args(["-f", "raw"]).arg(image);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("qemu-io starts");
        // The prompt appears once the image is open.
        let mut prompt = [0; 1];
        child.stdout.as_mut().expect("piped").read_exact(&mut prompt).expect("it has the image");
        QemuIo(child)
    }
}

impl Drop for QemuIo {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Writes to an image with qemu-io and returns the error; empty on success.
fn qemu_writes(image: &Path) -> String {
    let output =
        Command::new("qemu-io").args(["-f", "raw", "-c", "write 0 512"]).arg(image).output();
    let output = output.expect("qemu-io starts");
    if output.status.success() { String::new() } else { stderr_of(&output) }
}

/// Regression: any host could export the image of a running VM for writing.
#[test_needs(fuse, qemu)]
fn exports_and_qemu_exclude_each_other_on_every_host() {
    let fixture = Fixture::new("image-locks");
    let (a, b) = (fixture.mount("a"), fixture.mount("b"));
    drop(image(&a, "vm.raw"));
    let (on_a, on_b) = (a.point.join("vm.raw"), b.point.join("vm.raw"));
    let [from_a, from_b] =
        ["a", "b"].map(|host| (format!("{host}/vm.raw"), format!("{host}.sock")));
    let export_a = ["export", "nbd", &from_a.0, "--socket", &from_a.1];
    let export_b = ["export", "nbd", &from_b.0, "--socket", &from_b.1];

    let vm = QemuIo::open(&on_b);
    let pid = vm.0.id();
    let message = fixture.refused(&export_a);
    assert!(message.contains(&format!("locked by process {pid} on host \"b\"")), "{message}");
    assert!(
        message.contains("nothing was done") && !fixture.0.join("a.sock").exists(),
        "{message}"
    );
    let message = fixture.refused(&[&export_b[..], &["--read-only"]].concat());
    assert!(message.contains(&format!("locked by process {pid} (\"qemu-io\")")), "{message}");
    run_ok(&fixture, &[&export_a[..], &["--shared"]].concat());
    run_ok(&fixture, &["unexport", "a.sock"]);
    drop(vm);

    run_ok(&fixture, &export_a);
    for image in [&on_a, &on_b] {
        let message = qemu_writes(image);
        assert!(message.contains("Failed to get \"write\" lock"), "{message}");
    }
    run_ok(&fixture, &export_b);
    let mut client = Client::connect(&fixture.0.join("b.sock"));
    client.write(FUA, 0, b"two exports of one file").expect("exports can coexist");
    drop(client);
    run_ok(&fixture, &["unexport", "a.sock"]);
    assert!(!qemu_writes(&on_a).is_empty(), "the other export is still there");
    run_ok(&fixture, &["unexport", "b.sock"]);
    assert_eq!(qemu_writes(&on_a), "", "no longer in use");

    run_ok(&fixture, &[&export_a[..], &["--read-only"]].concat());
    assert!(!qemu_writes(&on_b).is_empty(), "its clients would read what changes under them");
    let read = ["-r", "-f", "raw", "-c", "read 0 512"];
    let read = Command::new("qemu-io").args(read).arg(&on_b).output();
    assert!(read.expect("qemu-io starts").status.success());
}

/// A dead host's locks are released. After a remount, the image is locked for the waiting VM again.
#[test_needs(fuse, qemu)]
fn image_locks_end_with_the_host_and_are_restored_at_remount() {
    let fixture = Fixture::new("image-host-dies");
    let (a, b) = (fixture.mount("a"), fixture.mount("b"));
    drop(image(&a, "vm.raw"));
    let mut guest = Guest::connect(&lunfs_harness::guest::export(&fixture, "a/vm.raw", &[]));
    guest.execute(WRITE, 0, &[1; 512], 0).expect("a write");
    assert!(!qemu_writes(&b.point.join("vm.raw")).is_empty());
    let a = guest.restart_daemon(&fixture, a);
    let message = qemu_writes(&b.point.join("vm.raw"));
    assert!(message.contains("Failed to get \"write\" lock"), "{message}");
    drop((guest, a));
    wait_until("the end of the dead host", || qemu_writes(&b.point.join("vm.raw")).is_empty());
}

#[test_needs(fuse)]
fn locked_file_is_not_exported() {
    let fixture = Fixture::new("image-flock");
    let a = fixture.mount("a");
    let file = image(&a, "vm.raw");
    flock(&file, FlockOperation::NonBlockingLockExclusive).expect("it is free");
    let export = ["export", "nbd", "a/vm.raw", "--socket", "vm.sock"];
    let message = fixture.refused(&export);
    assert!(message.contains(&format!("locked by process {}", std::process::id())), "{message}");
    let message = fixture.refused(&["disk", "convert", "a/vm.raw"]);
    assert!(message.contains(&format!("process {}", std::process::id())), "{message}");
    drop(file);
    run_ok(&fixture, &export);
}

/// Regression: the guest saw a corrupt disk, or one with an extra sector.
#[test_needs(fuse)]
fn non_raw_image_needs_an_explicit_format() {
    let fixture = Fixture::new("image-format");
    let a = fixture.mount("a");
    image(&a, "vm.qcow2").write_all_at(HEADER, 0).expect("a write");
    image(&a, "vm.vhd").write_all_at(&vhd_footer(), MIB - 512).expect("a write");
    for (path, format) in [("a/vm.qcow2", "a qcow2 image"), ("a/vm.vhd", "a VHD image")] {
        let export = ["export", "nbd", path, "--socket", "vm.sock"];
        for command in [&export[..], &["disk", "convert", path]] {
            let message = fixture.refused(command);
            let is_explained = message.contains(&format!("it is {format}"));
            assert!(is_explained && message.contains("nothing was done"), "{message}");
            run_ok(&fixture, &[command, &["--format", "raw"]].concat());
            let _ = fixture.lunfs(&["unexport", "vm.sock"]);
        }
    }
}

/// A guest may write any header to its disk, which must remain exportable.
#[test_needs(fuse)]
fn a_raw_disk_stays_raw_whatever_its_guest_writes() {
    let fixture = Fixture::new("image-raw");
    let a = fixture.mount("a");
    drop((image(&a, "head.raw"), image(&a, "end.raw")));
    run_ok(&fixture, &["disk", "create", "a/disk", "--size", "1M"]);
    let header = [HEADER, &[0; 504]].concat();
    let footer = vhd_footer().to_vec();
    let writes = [("a/head.raw", 0, &header), ("a/end.raw", MIB - 512, &footer)];
    for (path, at, sector) in writes.into_iter().chain([("a/disk", 0, &header)]) {
        let socket = lunfs_harness::guest::export(&fixture, path, &[]);
        let mut guest = Guest::connect(&socket);
        // The first write allocates; later ones use direct I/O.
        for _ in 0..2 {
            guest.execute(WRITE, at / 4096 * 8, &[0; 4096], 0).expect("a write");
            guest.execute(lunfs_harness::guest::FLUSH, 0, b"", 0).expect("a flush");
        }
        guest.execute(WRITE, at / 512, sector, 0).expect("a write");
        drop(guest);
        run_ok(&fixture, &["unexport", path]);
        run_ok(&fixture, &["export", "nbd", path, "--socket", "again.sock"]);
        let mut client = Client::connect(&fixture.0.join("again.sock"));
        assert_eq!(client.read(at, 8).as_deref(), Ok(&sector[..8]));
        drop(client);
        run_ok(&fixture, &["unexport", path]);
    }
}

#[test_needs(fuse)]
fn the_last_sector_of_a_shrunk_file_is_inspected_although_it_was_cached() {
    let fixture = Fixture::new("image-shrunk");
    let a = fixture.mount("a");
    let file = image(&a, "vm.raw");
    file.write_all_at(&vec![1; 2 << 20], 0).expect("a write");
    let export = ["export", "nbd", "a/vm.raw", "--socket", "vm.sock"];
    run_ok(&fixture, &export);
    let mut early = Client::connect(&fixture.0.join("vm.sock"));
    file.set_len(MIB).and_then(|()| file.sync_all()).expect("a truncation");
    early.write(0, MIB / 2, &[2; 4096]).expect("an overwrite, which fills the cache");
    let mut late = Client::connect(&fixture.0.join("vm.sock"));
    late.write(0, MIB / 2, &[3; 4096]).expect("an overwrite, which opens the cache again");
    late.write(0, MIB - 4096, &[&[0; 3584][..], &vhd_footer()].concat()).expect("a write");
    drop((early, late, file));
    run_ok(&fixture, &["unexport", "a/vm.raw"]);
    run_ok(&fixture, &export);
}

fn copy_volume(fixture: &Fixture) {
    let mut copy = Command::new("cp");
    copy.args(["--sparse=always", "volume.img", "copy.img"]).current_dir(&fixture.0);
    assert!(copy.status().expect("cp starts").success());
}

fn serial(fixture: &Fixture, path: &str) -> String {
    json(fixture, &["disk", "serial", path])["serial"].as_str().expect("a serial").to_owned()
}

/// Regression: the first disks of two volumes had one serial, and a guest mounted the wrong one.
#[test_needs(fuse)]
fn disks_of_different_volumes_have_different_serials() {
    let (one, other) = (Fixture::new("serial-one"), Fixture::new("serial-other"));
    let (a, _other) = (one.mount("a"), other.mount("a"));
    let mut seen = Vec::new();
    for fixture in [&one, &other] {
        run_ok(fixture, &["disk", "create", "a/disk", "--size", "1M"]);
        run_ok(fixture, &["snapshot", "create", "a/disk@s"]);
        run_ok(fixture, &["clone", "a/disk@s", "a/clone"]);
        fs::write(fixture.0.join("a/file"), [0; 512]).expect("a file");
        seen.extend(["a/disk", "a/clone", "a/file"].map(|path| serial(fixture, path)));
    }
    let mut different = seen.clone();
    different.sort();
    different.dedup();
    assert_eq!(different.len(), 6, "{seen:?}");
    assert!(seen.iter().all(|serial| (1..=20).contains(&serial.len())), "{seen:?}");

    // The guest sees this serial. It is the same on every host and survives changes to the disk.
    let mut guest = Guest::connect(&lunfs_harness::guest::export(&one, "a/disk", &[]));
    let name = guest.execute(GET_ID, 0, b"", 20).expect("a name");
    assert_eq!(String::from_utf8_lossy(&name).trim_end_matches('\0'), seen[0]);
    drop(guest);
    run_ok(&one, &["unexport", "a/disk"]);
    run_ok(&one, &["snapshot", "rollback", "a/disk@s"]);
    run_ok(&one, &["disk", "convert", "a/file"]);
    let _b = one.mount("b");
    assert_eq!([serial(&one, "b/disk"), serial(&one, "b/file")], [&*seen[0], &seen[2]]);

    // A copy has the same serial until it is changed; exporting both gives a warning.
    run_ok(&other, &["disk", "serial", "a/disk", &seen[0]]);
    run_ok(&one, &["export", "nbd", "a/disk", "--socket", "s"]);
    let twin = other.lunfs(&["export", "nbd", "a/disk", "--socket", "s", "--json"]);
    let info: Value = serde_json::from_slice(&twin.stdout).expect("JSON");
    assert_eq!(info["same_serial"], json!([a.point.join("disk")]));
    assert!(stderr_of(&twin).contains("a guest with both may confuse them"));
    run_ok(&other, &["disk", "serial", "a/disk", "--new"]);
    assert_ne!(serial(&other, "a/disk"), seen[0]);
    let message = one.refused(&["disk", "serial", "a/disk", "more than 20 characters"]);
    assert!(message.contains("1 to 20"), "{message}");
}

/// Regression: a converted disk shared its serial with its first snapshot, which is the former
/// plain file. Duplicate serials in a copy of the volume gave no warning.
#[test_needs(fuse)]
fn snapshot_has_its_own_serial_and_duplicates_are_reported() {
    let fixture = Fixture::new("serial-copy");
    let a = fixture.mount("a");
    drop(image(&a, "vm.raw"));
    run_ok(&fixture, &["disk", "convert", "a/vm.raw"]);
    run_ok(&fixture, &["snapshot", "create", "a/vm.raw@s"]);
    let export = |path: &str, socket: &str| {
        json(&fixture, &["export", "nbd", path, "--read-only", "--socket", socket])
    };
    let of_snapshot = export("a/vm.raw@s", "s.sock");
    assert_ne!(of_snapshot["serial"], serial(&fixture, "a/vm.raw"));
    run_ok(&fixture, &["unexport", "s.sock"]);

    copy_volume(&fixture);
    fs::create_dir(fixture.0.join("c")).expect("a mount point");
    let log = fixture.0.join("c.log");
    run_ok(&fixture, &["mount", "--copy", "--log", log.to_str().expect("UTF-8"), "copy.img", "c"]);
    assert_eq!(export("a/vm.raw", "a.sock")["same_serial"], json!([]));
    assert_eq!(export("a/vm.raw", "again.sock")["same_serial"], json!([]), "it is the same disk");
    assert_eq!(export("c/vm.raw", "c.sock")["same_serial"], json!([a.point.join("vm.raw")]));
    run_ok(&fixture, &["unmount", "c"]);
}

/// Regression: new disks of a volume and its copy got the same addresses, and so the same serials.
#[test_needs(fuse)]
fn disks_made_after_resignature_differ_from_those_of_the_original() {
    let fixture = Fixture::new("serial-resignature");
    {
        let before = fixture.mount("a");
        run_ok(&fixture, &["disk", "create", "a/old", "--size", "1M"]);
        for name in ["exported", "file"] {
            fs::write(before.point.join(name), [0; 512]).expect("a file");
        }
        run_ok(&fixture, &["export", "nbd", "a/exported", "--socket", "a.sock"]);
        run_ok(&fixture, &["unexport", "a.sock"]);
        run_ok(&fixture, &["unmount", "a"]);
    }
    copy_volume(&fixture);
    run_ok(&fixture, &["resignature", "copy.img"]);
    let _a = fixture.mount("a");
    fs::create_dir(fixture.0.join("c")).expect("a mount point");
    let log = fixture.0.join("c.log");
    run_ok(&fixture, &["mount", "--log", log.to_str().expect("UTF-8"), "copy.img", "c"]);
    let mut seen = Vec::new();
    for host in ["a", "c"] {
        let at = |name: &str| format!("{host}/{name}");
        run_ok(&fixture, &["disk", "create", &at("new"), "--size", "1M"]);
        run_ok(&fixture, &["clone", &at("old"), &at("clone")]);
        run_ok(&fixture, &["disk", "convert", &at("file")]);
        fs::write(fixture.0.join(at("plain")), [0; 512]).expect("a file");
        seen.extend(["new", "clone", "file", "plain"].map(|name| serial(&fixture, &at(name))));
        run_ok(&fixture, &["snapshot", "create", &at("new@s")]);
        let socket = format!("{host}.sock");
        let export = ["export", "nbd", &at("new@s"), "--socket", &socket];
        seen.push(json(&fixture, &export)["serial"].to_string());
    }
    let mut different = seen.clone();
    different.sort();
    different.dedup();
    assert_eq!(different.len(), 10, "{seen:?}");
    // Existing serials are preserved, so a guest started from the copy finds its disks.
    for name in ["old", "exported"] {
        assert_eq!(serial(&fixture, &format!("a/{name}")), serial(&fixture, &format!("c/{name}")));
    }
    run_ok(&fixture, &["unexport", "c.sock"]);
    run_ok(&fixture, &["unmount", "c"]);
}

/// Regression: old disks were recognised by the time of the first mount after an upgrade. With a
/// slow clock, or for a disk that 0.1.0 created later, the serial changed under the guest.
#[test_needs(fuse)]
fn disks_made_by_version_0_1_0_keep_their_serials() {
    let fixture = Fixture::new("serial-old");
    let a = fixture.mount("a");
    run_ok(&fixture, &["disk", "create", "a/disk", "--size", "1M"]);
    run_ok(&fixture, &["snapshot", "create", "a/disk@s"]);
    // That version does not set the attribute.
    let disk = a.point.join("disk");
    removexattr(&disk, "trusted.lunfs-serial").expect("a new disk has it");
    for path in ["a/disk", "a/disk@s"] {
        let reply = json(&fixture, &["export", "nbd", path, "--socket", "a.sock"]);
        let id = match path.ends_with("@s") {
            true => &json(&fixture, &["snapshot", "list", "a/disk"])["snapshots"][0]["id"],
            false => &reply["file"],
        };
        assert_eq!(&reply["serial"], id, "{path}");
        let (address, birth) = id.as_str().and_then(|id| id.split_once('-')).expect("two numbers");
        assert!(address.len() < 8 && birth.len() < 8, "{id}");
        run_ok(&fixture, &["unexport", "a.sock"]);
    }
    run_ok(&fixture, &["disk", "serial", "a/disk", "--new"]);
    assert_eq!(serial(&fixture, "a/disk").len(), 17);
    // The attribute is not listed, so a copy with all attributes gets its own serial.
    assert_eq!(listxattr(&disk, &mut [0; 100]), Ok(0));
}

/// Regression: QEMU locks a disk at open, but a host owns it only from the first I/O. In between,
/// another host could delete it with its snapshots.
#[test_needs(fuse, qemu)]
fn a_disk_that_is_locked_on_another_host_is_neither_deleted_nor_rolled_back() {
    let fixture = Fixture::new("image-locked-disk");
    let (a, _b) = (fixture.mount("a"), fixture.mount("b"));
    run_ok(&fixture, &["disk", "create", "a/vm", "--size", "1M"]);
    run_ok(&fixture, &["snapshot", "create", "a/vm@s"]);
    let commands = [["disk", "delete", "b/vm"], ["snapshot", "rollback", "b/vm@s"]];
    let assert_refused = |how: &str| {
        for command in &commands {
            let message = fixture.refused(command);
            let why = format!("{how} on host \"a\"");
            assert!(message.contains(&why) && message.contains("nothing was done"), "{message}");
        }
    };
    let vm = QemuIo::open(&a.point.join("vm"));
    assert_refused("");
    drop(vm);
    run_ok(&fixture, &["export", "nbd", "a/vm", "--socket", "vm.sock"]);
    assert_refused("in use by an export");
    run_ok(&fixture, &["unexport", "vm.sock"]);
    for command in commands.iter().rev() {
        run_ok(&fixture, command);
    }
}
