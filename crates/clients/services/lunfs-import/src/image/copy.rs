//! Copies a checked image onto a zeroed disk, by the mover or by qemu-img.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::{Context, Result};
use lunfs_image::chain::Graph;
use lunfs_mover::job::Pace;
use rustix::fs::{Mode, OFlags};
use serde_json::json;

use super::{Image, with_display_names};
use crate::{chains, qemu_img};

impl Image {
    /// Copies a raw file or a VMDK by the mover. `None`: the image needs [`Image::copy_to`].
    pub fn copy_directly(
        &self,
        disk: &Path,
        pace: &Pace,
        reach: impl FnMut(u64) -> Result<()>,
    ) -> Option<Result<()>> {
        let graph = self.graph.as_ref()?;
        let flags = OFlags::WRONLY | OFlags::DIRECT;
        let open = || anyhow::Ok(File::from(rustix::fs::open(disk, flags, Mode::empty())?));
        let copied = if let Some(chain) = graph.vmdk_chain() {
            open().and_then(|to| {
                chains::Copy { chain, since: 0, to: &to, room: None, pace }.run(0, reach)
            })
        } else {
            // qemu-img tries the lock again, and explains a refusal or a failure.
            let is_free = |file: &File| matches!(chains::exclude_writers(file), Ok(Some(true)));
            let file = graph.raw_file().filter(|file| is_free(file.reader()))?;
            open().and_then(|to| {
                lunfs_mover::import::import(file.reader(), file.len, &to, pace, reach)
            })
        };
        let copied = copied.and_then(|()| graph.ensure_unchanged());
        Some(copied.with_context(|| format!("cannot copy {}", self.source.shown)))
    }

    /// Copies the image onto a zeroed disk of sufficient size, and keeps `percent` current.
    pub fn copy_to(&self, disk: &Path, cancelled: &AtomicBool, percent: &AtomicU64) -> Result<()> {
        // The job has the image locks.
        let node = json!({ "file": { "driver": "file", "filename": disk, "locking": "off" } });
        let target = &PathBuf::from(format!("json:{node}"));
        let mut options = vec!["convert", "-p", "-n"];
        options.extend(self.format);
        options.extend(["-O", "raw"]);
        if supports_target_is_zero() {
            options.push("--target-is-zero");
        }
        let call = self.source.call(&options, Some(target));
        let report = |done| percent.store(done, Ordering::Relaxed);
        let done = call.and_then(|call| qemu_img::copy(call, cancelled, report));
        let done = done.map_err(|why| {
            let why = with_display_names(why, &self.source);
            let named =
                |text: &str, name: &Path| text.replace(&*name.to_string_lossy(), "the new disk");
            qemu_img::reword(why, |message| named(&named(message, target), disk))
        });
        // The disk gets its name only if the copied data is the data that was checked.
        let done = done.and_then(|()| self.graph.as_ref().map_or(Ok(()), Graph::ensure_unchanged));
        done.with_context(|| format!("cannot copy {}", self.source.shown))
    }
}

/// Available since QEMU 5.1. Without it, the image's zeroes are written too.
fn supports_target_is_zero() -> bool {
    let help = Command::new("qemu-img").args(["convert", "--help"]).output();
    help.is_ok_and(|help| String::from_utf8_lossy(&help.stdout).contains("--target-is-zero"))
}
