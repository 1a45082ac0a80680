//! Stateless conversions between values of the core and of FUSE.

use lunfs_core::{AclKind, Error, Fallocate, FileKind, Kind, RenameMode, Seek, XattrMode};
use rustix::io::Errno;

/// Permission bits, set-id bits and the sticky bit.
pub const MODE_BITS: u32 = 0o7777;

/// Longest name in bytes.
pub const NAME_MAX: u32 = 255;

/// The only mapping from errors of the core to errno values.
pub fn errno(error: &Error) -> Errno {
    match error.kind {
        Kind::NotFound => Errno::NOENT,
        Kind::Exists => Errno::EXIST,
        Kind::IsDirectory => Errno::ISDIR,
        Kind::NotDirectory => Errno::NOTDIR,
        Kind::NotEmpty => Errno::NOTEMPTY,
        Kind::TooLong => Errno::NAMETOOLONG,
        Kind::TooLarge => Errno::FBIG,
        Kind::NoSpace => Errno::NOSPC,
        Kind::Busy => Errno::BUSY,
        Kind::Stale => Errno::STALE,
        Kind::Invalid => Errno::INVAL,
        Kind::ReadOnly => Errno::ROFS,
        Kind::Unsupported => Errno::OPNOTSUPP,
        Kind::TooManyLinks => Errno::MLINK,
        Kind::NoAttribute => Errno::NODATA,
        Kind::Locked => Errno::AGAIN,
        Kind::Incomplete | Kind::Absent => Errno::BUSY,
        Kind::NoLocks => Errno::NOLCK,
        Kind::Deadlock => Errno::DEADLK,
        Kind::Interrupted => Errno::INTR,
        // "Structure needs cleaning", as in ext4 and XFS.
        Kind::Corrupt => Errno::UCLEAN,
        Kind::Io | Kind::Stopped => Errno::IO,
    }
}

/// Converts a result of the core for FUSE, and logs corruption and I/O errors.
pub trait OrErrno<T> {
    fn or_errno(self) -> Result<T, Errno>;
}

impl<T> OrErrno<T> for lunfs_core::Result<T> {
    fn or_errno(self) -> Result<T, Errno> {
        self.map_err(|error| {
            if matches!(error.kind, Kind::Corrupt | Kind::Io) {
                tracing::error!(event = "operation_failed", kind = ?error.kind, "{error}");
            }
            errno(&error)
        })
    }
}

/// The `S_IFMT` bits of a file type.
pub fn file_type(kind: FileKind) -> u32 {
    match kind {
        FileKind::File => libc::S_IFREG,
        FileKind::Directory => libc::S_IFDIR,
        FileKind::Symlink => libc::S_IFLNK,
        FileKind::Fifo => libc::S_IFIFO,
        FileKind::Socket => libc::S_IFSOCK,
        FileKind::CharDevice => libc::S_IFCHR,
        FileKind::BlockDevice => libc::S_IFBLK,
    }
}

/// The file type in the mode of `mknod`.
pub fn kind_of_mode(mode: u32) -> Result<FileKind, Errno> {
    Ok(match mode & libc::S_IFMT {
        0 | libc::S_IFREG => FileKind::File,
        libc::S_IFIFO => FileKind::Fifo,
        libc::S_IFSOCK => FileKind::Socket,
        libc::S_IFCHR => FileKind::CharDevice,
        libc::S_IFBLK => FileKind::BlockDevice,
        _ => return Err(Errno::INVAL),
    })
}

/// Decodes the flags of `renameat2`.
pub fn rename_mode(flags: u32) -> Result<RenameMode, Errno> {
    match flags {
        0 => Ok(RenameMode::Replace),
        libc::RENAME_NOREPLACE => Ok(RenameMode::NoReplace),
        libc::RENAME_EXCHANGE => Ok(RenameMode::Exchange),
        _ if flags & !libc::RENAME_NOREPLACE == libc::RENAME_WHITEOUT => {
            let replaces = flags & libc::RENAME_NOREPLACE == 0;
            // The dispatcher fills in the caller as owner.
            Ok(RenameMode::Whiteout { replaces, uid: 0, gid: 0 })
        }
        _ => Err(Errno::INVAL),
    }
}

/// Decodes the mode of `fallocate`.
pub fn fallocate_mode(mode: u32) -> Result<Fallocate, Errno> {
    let mode = mode.cast_signed();
    let keep_size = mode & libc::FALLOC_FL_KEEP_SIZE != 0;
    match mode & !libc::FALLOC_FL_KEEP_SIZE {
        0 => Ok(Fallocate::Allocate { keep_size }),
        libc::FALLOC_FL_PUNCH_HOLE if keep_size => Ok(Fallocate::PunchHole),
        libc::FALLOC_FL_ZERO_RANGE => Ok(Fallocate::ZeroRange { keep_size }),
        _ => Err(Errno::OPNOTSUPP),
    }
}

/// Decodes the `whence` of `lseek`.
pub fn seek_mode(whence: u32) -> Result<Seek, Errno> {
    match whence.cast_signed() {
        libc::SEEK_DATA => Ok(Seek::Data),
        libc::SEEK_HOLE => Ok(Seek::Hole),
        _ => Err(Errno::INVAL),
    }
}

/// Decodes the flags of `setxattr`.
pub fn xattr_mode(flags: u32) -> Result<XattrMode, Errno> {
    match flags.cast_signed() {
        0 => Ok(XattrMode::Any),
        libc::XATTR_CREATE => Ok(XattrMode::Create),
        libc::XATTR_REPLACE => Ok(XattrMode::Replace),
        _ => Err(Errno::INVAL),
    }
}

/// The ACL that an extended attribute name stands for, if any.
pub fn acl_kind(name: &[u8]) -> Option<AclKind> {
    match name {
        b"system.posix_acl_access" => Some(AclKind::Access),
        b"system.posix_acl_default" => Some(AclKind::Default),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_flags_are_refused() {
        let both = libc::RENAME_NOREPLACE | libc::RENAME_EXCHANGE;
        assert!(rename_mode(both).is_err());
        assert!(rename_mode(libc::RENAME_WHITEOUT | libc::RENAME_EXCHANGE).is_err());
        assert_eq!(rename_mode(0), Ok(RenameMode::Replace));
        let fallocate = |mode: i32| fallocate_mode(mode.cast_unsigned());
        assert!(fallocate(libc::FALLOC_FL_PUNCH_HOLE).is_err());
        assert!(fallocate(libc::FALLOC_FL_COLLAPSE_RANGE).is_err());
        let punch = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
        assert_eq!(fallocate(punch), Ok(Fallocate::PunchHole));
        assert!(kind_of_mode(libc::S_IFDIR).is_err());
    }
}
