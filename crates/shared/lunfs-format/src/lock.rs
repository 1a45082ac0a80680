//! An on-disk lock: one sector that names the host allowed to modify a resource.
//!
//! Invariant: a holder is present exactly in exclusive mode.
//!
//! Layout: docs/reference/format.md#lock.

use zerocopy::little_endian::{U16, U32, U64};

use crate::error::{DecodeError, assert_valid, require};
use crate::geometry::is_slot;
use crate::header::{HeaderFields, RawHeader, Structure, decode_raw, encode_with, kind};
use crate::schema::{Layout, numbered, raw};
use crate::units::{BlockNo, Holder, Incarnation, SECTOR, Sector, SlotNo, Version, VolumeId};

raw! {
    RawLock, LAYOUT, "Lock" {
        header: RawHeader,
        mode: U16,
        object: U16,
        holder_slot: U32,
        holder_incarnation: U64,
        nonce: U64,
        lvb_birth: U64,
        lvb_version: U64,
        lvb_checksum: U32,
        giver_slot: U32,
        payload: U64,
        holders: [u8; 256] = zero,
        reserved1: [u8; 136] = zero,
    }
}

const _: () = assert!(size_of::<RawLock>() == SECTOR);

impl Structure for RawLock {
    const KIND: u16 = kind::LOCK;
    const FIELDS: Layout = LAYOUT;
}

numbered! {
    /// The mode of a lock.
    pub enum LockMode, "mode" {
        /// Not held.
        Free = 1,
        /// Held by one host.
        Exclusive = 2,
        /// Shared by readers.
        Shared = 3,
        /// Shared by hosts that write data but no metadata.
        MultiWriter = 4,
        /// The resource is immutable.
        Frozen = 5,
        /// The resource was deleted.
        Deleted = 6,
    }
}

numbered! {
    /// The kind of resource that a lock protects.
    pub enum LockObject, "object" {
        /// An allocation group.
        Group = 1,
        /// A file, directory, symlink or device node.
        Inode = 2,
        /// A group used as a journal.
        Journal = 3,
        /// Volume-wide state.
        System = 4,
    }
}

/// Lock value block: identifies the protected block as of the last release. All zero if not set
/// yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, serde::Serialize)]
pub struct Lvb {
    /// Version of the protected block.
    pub version: Version,
    /// Checksum field of the protected block.
    pub checksum: u32,
}

/// A decoded lock sector.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Lock {
    /// The lock mode.
    pub mode: LockMode,
    /// The kind of resource protected.
    pub object: LockObject,
    /// The holder, in exclusive mode.
    pub holder: Option<Holder>,
    /// Increases with every change of the lock.
    pub generation: Version,
    /// Random at each write.
    pub nonce: u64,
    /// The lock value block.
    pub lvb: Lvb,
    /// The host that transferred the lock to its holder; `None` if the holder acquired it.
    pub giver: Option<SlotNo>,
    /// For the initialised limit, the number of initialised groups; for a journal, its slot.
    pub payload: u64,
}

impl Lock {
    /// Decodes the lock at `at`.
    pub fn decode(bytes: &[u8], volume: VolumeId, at: BlockNo) -> Result<Lock, DecodeError> {
        let raw = decode_raw::<RawLock>(bytes, Some(volume), at.0)?;
        raw.header.require_no_owner()?;
        let mode = LockMode::from_number(raw.mode)?;
        let holder = match mode {
            LockMode::Exclusive => Some(Holder {
                slot: SlotNo(raw.holder_slot.get()),
                incarnation: Incarnation(raw.holder_incarnation.get()),
            }),
            _ => {
                require(raw.holder_slot == 0, "holder_slot", raw.holder_slot)?;
                let incarnation = raw.holder_incarnation;
                require(incarnation == 0, "holder_incarnation", incarnation)?;
                None
            }
        };
        let lock = Lock {
            mode,
            object: LockObject::from_number(raw.object)?,
            holder,
            generation: raw.header.version(),
            nonce: raw.nonce.get(),
            lvb: Lvb {
                version: Version { birth: raw.lvb_birth.get(), count: raw.lvb_version.get() },
                checksum: raw.lvb_checksum.get(),
            },
            giver: raw.giver_slot.get().checked_sub(1).map(SlotNo),
            payload: raw.payload.get(),
        };
        lock.check()?;
        Ok(lock)
    }

    /// Encodes the sector for address `at`.
    ///
    /// # Panics
    /// If `decode` would reject the result.
    pub fn encode(&self, volume: VolumeId, at: BlockNo) -> Box<Sector> {
        assert_valid("lock", self.check());
        let fields =
            HeaderFields { volume, address: at.0, version: self.generation, owner: BlockNo(0) };
        encode_with(fields, |raw: &mut RawLock| {
            let holder = self.holder.unwrap_or_default();
            raw.mode = u16::from(self.mode.number()).into();
            raw.object = u16::from(self.object.number()).into();
            raw.holder_slot = holder.slot.0.into();
            raw.holder_incarnation = holder.incarnation.0.into();
            raw.nonce = self.nonce.into();
            raw.lvb_birth = self.lvb.version.birth.into();
            raw.lvb_version = self.lvb.version.count.into();
            raw.lvb_checksum = self.lvb.checksum.into();
            raw.giver_slot = self.giver.map_or(0, |giver| giver.0 + 1).into();
            raw.payload = self.payload.into();
        })
    }

    fn check(&self) -> Result<(), DecodeError> {
        let is_exclusive = self.mode == LockMode::Exclusive;
        require(self.holder.is_some() == is_exclusive, "mode", self.mode.number())?;
        // Waiters read the holder's slot, so it must exist.
        if let Some(holder) = self.holder {
            require(is_slot(holder.slot), "holder_slot", holder.slot.0)?;
        }
        let giver = self.giver.map_or(0, |giver| giver.0.saturating_add(1));
        require(self.giver.is_none_or(is_slot), "giver_slot", giver)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::{self, VOLUME};
    use crate::testing::{codec_tests, with};

    const AT_BLOCK: BlockNo = BlockNo(258);

    fn free() -> Lock {
        Lock {
            mode: LockMode::Free,
            object: LockObject::System,
            holder: None,
            lvb: Lvb::default(),
            giver: None,
            ..samples::lock()
        }
    }

    codec_tests! {
        LAYOUT, samples::lock(), free();
        encode: |lock: &Lock, volume, at| lock.encode(volume, BlockNo(at)),
        decode: |bytes: &[u8], volume, at| Lock::decode(bytes, volume, BlockNo(at)),
    }

    #[test]
    fn a_holder_is_named_exactly_in_mode_exclusive() {
        for (field, value) in [
            ("mode", 0),
            ("mode", 7),
            ("object", 0),
            ("object", 5),
            ("holder_slot", 1),
            ("holder_incarnation", 1),
        ] {
            let bytes = with(free().encode(VOLUME, AT_BLOCK).as_slice(), &LAYOUT, field, value);
            let error = Lock::decode(&bytes, VOLUME, AT_BLOCK).unwrap_err();
            assert_eq!(error, DecodeError::BadField { field, value });
        }
    }

    /// Found by fuzzing: a host waiting for such a lock crashed when it looked up the holder beyond
    /// the last slot.
    #[test]
    fn a_holder_in_a_slot_that_does_not_exist_is_refused() {
        let bytes = samples::lock().encode(VOLUME, AT_BLOCK);
        for (field, value) in [("holder_slot", 1024), ("giver_slot", 1025)] {
            let bytes = with(bytes.as_slice(), &LAYOUT, field, value);
            let error = Lock::decode(&bytes, VOLUME, AT_BLOCK).unwrap_err();
            assert_eq!(error, DecodeError::BadField { field, value });
        }
    }

    #[test]
    fn giver_slot_zero_differs_from_no_giver() {
        for giver in [None, Some(SlotNo(0)), Some(SlotNo(1023))] {
            let lock = Lock { giver, ..samples::lock() };
            let bytes = lock.encode(VOLUME, AT_BLOCK);
            assert_eq!(Lock::decode(bytes.as_slice(), VOLUME, AT_BLOCK), Ok(lock));
        }
    }

    #[test]
    fn the_rest_of_a_large_logical_block_is_zero() {
        let lock = samples::lock();
        let mut bytes = lock.encode(VOLUME, AT_BLOCK).to_vec();
        bytes.resize(4096, 0);
        assert_eq!(Lock::decode(&bytes, VOLUME, AT_BLOCK), Ok(lock));
        assert_eq!(crate::peek_header(&bytes).unwrap().version, lock.generation);
        bytes[512] = 1;
        let error = Lock::decode(&bytes, VOLUME, AT_BLOCK).unwrap_err();
        assert_eq!(error, DecodeError::Reserved { offset: 512 });
    }

    #[test]
    fn a_lock_of_another_volume_is_refused() {
        let bytes = samples::lock().encode(VOLUME, AT_BLOCK);
        let error = Lock::decode(bytes.as_slice(), VolumeId([9; 16]), AT_BLOCK).unwrap_err();
        assert_eq!(error, DecodeError::ForeignVolume { found: VOLUME });
    }

    #[test]
    #[should_panic(expected = "refusing to write an invalid lock: mode must not be 1")]
    fn a_free_lock_with_a_holder_is_not_written() {
        Lock { mode: LockMode::Free, ..samples::lock() }.encode(VOLUME, AT_BLOCK);
    }
}
