//! A doorbell entry: a request to another host to transfer or release locks, publish free space, or
//! re-read byte-range locks.
//!
//! Layout: docs/reference/format.md#doorbell.

use zerocopy::little_endian::{U16, U32, U64};

use crate::error::{DecodeError, assert_valid, require};
use crate::geometry::{DOORBELLS, is_slot, sector_address};
use crate::header::{HeaderFields, RawHeader, Structure, decode_raw, encode_with, kind};
use crate::schema::{Layout, numbered, raw};
use crate::units::{BlockNo, Holder, Incarnation, SECTOR, Sector, SlotNo, Version, VolumeId};

/// Maximum number of locks in one request.
pub const DOORBELL_LOCKS: usize = 32;

raw! {
    RawDoorbell, LAYOUT, "Doorbell" {
        header: RawHeader,
        state: U16,
        request: U16,
        ringer_slot: U32,
        ringer_incarnation: U64,
        target_incarnation: U64,
        nonce: U64,
        lock_count: U32,
        reserved1: U32 = zero,
        locks: [U64; DOORBELL_LOCKS],
        reserved2: [u8; 152] = zero,
    }
}

const _: () = assert!(size_of::<RawDoorbell>() == SECTOR);

impl Structure for RawDoorbell {
    const KIND: u16 = kind::DOORBELL;
    const FIELDS: Layout = LAYOUT;
}

numbered! {
    /// The state of a doorbell entry.
    pub enum BellState, "state" {
        /// Never used.
        Empty = 1,
        /// A request is pending.
        Rung = 2,
        /// The target host has served the request.
        Served = 3,
    }
}

numbered! {
    /// The type of a request.
    pub enum Request, "request" {
        /// Transfer the locks to the requester.
        Transfer = 1,
        /// Release the locks: the requester only reads the blocks they protect.
        Release = 2,
        /// Write freed space to the group headers: the requester needs space.
        PublishFreeSpace = 3,
        /// Re-read the byte-range locks of these files: a waiting request was granted.
        RecheckFiles = 4,
    }
}

/// A request to the host that owns the slot.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Doorbell {
    /// The state of the entry.
    pub state: BellState,
    /// The type of the request.
    pub request: Request,
    /// The requesting host.
    pub ringer: Holder,
    /// The incarnation addressed. Any other incarnation ignores the request.
    pub target_incarnation: Incarnation,
    /// Random at each write.
    pub nonce: u64,
    /// Lock addresses: 1 to 32, none in a request for space, up to 32 in an empty entry.
    pub locks: Vec<BlockNo>,
}

impl Doorbell {
    /// An unused entry.
    pub fn empty(nonce: u64) -> Doorbell {
        Doorbell {
            state: BellState::Empty,
            request: Request::Transfer,
            ringer: Holder::default(),
            target_incarnation: Incarnation(0),
            nonce,
            locks: Vec::new(),
        }
    }

    /// Decodes doorbell `entry` of `slot`.
    pub fn decode(
        bytes: &[u8],
        volume: VolumeId,
        slot: SlotNo,
        entry: u32,
    ) -> Result<Doorbell, DecodeError> {
        let raw = decode_raw::<RawDoorbell>(bytes, Some(volume), address(slot, entry)?)?;
        // The nonce distinguishes writes.
        raw.header.require_unversioned()?;
        let Some((locks, unused)) = raw.locks.split_at_checked(raw.lock_count.get() as usize)
        else {
            return Err(DecodeError::field("lock_count", raw.lock_count));
        };
        for lock in unused {
            require(*lock == 0, "locks", *lock)?;
        }
        let doorbell = Doorbell {
            state: BellState::from_number(raw.state)?,
            request: Request::from_number(raw.request)?,
            ringer: Holder {
                slot: SlotNo(raw.ringer_slot.get()),
                incarnation: Incarnation(raw.ringer_incarnation.get()),
            },
            target_incarnation: Incarnation(raw.target_incarnation.get()),
            nonce: raw.nonce.get(),
            locks: locks.iter().map(|lock| BlockNo(lock.get())).collect(),
        };
        doorbell.check()?;
        Ok(doorbell)
    }

    /// Encodes doorbell `entry` of `slot`.
    ///
    /// # Panics
    /// If `decode` would reject the result.
    pub fn encode(&self, volume: VolumeId, slot: SlotNo, entry: u32) -> Box<Sector> {
        assert_valid("doorbell", self.check());
        let address = address(slot, entry).expect("a slot has 7 doorbell entries");
        let fields =
            HeaderFields { volume, address, version: Version::default(), owner: BlockNo(0) };
        encode_with(fields, |raw: &mut RawDoorbell| {
            raw.state = u16::from(self.state.number()).into();
            raw.request = u16::from(self.request.number()).into();
            raw.ringer_slot = self.ringer.slot.0.into();
            raw.ringer_incarnation = self.ringer.incarnation.0.into();
            raw.target_incarnation = self.target_incarnation.0.into();
            raw.nonce = self.nonce.into();
            raw.lock_count = (self.locks.len() as u32).into();
            for (field, lock) in raw.locks.iter_mut().zip(&self.locks) {
                *field = lock.0.into();
            }
        })
    }

    fn check(&self) -> Result<(), DecodeError> {
        let counts = match (self.state, self.request) {
            (BellState::Empty, _) => 0..=DOORBELL_LOCKS,
            (_, Request::Transfer | Request::Release | Request::RecheckFiles) => 1..=DOORBELL_LOCKS,
            (_, Request::PublishFreeSpace) => 0..=0,
        };
        require(is_slot(self.ringer.slot), "ringer_slot", self.ringer.slot.0)?;
        let count = self.locks.len();
        require(counts.contains(&count), "lock_count", count as u64)?;
        require(!self.locks.contains(&BlockNo(0)), "locks", 0u64)
    }
}

fn address(slot: SlotNo, entry: u32) -> Result<u64, DecodeError> {
    require(entry < DOORBELLS, "entry", entry)?;
    Ok(sector_address(slot, 1 + entry))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::{self, VOLUME};
    use crate::testing::{codec_tests, with, with_bytes};

    const SLOT: SlotNo = SlotNo(3);

    fn full() -> Doorbell {
        let locks = (1..=32).map(BlockNo).collect();
        Doorbell { locks, state: BellState::Served, ..samples::doorbell() }
    }

    codec_tests! {
        LAYOUT, samples::doorbell(), samples::doorbell_granted(), full(), Doorbell::empty(5);
        encode: |bell: &Doorbell, volume, at: u64| bell.encode(volume, SlotNo(at as u32), 6),
        decode: |bytes: &[u8], volume, at: u64| {
            Doorbell::decode(bytes, volume, SlotNo(at as u32), 6)
        },
    }

    #[test]
    fn a_sector_written_for_another_entry_is_refused() {
        let bytes = samples::doorbell().encode(VOLUME, SLOT, 2);
        let decode = |entry| Doorbell::decode(bytes.as_slice(), VOLUME, SLOT, entry).unwrap_err();
        assert_eq!(decode(3), DecodeError::Misdirected { found: 3 * 8 + 1 + 2 });
        assert_eq!(decode(7), DecodeError::BadField { field: "entry", value: 7 });
    }

    #[test]
    fn invalid_requests_are_refused() {
        let bytes = samples::doorbell().encode(VOLUME, SLOT, 0);
        for (field, value) in [
            ("state", 0),
            ("state", 4),
            ("request", 0),
            ("request", 5),
            ("lock_count", 33),
            ("lock_count", u64::from(u32::MAX)),
            ("locks", 0),
        ] {
            let bytes = with(bytes.as_slice(), &LAYOUT, field, value);
            let error = Doorbell::decode(&bytes, VOLUME, SLOT, 0).unwrap_err();
            assert_eq!(error, DecodeError::BadField { field, value });
        }
    }

    #[test]
    fn a_request_for_no_lock_is_refused() {
        let bytes = Doorbell::empty(5).encode(VOLUME, SLOT, 0);
        for state in [BellState::Rung, BellState::Served] {
            let bytes = with(bytes.as_slice(), &LAYOUT, "state", state.number().into());
            let error = Doorbell::decode(&bytes, VOLUME, SLOT, 0).unwrap_err();
            assert_eq!(error, DecodeError::BadField { field: "lock_count", value: 0 });
        }
    }

    #[test]
    fn a_request_for_space_names_no_lock() {
        let space = samples::doorbell_space();
        let bytes = space.encode(VOLUME, SLOT, 0);
        assert_eq!(Doorbell::decode(bytes.as_slice(), VOLUME, SLOT, 0), Ok(space));
        let bytes = with(bytes.as_slice(), &LAYOUT, "lock_count", 1);
        Doorbell::decode(&bytes, VOLUME, SLOT, 0).unwrap_err();
    }

    #[test]
    fn a_lock_beyond_the_count_is_refused() {
        let bytes = samples::doorbell().encode(VOLUME, SLOT, 0);
        let bytes = with_bytes(bytes.as_slice(), 104 + 3 * 8, &[1]);
        let error = Doorbell::decode(&bytes, VOLUME, SLOT, 0).unwrap_err();
        assert_eq!(error, DecodeError::BadField { field: "locks", value: 1 });
    }
}
