//! Decodes FUSE requests. Pure.
//!
//! The layouts are those of linux/fuse.h. Newer kernels send extended structures only if INIT
//! negotiated them.

use lunfs_core::env::Bytes;
use lunfs_core::{
    Fallocate, FileKind, RangeRequest, RenameMode, Seek, SetAttr, Writer, XattrMode,
    is_whole_blocks,
};
use lunfs_format::{LockCall, RangeMode, Timestamp};
use lunfs_sys::loop_device::PASS_HANDLE;
use rustix::io::Errno;

use super::codec::Decoder;
use super::op;
use super::translate::{
    MODE_BITS, fallocate_mode, kind_of_mode, rename_mode, seek_mode, xattr_mode,
};
use crate::lun::Buffer;

/// The `FATTR_*` bits of SETATTR.
mod valid {
    pub const MODE: u32 = 1 << 0;
    pub const UID: u32 = 1 << 1;
    pub const GID: u32 = 1 << 2;
    pub const SIZE: u32 = 1 << 3;
    pub const ATIME: u32 = 1 << 4;
    pub const MTIME: u32 = 1 << 5;
    pub const HANDLE: u32 = 1 << 6;
    pub const ATIME_NOW: u32 = 1 << 7;
    pub const MTIME_NOW: u32 = 1 << 8;
    pub const CTIME: u32 = 1 << 10;
}

const GETATTR_HANDLE: u32 = 1 << 0;
const READ_LOCKOWNER: u32 = 1 << 1;
const WRITE_CACHE: u32 = 1 << 0;
const WRITE_LOCKOWNER: u32 = 1 << 1;
const WRITE_KILL_SUIDGID: u32 = 1 << 2;
const LOCK_FLOCK: u32 = 1 << 0;

/// A request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The request id.
    pub unique: u64,
    /// The file or directory.
    pub node: u64,
    /// The owner of a new file. Other requests may carry no IDs (fuse/credentials.rs).
    pub uid: u32,
    pub gid: u32,
    /// The calling thread; 0 if it is outside our pid namespace.
    pub thread: u32,
    /// An error is returned to the kernel at once.
    pub operation: Result<Operation, Errno>,
}

/// A timestamp to set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetTime {
    Now,
    At(Timestamp),
}

/// The flags of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteKind {
    /// It bypasses the page cache.
    pub is_direct: bool,
    /// O_APPEND: the offset from the kernel may be a stale EOF.
    pub append: bool,
    /// Decides which privileges the write clears. `None` for a write-back of mapped pages.
    pub writer: Option<Writer>,
    /// It must be durable before the reply.
    pub durable: bool,
}

/// The arguments of a byte-range lock request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lock {
    pub handle: u64,
    pub lock_owner: u64,
    pub first: u64,
    pub last: u64,
    /// `None`: the range is unlocked.
    pub mode: Option<RangeMode>,
    pub pid: u32,
    pub call: LockCall,
}

impl Lock {
    pub fn request(&self) -> RangeRequest {
        let Lock { handle, lock_owner, first, last, mode, pid, call } = *self;
        // The mode is irrelevant for an unlock.
        let mode = mode.unwrap_or(RangeMode::Write);
        RangeRequest { first, last, id: lock_owner, handle, pid, call, mode }
    }
}

/// The bytes of a write before its data.
pub const WRITE_HEAD: usize = 80;

/// The arguments of a write.
#[derive(Clone, Copy, Debug)]
pub struct WriteHead {
    pub handle: u64,
    pub at: u64,
    pub len: u32,
    pub kind: WriteKind,
}

impl WriteHead {
    /// Also returns the request id. `None`: the request is no write.
    pub fn decode(bytes: &[u8; WRITE_HEAD]) -> Option<(u64, WriteHead)> {
        let d = &mut Decoder(bytes);
        let (_len, opcode, unique, _node) = (d.u32()?, d.u32()?, d.u64()?, d.u64()?);
        let (_uid, gid, _) = (d.u32()?, d.u32()?, d.u64()?);
        (opcode == op::WRITE).then_some((unique, write_head(d, gid)?))
    }
}

/// A decoded operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    Lookup {
        name: Vec<u8>,
    },
    Forget {
        nodes: Vec<(u64, u64)>,
    },
    Getattr {
        handle: Option<u64>,
    },
    Setattr {
        handle: Option<u64>,
        set: SetAttr,
        atime: Option<SetTime>,
        mtime: Option<SetTime>,
    },
    Readlink,
    Symlink {
        name: Vec<u8>,
        target: Vec<u8>,
    },
    Mknod {
        name: Vec<u8>,
        kind: FileKind,
        mode: u32,
        umask: u32,
        rdev: u32,
    },
    Mkdir {
        name: Vec<u8>,
        mode: u32,
        umask: u32,
    },
    /// A regular file without a name.
    Tmpfile {
        mode: u32,
        umask: u32,
        flags: i32,
    },
    Create {
        name: Vec<u8>,
        mode: u32,
        umask: u32,
        is_exclusive: bool,
        flags: i32,
    },
    Unlink {
        name: Vec<u8>,
    },
    Rmdir {
        name: Vec<u8>,
    },
    Rename {
        name: Vec<u8>,
        to: u64,
        to_name: Vec<u8>,
        mode: RenameMode,
    },
    Link {
        from: u64,
        name: Vec<u8>,
    },
    Open {
        /// Flags of open(2).
        flags: i32,
    },
    Opendir,
    Read {
        handle: u64,
        at: u64,
        len: u32,
        /// The bytes are for the page cache.
        loads_pages: bool,
        /// It is direct and at the start of the file, as when QEMU tries an alignment.
        may_probe: bool,
    },
    Readdir {
        handle: u64,
        after: u64,
        len: u32,
        /// Entries may carry attributes.
        is_plus: bool,
    },
    Write {
        handle: u64,
        at: u64,
        data: Bytes,
        kind: WriteKind,
    },
    Fallocate {
        handle: u64,
        at: u64,
        len: u64,
        mode: Fallocate,
    },
    Lseek {
        handle: u64,
        at: u64,
        whence: Seek,
    },
    /// `from` and `to` are pairs of handle and offset.
    Copy {
        from: (u64, u64),
        to: (u64, u64),
        len: u64,
    },
    Fsync {
        handle: u64,
        /// `fdatasync`.
        only_data: bool,
    },
    Flush {
        handle: u64,
        lock_owner: u64,
    },
    Release {
        handle: u64,
    },
    /// The one ioctl, which only a file export accepts: this loop device has the handle now.
    PassHandle {
        handle: u64,
        device: u32,
    },
    Getxattr {
        name: Vec<u8>,
        size: u32,
    },
    Listxattr {
        size: u32,
    },
    Setxattr {
        name: Vec<u8>,
        value: Vec<u8>,
        mode: XattrMode,
        /// For an ACL: whether the caller may retain the set-group-id bit.
        keeps_set_gid: bool,
    },
    Removexattr {
        name: Vec<u8>,
    },
    Statfs,
    Getlk(Lock),
    Setlk {
        lock: Lock,
        waits: bool,
    },
    /// The caller of another request has received a signal.
    Interrupt {
        unique: u64,
    },
    Init {
        major: u32,
        minor: u32,
        readahead: u32,
        flags: u64,
    },
    Destroy,
}

impl Request {
    /// Returns `None` if the header is malformed.
    pub fn decode(bytes: &[u8]) -> Option<Request> {
        let mut decoder = Decoder(bytes);
        let (len, opcode, unique) = (decoder.u32()?, decoder.u32()?, decoder.u64()?);
        let (node, uid, gid) = (decoder.u64()?, decoder.u32()?, decoder.u32()?);
        let thread = decoder.u32()?;
        // Skip the length of extensions; none was negotiated.
        decoder.bytes(4)?;
        if usize::try_from(len).ok()? != bytes.len() {
            return None;
        }
        // No known kernel sends truncated arguments.
        let operation = operation(opcode, node, gid, decoder).unwrap_or(Err(Errno::INVAL));
        Some(Request { unique, node, uid, gid, thread, operation })
    }

    /// Whether the kernel waits for a reply.
    pub fn expects_reply(&self) -> bool {
        !matches!(self.operation, Ok(Operation::Forget { .. } | Operation::Interrupt { .. }))
    }
}

/// Returns `None` if the arguments are truncated.
fn operation(
    opcode: u32,
    node: u64,
    gid: u32,
    mut decoder: Decoder<'_>,
) -> Option<Result<Operation, Errno>> {
    let d = &mut decoder;
    Some(Ok(match opcode {
        op::LOOKUP => Operation::Lookup { name: d.c_string()? },
        op::FORGET => Operation::Forget { nodes: vec![(node, d.u64()?)] },
        op::BATCH_FORGET => return batch_forget(d).map(Ok),
        op::GETATTR => {
            let (flags, _, handle) = (d.u32()?, d.u32()?, d.u64()?);
            Operation::Getattr { handle: (flags & GETATTR_HANDLE != 0).then_some(handle) }
        }
        op::SETATTR => return setattr(d).map(Ok),
        op::READLINK => Operation::Readlink,
        op::SYMLINK => Operation::Symlink { name: d.c_string()?, target: d.c_string()? },
        op::MKNOD => {
            let (mode, rdev, umask, _) = (d.u32()?, d.u32()?, d.u32()?, d.u32()?);
            let name = d.c_string()?;
            return Some(kind_of_mode(mode).map(|kind| Operation::Mknod {
                name,
                kind,
                mode,
                umask,
                rdev,
            }));
        }
        op::MKDIR => {
            let (mode, umask) = (d.u32()?, d.u32()?);
            Operation::Mkdir { name: d.c_string()?, mode, umask }
        }
        op::CREATE => {
            let (flags, mode, umask, _) = (d.u32()?, d.u32()?, d.u32()?, d.u32()?);
            let is_exclusive = flags & bits(libc::O_EXCL) != 0;
            let flags = flags.cast_signed();
            Operation::Create { name: d.c_string()?, mode, umask, is_exclusive, flags }
        }
        op::TMPFILE => {
            let (flags, mode, umask) = (d.u32()?, d.u32()?, d.u32()?);
            Operation::Tmpfile { mode, umask, flags: flags.cast_signed() }
        }
        op::UNLINK => Operation::Unlink { name: d.c_string()? },
        op::RMDIR => Operation::Rmdir { name: d.c_string()? },
        op::RENAME | op::RENAME2 => return rename(opcode, d),
        op::LINK => Operation::Link { from: d.u64()?, name: d.c_string()? },
        op::OPEN => Operation::Open { flags: d.u32()?.cast_signed() },
        op::OPENDIR => Operation::Opendir,
        op::STATFS => Operation::Statfs,
        op::INTERRUPT => Operation::Interrupt { unique: d.u64()? },
        op::DESTROY => Operation::Destroy,
        op::INIT => {
            let (major, minor, readahead, low) = (d.u32()?, d.u32()?, d.u32()?, d.u32()?);
            // Old kernels send no `flags2`.
            let flags = u64::from(low) | u64::from(d.u32().unwrap_or(0)) << 32;
            Operation::Init { major, minor, readahead, flags }
        }
        op::SETXATTR | op::GETXATTR | op::LISTXATTR | op::REMOVEXATTR => return xattr(opcode, d),
        _ => return handle_operation(opcode, gid, d),
    }))
}

/// Decodes the operations on an open handle.
fn handle_operation(
    opcode: u32,
    gid: u32,
    d: &mut Decoder<'_>,
) -> Option<Result<Operation, Errno>> {
    let mut handle = || d.u64();
    Some(Ok(match opcode {
        op::READ | op::READDIR | op::READDIRPLUS => {
            let (handle, at, len) = (handle()?, d.u64()?, d.u32()?);
            match opcode {
                op::READ => {
                    let loads_pages = d.u32()? & READ_LOCKOWNER == 0;
                    let flags = d.u64().and(d.u32()).unwrap_or(0).cast_signed();
                    let may_probe = at == 0 && flags & libc::O_DIRECT != 0;
                    // QEMU probes with this read. If it succeeded, QEMU would assume sectors of
                    // 4096 bytes, and refuse a size that is no multiple of that.
                    if may_probe && len == 1 {
                        return Some(Err(Errno::INVAL));
                    }
                    Operation::Read { handle, at, len, loads_pages, may_probe }
                }
                _ => Operation::Readdir {
                    handle,
                    after: at,
                    len,
                    is_plus: opcode == op::READDIRPLUS,
                },
            }
        }
        op::WRITE => return write(d, gid).map(Ok),
        op::FALLOCATE => {
            let (handle, at, len, mode) = (handle()?, d.u64()?, d.u64()?, d.u32()?);
            let mode = fallocate_mode(mode);
            return Some(mode.map(|mode| Operation::Fallocate { handle, at, len, mode }));
        }
        op::LSEEK => {
            let (handle, at, whence) = (handle()?, d.u64()?, d.u32()?);
            return Some(seek_mode(whence).map(|whence| Operation::Lseek { handle, at, whence }));
        }
        op::COPY_FILE_RANGE => {
            let (from, _node, to) = ((handle()?, d.u64()?), d.u64()?, (d.u64()?, d.u64()?));
            Operation::Copy { from, to, len: d.u64()? }
        }
        op::FSYNC | op::FSYNCDIR => {
            Operation::Fsync { handle: handle()?, only_data: d.u32()? & 1 != 0 }
        }
        op::RELEASE | op::RELEASEDIR => Operation::Release { handle: handle()? },
        op::FLUSH => {
            let (handle, _, lock_owner) = (handle()?, d.u64()?, d.u64()?);
            Operation::Flush { handle, lock_owner }
        }
        op::IOCTL => {
            let handle = handle()?;
            let _flags = d.u32()?;
            if d.u32()? != PASS_HANDLE {
                return Some(Err(Errno::NOSYS));
            }
            Operation::PassHandle { handle, device: d.u64()?.try_into().ok()? }
        }
        op::GETLK => return Some(lock(d)?.map(Operation::Getlk)),
        op::SETLK | op::SETLKW => {
            let waits = opcode == op::SETLKW;
            return Some(lock(d)?.map(|lock| Operation::Setlk { lock, waits }));
        }
        // The kernel falls back and does not send this opcode again.
        _ => return Some(Err(Errno::NOSYS)),
    }))
}

fn batch_forget(d: &mut Decoder<'_>) -> Option<Operation> {
    let (count, _) = (d.u32()?, d.u32()?);
    let nodes = (0..count).map(|_| Some((d.u64()?, d.u64()?))).collect::<Option<_>>()?;
    Some(Operation::Forget { nodes })
}

fn setattr(d: &mut Decoder<'_>) -> Option<Operation> {
    let (which, _, handle, size, _) = (d.u32()?, d.u32()?, d.u64()?, d.u64()?, d.u64()?);
    let seconds = [d.u64()?, d.u64()?, d.u64()?];
    let nanos = [d.u32()?, d.u32()?, d.u32()?];
    let (mode, _, uid, gid) = (d.u32()?, d.u32()?, d.u32()?, d.u32()?);
    let [atime, mtime, ctime] =
        [0, 1, 2].map(|i| Timestamp { seconds: seconds[i].cast_signed(), nanos: nanos[i] });
    let has = |bit: u32| which & bit != 0;
    let time = |at, is_set, is_now| match (has(is_now), has(is_set)) {
        (true, _) => Some(SetTime::Now),
        (false, true) => Some(SetTime::At(at)),
        (false, false) => None,
    };
    let set = SetAttr {
        mode: has(valid::MODE).then_some(mode & MODE_BITS),
        uid: has(valid::UID).then_some(uid),
        gid: has(valid::GID).then_some(gid),
        size: has(valid::SIZE).then_some(size),
        ctime: has(valid::CTIME).then_some(ctime),
        ..SetAttr::default()
    };
    Some(Operation::Setattr {
        handle: has(valid::HANDLE).then_some(handle),
        set,
        atime: time(atime, valid::ATIME, valid::ATIME_NOW),
        mtime: time(mtime, valid::MTIME, valid::MTIME_NOW),
    })
}

fn rename(opcode: u32, d: &mut Decoder<'_>) -> Option<Result<Operation, Errno>> {
    let to = d.u64()?;
    let flags = if opcode == op::RENAME2 { (d.u32()?, d.u32()?).0 } else { 0 };
    let (name, to_name) = (d.c_string()?, d.c_string()?);
    Some(rename_mode(flags).map(|mode| Operation::Rename { name, to, to_name, mode }))
}

fn write_head(d: &mut Decoder<'_>, gid: u32) -> Option<WriteHead> {
    let (handle, at, len, write_flags) = (d.u64()?, d.u64()?, d.u32()?, d.u32()?);
    let (_, flags, _) = (d.u64()?, d.u32()?, d.u32()?);
    // A write-back has a fixed offset, whatever the flags of its handle.
    let from_cache = write_flags & WRITE_CACHE != 0;
    let kind = WriteKind {
        is_direct: write_flags & WRITE_LOCKOWNER != 0,
        append: flags & bits(libc::O_APPEND) != 0 && !from_cache,
        writer: (!from_cache)
            .then_some(Writer { keeps_set_ids: write_flags & WRITE_KILL_SUIDGID == 0, gid }),
        // The kernel leaves this to us, for O_SYNC and for RWF_DSYNC of a single write.
        durable: flags & bits(libc::O_DSYNC) != 0,
    };
    Some(WriteHead { handle, at, len, kind })
}

fn write(d: &mut Decoder<'_>, gid: u32) -> Option<Operation> {
    let WriteHead { handle, at, len, kind } = write_head(d, gid)?;
    let data = d.bytes(usize::try_from(len).ok()?)?;
    let data = match kind.is_direct && is_whole_blocks(&(at..at.saturating_add(len.into()))) {
        // Aligned, so that the LUN can take it as it is.
        true => Bytes::from_owner(Buffer::copy_of(data)),
        false => data.to_vec().into(),
    };
    Some(Operation::Write { handle, at, data, kind })
}

fn lock(d: &mut Decoder<'_>) -> Option<Result<Lock, Errno>> {
    let (handle, lock_owner, first, last) = (d.u64()?, d.u64()?, d.u64()?, d.u64()?);
    let (kind, pid, flags) = (d.u32()?, d.u32()?, d.u32()?);
    let call = if flags & LOCK_FLOCK != 0 { LockCall::Flock } else { LockCall::Fcntl };
    let mode = match i32::try_from(kind) {
        Ok(libc::F_RDLCK) => Some(RangeMode::Read),
        Ok(libc::F_WRLCK) => Some(RangeMode::Write),
        Ok(libc::F_UNLCK) => None,
        _ => return Some(Err(Errno::INVAL)),
    };
    Some(Ok(Lock { handle, lock_owner, first, last, mode, pid, call }))
}

/// Flags of `open`, as a request has them.
fn bits(flags: i32) -> u32 {
    flags.cast_unsigned()
}

#[cfg(test)]
#[path = "request_tests.rs"]
mod tests;

/// Decodes a request for extended attributes. Returns `None` if the arguments are truncated.
fn xattr(opcode: u32, d: &mut Decoder<'_>) -> Option<Result<Operation, Errno>> {
    const KILL_SGID: u32 = 1 << 0;
    Some(Ok(match opcode {
        op::REMOVEXATTR => Operation::Removexattr { name: d.c_string()? },
        op::LISTXATTR => Operation::Listxattr { size: d.u32()? },
        op::GETXATTR => {
            let (size, _) = (d.u32()?, d.u32()?);
            Operation::Getxattr { name: d.c_string()?, size }
        }
        _ => {
            let (size, flags) = (usize::try_from(d.u32()?).ok()?, d.u32()?);
            // Kernels since 5.13 put eight more bytes in front of the name.
            let mut longer = *d;
            let mut keeps_set_gid = true;
            let (name, value) = match named_value(d, size) {
                Some(found) => found,
                None => {
                    keeps_set_gid = longer.u32()? & KILL_SGID == 0;
                    longer.u32()?;
                    named_value(&mut longer, size)?
                }
            };
            let set = |mode| Operation::Setxattr { name, value, mode, keeps_set_gid };
            return Some(xattr_mode(flags).map(set));
        }
    }))
}

/// Decodes the trailing name and value. Returns `None` unless they fill the request exactly.
fn named_value(d: &mut Decoder<'_>, size: usize) -> Option<(Vec<u8>, Vec<u8>)> {
    let (name, value) = (d.c_string()?, d.bytes(size)?.to_vec());
    (d.0.is_empty() && !name.is_empty()).then_some((name, value))
}
