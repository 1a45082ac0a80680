//! Fixtures for image imports.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::process::Command;

use crate::{Fixture, Host, run_ok, stderr_of};

pub const MIB: u64 = 1 << 20;

/// A mounted volume, and an `image.raw` with 1 MiB of data in 8 MiB.
#[track_caller]
pub fn setup(test: &str) -> (Fixture, Host) {
    let fixture = Fixture::new(test);
    let image = File::create(fixture.0.join("image.raw")).expect("an image");
    image.set_len(8 * MIB).and_then(|()| image.write_all_at(&data(), MIB)).expect("a write");
    let mount = fixture.mount("a");
    (fixture, mount)
}

pub fn data() -> Vec<u8> {
    let mut data = Vec::from_iter(1..=241).repeat(MIB.div_ceil(241) as usize);
    data.truncate(MIB as usize);
    data
}

pub fn qemu_img(fixture: &Fixture, arguments: &[&str]) {
    let made = Command::new("qemu-img").args(arguments).current_dir(&fixture.0).output();
    let made = made.expect("qemu-img starts");
    assert!(made.status.success(), "{arguments:?}: {}", stderr_of(&made));
}

pub fn read(fixture: &Fixture, path: &str) -> Vec<u8> {
    fs::read(fixture.0.join(path)).expect("it can be read")
}

pub fn assert_volume_empty(fixture: &Fixture) {
    let entries = fs::read_dir(fixture.0.join("a")).expect("the mount").flatten();
    let left = entries.filter(|entry| entry.file_name() != ".lunfs").count();
    assert_eq!(left, 0, "nothing is left of it");
}

/// Runs a shell script in the test's directory.
pub fn shell(fixture: &Fixture, script: &str) {
    let mut shell = Command::new("sh");
    let made = shell.args(["-e", "-c", script]).current_dir(&fixture.0).output().expect("a shell");
    assert!(made.status.success(), "{script}: {}", stderr_of(&made));
}

/// Imports an image and returns the disk's contents or the error. Deletes the disk afterwards.
pub fn import(fixture: &Fixture, image: &str, more: &[&str]) -> Result<Vec<u8>, String> {
    let made = fixture.lunfs(&[&["disk", "create", "a/d", "--from", image], more].concat());
    if !made.status.success() {
        assert_eq!(made.status.code(), Some(1), "{image}: {}", stderr_of(&made));
        assert_volume_empty(fixture);
        return Err(stderr_of(&made));
    }
    let disk = read(fixture, "a/d");
    run_ok(fixture, &["disk", "delete", "a/d"]);
    Ok(disk)
}

pub fn refused(fixture: &Fixture, image: &str, more: &[&str]) -> String {
    let message = import(fixture, image, more).expect_err(image);
    assert!(message.contains("nothing was done"), "{image}: {message}");
    message
}
