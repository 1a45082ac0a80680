//! Errors of `lunfs mount`.

use std::fs::{self, File};
use std::io::Write as _;
use std::process::Command;

use lunfs_harness::{Fixture, Mounted, stderr_of};
use lunfs_needs::test_needs;

#[test_needs(fuse)]
fn dead_mount_is_reported() {
    let fixture = Fixture::new("dead");
    let mut a = fixture.mount("a");
    a.kill();
    lunfs_harness::wait_until("its daemon has exited too", || a.running().is_empty());
    let message = fixture.refused(&["mount", "volume.img", "a"]);
    assert!(message.contains("a dead mount is at a; run `lunfs unmount a`"), "{message}");
    assert!(fixture.lunfs(&["unmount", "a"]).status.success());
    let message = fixture.refused(&["mount", "volume.img", "volume.img"]);
    assert!(message.contains("not a directory"), "{message}");
}

#[test_needs(fuse)]
fn a_log_below_the_mount_point_is_refused() {
    let fixture = Fixture::new("log-below");
    fs::create_dir_all(fixture.0.join("a/logs")).expect("a mount point");
    for log in ["a/log", "a/logs/log"] {
        let message = fixture.refused(&["mount", "--nonempty", "--log", log, "volume.img", "a"]);
        assert!(message.contains("lies below the mount point a"), "{message}");
        assert!(!fixture.0.join(log).exists());
    }
}

#[test_needs(fuse)]
fn read_only_storage_is_reported() {
    let fixture = Fixture::new("unwritable");
    for dir in ["a", "shown"] {
        fs::create_dir(fixture.0.join(dir)).expect("a directory");
    }
    let here = fixture.0.to_str().expect("UTF-8");
    let shown = Mounted::at(fixture.0.join("shown"), &["--bind", here]);
    let made = Command::new("mount").args(["-o", "remount,bind,ro"]).arg(&shown.0).status();
    assert!(made.expect("mount starts").success());
    let message = fixture.refused(&["mount", "--read-only", "shown/volume.img", "a"]);
    assert!(message.contains("must be writable, with --read-only too"), "{message}");
}

/// The file system under a sparse image fills up before the volume does.
#[test_needs(fuse, loop_device, ext4)]
fn full_storage_is_reported_and_loses_nothing() {
    let fixture = Fixture::new("full");
    let ext4 = fixture.0.join("ext4.img");
    File::create(&ext4).and_then(|file| file.set_len(48 << 20)).expect("a disk");
    let made = Command::new("mkfs.ext4").args(["-q", "-F"]).arg(&ext4).status();
    assert!(made.expect("mkfs.ext4 starts").success());
    fs::create_dir(fixture.0.join("low")).expect("a mount point");
    let low = Mounted::at(fixture.0.join("low"), &["-o", "loop", ext4.to_str().expect("UTF-8")]);
    fs::create_dir(fixture.0.join("a")).expect("a mount point");
    let made = fixture.lunfs(&["format", "--size", "1G", "low/v.img"]);
    assert!(made.status.success());
    let message = stderr_of(&made);
    assert!(message.contains("sparse") && message.contains("1 GiB"), "a warning: {message}");

    let mut fill = File::create(low.0.join("fill")).expect("a file");
    for piece in [&[1; 1 << 16][..], &[1; 4096]] {
        while fill.write_all(piece).and_then(|()| fill.sync_data()).is_ok() {}
    }
    let log = fixture.0.join("log");
    let log = log.to_str().expect("UTF-8");
    let mount = ["mount", "--host", "a", "--log", log, "low/v.img", "a"];
    let message = fixture.refused(&mount);
    assert!(message.contains("the storage below the volume is full"), "{message}");
    assert!(message.contains("try again"), "{message}");

    drop(fill);
    fs::remove_file(low.0.join("fill")).expect("room");
    let mounted = fixture.lunfs(&mount);
    assert!(mounted.status.success(), "{}", stderr_of(&mounted));
    assert!(fixture.lunfs(&["unmount", "a"]).status.success());
}

/// A script had to parse the message of each refusal that no daemon had sent.
#[test_needs(fuse)]
fn the_refusals_of_a_command_have_a_kind() {
    let fixture = Fixture::new("kinds");
    let _a = fixture.mount("a");
    crate::lines::ok(
        &fixture,
        "lunfs disk create a/d --size 2M; lunfs disk create a/odd --size 1K",
    );
    for (line, kind) in [
        ("disk create a/big --size 1T --provision thick", "no_space"),
        ("disk resize a/d 1M", "invalid"),
        ("disk info volume.img", "invalid"),
        ("disk share --anchor a/odd", "invalid"),
        ("pool drain a", "invalid"),
        ("job info 12345678", "not_found"),
        ("expect remove backup a/d", "not_found"),
    ] {
        crate::lines::refused(
            &fixture,
            &format!("lunfs {line} --json"),
            &format!(r#""kind":"{kind}""#),
        );
    }
}
