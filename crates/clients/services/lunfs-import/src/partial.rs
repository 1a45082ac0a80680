//! The files that an import writes beside the name of its disk.
//!
//! Invariant: only the newly created disk is written, even if its name is reused.

use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use anyhow::{Context, Result};
use lunfs_client::disk::Disk;
use lunfs_client::failure::require;
use lunfs_client::location;
use lunfs_rules::advice;
use rustix::fs::{Mode, OFlags, open};
use rustix::io::Errno;

/// A disk that is being filled under its temporary name.
pub struct Partial {
    /// The open disk.
    pub file: File,
    /// A path by which other processes can open it.
    pub handle: PathBuf,
}

/// Refuses to fill a disk twice.
pub fn ensure_no_partial(target: &Disk) -> Result<()> {
    let shown = target.partial().shown();
    require!(
        !target.partial().exists()?,
        Exists,
        "{shown} exists: a job is filling it, or has lost its daemon; nothing was done. If none \
         runs on any host (`lunfs job list`), {delete} and try again",
        delete = advice!("lunfs disk delete {}", shown)
    );
    Ok(())
}

/// Opens the partial disk that the daemon has created with this inode number.
pub fn open_partial(target: &Disk, inode: u64) -> Result<Partial> {
    let (file, shown) = (target.partial().open(OFlags::WRONLY)?, target.partial().shown());
    require!(
        file.metadata()?.ino() == inode,
        Failed,
        "{shown} is not the disk that was just created: another process replaced it"
    );
    let handle = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd()).into();
    Ok(Partial { file, handle })
}

/// Creates an unlinked file on the volume, freed however this process exits.
pub fn temporary_file(target: &Disk) -> Result<File> {
    let (flags, mode) = (OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR);
    // FUSE has O_TMPFILE only from Linux 6.1 on.
    let path = target.dir().join(lunfs_client::disk::unique(".partial.image-"));
    let file = match open(&path, flags | OFlags::CREATE | OFlags::EXCL, mode) {
        Ok(file) => rustix::fs::unlink(&path).map(|()| file),
        // An ID-mapped mount may have no mapping for the caller.
        Err(Errno::OVERFLOW) => {
            open(location::whole_mount(&target.mount).point, flags | OFlags::TMPFILE, mode)
        }
        Err(error) => Err(error),
    };
    Ok(file.context("cannot create a temporary file on the volume")?.into())
}
