//! QEMU's image locking convention (`block/file-posix.c`). Pure functions.
//!
//! ```text
//!  byte 100 + n   read-locked by a process that uses permission n
//!  byte 200 + n   read-locked by a process that does not share permission n
//! ```
//!
//! Permission 0 is read and 1 is write; the others are irrelevant here. An export locks the same
//! bytes, so QEMU refuses an exported image with its usual message.
//!
//! Invariants:
//! - Exports never conflict with each other, on any host, so several may offer one file. Their
//!   locks have `EXPORT` set in the handle.
//! - One export at a time has the writer lock, which it takes for a client.
//! - Locks outside the convention count too: a write lock conflicts with every export, a read lock
//!   with writable ones.

use lunfs_format::{LockCall, RangeLock, RangeMode};

pub(crate) use crate::file::exported::EXPORT;
use crate::file::exported::{AWAITED, CREATING, VM_OPEN, snapshot_byte};

/// Also set in the handle: 0.7.0 takes an export without it for one that has no writer lock.
const KNOWS_WRITER: u64 = 1 << 62;
/// The byte of the writer lock. QEMU has no permission with its number.
const WRITER: u64 = 199;
/// Bounds of the two byte ranges.
const USED: u64 = 100;
const UNSHARED: u64 = 200;
const BYTES_END: u64 = 300;
/// Permission numbers.
const READ: u64 = 0;
const WRITE: u64 = 1;
/// The byte that QEMU locks while nobody else may write.
pub(crate) const NO_WRITERS_BYTE: u64 = UNSHARED + WRITE;

/// How an export uses an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImageUse {
    /// Export ID, unique on this host and below 2^61.
    pub export: u64,
    /// The process that serves it.
    pub pid: u32,
    /// Clients may write.
    pub writes: bool,
    /// Others may use the image at the same time.
    pub shared: bool,
    /// What it locks. Each part has an ID of its own.
    pub part: ImagePart,
}

/// The locks of an export or a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImagePart {
    /// Those of QEMU's convention.
    Permissions,
    /// The writer lock.
    Writer,
    /// A byte that conflicts with nothing, and that changes of the disk look for.
    Marker(u64),
}

impl ImagePart {
    /// Marks a disk that a job is creating.
    pub const CREATING: ImagePart = ImagePart::Marker(CREATING);

    /// Marks a file export. It is outside the convention, whose bytes its clients lock.
    pub const FILE_EXPORT: ImagePart = ImagePart::Marker(BYTES_END);

    /// Marks a file for which a guest waits.
    pub const AWAITED: ImagePart = ImagePart::Marker(AWAITED);

    /// Keeps a snapshot from being deleted.
    pub fn snapshot(snapshot: &[u8]) -> ImagePart {
        ImagePart::Marker(snapshot_byte(snapshot))
    }
}

/// The handle and owner ID of an export's locks.
pub(crate) fn handle_of(export: u64) -> u64 {
    export | EXPORT | KNOWS_WRITER
}

/// If the lock is that of a writable export, the ID of that export on its host.
pub fn writable_export(lock: &RangeLock) -> Option<u64> {
    let is_writable = lock.handle & EXPORT != 0 && covers(lock, USED + WRITE);
    is_writable.then_some(lock.handle & !(EXPORT | KNOWS_WRITER))
}

pub(crate) fn is_writer_lock(lock: &RangeLock) -> bool {
    lock.handle & EXPORT != 0 && covers(lock, WRITER)
}

/// Whether the lock says that its owner may write.
pub(crate) fn may_write(lock: &RangeLock) -> bool {
    is_qemu_lock(lock) && covers(lock, USED + WRITE)
}

/// Whether the lock says that nobody else may write.
pub(crate) fn excludes_writers(lock: &RangeLock) -> bool {
    is_qemu_lock(lock) && covers(lock, NO_WRITERS_BYTE)
}

fn covers(lock: &RangeLock, byte: u64) -> bool {
    (lock.first..=lock.last).contains(&byte)
}

impl ImageUse {
    /// The ranges to lock: used permissions and unshared permissions.
    pub(crate) fn ranges(&self) -> Vec<(u64, u64)> {
        match self.part {
            ImagePart::Permissions => {}
            ImagePart::Writer => return vec![(WRITER, WRITER)],
            ImagePart::Marker(byte) => return vec![(byte, byte)],
        }
        let last = if self.writes { WRITE } else { READ };
        let mut ranges = vec![(USED + READ, USED + last)];
        if !self.shared {
            ranges.push((NO_WRITERS_BYTE, NO_WRITERS_BYTE));
        }
        ranges
    }

    /// Whether `lock` conflicts with this export, taken as unshared.
    pub(crate) fn conflicts_with(&self, lock: &RangeLock) -> bool {
        let is_export = lock.handle & EXPORT != 0;
        if is_export || self.part != ImagePart::Permissions {
            let is_vm = self.part == ImagePart::Permissions && self.writes && lock.first == VM_OPEN;
            return is_vm || self.part == ImagePart::Writer && is_writer_lock(lock);
        }
        if lock.mode == RangeMode::Write {
            return true;
        }
        if !is_qemu_lock(lock) {
            return self.writes;
        }
        let covers = |byte| covers(lock, byte);
        covers(USED + WRITE) || covers(UNSHARED + READ) || (self.writes && covers(NO_WRITERS_BYTE))
    }
}

/// Whether the lock is on the bytes of the convention.
pub(crate) fn is_qemu_lock(lock: &RangeLock) -> bool {
    lock.call == LockCall::Fcntl && lock.first >= USED && lock.last < BYTES_END
}

#[cfg(test)]
mod tests {
    use lunfs_format::{Holder, LOCK_LAST, LockOwner, RangeState};

    use super::*;

    fn lock(call: LockCall, first: u64, last: u64, mode: RangeMode, handle: u64) -> RangeLock {
        let lock_owner = LockOwner { host: Holder::default(), id: 7 };
        RangeLock { first, last, lock_owner, handle, pid: 1, call, mode, state: RangeState::Held }
    }

    #[test]
    fn the_writer_lock_conflicts_only_with_itself() {
        let writer =
            ImageUse { export: 1, pid: 1, writes: true, shared: false, part: ImagePart::Writer };
        let held =
            |(first, last), handle| lock(LockCall::Fcntl, first, last, RangeMode::Read, handle);
        assert!(writer.conflicts_with(&held((199, 199), handle_of(2))));
        assert!(!writer.conflicts_with(&held((100, 101), handle_of(2))));
        assert!(!writer.conflicts_with(&held((0, LOCK_LAST), 5)), "the lock of a process");
        let export = ImageUse { part: ImagePart::Permissions, ..writer };
        assert!(!export.conflicts_with(&held((199, 199), handle_of(2))));
        for (range, handle, id) in [
            ((100, 101), handle_of(2), Some(2)),
            ((100, 100), handle_of(2), None),
            ((100, 101), 2, None),
        ] {
            assert_eq!(writable_export(&held(range, handle)), id);
        }
    }

    /// Covers the locks of qemu-io, qemu-storage-daemon 10.0.2 and a virtio-blk device.
    #[test]
    fn export_conflicts_follow_qemu_rules() {
        use LockCall::{Fcntl, Flock};
        let all = (0, LOCK_LAST);
        // Lock, conflicts with a writable export, conflicts with a read-only export.
        let table = [
            ((Fcntl, (100, 101), RangeMode::Read), true, true),
            ((Fcntl, (201, 201), RangeMode::Read), true, false),
            ((Fcntl, (200, 200), RangeMode::Read), true, true),
            ((Fcntl, (203, 203), RangeMode::Read), false, false),
            ((Fcntl, (100, 100), RangeMode::Read), false, false),
            ((Fcntl, all, RangeMode::Read), true, false),
            ((Fcntl, all, RangeMode::Write), true, true),
            ((Fcntl, (0, 0), RangeMode::Write), true, true),
            ((Flock, all, RangeMode::Read), true, false),
            ((Flock, all, RangeMode::Write), true, true),
        ];
        for ((call, range, mode), writer, reader) in table {
            for (writes, expected) in [(true, writer), (false, reader)] {
                let usage = ImageUse {
                    export: 1,
                    pid: 1,
                    writes,
                    shared: false,
                    part: ImagePart::Permissions,
                };
                let conflicts =
                    |handle| usage.conflicts_with(&lock(call, range.0, range.1, mode, handle));
                assert_eq!(conflicts(5), expected, "{call:?} {range:?} {mode:?}, writes: {writes}");
                assert!(!conflicts(EXPORT | 5), "exports must not conflict");
            }
        }
    }
}
