//! Options of mount(8).

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use lunfs_harness::{Fixture, json, run_ok, stderr_of};
use lunfs_needs::test_needs;
use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};
use rustix::io::Errno;

/// The options of the mount `a` in the mount table.
fn mount_options(fixture: &Fixture) -> String {
    let mounts = fs::read_to_string("/proc/self/mountinfo").expect("the mount table");
    let point = format!(" {} ", fixture.0.join("a").display());
    let line = mounts.lines().find(|line| line.contains(&point)).expect("it is mounted");
    line.split(' ').nth(5).expect("its options").to_owned()
}

fn error_of<T>(result: std::io::Result<T>) -> Option<Errno> {
    result.err().and_then(|error| Errno::from_io_error(&error))
}

/// Without these options, root on one server is root on all that share the volume.
#[test_needs(fuse)]
fn mount_options_are_enforced() {
    let fixture = Fixture::new("options");
    fs::create_dir(fixture.0.join("a")).expect("a mount point");
    let log = fixture.0.join("log");
    let log = log.to_str().expect("UTF-8");
    let mount = ["mount", "--host", "a", "--log", log, "volume.img", "a"];
    run_ok(&fixture, &mount);
    assert_eq!(mount_options(&fixture), "rw,nosuid,nodev,relatime");

    let null = fixture.0.join("a/null");
    let mode = Mode::from_raw_mode(0o666);
    mknodat(CWD, &null, FileType::CharacterDevice, mode, makedev(1, 3)).expect("a device");
    assert_eq!(error_of(File::open(&null)), Some(Errno::ACCESS));
    run_ok(&fixture, &["mount", "-o", "remount,dev,noexec", "a"]);
    assert_eq!(mount_options(&fixture), "rw,nosuid,noexec,relatime");
    File::open(&null).expect("the device works");
    let program = fixture.0.join("a/program");
    fs::copy("/bin/true", &program).expect("a copy");
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).expect("it may run");
    assert_eq!(error_of(Command::new(&program).status()), Some(Errno::ACCESS));

    // The same through mount(8). The helper of libfuse, if installed, would search PATH for lunfs.
    let remount = |options: &str| {
        let arguments = ["--internal-only", "-o", options];
        let done = Command::new("mount").args(arguments).arg(fixture.0.join("a")).output();
        let done = done.expect("mount starts");
        assert!(done.status.success(), "{}", stderr_of(&done));
    };
    run_ok(&fixture, &["disk", "create", "a/old", "--size", "1M"]);
    remount("remount,ro,exec");
    assert_eq!(mount_options(&fixture), "ro,nosuid,relatime");
    assert_eq!(error_of(File::create(fixture.0.join("a/new"))), Some(Errno::ROFS));
    // Regression: the last two succeeded on a read-only mount.
    for change in [
        &["create", "a/disk", "--size", "1M"][..],
        &["delete", "a/old", "--if-no-snapshots"],
        &["serial", "a/old", "--new"],
    ] {
        let message = fixture.refused(&[&["disk"], change].concat());
        assert!(message.contains("is mounted read-only; nothing was done"), "{message}");
    }
    run_ok(&fixture, &["disk", "serial", "a/old"]);
    assert_eq!(json(&fixture, &["info", "a"])["read_only"], true);
    remount("remount,rw");
    run_ok(&fixture, &["disk", "create", "a/disk", "--size", "1M"]);
    run_ok(&fixture, &["unmount", "a"]);
}

#[test_needs(fuse)]
fn unknown_option_is_refused() {
    let fixture = Fixture::new("unknown-option");
    fs::create_dir(fixture.0.join("a")).expect("a mount point");
    let message = fixture.refused(&["mount", "-o", "nodev,nosiud", "volume.img", "a"]);
    assert!(message.contains("\"nosiud\" is not known; nothing was done"), "{message}");
    let message = fixture.refused(&["mount", "-o", "remount,nosuid", "a"]);
    assert!(message.contains("no lunfs volume is mounted at a"), "{message}");
    assert_eq!(fixture.lunfs(&["mount", "volume.img"]).status.code(), Some(2));
}

/// `/etc/fstab` with the type `fuse.lunfs`, where libfuse's helper of mount(8) is installed.
#[test_needs(fuse)]
fn the_helper_of_libfuse_can_mount() {
    let fixture = Fixture::new("helper");
    fs::create_dir(fixture.0.join("a")).expect("a mount point");
    run_ok(&fixture, &["volume.img", "a", "-o", "rw,allow_other,x-systemd.automount,dev,suid"]);
    assert_eq!(mount_options(&fixture), "rw,nosuid,nodev,relatime");
    run_ok(&fixture, &["volume.img", "a", "-o", "rw,remount,dev,suid,user_id=0,group_id=0"]);
    assert_eq!(mount_options(&fixture), "rw,nosuid,nodev,relatime");
    run_ok(&fixture, &["unmount", "a"]);
}
