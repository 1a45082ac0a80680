//! Encodes values of the core as FUSE replies. Pure.

use lunfs_core::{Attr, FileKind, Space};
use lunfs_format::{LOCK_LAST, RangeMode};

use super::codec::Encoder;
use super::page_cache::IoMode;
use super::translate::{NAME_MAX, file_type};

/// The unit of `Space`, and the reported `st_blksize`.
const BLOCK: u32 = 4096;
/// The page cache is bypassed.
const OPEN_DIRECT_IO: u32 = 1 << 0;
/// Allows concurrent writes within the file size (Linux 6.2). A cached open waits for them
/// uninterruptibly.
const OPEN_PARALLEL_DIRECT_WRITES: u32 = 1 << 6;
/// Size of a directory entry without its name.
const DIRENT: usize = 24;

/// A file as reported to the kernel.
pub struct Entry {
    /// The node id.
    pub node: u64,
    /// Distinguishes files that reuse the node id.
    pub generation: u32,
    pub attr: Attr,
}

/// A conflicting byte-range lock.
pub struct LockConflict {
    pub first: u64,
    pub last: u64,
    pub mode: RangeMode,
    /// The holder's pid if it runs on this host, else 0.
    pub pid: u32,
}

fn attr(out: Encoder, Entry { node, attr, .. }: &Entry) -> Encoder {
    let times = [attr.atime, attr.mtime, attr.ctime];
    // A corrupt block count saturates.
    let out = out.u64(*node).u64(attr.size).u64(attr.blocks.saturating_mul(8));
    let out = times.iter().fold(out, |out, time| out.u64(time.seconds.cast_unsigned()));
    let out = times.iter().fold(out, |out, time| out.u32(time.nanos));
    let out = out.u32(file_type(attr.kind) | attr.mode).u32(attr.nlink).u32(attr.uid).u32(attr.gid);
    // Device numbers are stored in the kernel's 32-bit encoding.
    out.u32(u32::try_from(attr.rdev).unwrap_or(0)).u32(BLOCK).u32(0)
}

/// Entry and attribute timeouts are zero, since another host may change either at any time.
fn entry_out(entry: &Entry) -> Encoder {
    let out = Encoder::default().u64(entry.node).u64(entry.generation.into());
    attr(out.u64(0).u64(0).u32(0).u32(0), entry)
}

pub fn entry(entry: &Entry) -> Vec<u8> {
    entry_out(entry).0
}

pub fn attributes(entry: &Entry) -> Vec<u8> {
    attr(Encoder::default().u64(0).u32(0).u32(0), entry).0
}

/// FOPEN_KEEP_CACHE is never set, so the kernel drops its cached pages on open.
fn open_flags(mode: IoMode) -> u32 {
    match mode {
        IoMode::Cached => 0,
        IoMode::Direct => OPEN_DIRECT_IO,
        IoMode::Parallel => OPEN_DIRECT_IO | OPEN_PARALLEL_DIRECT_WRITES,
    }
}

pub fn created(entry: &Entry, (handle, mode): (u64, IoMode)) -> Vec<u8> {
    entry_out(entry).u64(handle).u32(open_flags(mode)).u32(0).0
}

pub fn opened((handle, mode): (u64, IoMode)) -> Vec<u8> {
    Encoder::default().u64(handle).u32(open_flags(mode)).u32(0).0
}

pub fn opened_directory(handle: u64) -> Vec<u8> {
    Encoder::default().u64(handle).u32(0).u32(0).0
}

/// The number of bytes written, or the size of an extended attribute.
pub fn size(size: u32) -> Vec<u8> {
    Encoder::default().u32(size).u32(0).0
}

pub fn offset(at: u64) -> Vec<u8> {
    Encoder::default().u64(at).0
}

/// The inode counts are zero: there is no separate inode limit.
pub fn space(space: &Space) -> Vec<u8> {
    let out = Encoder::default().u64(space.total).u64(space.available_to_root).u64(space.available);
    out.u64(0).u64(0).u32(BLOCK).u32(NAME_MAX).u32(BLOCK).u32(0).bytes(&[0; 24]).0
}

/// `None` means no conflict.
pub fn lock(found: Option<&LockConflict>) -> Vec<u8> {
    let kind = match found.map(|found| found.mode) {
        Some(RangeMode::Read) => libc::F_RDLCK,
        Some(RangeMode::Write) => libc::F_WRLCK,
        None => libc::F_UNLCK,
    };
    let (first, last) = found.map_or((0, LOCK_LAST), |found| (found.first, found.last));
    let pid = found.map_or(0, |found| found.pid);
    Encoder::default().u64(first).u64(last).u32(kind.cast_unsigned()).u32(pid).0
}

/// A READDIR reply of bounded size.
pub struct DirBuffer {
    out: Encoder,
    max: usize,
}

impl DirBuffer {
    pub fn new(max: u32) -> DirBuffer {
        DirBuffer { out: Encoder::default(), max: usize::try_from(max).unwrap_or(usize::MAX) }
    }

    /// Returns `false` if the entry does not fit. `cookie` is the position after it.
    pub fn add(&mut self, node: u64, cookie: u64, kind: FileKind, name: &[u8]) -> bool {
        let len = (DIRENT + name.len()).next_multiple_of(8);
        if self.out.0.len() + len > self.max {
            return false;
        }
        let count = u32::try_from(name.len()).unwrap_or(0);
        let out = std::mem::take(&mut self.out).u64(node).u64(cookie);
        self.out = out.u32(count).u32(file_type(kind) >> 12).bytes(name);
        self.out.0.resize(self.out.0.len().next_multiple_of(8), 0);
        true
    }

    pub fn finish(self) -> Vec<u8> {
        self.out.0
    }
}
