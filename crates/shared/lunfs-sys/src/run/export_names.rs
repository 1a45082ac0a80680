//! The default directories of file exports. They are immutable, because tools put backups and
//! overlays beside an image, and these would be lost with the next reboot.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use rustix::fs::{IFlags, fstatfs, ioctl_getflags, ioctl_setflags};

use crate::run::{EXPORT_LOCK, lock_names};

/// File exports appear below it by default, each under the path of its disk.
pub const FILE_EXPORTS: &str = "/run/lunfs-disks";
/// The sockets of the disks that libvirt's hook exports by vhost-user-blk, likewise.
pub const SOCKET_EXPORTS: &str = "/run/lunfs-vhost";

/// Runs `change`, which creates or removes the name `path`.
pub fn change_name<T>(path: &Path, change: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let is_default =
        |dir: &&Path| dir.parent().is_some_and(|parent| parent.starts_with(FILE_EXPORTS));
    let Some(dir) = path.parent().filter(is_default) else { return change() };
    let (_lock, dir) = (lock_names(EXPORT_LOCK)?, File::open(dir)?);
    // tmpfs has flags since Linux 6.0.
    let is_in_memory = fstatfs(&dir)?.f_type == libc::TMPFS_MAGIC;
    let Some(flags) = ioctl_getflags(&dir).ok().filter(|_| is_in_memory) else { return change() };
    // A container may lack the capability, and then has no such protection.
    let _ = ioctl_setflags(&dir, flags - IFlags::IMMUTABLE);
    let changed = change();
    let _ = ioctl_setflags(&dir, flags | IFlags::IMMUTABLE);
    changed
}

/// Creates the directories of a default path. Any user may search them, whatever the umask.
pub fn create_directories(file: &Path) -> io::Result<()> {
    let missing = file.ancestors().skip(1).take_while(|dir| !dir.is_dir());
    Vec::from_iter(missing).into_iter().rev().try_for_each(|dir| {
        change_name(dir, || {
            fs::create_dir_all(dir)?;
            fs::set_permissions(dir, Permissions::from_mode(0o755))
        })
    })
}
