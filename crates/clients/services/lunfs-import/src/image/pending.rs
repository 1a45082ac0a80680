//! Fetches and unpacks an image that cannot be copied from where it is.
//!
//! Its data is held in an unlinked file on the volume, freed at process exit.

use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::sync::atomic::AtomicBool;

use anyhow::Result;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{refusal, require};
use lunfs_client::terminal::progress::Progress;
use lunfs_client::terminal::size::Size;
use lunfs_image::blob::Blob as _;
use lunfs_image::chain::Scope;
use lunfs_image::detect::HEAD;
use lunfs_image::file::ImageFile;
use lunfs_image::parts::ensure_not_packed_part;
use lunfs_image::raw;
use lunfs_image::unpack::{self, Exceeded, Limits, Unpack};

use super::{Image, ImportOptions, is_packed, with_display_names};
use crate::partial::temporary_file;
use crate::qemu_img;
use crate::source::Source;

/// Memory for the window of a compressed stream: enough for `xz -9` and `zstd --long=31`.
const WINDOW_MAX: u64 = 2 << 30;

/// A packed image, or a remote image that is not raw.
pub enum Pending {
    /// A packed file of this machine.
    File(ImageFile),
    /// An image on a server.
    Remote {
        /// Where it is.
        source: Source,
        /// The length of its file.
        len: u64,
        /// The arguments with which qemu-img reads that file unchanged.
        format: &'static [&'static str],
    },
}

impl Pending {
    /// Display name.
    pub fn shown(&self) -> &str {
        match self {
            Pending::File(file) => &file.shown,
            Pending::Remote { source, .. } => &source.shown,
        }
    }

    /// Fetches and unpacks the image onto the target's volume.
    pub fn read(
        self,
        declared: &ImportOptions,
        target: &Disk,
        size: Option<u64>,
        cancelled: &AtomicBool,
    ) -> Result<Image> {
        let volume = match &self {
            Pending::File(_) => target.space()?,
            Pending::Remote { len, .. } => target.space_for(*len)?,
        };
        let total = volume.f_blocks.saturating_mul(volume.f_frsize);
        let free = volume.f_bavail.saturating_mul(volume.f_frsize);
        let mut file = match self {
            Pending::File(file) => file,
            Pending::Remote { source, len, format } => {
                let [has, room] = Size::contrasted(len, free);
                require!(len <= free, NoSpace, "it has {has}, and {room} are free");
                fetch(&source, format, target, cancelled)?
            }
        };
        if is_packed(&file.bytes_up_to(0, HEAD)?, file.len, declared) {
            let raw = size.unwrap_or(total);
            let limits = Limits { raw, image: total, data: free / 2, window: WINDOW_MAX };
            let unpack = Unpack {
                member: declared.member.as_deref(),
                is_alone: declared.is_alone,
                limits,
                cancelled,
                progress,
            };
            let unpacked = unpack.run(&file, temporary_file(target)?).map_err(explain_limit)?;
            file.ensure_unchanged()?;
            if !file.dirs.is_empty() && unpacked.shown == file.shown {
                ensure_not_packed_part(&file.shown, &unpacked, raw::UNPACK)?;
            }
            file = unpacked;
        } else {
            require!(
                declared.member.is_none(),
                Invalid,
                "it is not an archive: omit --from-member"
            );
        }
        Image::of(file, declared.format, Scope::SelfContained, declared.is_alone)
    }
}

fn progress(total: u64) -> unpack::Progress {
    let mut progress = Progress::new("unpacking", total);
    Box::new(move |done| progress.reach(done))
}

/// Says where an exceeded limit comes from. Other errors are unchanged.
fn explain_limit(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref::<Exceeded>() {
        Some(&Exceeded::Length(max)) => {
            refusal!(
                Invalid,
                "it unpacks to more than {}. If it is that large, specify --size",
                Size(max)
            )
        }
        Some(&Exceeded::Allocated(max)) => refusal!(
            NoSpace,
            "it unpacks to more than {} of data: that is half of what is free on the volume, and \
             the disk needs the same again",
            Size(max)
        ),
        None => error,
    }
}

fn fetch(
    source: &Source,
    format: &[&str],
    target: &Disk,
    cancelled: &AtomicBool,
) -> Result<ImageFile> {
    let file = temporary_file(target)?;
    let path = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
    let options = [&["convert", "-p"], format, &["-O", "raw"]].concat();
    let fetched = source.call(&options, Some(Path::new(&path)));
    let mut bar = Progress::new("fetching", 100);
    let fetched = fetched.and_then(|call| qemu_img::copy(call, cancelled, |done| bar.reach(done)));
    fetched
        .map_err(|why| with_display_names(why, source).context("cannot fetch it to the volume"))?;
    ImageFile::new(file, source.shown.clone(), Vec::new())
}
