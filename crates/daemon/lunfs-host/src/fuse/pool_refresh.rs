//! Makes libvirt skip a file that cannot be read, instead of stopping its whole pool.
//!
//! libvirt starts and refreshes a directory pool by these calls on each file:
//!
//! | call | skips the file after | any other error |
//! |---|---|---|
//! | `lstat` | `ENOENT` | stops the pool |
//! | `open` with `O_RDONLY` and `O_NONBLOCK` | `ENOENT`, `ENXIO` | stops the pool |
//! | `fstat`, `fgetxattr` of the SELinux label, `read` of the header | nothing | stops the pool |
//!
//! So such an open first tries the later calls, and reports any failure as `ENXIO`. No error of
//! `lstat` serves, since `ENOENT` would deny that the disk exists: libvirt's daemon alone gets the
//! made-up attributes of damaged.rs, and goes on to the open.
//!
//! Invariant: no failure becomes data, and no other program gets made-up attributes.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use lunfs_core::{FileId, Interrupt, Kind, Result};
use lunfs_sys::process::{process_name, process_of};
use rustix::io::Errno;

use super::device::FuseResult;
use super::page_cache::HandleMode;
use super::server::Server;
use crate::fuse_wire::translate::OrErrno as _;

/// libvirt's `VIR_STORAGE_MAX_HEADER`.
const HEADER: usize = 0x8200;
/// How long the source of a disk may take to deliver that. A read would wait for ever.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether an open has the flags of a refresh. Programs that walk trees also pass `O_NONBLOCK`, as
/// do the commands of lunfs, but with `O_NOFOLLOW`.
pub(super) fn is_refresh(flags: i32) -> bool {
    let relevant = libc::O_ACCMODE | libc::O_NONBLOCK | libc::O_NOFOLLOW | libc::O_DIRECT;
    flags & relevant == libc::O_RDONLY | libc::O_NONBLOCK
}

/// Whether a thread of libvirt's daemon has met an error that would stop a pool.
pub(super) fn stops_pool(thread: u32, error: Errno) -> bool {
    if !is_failure(error) {
        return false;
    }
    let name = process_of(thread).and_then(|pid| process_name(pid.into()));
    matches!(name.as_deref(), Some("libvirtd" | "virtstoraged"))
}

/// The other errors tell of a file that is gone, or make the caller try again.
fn is_failure(error: Errno) -> bool {
    !matches!(error, Errno::NOENT | Errno::STALE | Errno::INTR)
}

impl Server {
    /// Opens a file only if the rest of a refresh can read it.
    pub(super) async fn open_for_refresh(
        &self,
        thread: u32,
        node: u64,
        flags: i32,
    ) -> FuseResult<(u64, HandleMode)> {
        let skip = |error| match self.error_of(node, error) {
            error if is_failure(error) => Errno::NXIO,
            error => error,
        };
        let file = self.file(node)?;
        let (handle, mode) = self.open_as(thread, node, flags).await.map_err(skip)?;
        let Err(error) = self.read_as_refresh(file).await.or_errno() else {
            return Ok((handle, mode));
        };
        self.close(handle).await;
        // Only the timeout of the source interrupts that read.
        Err(if error == Errno::INTR { Errno::NXIO } else { skip(error) })
    }

    async fn read_as_refresh(&self, file: FileId) -> Result<()> {
        let volume = &self.volume;
        let read = async {
            volume.files.getattr(file).await?;
            match volume.files.get_xattr(file, b"security.selinux").await {
                Err(error) if error.kind != Kind::NoAttribute => Err(error),
                _ => volume.data.read(file, 0, HEADER).await.map(drop),
            }
        };
        let interrupt = Rc::new(Interrupt::of_sources());
        let mut read = pin!(volume.interruptible(&interrupt, read));
        if let Ok(done) = tokio::time::timeout(SOURCE_TIMEOUT, &mut read).await {
            return done;
        }
        interrupt.raise();
        read.await
    }
}
