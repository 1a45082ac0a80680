//! Mounts in the background, and loop devices.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::process::Command;

use super::{Fixture, run_ok, stderr_of};

/// A background mount, unmounted on drop.
pub struct Mount<'p>(&'p Fixture, &'static str);

impl<'p> Mount<'p> {
    pub fn new(fixture: &'p Fixture, source: &str, name: &'static str) -> Mount<'p> {
        fs::create_dir_all(fixture.0.join(name)).expect("a mount point");
        let log = format!("{name}.log");
        run_ok(fixture, &["mount", source, name, "--host", name, "--log", &log]);
        Mount(fixture, name)
    }

    pub fn write(&self, name: &str) {
        let file = File::create(self.0.0.join(self.1).join(name)).expect("a file");
        file.write_all_at(name.as_bytes(), 0).and_then(|()| file.sync_all()).expect("a write");
    }

    pub fn names(&self) -> Vec<String> {
        let entries = fs::read_dir(self.0.0.join(self.1)).expect("a directory");
        let mut names: Vec<String> = entries
            .map(|e| e.expect("an entry").file_name().into_string().expect("UTF-8"))
            .collect();
        names.sort();
        names
    }

    pub fn unmount(self) {
        run_ok(self.0, &["unmount", self.1]);
    }
}

impl Drop for Mount<'_> {
    fn drop(&mut self) {
        let _ = self.0.lunfs(&["unmount", "--force", self.1]);
    }
}

/// A loop device with a given sector size, detached on drop.
pub struct LoopDevice(pub String);

impl LoopDevice {
    pub fn new(fixture: &Fixture, image: &str, sector: u32) -> Option<LoopDevice> {
        let mut command = Command::new("losetup");
        command.args(["--find", "--show", "--direct-io=on", "--sector-size", &sector.to_string()]);
        let made = command.arg(fixture.0.join(image)).output().expect("losetup starts");
        if !made.status.success() {
            eprintln!("skipped: no loop device: {}", stderr_of(&made));
            return None;
        }
        Some(LoopDevice(String::from_utf8(made.stdout).expect("UTF-8").trim().to_owned()))
    }

    /// The output of `blkid -p`.
    pub fn blkid(&self) -> String {
        let found = Command::new("blkid").args(["-p", &self.0]).output().expect("blkid starts");
        String::from_utf8(found.stdout).expect("UTF-8")
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let _ = Command::new("losetup").args(["--detach", &self.0]).status();
    }
}
