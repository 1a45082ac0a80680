//! Encodes values of the core as FUSE replies. Pure.

use std::time::Duration;

use lunfs_core::{Attr, DirEntry, Space};
use lunfs_format::{Holder, LOCK_LAST, RangeLock, RangeMode};

use super::codec::{Decoder, Encoder};
use super::translate::{NAME_MAX, file_type};

/// The unit of `Space`, and the reported `st_blksize`.
const BLOCK: u32 = 4096;
/// The page cache is bypassed.
pub const OPEN_DIRECT_IO: u32 = 1 << 0;
/// The kernel keeps the pages that it has.
pub const OPEN_KEEP_CACHE: u32 = 1 << 1;
/// Allows concurrent writes within the file size (Linux 6.2). A cached open waits for them
/// uninterruptibly.
pub const OPEN_PARALLEL_DIRECT_WRITES: u32 = 1 << 6;
/// Size of a directory entry without its name.
const DIRENT: usize = 24;
/// Size of the reply to LOOKUP.
const ENTRY: usize = 128;

/// A file as reported to the kernel.
pub struct Entry {
    /// The node id.
    pub node: u64,
    /// Distinguishes files that reuse the node id.
    pub generation: u32,
    pub attr: Attr,
    /// How long the kernel may use the name, and the attributes.
    pub name_time: Duration,
    pub attributes_time: Duration,
}

/// A conflicting byte-range lock.
pub struct LockConflict {
    pub first: u64,
    pub last: u64,
    pub mode: RangeMode,
    /// The holder's pid if it runs on this host, else 0.
    pub pid: u32,
}

impl LockConflict {
    /// As the host `me` reports it. The pid of another host is meaningless there.
    pub fn of(lock: &RangeLock, me: Holder) -> LockConflict {
        let pid = if lock.lock_owner.host == me { lock.pid } else { 0 };
        LockConflict { first: lock.first, last: lock.last, mode: lock.mode, pid }
    }
}

fn attr(out: Encoder, Entry { node, attr, .. }: &Entry) -> Encoder {
    let times = [attr.atime, attr.mtime, attr.ctime];
    let blocks = attr.blocks.saturating_add(attr.backing_blocks);
    // A corrupt block count saturates.
    let out = out.u64(*node).u64(attr.size).u64(blocks.saturating_mul(8));
    let out = times.iter().fold(out, |out, time| out.u64(time.seconds.cast_unsigned()));
    let out = times.iter().fold(out, |out, time| out.u32(time.nanos));
    let out = out.u32(file_type(attr.kind) | attr.mode).u32(attr.nlink).u32(attr.uid).u32(attr.gid);
    // Device numbers are stored in the kernel's 32-bit encoding.
    out.u32(u32::try_from(attr.rdev).unwrap_or(0)).u32(BLOCK).u32(0)
}

fn timeouts(out: Encoder, name: Duration, attributes: Duration) -> Encoder {
    let out = out.u64(name.as_secs()).u64(attributes.as_secs());
    out.u32(name.subsec_nanos()).u32(attributes.subsec_nanos())
}

fn entry_out(entry: &Entry) -> Encoder {
    let out = Encoder::default().u64(entry.node).u64(entry.generation.into());
    attr(timeouts(out, entry.name_time, entry.attributes_time), entry)
}

pub fn entry(entry: &Entry) -> Vec<u8> {
    entry_out(entry).0
}

/// The reply to LOOKUP for a missing name that the kernel may cache.
pub fn no_entry(time: Duration) -> Vec<u8> {
    let mut out = timeouts(Encoder::default().u64(0).u64(0), time, Duration::ZERO).0;
    out.resize(ENTRY, 0);
    out
}

pub fn attributes(entry: &Entry) -> Vec<u8> {
    let time = entry.attributes_time;
    attr(Encoder::default().u64(time.as_secs()).u32(time.subsec_nanos()).u32(0), entry).0
}

pub fn created(entry: &Entry, handle: u64, flags: u32) -> Vec<u8> {
    entry_out(entry).u64(handle).u32(flags).u32(0).0
}

pub fn opened(handle: u64, flags: u32) -> Vec<u8> {
    Encoder::default().u64(handle).u32(flags).u32(0).0
}

/// The number of bytes written, or the size of an extended attribute.
pub fn size(size: u32) -> Vec<u8> {
    Encoder::default().u32(size).u32(0).0
}

pub fn offset(at: u64) -> Vec<u8> {
    Encoder::default().u64(at).0
}

/// The reply to an ioctl that has succeeded, and has no output.
pub fn ioctl_done() -> Vec<u8> {
    vec![0; 16]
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

/// A READDIR or READDIRPLUS reply of bounded size.
pub struct DirBuffer {
    out: Encoder,
    max: usize,
    is_plus: bool,
}

impl DirBuffer {
    pub fn new(max: u32, is_plus: bool) -> DirBuffer {
        let max = usize::try_from(max).unwrap_or(usize::MAX);
        DirBuffer { out: Encoder::default(), max, is_plus }
    }

    pub fn is_plus(&self) -> bool {
        self.is_plus
    }

    fn entry_len(&self, name_len: usize) -> usize {
        (DIRENT + name_len).next_multiple_of(8) + if self.is_plus { ENTRY } else { 0 }
    }

    /// The number of entries with short names that fit.
    pub fn entries_max(&self) -> usize {
        self.max / self.entry_len(1)
    }

    pub fn has_room(&self, name: &[u8]) -> bool {
        self.out.0.len() + self.entry_len(name.len()) <= self.max
    }

    /// Adds an entry for which there is room. READDIRPLUS reports the attributes in `found`.
    pub fn add(&mut self, node: u64, entry: &DirEntry, found: Option<&Entry>) {
        let mut out = std::mem::take(&mut self.out);
        if self.is_plus {
            // Node id zero means no attributes.
            out = out.bytes(&found.map_or_else(|| vec![0; ENTRY], self::entry));
        }
        let len = u32::try_from(entry.name.len()).unwrap_or(0);
        let out = out.u64(node).u64(entry.cookie).u32(len).u32(file_type(entry.kind) >> 12);
        self.out = out.bytes(&entry.name);
        self.out.0.resize(self.out.0.len().next_multiple_of(8), 0);
    }

    pub fn finish(self) -> Vec<u8> {
        self.out.0
    }
}

/// The node ids in a reply to LOOKUP or READDIRPLUS; zero for an entry without attributes.
pub fn looked_up(reply: &[u8]) -> Vec<u64> {
    let (mut rest, mut nodes) = (Decoder(reply), Vec::new());
    while let Some(entry) = rest.bytes(ENTRY) {
        nodes.extend(Decoder(entry).u64());
        let Some(name_len) = rest.bytes(DIRENT).and_then(|dirent| Decoder(&dirent[16..]).u32())
        else {
            break;
        };
        rest.bytes((name_len as usize).next_multiple_of(8));
    }
    nodes
}

#[cfg(test)]
mod tests {
    use lunfs_core::{FileId, FileKind};
    use lunfs_format::{BlockNo, Timestamp};

    use super::*;

    fn found(node: u64) -> Entry {
        let (id, time) = (FileId { addr: BlockNo(node), birth: 1 }, Timestamp::default());
        let attr = Attr {
            id,
            kind: FileKind::File,
            mode: 0,
            uid: 0,
            gid: 0,
            nlink: 1,
            rdev: 0,
            size: 0,
            blocks: 0,
            atime: time,
            mtime: time,
            ctime: time,
            btime: time,
            parent: id,
            is_disk: false,
            backing_blocks: 0,
        };
        Entry {
            node,
            generation: 0,
            attr,
            name_time: Duration::ZERO,
            attributes_time: Duration::ZERO,
        }
    }

    #[test]
    fn the_lookups_of_an_undelivered_reply_are_found_again() {
        assert_eq!(looked_up(&entry(&found(7))), [7]);
        assert_eq!(looked_up(&no_entry(Duration::MAX)), [0]);
        let mut buffer = DirBuffer::new(4096, true);
        for (node, name, has_attributes) in [(7, "a", true), (8, "12345678", false), (9, "b", true)]
        {
            let found = found(node);
            let entry = DirEntry {
                name: name.into(),
                id: found.attr.id,
                kind: FileKind::File,
                cookie: node,
            };
            buffer.add(node, &entry, has_attributes.then_some(&found));
        }
        assert_eq!(looked_up(&buffer.finish()), [7, 0, 9]);
    }
}
