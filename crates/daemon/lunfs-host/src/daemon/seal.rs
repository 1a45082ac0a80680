//! Makes the directory below a mount immutable while one mount replaces another.
//!
//! Linux cannot exchange two mounts in one step and still refuse if the first is busy. Between the
//! two calls, a new file would land in the directory itself, and vanish under the next mount.
//!
//! ```text
//!  mark -> set the flag -> unmount, mount -> grace period -> clear the flag -> remove the mark
//! ```
//!
//! Invariant: a flag that lunfs has set has the mark. Both outlast a crash, after which [`lift`]
//! clears the flag. One that an administrator has set has no mark, and stays.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lunfs_rules::advice;
use lunfs_sys::mounts;
use rustix::fs::{
    CWD, IFlags, Mode, OFlags, StatVfsMountFlags, XattrFlags, fgetxattr, fremovexattr, fsetxattr,
    fstatvfs, ioctl_getflags, ioctl_setflags, openat,
};
use rustix::io::Errno;
use rustix::mount::{OpenTreeFlags, open_tree};
use tokio::task::spawn_blocking;

/// The extended attribute that marks the flag as ours.
const MARK: &str = "trusted.lunfs.restart";
/// For a system call that has found the directory, and was preempted before it created its file.
const GRACE_PERIOD: Duration = Duration::from_millis(200);

/// An immutable directory. Dropping it clears the flag.
pub struct Seal {
    /// `None`: this process has not set the flag.
    dir: Option<OwnedFd>,
    point: PathBuf,
}

impl Seal {
    /// Seals the directory below the mount at `point`. Blocks. A failure is only logged: VMs may
    /// be waiting for the next mount.
    pub fn new(point: &Path) -> Seal {
        let dir = seal(point).unwrap_or_else(|error| {
            tracing::warn!(
                event = "restart",
                %error,
                "cannot make the directory below the mount immutable: a file that is created just \
                 now may land there"
            );
            None
        });
        Seal { dir, point: point.to_owned() }
    }

    /// Clears the flag after the grace period. The directory is covered again.
    pub async fn end(self) {
        if self.dir.is_some() {
            tokio::time::sleep(GRACE_PERIOD).await;
            drop(spawn_blocking(move || drop(self)).await);
        }
    }
}

impl Drop for Seal {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.dir.as_ref().map(clear) {
            let chattr = advice!("chattr -i {}", self.point.display());
            tracing::error!(event = "restart", %error, "after the unmount, run {chattr}");
        }
    }
}

/// Whether a restart has sealed the directory at `point`, or below the mount there.
pub fn is_sealed(point: &Path) -> bool {
    directory_below(point).is_ok_and(|dir| is_marked(&dir))
}

/// Fails if a restart could not seal the directory below the mount at `point`.
pub fn try_out(point: &Path) -> io::Result<()> {
    // That seal may belong to another restart, which still needs it.
    if is_sealed(point) {
        return Ok(());
    }
    seal(point)?.as_ref().map_or(Ok(()), clear)
}

/// Removes the seal of a process that was killed, and returns whether there was one.
pub fn lift(point: &Path) -> bool {
    directory_below(point).is_ok_and(|dir| is_marked(&dir) && clear(&dir).is_ok())
}

fn seal(point: &Path) -> io::Result<Option<OwnedFd>> {
    let point = std::path::absolute(point)?;
    if mounts().map_err(io::Error::other)?.iter().filter(|it| it.point == point).count() > 1 {
        return Err(io::Error::other("it is the root of another mount"));
    }
    let dir = directory_below(&point)?;
    if fstatvfs(&dir)?.f_flag.contains(StatVfsMountFlags::RDONLY) {
        return Ok(None);
    }
    let flags = ioctl_getflags(&dir)?;
    if flags.contains(IFlags::IMMUTABLE) {
        return Ok(is_marked(&dir).then_some(dir));
    }
    // First: after a crash between the two, nothing would show whose flag it is.
    fsetxattr(&dir, MARK, b"1", XattrFlags::empty())?;
    if let Err(error) = ioctl_setflags(&dir, flags | IFlags::IMMUTABLE) {
        fremovexattr(&dir, MARK)?;
        return Err(error.into());
    }
    Ok(Some(dir))
}

fn clear(dir: &OwnedFd) -> io::Result<()> {
    ioctl_setflags(dir, ioctl_getflags(dir)? - IFlags::IMMUTABLE)?;
    match fremovexattr(dir, MARK) {
        Ok(()) | Err(Errno::NODATA) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

fn is_marked(dir: &OwnedFd) -> bool {
    fgetxattr(dir, MARK, &mut [0u8; 1]).is_ok()
}

/// Opens it through a private copy of its parent's mount, which has nothing mounted on it.
fn directory_below(point: &Path) -> io::Result<OwnedFd> {
    let point = std::path::absolute(point)?;
    let (parent, name) = point.parent().zip(point.file_name()).ok_or(Errno::INVAL)?;
    let how = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(openat(open_tree(CWD, parent, how)?, name, flags, Mode::empty())?)
}
