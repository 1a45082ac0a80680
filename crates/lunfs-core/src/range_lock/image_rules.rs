//! Locks of disk images, as QEMU has them (its `block/file-posix.c`): decisions without I/O.
//!
//! ```text
//!  byte 100 + n   locked for reading by a program that uses permission n
//!  byte 200 + n   locked for reading by a program that does not share permission n
//! ```
//!
//! Permission 0 is to read, 1 to write; the others do not matter here. An export locks the same
//! bytes, so that QEMU refuses an exported image with its own message.
//!
//! Invariants:
//! - An export never keeps another export away, on whichever host: several may offer one file. They
//!   know each other by `EXPORT` in the handle.
//! - A lock that is not QEMU's counts, too: a write lock keeps every export away, a read lock those
//!   that write.

use lunfs_format::{LockCall, RangeLock, RangeMode};

/// Set in the handle of an export's locks. Handles of the kernel's open files are counted from 1.
pub(crate) const EXPORT: u64 = 1 << 63;
/// Where the two groups of bytes begin.
const USED: u64 = 100;
const UNSHARED: u64 = 200;
const BYTES_END: u64 = 300;
/// The numbers of permissions.
const READ: u64 = 0;
const WRITE: u64 = 1;

/// What an export does with an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImageUse {
    /// Tells the export from the others of this host, below 2^63.
    pub export: u64,
    /// The process that serves it.
    pub pid: u32,
    /// Clients may write.
    pub writes: bool,
    /// Others may use the image at the same time.
    pub shared: bool,
}

impl ImageUse {
    /// Ranges that it locks: what it uses, and what it does not share.
    pub(crate) fn ranges(&self) -> Vec<(u64, u64)> {
        let last = if self.writes { WRITE } else { READ };
        let mut ranges = vec![(USED + READ, USED + last)];
        if !self.shared {
            ranges.push((UNSHARED + WRITE, UNSHARED + WRITE));
        }
        ranges
    }

    /// Does a lock of somebody else keep an export away that shares nothing?
    pub(crate) fn is_kept_away_by(&self, lock: &RangeLock) -> bool {
        if lock.handle & EXPORT != 0 {
            return false;
        }
        if lock.mode == RangeMode::Write {
            return true;
        }
        let is_of_qemu =
            lock.call == LockCall::Fcntl && lock.first >= USED && lock.last < BYTES_END;
        if !is_of_qemu {
            return self.writes;
        }
        let has = |byte: u64| (lock.first..=lock.last).contains(&byte);
        has(USED + WRITE) || has(UNSHARED + READ) || (self.writes && has(UNSHARED + WRITE))
    }
}

#[cfg(test)]
mod tests {
    use lunfs_format::{Holder, LOCK_LAST, LockOwner, RangeState};

    use super::*;

    fn lock(call: LockCall, (first, last): (u64, u64), mode: RangeMode, handle: u64) -> RangeLock {
        let lock_owner = LockOwner { host: Holder::default(), id: 7 };
        RangeLock { first, last, lock_owner, handle, pid: 1, call, mode, state: RangeState::Held }
    }

    /// What qemu-io and qemu-storage-daemon 10.0.2, and a virtio-blk device, lock of an image.
    #[test]
    fn an_export_gives_way_to_programs_as_qemu_does() {
        use LockCall::{Fcntl, Flock};
        let all = (0, LOCK_LAST);
        // Lock, and whether it keeps away an export that writes, and one that reads.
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
                let using = ImageUse { export: 1, pid: 1, writes, shared: false };
                let of = |handle| using.is_kept_away_by(&lock(call, range, mode, handle));
                assert_eq!(of(5), expected, "{call:?} {range:?} {mode:?}, writes: {writes}");
                assert!(!of(EXPORT | 5), "exports go together");
            }
        }
    }
}
