//! The entries that exports, jobs and VMs have in a file's table of byte-range locks
//! (`range_lock::image`). They tell every host who uses the file.

use std::hash::Hasher as _;

use lunfs_format::RangeLock;
use siphasher::sip::SipHasher24;

use crate::types::FileId;

/// Set in the handle of an export's locks. Handles of open files count up from 1.
pub(crate) const EXPORT: u64 = 1 << 63;
/// Set in the handle of a process's image locks. Its host gives the disk up with `WRITE_BYTE`.
pub(crate) const GIVES_UP: u64 = 1 << 61;
/// Set in the handles of a file export's clients.
pub(crate) const THROUGH_EXPORT: u64 = 1 << 60;
/// The byte that a job locks while it creates a disk. QEMU has no permission with its number.
pub(crate) const CREATING: u64 = 198;
/// The byte that a daemon locks for a guest that has outlived the previous one.
pub(crate) const AWAITED: u64 = 301;
/// The byte that a daemon locks for a VM with a token.
pub(crate) const VM_OPEN: u64 = 302;
/// The byte that an export of an anchored disk locks while it has the map.
pub(crate) const HAS_MAP: u64 = 303;
/// The first of the bytes that stand for snapshots, and their number.
const SNAPSHOT_BYTES: u64 = 1 << 48;

/// The byte that is locked while a client reads the snapshot of this name.
pub fn snapshot_byte(snapshot: &[u8]) -> u64 {
    let mut hasher = SipHasher24::new();
    hasher.write(snapshot);
    SNAPSHOT_BYTES + hasher.finish() % SNAPSHOT_BYTES
}

/// Whether an export or a job has the lock.
pub fn is_of_daemon(lock: &RangeLock) -> bool {
    lock.handle & EXPORT != 0
}

/// Whether the lock keeps a snapshot, and says nothing about the disk's current state.
pub fn is_snapshot_marker(lock: &RangeLock) -> bool {
    is_of_daemon(lock) && lock.first >= SNAPSHOT_BYTES
}

/// A file export that serves nothing until it has looked at the role of its disk (R40).
pub(crate) struct Parked {
    pub disk: FileId,
    /// The handle of its marker.
    pub marker: u64,
    /// That of its writer lock.
    pub writer_lock: Option<u64>,
    /// It has the disk open for writing.
    pub is_writable: bool,
}
