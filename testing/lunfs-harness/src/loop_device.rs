//! Loop devices.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::notes::{self, Kind};
use crate::{Fixture, stderr_of, wait_within};

/// The node of a loop device with direct I/O, detached on drop.
pub struct LoopDevice(pub String);

impl LoopDevice {
    /// A device with the kernel's default sector size.
    pub fn over(file: &Path) -> Result<LoopDevice> {
        losetup(&["--find", "--show", "--direct-io=on"], file).map(LoopDevice::noted)
    }

    /// A device with sectors of `sector` bytes.
    pub fn attach(file: &Path, sector: u32) -> LoopDevice {
        let options = ["--find", "--show", "--direct-io=on", "--sector-size", &sector.to_string()];
        LoopDevice::noted(losetup(&options, file).expect("a loop device"))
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

    /// Detaches the device of a note, unless it was detached since: the node may now be another's.
    pub fn detach_noted(note: &str, limit: Duration) -> Result<()> {
        let Some((node, _)) = note.split_once(' ') else { return Ok(()) };
        let is_detached = || attachment(node).as_deref() != Some(note);
        if !is_detached() {
            drop(LoopDevice(node.into()));
        }
        // The kernel defers the detach until the device is closed.
        wait_within(&format!("the detach of {node}"), limit, || Ok(is_detached())).map(drop)
    }

    fn noted(node: String) -> LoopDevice {
        attachment(&node).and_then(|attachment| notes::add(Kind::LoopDevice, &attachment));
        LoopDevice(node)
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

/// The node and its disk sequence number, which changes with each attach and detach. The backing
/// file would not do: it may be in a mount that is gone.
fn attachment(node: &str) -> Option<String> {
    let sysfs = Path::new("/sys/block").join(Path::new(node).file_name()?);
    let number = std::fs::read_to_string(sysfs.join("diskseq")).ok()?;
    sysfs.join("loop").exists().then(|| format!("{node} {}", number.trim()))
}

fn losetup(options: &[&str], path: &Path) -> Result<String> {
    let output = Command::new("losetup").args(options).arg(path).output().context("losetup")?;
    ensure!(output.status.success(), "{}", stderr_of(&output));
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}
