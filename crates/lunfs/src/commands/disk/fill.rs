//! Fills a new disk through the mount before it gets its name: preallocation, zeroes, image
//! contents. Without an image, this is needed only for a daemon that is too old for jobs.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, anyhow, bail};
use clap::ValueEnum;
use lunfs_api::request::Provisioning;
use rustix::fs::{FallocateFlags, StatVfs, fallocate, fstatvfs};
use rustix::io::Errno;

use super::import::Image;
use super::qemu_img;
use super::target::Partial;
use crate::output::out::errln;
use crate::output::progress::Progress;
use crate::output::size::Size;

/// Bytes per `fallocate`, bounded so that other requests can run in between.
const ALLOCATE: u64 = 64 << 20;
/// Bytes per write of zeroes: the size of a FUSE request.
const ZEROES: usize = 1 << 20;

/// The text of ENOSPC in the output of qemu-img.
const NO_SPACE: &str = "No space left on device";

/// Provisioning mode of a disk.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// When a guest writes
    Thin,
    /// At creation, as unwritten blocks
    Lazy,
    /// At creation, filled with zeroes
    Eager,
}

impl From<Format> for Provisioning {
    fn from(format: Format) -> Provisioning {
        match format {
            Format::Thin => Provisioning::Thin,
            Format::Lazy => Provisioning::Lazy,
            Format::Eager => Provisioning::Eager,
        }
    }
}

/// The initial contents of a disk.
pub struct Fill {
    /// The disk.
    pub disk: Arc<Partial>,
    /// Size in bytes.
    pub size: u64,
    /// Provisioning mode.
    pub format: Format,
    /// Image to copy.
    pub image: Option<Image>,
}

impl Fill {
    /// Fills and syncs the disk.
    pub fn run(&self, cancelled: &AtomicBool) -> Result<()> {
        let stats = fstatvfs(self.disk.file()).context("cannot determine the free space")?;
        let (needed, free) = (self.needed(), free_space(&stats));
        let [needed_shown, free_shown] = Size::contrasted(needed, free);
        if self.format != Format::Thin {
            ensure_room(needed, &stats)?;
        } else if needed > free {
            errln!(
                "the image has up to {needed_shown} of data, and {free_shown} are free: it fits \
                 only if much of that is zeroes"
            );
        }
        self.fill(cancelled).map_err(|why| match is_out_of_space(&why) {
            true => anyhow!("{why:#}: it needs up to {needed_shown}, {free_shown} were free"),
            false => why,
        })
    }

    /// Upper bound of the space needed, in bytes.
    fn needed(&self) -> u64 {
        match (&self.image, self.format) {
            (Some(image), Format::Thin) => image.data_max(),
            _ => self.size,
        }
    }

    fn fill(&self, cancelled: &AtomicBool) -> Result<()> {
        let disk = self.disk.file();
        if self.format != Format::Thin {
            self.allocate(disk, cancelled)?;
        }
        if self.format == Format::Eager {
            self.write_zeroes(disk, cancelled)?;
        }
        if let Some(image) = &self.image {
            image.copy_to(self.disk.handle(), cancelled)?;
            if self.format != Format::Thin {
                // Old versions of qemu-img punch holes.
                self.allocate(disk, cancelled)?;
            }
        }
        disk.sync_all().context("cannot sync the disk")
    }

    fn allocate(&self, disk: &File, cancelled: &AtomicBool) -> Result<()> {
        let mut progress = Progress::new("allocating", self.size);
        for at in (0..self.size).step_by(ALLOCATE as usize) {
            ensure_not_cancelled(cancelled)?;
            let len = ALLOCATE.min(self.size - at);
            let done = fallocate(disk, FallocateFlags::KEEP_SIZE, at, len);
            done.context("cannot allocate space")?;
            progress.reach(at + len);
        }
        Ok(())
    }

    fn write_zeroes(&self, disk: &File, cancelled: &AtomicBool) -> Result<()> {
        let zeroes = vec![0; ZEROES];
        let mut progress = Progress::new("writing zeroes", self.size);
        let mut at = 0;
        while at < self.size {
            ensure_not_cancelled(cancelled)?;
            let rest = usize::try_from(self.size - at).unwrap_or(ZEROES);
            let piece = &zeroes[..rest.min(ZEROES)];
            disk.write_all_at(piece, at).context("cannot write zeroes")?;
            at += piece.len() as u64;
            progress.reach(at);
        }
        Ok(())
    }
}

/// Refuses to allocate more than is free: other writers would get ENOSPC while the attempt fills
/// the volume.
pub fn ensure_room(needed: u64, volume: &StatVfs) -> Result<()> {
    let free = free_space(volume);
    if needed > free {
        let [needed, free] = Size::contrasted(needed, free);
        bail!(
            "it needs {needed}, {free} were free; if another host has just freed some, try again \
             in a minute"
        );
    }
    Ok(())
}

fn is_out_of_space(error: &anyhow::Error) -> bool {
    let errno = error.downcast_ref().and_then(Errno::from_io_error);
    let errno = errno.or_else(|| error.downcast_ref().copied());
    errno == Some(Errno::NOSPC) || qemu_img::has_printed(error, NO_SPACE)
}

/// Includes the root reserve, since root fills the disk.
fn free_space(volume: &StatVfs) -> u64 {
    volume.f_bfree.saturating_mul(volume.f_frsize)
}

fn ensure_not_cancelled(cancelled: &AtomicBool) -> Result<()> {
    if cancelled.load(Ordering::Relaxed) {
        bail!("interrupted by a signal");
    }
    Ok(())
}
