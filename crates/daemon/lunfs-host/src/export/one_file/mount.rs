//! The mount of a file export. It covers a placeholder: an empty file without permissions.
//!
//! Invariants:
//! - Nothing but a placeholder is ever covered or deleted.
//! - Only `clear_dead_mount` sends a request, since the mount's daemon may be dead.
//!
//! All of this blocks if the directory's file system hangs.

use std::ffi::{CString, OsStr};
use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use lunfs_sys::mount_table::FILE_EXPORT;
use lunfs_sys::run::export_names::change_name;
use lunfs_sys::run::moved::forget_server;
use lunfs_sys::trusted_path::Directory;
use lunfs_sys::{Mount, file_exports};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, Statx, StatxFlags, openat, statx, unlinkat};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags};

use crate::fuse_wire::channel::{self, flag};
use crate::fuse_wire::request::{Operation, Request};

/// Asynchronous requests that the kernel may have outstanding.
const BACKGROUND_MAX: u16 = 256;
const FEATURES: u64 = flag::ASYNC_READ | flag::ASYNC_DIO | flag::BIG_WRITES | flag::MAX_PAGES;
const LOCKS: u64 = flag::POSIX_LOCKS | flag::FLOCK_LOCKS;

/// A FUSE connection and its mount. The connection ends with its last descriptor.
pub struct FileMount {
    pub path: PathBuf,
    /// The device number of the mount, which no other has while the connection lasts.
    pub device: (u32, u32),
    pub fuse: Arc<File>,
    /// The kernel can send requests again (Linux 6.9).
    pub can_resend: bool,
}

/// The same without keeping the connection.
#[derive(Clone, Debug)]
pub struct MountName {
    pub path: PathBuf,
    device: (u32, u32),
    fuse: Weak<File>,
}

/// A name in a directory that is held by a descriptor, so it cannot be swapped.
struct Entry<'a> {
    whole: &'a Path,
    dir: OwnedFd,
    name: &'a OsStr,
}

fn stat(dir: impl std::os::fd::AsFd, name: &OsStr) -> rustix::io::Result<Statx> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::STATX_DONT_SYNC;
    statx(dir, name, flags, StatxFlags::MODE | StatxFlags::TYPE | StatxFlags::SIZE)
}

fn device_of(stat: &Statx) -> (u32, u32) {
    (stat.stx_dev_major, stat.stx_dev_minor)
}

impl Entry<'_> {
    fn of(path: &Path) -> io::Result<Entry<'_>> {
        let (dir, name) = path.parent().zip(path.file_name()).ok_or(ErrorKind::InvalidInput)?;
        Ok(Entry { whole: path, dir: Directory::open(dir)?.file, name })
    }

    fn path(&self) -> PathBuf {
        Path::new(&format!("/proc/self/fd/{}", self.dir.as_raw_fd())).join(self.name)
    }

    fn device(&self) -> rustix::io::Result<(u32, u32)> {
        stat(&self.dir, self.name).map(|stat| device_of(&stat))
    }

    fn unmount(&self, flags: UnmountFlags) -> io::Result<()> {
        let flags = flags | UnmountFlags::DETACH | UnmountFlags::NOFOLLOW;
        Ok(rustix::mount::unmount(self.path(), flags)?)
    }

    /// That also removes the copies of the mount in other namespaces.
    fn remove_placeholder(&self) -> io::Result<()> {
        let is_placeholder =
            |it: Statx| (u32::from(it.stx_mode), it.stx_size) == (libc::S_IFREG, 0);
        if !stat(&self.dir, self.name).is_ok_and(is_placeholder) {
            return Ok(());
        }
        change_name(self.whole, || match unlinkat(&self.dir, self.name, AtFlags::empty()) {
            // EBUSY: it is a mount, whose attributes the kernel has not asked for yet.
            Err(Errno::NOENT | Errno::BUSY) => Ok(()),
            removed => Ok(removed?),
        })
    }

    /// Removes a file export whose connection has ended.
    fn clear_dead_mount(&self) -> io::Result<()> {
        let Ok(device) = self.device() else { return Ok(()) };
        let is_export = file_exports().is_ok_and(|all| all.iter().any(|it| it.device == device));
        match is_export && rustix::fs::statfs(self.path()).is_err_and(|e| e == Errno::NOTCONN) {
            true => self.unmount(UnmountFlags::empty()),
            false => Ok(()),
        }
    }
}

impl FileMount {
    /// Mounts at a new name. Without `forwards_locks`, the kernel keeps locks to itself.
    pub fn create(path: PathBuf, source: &Path, forwards_locks: bool) -> io::Result<FileMount> {
        let entry = Entry::of(&path)?;
        entry.clear_dead_mount()?;
        entry.remove_placeholder()?;
        let fuse = File::options().read(true).write(true).open("/dev/fuse")?;
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let placeholder =
            change_name(&path, || Ok(openat(&entry.dir, entry.name, flags, Mode::empty())?))?;
        let features = if forwards_locks { FEATURES | LOCKS } else { FEATURES };
        let mounted = mount(&fuse, source, &placeholder).and_then(|()| {
            let started = handshake(&fuse, features).and_then(|it| Ok((it, entry.device()?)));
            started.inspect_err(|_| drop(entry.unmount(UnmountFlags::empty())))
        });
        let (offered, device) = mounted.inspect_err(|_| drop(entry.remove_placeholder()))?;
        forget_server(device);
        let can_resend = offered & flag::HAS_RESEND != 0;
        Ok(FileMount { path, device, fuse: Arc::new(fuse), can_resend })
    }

    pub fn name(&self) -> MountName {
        MountName { path: self.path.clone(), device: self.device, fuse: Arc::downgrade(&self.fuse) }
    }
}

fn mount(fuse: &File, source: &Path, placeholder: &OwnedFd) -> io::Result<()> {
    let data = CString::new(format!(
        "fd={},rootmode=100000,user_id=0,group_id=0,default_permissions,allow_other,max_read={}",
        fuse.as_raw_fd(),
        channel::WRITE_MAX
    ))?;
    let point = format!("/proc/self/fd/{}", placeholder.as_raw_fd());
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC | MountFlags::NOATIME;
    Ok(rustix::mount::mount(source, point, FILE_EXPORT, flags, &*data)?)
}

/// Answers INIT, and returns the kernel's features.
fn handshake(mut fuse: &File, wanted: u64) -> io::Result<u64> {
    // The least that the kernel accepts.
    let mut buffer = [0; 8192];
    let len = fuse.read(&mut buffer)?;
    let Some(Request { unique, operation: Ok(Operation::Init { major, flags, .. }), .. }) =
        Request::decode(&buffer[..len])
    else {
        return Err(io::Error::other("expected FUSE_INIT"));
    };
    if major != channel::VERSION.0 {
        return Err(io::Error::other(format!("unsupported FUSE version {major}")));
    }
    channel::reply(fuse, unique, Ok(&channel::init_reply(0, wanted & flags, BACKGROUND_MAX)));
    rustix::io::ioctl_fionbio(fuse, true)?;
    Ok(flags)
}

/// Whether the kernel still has the other end.
pub fn is_connected(fuse: &File) -> bool {
    !matches!(poll(&mut [PollFd::new(fuse, PollFlags::empty())], Some(&Timespec::default())), Ok(1))
}

impl MountName {
    /// Whether clients no longer find the mount by its path.
    pub fn is_lost(&self) -> bool {
        !stat(CWD, self.path.as_os_str()).is_ok_and(|it| device_of(&it) == self.device)
    }

    /// Removes the name if it is still ours. Clients keep their handles.
    pub fn remove(&self) -> io::Result<()> {
        let entry = Entry::of(&self.path)?;
        let is_connected = self.fuse.upgrade().is_some_and(|fuse| is_connected(&fuse));
        if is_connected && entry.device() == Ok(self.device) {
            forget_server(self.device);
            entry.unmount(UnmountFlags::empty())?;
        }
        entry.remove_placeholder()
    }
}

/// Ends a file export without its daemon. All requests of its clients fail.
pub fn abort_file_export(mount: &Mount) -> io::Result<()> {
    let entry = Entry::of(&mount.point)?;
    if entry.device()? != mount.device {
        return Err(ErrorKind::NotFound.into());
    }
    entry.unmount(UnmountFlags::FORCE)?;
    entry.remove_placeholder()
}
