//! The FUSE connection of a mount, through `/sys/fs/fuse/connections`.
//!
//! Its files are named by device number, which the next mount reuses. A descriptor opened while the
//! mount exists always refers to that connection, and has no effect afterwards.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::fd::AsRawFd as _;

use rustix::mount::MountFlags;

use crate::Mount;

const CONNECTIONS: &str = "/sys/fs/fuse/connections";

/// The control files of one FUSE connection.
#[derive(Debug)]
pub struct FuseConnection {
    waiting: File,
    abort: File,
}

impl FuseConnection {
    /// Opens the connection of an existing mount.
    pub fn of(mount: &Mount) -> io::Result<FuseConnection> {
        let number = (u64::from(mount.device.0) << 20) | u64::from(mount.device.1);
        let dir = format!("{CONNECTIONS}/{number}");
        if !fs::exists(&dir)? {
            // fusectl may not be mounted yet.
            let none = None::<&std::ffi::CStr>;
            rustix::mount::mount("fusectl", CONNECTIONS, "fusectl", MountFlags::empty(), none)?;
        }
        let waiting = File::open(format!("{dir}/waiting"))?;
        let abort = File::options().write(true).open(format!("{dir}/abort"))?;
        // If our mount still exists, its number cannot have been reused before the open.
        match mount.is_mounted() {
            Ok(true) => Ok(FuseConnection { waiting, abort }),
            Ok(false) => Err(io::ErrorKind::NotFound.into()),
            Err(e) => Err(io::Error::other(e)),
        }
    }

    /// Whether the kernel has destroyed the file system, with all its mounts.
    pub fn is_gone(&self) -> io::Result<bool> {
        // The value is sampled once per open, and is empty if the connection is gone.
        let mut waiting = File::open(format!("/proc/self/fd/{}", self.waiting.as_raw_fd()))?;
        Ok(waiting.read(&mut [0; 32])? == 0)
    }

    /// Fails all pending and future requests.
    pub fn abort(&self) -> io::Result<()> {
        (&self.abort).write_all(b"1")
    }
}
