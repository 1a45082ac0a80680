//! What the package adds to the program: the helpers of mount(8) and umount(8), the order of mount
//! units, and restarts. `cargo xtask prove package` tests the same under a real systemd.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use lunfs_harness::guest::{FLUSH, Guest, READ, WRITE, bytes, create_disk, export};
use lunfs_harness::{Fixture, Host, daemon_of, is_mounted, json, run_ok, stderr_of, wait_until};
use lunfs_needs::test_needs;
use rustix::fs::{
    AtFlags, CWD, IFlags, StatxFlags, ioctl_getflags, ioctl_setflags, makedev, statx,
};

use crate::lines::ok;

const LUNFS: &str = env!("CARGO_BIN_EXE_lunfs");
/// The pages of the manual whose examples are tested.
const MANUAL: &str = concat!(
    include_str!("../../../docs/volumes.md"),
    include_str!("../../../docs/vms.md"),
    include_str!("../../../docs/reference/logs.md"),
);
const SERVICE: &str = include_str!("../../../packaging/systemd/lunfs@.service");
const RESTART: [&str; 3] = ["restart", "--assume-reconnect", "a"];

fn file_of_manual(name: &str) -> &'static str {
    let (_, text) = MANUAL.split_once(&format!("# {name}\n")).expect(name);
    text.split_once("```").expect("it ends").0
}

/// The program under another name.
fn named(name: &str) -> Command {
    let mut command = Command::new(LUNFS);
    command.arg0(name).stdin(Stdio::null());
    command
}

fn helper(fixture: &Fixture, name: &str, arguments: &[&str]) -> Output {
    named(name).args(arguments).current_dir(&fixture.0).output().expect("it starts")
}

fn listed<'u>(unit: &'u str, key: &str) -> Vec<&'u str> {
    unit.lines().filter_map(|line| line.strip_prefix(key)).flat_map(|it| it.split(' ')).collect()
}

/// Regression: at shutdown the mount stopped first, and running VMs lost their disks. With an image
/// on iSCSI, the storage logged out while VMs were still shutting down.
#[test]
fn fstab_mount_is_ordered_between_its_storage_and_vms() {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("units-fstab");
    let _ = fs::remove_dir_all(&dir);
    fs::create_dir_all(&dir).expect("a directory");
    fs::write(dir.join("fstab"), file_of_manual("/etc/fstab")).expect("a file");
    let made = named("lunfs-generator").arg(&dir).env("SYSTEMD_FSTAB", dir.join("fstab")).output();
    assert!(made.expect("it starts").status.success());
    let unit = fs::read_to_string(dir.join("mnt-ds1.mount.d/lunfs.conf")).expect("a drop-in");
    for storage in ["iscsid.service", "open-iscsi.service", "multipathd.service"] {
        assert!(listed(&unit, "After=").contains(&storage), "{storage}: {unit}");
    }
    let users = listed(&unit, "Before=");
    assert!(users.contains(&"libvirt-guests.service") && users.contains(&"pve-guests.service"));
    assert!(users.iter().all(|user| listed(SERVICE, "Before=").contains(user)), "{users:?}");
    fs::remove_dir_all(&dir).expect("remove");
}

#[test]
fn packaged_logrotate_configuration_is_the_tested_one() {
    let packaged = include_str!("../../../packaging/etc/logrotate.d/lunfs");
    assert_eq!(packaged, file_of_manual("/etc/logrotate.d/lunfs"));
}

#[test_needs(fuse)]
fn helpers_mount_and_unmount_durably() {
    let fixture = Fixture::new("helpers");
    let point = fixture.0.join("a");
    fs::create_dir(&point).expect("a mount point");
    let options = format!("rw,_netdev,nofail,host=first,log={}/a.log", fixture.0.display());
    // The second is `mount -a`.
    for _ in 0..2 {
        let mounted = helper(&fixture, "mount.lunfs", &["volume.img", "a", "-n", "-o", &options]);
        assert!(mounted.status.success() && mounted.stdout.is_empty(), "{}", stderr_of(&mounted));
    }
    let info = json(&fixture, &["info", "a"]);
    assert_eq!(info["name"], "first");
    assert!(info["commit"].is_string() && info["commit"] == info["daemon_commit"], "{info}");
    let file = fs::File::create(point.join("file")).expect("a file");
    let refused = helper(&fixture, "umount.fuse.lunfs", &["a"]);
    assert_eq!(refused.status.code(), Some(32));
    assert!(stderr_of(&refused).contains("the mount is busy"), "{}", stderr_of(&refused));
    drop(file);

    // Only the bind mount goes.
    let bound = fixture.0.join("bound");
    fs::create_dir(&bound).expect("a mount point");
    rustix::mount::mount_bind(&point, &bound).expect("a bind mount");
    assert!(named("umount.lunfs").arg(&bound).status().expect("it starts").success());
    assert!(!is_mounted(&bound) && is_mounted(&point));

    let unmounted = helper(&fixture, "umount.fuse.lunfs", &["a"]);
    assert!(unmounted.status.success(), "{}", stderr_of(&unmounted));
    assert_eq!(json(&fixture, &["info", "volume.img"])["slots_in_use"], 0);
}

#[test_needs(fuse)]
fn listed_exports_start_despite_a_bad_line() {
    let fixture = Fixture::new("listed");
    let _a = fixture.mount("a");
    for disk in ["a/vm.raw", "a/old db.raw"] {
        create_disk(&fixture, disk);
    }
    let dir = fixture.0.to_str().expect("UTF-8");
    let lines = file_of_manual("/etc/lunfs/exports")
        .replace("/mnt/ds1", &format!("{dir}/a"))
        .replace("/run", dir)
        .replace("libvirt-qemu", "1234")
        .replace("backup", "root");
    fs::write(fixture.0.join("exports"), format!("nbd --what\n{lines}")).expect("a file");
    for _ in 0..2 {
        let message = fixture.refused(&["export", "all", "--config", "."]);
        assert!(message.contains("exports:1: ") && message.lines().count() == 1, "{message}");
    }
    assert_eq!(lunfs_harness::problems(&fixture, "a"), ["export_missing"]);
    fs::write(fixture.0.join("exports"), format!("{lines}nbd {dir}/a/none --socket {dir}/none"))
        .expect("a file");
    assert_eq!(lunfs_harness::problems(&fixture, "a"), ["export_missing"]);
    create_disk(&fixture, "a/none");
    run_ok(&fixture, &["export", "all", "--config", "."]);
    assert_eq!(lunfs_harness::problems(&fixture, "a"), [""; 0]);
    assert_eq!(access(&fixture.0.join("vms/vm.sock")), (1234, 0, 0o600));
    assert_eq!(access(&fixture.0.join("vms/db.sock")), (0, 0, 0o660));
    let unknown = ["export", "nbd", "a/vm.raw", "--socket", "s", "--owner", "no such user"];
    assert!(fixture.refused(&unknown).contains("there is no user"));
}

fn access(socket: &Path) -> (u32, u32, u32) {
    let found = fs::metadata(socket).expect("a socket");
    (found.uid(), found.gid(), found.mode() & 0o7777)
}

#[test_needs(fuse)]
fn restart_keeps_exports_and_unflushed_writes() {
    let fixture = Fixture::new("restart");
    let a = fixture.mount("a");
    create_disk(&fixture, "a/vm.raw");
    let socket = export(&fixture, "a/vm.raw", &["--group", "77"]);
    std::os::unix::fs::chown(&socket, Some(55), None).expect("by hand");
    let mut guest = Guest::connect(&socket);
    // A running guest follows its file, not its name.
    fs::hard_link(a.point.join("vm.raw"), a.point.join("renamed.raw")).expect("another name");
    fs::remove_file(a.point.join("vm.raw")).expect("it is not the last");
    create_disk(&fixture, "a/vm.raw");
    for round in 0..2 {
        let (old, data) = (daemon_of(&fixture, &a), bytes(8192 + round * 512));
        guest.execute(WRITE, 64 * round as u64, &data, 0).expect("a write");
        run_ok(&fixture, &RESTART);
        assert_ne!(daemon_of(&fixture, &a), old);
        guest.assert_disconnected();
        guest.reconnect(&socket);
        assert!(guest.execute(READ, 64 * round as u64, b"", data.len()).expect("a read") == data);
        guest.execute(FLUSH, 0, b"", 0).expect("a flush");
    }
    assert_eq!(access(&socket), (55, 77, 0o660));
    let log = fs::read_to_string(fixture.0.join("a.log")).expect("a log");
    assert!(!log.contains("\"recovered\""), "to other hosts it is a clean unmount: {log}");
}

#[test_needs(fuse)]
fn restart_is_refused_while_it_would_take_a_disk_away() {
    let fixture = Fixture::new("obstacles");
    let a = fixture.mount("a");
    create_disk(&fixture, "a/vm.raw");
    let old = daemon_of(&fixture, &a);
    let mut guest = Guest::connect(&export(&fixture, "a/vm.raw", &[]));
    let file = fs::File::create(a.point.join("open")).expect("a file");
    let message = fixture.refused(&["restart", "a"]);
    assert!(
        message.contains("is not known to reconnect") && message.contains("/open"),
        "{message}"
    );
    drop(file);
    // A shared export of a locked file takes no locks, which would protect its name.
    let locked = lunfs_harness::guest::disk(&a, "shared.raw", 4096);
    locked.lock().expect("it is free");
    run_ok(&fixture, &["export", "nbd", "a/shared.raw", "--shared", "--socket", "shared.sock"]);
    drop(locked);
    fs::remove_file(a.point.join("shared.raw")).expect("it is deleted");
    assert!(fixture.refused(&RESTART).contains("the file is deleted"));
    assert_eq!(lunfs_harness::problems(&fixture, "a"), ["export_deleted"]);
    assert_eq!(daemon_of(&fixture, &a), old);
    guest.execute(WRITE, 0, &bytes(512), 0).expect("it still has its disk");
}

/// Regression: only the next daemon noticed, after the old one had left, and the mount was dead.
#[test_needs(fuse)]
fn restart_is_refused_if_the_next_daemon_could_not_mount() {
    let fixture = Fixture::new("checked");
    let a = fixture.mount("a");
    let old = daemon_of(&fixture, &a);
    let superblocks = "for at in 0 256; do dd bs=4k count=1 conv=notrunc,fsync skip=$at seek=$at";
    let copy = |from: &str, to: &str| format!("{superblocks} if={from} of={to}; done");
    ok(&fixture, &copy("volume.img", "saved"));
    for (fault, why, remedy) in [
        (&*copy("/dev/zero", "volume.img"), "superblock", &*copy("saved", "volume.img")),
        ("mv volume.img moved", "volume.img", "mv moved volume.img"),
        ("rm a.log; mkdir a.log", "cannot log", "rmdir a.log"),
    ] {
        ok(&fixture, fault);
        let message = fixture.refused(&RESTART);
        assert!(message.contains(why) && message.contains("keeps running"), "{message}");
        ok(&fixture, remedy);
        assert_eq!(daemon_of(&fixture, &a), old);
    }
    run_ok(&fixture, &RESTART);
}

/// Regression: a file that was created between an unmount and the next mount landed in the
/// directory below, and vanished.
#[test_needs(fuse)]
fn nothing_is_created_below_the_mount_point_during_a_restart() {
    let fixture = Fixture::new("sealed");
    let a = fixture.mount("a");
    let (is_over, below) = (AtomicBool::new(false), fs::metadata(&fixture.0).unwrap().dev());
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                // A request to the daemon would keep the mount busy.
                let flags = AtFlags::STATX_DONT_SYNC;
                let found = statx(CWD, &a.point, flags, StatxFlags::empty());
                if found.is_ok_and(|it| makedev(it.stx_dev_major, it.stx_dev_minor) == below) {
                    drop(fs::create_dir(a.point.join("lost")));
                }
            }
        });
        let restarts = (0..8).filter(|_| fixture.lunfs(&RESTART).status.success()).count();
        is_over.store(true, Ordering::Relaxed);
        assert!(restarts > 0);
    });
    run_ok(&fixture, &["unmount", "a"]);
    fs::remove_dir(&a.point).expect("it is empty, and not immutable");
}

/// A file that was created during the restart landed on that file system, and vanished.
#[test_needs(fuse)]
fn a_restart_is_refused_on_a_file_system_without_an_immutable_flag() {
    let fixture = Fixture::new("unsealed");
    ok(&fixture, "mkdir ram; mount -t ramfs ramfs ram; mkdir ram/a; lunfs mount volume.img ram/a");
    let refusal = fixture.lunfs(&["restart", "ram/a"]);
    ok(&fixture, "touch ram/a/file; lunfs restart --assume-idle ram/a");
    // Nothing can land on a read-only file system.
    ok(&fixture, "mount -o remount,ro ram; lunfs restart ram/a");
    ok(&fixture, "rm ram/a/file; lunfs unmount ram/a; umount ram");
    assert!(stderr_of(&refusal).contains("cannot be made immutable"), "{refusal:?}");
}

#[test_needs(fuse)]
fn only_the_flag_of_an_interrupted_restart_is_reported_and_cleared() {
    for is_of_restart in [true, false] {
        let fixture = Fixture::new("immutable");
        let point = fixture.0.join("a");
        fs::create_dir(&point).expect("a mount point");
        let dir = fs::File::open(&point).expect("it exists");
        let flags = ioctl_getflags(&dir).expect("it has flags");
        match is_of_restart {
            true => _ = std::mem::ManuallyDrop::new(lunfs_host::daemon::seal::Seal::new(&point)),
            false => ioctl_setflags(&dir, flags | IFlags::IMMUTABLE).expect("as chattr does"),
        }
        let is_refused = fs::write(point.join("lost"), "").is_err();
        let status = String::from_utf8(fixture.lunfs(&["status", "a"]).stdout).expect("text");
        let _a = fixture.mount("a");
        run_ok(&fixture, &RESTART);
        run_ok(&fixture, &["unmount", "a"]);
        let is_left = ioctl_getflags(&dir).expect("it has flags").contains(IFlags::IMMUTABLE);
        ioctl_setflags(&dir, flags).expect("it is cleared");
        assert!(is_refused);
        assert_eq!((status.contains("chattr -i"), is_left), (is_of_restart, !is_of_restart));
    }
}

/// Regression: `umount` removed the dead mount and succeeded, and the next daemon mounted again.
#[test_needs(fuse)]
fn unmount_between_two_daemons_is_not_undone() {
    let fixture = Fixture::new("undone");
    let point = fixture.0.join("a");
    fs::create_dir(&point).expect("a mount point");
    let resume = ["mount", "--resume", "--foreground", "--log=a.log", "volume.img", "a"];
    assert!(fixture.refused(&resume).contains("while its daemon was being replaced"));
    assert!(!is_mounted(&point));
    assert_eq!(json(&fixture, &["info", "volume.img"])["slots_in_use"], 0);
}

/// Regression: the export came back by the snapshot's name, which another snapshot had by then.
#[test_needs(fuse)]
fn export_of_a_replaced_snapshot_is_not_restored() {
    let fixture = Fixture::new("replaced");
    let a = fixture.mount("a");
    create_disk(&fixture, "a/vm.raw");
    for (snapshot, socket) in [("a/vm.raw@kept", "kept.sock"), ("a/vm.raw@daily", "daily.sock")] {
        run_ok(&fixture, &["snapshot", "create", snapshot]);
        run_ok(&fixture, &["export", "nbd", snapshot, "--socket", socket]);
    }
    run_ok(&fixture, &["snapshot", "delete", "a/vm.raw@daily"]);
    run_ok(&fixture, &["snapshot", "create", "a/vm.raw@daily"]);
    // The command would wait 10 s for the missing export.
    let mut restart = fixture.command(&RESTART).spawn().expect("it starts");
    fixture.wait_for_log("a", |log| log.contains("daily.sock is not restored"));
    restart.kill().expect("it is killed");
    restart.wait().expect("it ends");
    assert!(fixture.0.join("kept.sock").exists() && !fixture.0.join("daily.sock").exists());
    // The interrupted restart may leave the mount point immutable, and the fixture undeletable.
    drop(a);
    crate::lines::run(&fixture, "chattr -i a");
}

/// The new program is a script that lets another host write before it runs lunfs.
#[test_needs(fuse)]
fn guest_is_refused_if_another_host_writes_during_a_restart() {
    let fixture = Fixture::new("between");
    let _b = fixture.mount("b");
    let (program, point) = (fixture.own_program(), fixture.0.join("a"));
    fs::create_dir(&point).expect("a mount point");
    let mut mount = Command::new(&program);
    mount.args(["mount", "--foreground", "--host=a", "--log=a.log", "volume.img", "a"]);
    mount.current_dir(&fixture.0).process_group(0).stdin(Stdio::null());
    let leader = mount.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("it starts");
    let _a = Host::of(point, leader);
    wait_until("it is mounted", || fixture.lunfs(&["export", "list", "a"]).status.success());
    create_disk(&fixture, "a/vm.raw");
    let socket = export(&fixture, "a/vm.raw", &[]);
    let mut guest = Guest::connect(&socket);
    guest.execute(WRITE, 0, &bytes(4096), 0).expect("a write");
    guest.execute(FLUSH, 0, b"", 0).expect("a flush");

    fs::remove_file(&program).expect("it is replaced");
    let script = format!(
        "#!/bin/sh\n[ $1 = daemon ] && exit\ntouch a/lost\n\
         echo other | dd of=b/vm.raw conv=notrunc,fsync\n\
         exec {LUNFS} \"$@\"\n"
    );
    fs::write(&program, script).expect("a script");
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).expect("it may run");
    run_ok(&fixture, &RESTART);
    guest.assert_disconnected();
    guest.assert_refused(&socket);
    run_ok(&fixture, &["unmount", "a"]);
    assert!(!fixture.0.join("a/lost").exists(), "the mount point was covered meanwhile");
}
