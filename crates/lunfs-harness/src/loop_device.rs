//! Loop devices.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::{Fixture, stderr_of};

/// The node of a loop device with direct I/O, detached on drop.
pub struct LoopDevice(pub String);

impl LoopDevice {
    /// A device with the kernel's default sector size.
    pub fn over(file: &Path) -> Result<LoopDevice> {
        losetup(&["--find", "--show", "--direct-io=on"], file).map(LoopDevice)
    }

    /// A device with sectors of `sector` bytes.
    pub fn attach(file: &Path, sector: u32) -> LoopDevice {
        let options = ["--find", "--show", "--direct-io=on", "--sector-size", &sector.to_string()];
        LoopDevice(losetup(&options, file).expect("a loop device"))
    }

    /// The same over a file in a test's directory.
    pub fn new(fixture: &Fixture, image: &str, sector: u32) -> LoopDevice {
        LoopDevice::attach(&fixture.0.join(image), sector)
    }

    /// Detaches the devices that an interrupted run has left over `file`.
    pub fn detach_all(file: &Path) {
        let listed = losetup(&["-nO", "NAME", "-j"], file).unwrap_or_default();
        listed.lines().for_each(|node| drop(LoopDevice(node.trim().into())));
    }

    pub fn path(&self) -> &Path {
        Path::new(&self.0)
    }

    /// The output of `blkid -p`.
    pub fn blkid(&self) -> String {
        let found = Command::new("blkid").args(["-p", &self.0]).output().expect("blkid starts");
        String::from_utf8(found.stdout).expect("UTF-8")
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        if let Err(e) = losetup(&["--detach"], self.path()) {
            eprintln!("cannot detach {}: {e:#}", self.0);
        }
    }
}

fn losetup(options: &[&str], path: &Path) -> Result<String> {
    let output = Command::new("losetup").args(options).arg(path).output().context("losetup")?;
    ensure!(output.status.success(), "{}", stderr_of(&output));
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}
