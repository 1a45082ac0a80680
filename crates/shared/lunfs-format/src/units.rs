//! Sizes, and newtypes for addresses, ids and versions.

use std::fmt;
use std::num::NonZeroU64;

/// Size of a block in bytes.
pub const BLOCK: usize = 4096;
/// Size of a sector structure (heartbeat, doorbell, lock) in bytes.
pub const SECTOR: usize = 512;
/// Maximum file size in bytes, and maximum number of directory entries.
pub const SIZE_MAX: u64 = 1 << 56;

/// The bytes of a metadata block.
pub type Block = [u8; BLOCK];
/// The bytes of a sector structure.
pub type Sector = [u8; SECTOR];

/// The number of a block, counted from the start of the volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, serde::Serialize)]
pub struct BlockNo(pub u64);

impl BlockNo {
    /// Byte offset of the block. Saturates, so a corrupt address fails to read instead of wrapping.
    pub fn offset(self) -> u64 {
        self.0.saturating_mul(BLOCK as u64)
    }

    /// The address `blocks` blocks further on; saturates.
    pub fn plus(self, blocks: u64) -> BlockNo {
        BlockNo(self.0.saturating_add(blocks))
    }
}

impl fmt::Display for BlockNo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The number of a slot in the heartbeat region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, serde::Serialize)]
pub struct SlotNo(pub u32);

impl fmt::Display for SlotNo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Identifies one use of a slot; increases from each use to the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, serde::Serialize)]
pub struct Incarnation(pub u64);

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The identity of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, serde::Serialize)]
pub struct VolumeId(pub [u8; 16]);

impl fmt::Display for VolumeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, byte) in self.0.iter().enumerate() {
            if matches!(index, 4 | 6 | 8 | 10) {
                f.write_str("-")?;
            }
            write!(f, "{byte:02x}")?;
        }
        Ok(())
    }
}

/// The version of a metadata block, or the generation of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, serde::Serialize)]
pub struct Version {
    /// Identifies the allocation of the address; compared first.
    pub birth: u64,
    /// Changes since the allocation, counted from one.
    pub count: u64,
}

impl Version {
    /// The version of the next change.
    pub fn next(self) -> Version {
        let count = self.count.checked_add(1).expect("2^64 versions are never used up");
        Version { birth: self.birth, count }
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.birth, self.count)
    }
}

/// A wall-clock time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, serde::Serialize)]
pub struct Timestamp {
    /// Seconds since 1970.
    pub seconds: i64,
    /// Nanoseconds of the second, below 10^9.
    pub nanos: u32,
}

/// A host, identified by slot and incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, serde::Serialize)]
pub struct Holder {
    /// Its slot.
    pub slot: SlotNo,
    /// Its incarnation.
    pub incarnation: Incarnation,
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.slot, self.incarnation)
    }
}

/// The key under which a host is registered with the array for persistent reservations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize)]
pub struct ReservationKey(pub NonZeroU64);

impl ReservationKey {
    /// `None` for zero, which SCSI and the heartbeat use for "no key".
    pub fn new(number: u64) -> Option<ReservationKey> {
        NonZeroU64::new(number).map(ReservationKey)
    }

    /// The number of a key, or zero.
    pub fn number(key: Option<ReservationKey>) -> u64 {
        key.map_or(0, |key| key.0.get())
    }
}

impl fmt::Display for ReservationKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_compare_birth_first() {
        let old = Version { birth: 1, count: 9 };
        let reallocated = Version { birth: 2, count: 1 };
        assert!(old < old.next() && old.next() < reallocated);
        assert_eq!(old.to_string(), "1.9");
    }

    #[test]
    fn a_volume_id_is_displayed_as_a_uuid() {
        let id = VolumeId(std::array::from_fn(|i| i as u8 * 17));
        assert_eq!(id.to_string(), "00112233-4455-6677-8899-aabbccddeeff");
    }

    #[test]
    fn address_arithmetic_saturates() {
        assert_eq!(BlockNo(3).plus(2).offset(), 5 * 4096);
        assert_eq!(BlockNo(u64::MAX).plus(1).offset(), u64::MAX);
    }
}
