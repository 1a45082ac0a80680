//! What a program locked of a file, or waits for: an entry in the tree of extended attributes.
//!
//! Bytes: docs/format.md#range-lock.

use zerocopy::FromBytes;
use zerocopy::little_endian::{U32, U64};

use crate::error::{DecodeError, must_be_valid, require};
use crate::geometry::is_slot;
use crate::layout::{numbered, raw};
use crate::units::{Holder, Incarnation, SlotNo};

/// The last byte that can be locked.
pub const LOCK_LAST: u64 = i64::MAX as u64;

/// The first byte of the keys of range locks. No name of an attribute begins with it.
const KEY: u8 = 0;

raw! {
    RawRangeLock, LAYOUT, "Range lock" {
        first: U64,
        last: U64,
        lock_owner: U64,
        handle: U64,
        incarnation: U64,
        slot: U32,
        pid: U32,
        call: u8,
        mode: u8,
        state: u8,
    }
}

numbered! {
    /// By which call it was asked for: locks of the two do not see each other.
    pub enum LockCall, "call" {
        /// `fcntl`: of a process, or of an open file.
        Fcntl = 1,
        /// `flock`.
        Flock = 2,
    }
}

numbered! {
    /// What others may do meanwhile.
    pub enum RangeMode, "mode" {
        /// Lock it for reading.
        Read = 1,
        /// Nothing.
        Write = 2,
    }
}

numbered! {
    /// How far a request has come.
    pub enum RangeState, "state" {
        /// The program has the lock.
        Held = 1,
        /// Others are in its way.
        Waiting = 2,
        /// Nobody is any more; its host is about to make a lock of it.
        Granted = 3,
    }
}

/// Who has a range lock: a process or an open file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LockOwner {
    /// Its host.
    pub host: Holder,
    /// How that host's kernel calls it.
    pub id: u64,
}

/// Bytes of a file that a program has locked, or wants to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RangeLock {
    /// First byte.
    pub first: u64,
    /// Last byte.
    pub last: u64,
    /// Who has it.
    pub lock_owner: LockOwner,
    /// How its host calls the open file through which it was asked for. It goes with that file.
    pub handle: u64,
    /// The process that asked for it, for people.
    pub pid: u32,
    /// By which call.
    pub call: LockCall,
    /// What others may do meanwhile.
    pub mode: RangeMode,
    /// How far it has come.
    pub state: RangeState,
}

impl RangeLock {
    /// The highest number that an entry can have.
    pub const NUMBER_MAX: u64 = i64::MAX as u64;

    /// The key of entry `number`.
    pub fn key(number: u64) -> [u8; 9] {
        let mut key = [KEY; 9];
        key[1..].copy_from_slice(&number.to_be_bytes());
        key
    }

    /// Whether this is a key of range locks, not of an attribute.
    pub fn is_key(key: &[u8]) -> bool {
        key.first() == Some(&KEY)
    }

    /// The number in a key.
    pub fn number_of(key: &[u8]) -> Result<u64, DecodeError> {
        let number = key.strip_prefix(&[KEY]).and_then(|rest| rest.try_into().ok());
        let number = u64::from_be_bytes(number.ok_or(DecodeError::BadLength)?);
        require(number <= RangeLock::NUMBER_MAX, "number", number)?;
        Ok(number)
    }

    /// Makes the value.
    ///
    /// # Panics
    /// If `decode` would refuse it.
    pub fn encode(&self) -> [u8; 51] {
        must_be_valid("range lock", self.check());
        let raw = RawRangeLock {
            first: self.first.into(),
            last: self.last.into(),
            lock_owner: self.lock_owner.id.into(),
            handle: self.handle.into(),
            incarnation: self.lock_owner.host.incarnation.0.into(),
            slot: self.lock_owner.host.slot.0.into(),
            pid: self.pid.into(),
            call: self.call.number(),
            mode: self.mode.number(),
            state: self.state.number(),
        };
        zerocopy::transmute!(raw)
    }

    /// Reads the value.
    pub fn decode(bytes: &[u8]) -> Result<RangeLock, DecodeError> {
        let raw = RawRangeLock::read_from_bytes(bytes).map_err(|_| DecodeError::BadLength)?;
        let host = Holder {
            slot: SlotNo(raw.slot.get()),
            incarnation: Incarnation(raw.incarnation.get()),
        };
        let lock = RangeLock {
            first: raw.first.get(),
            last: raw.last.get(),
            lock_owner: LockOwner { host, id: raw.lock_owner.get() },
            handle: raw.handle.get(),
            pid: raw.pid.get(),
            call: LockCall::from_number(raw.call)?,
            mode: RangeMode::from_number(raw.mode)?,
            state: RangeState::from_number(raw.state)?,
        };
        lock.check()?;
        Ok(lock)
    }

    fn check(&self) -> Result<(), DecodeError> {
        require(self.first <= self.last, "first", self.first)?;
        require(self.last <= LOCK_LAST, "last", self.last)?;
        require(is_slot(self.lock_owner.host.slot), "slot", self.lock_owner.host.slot.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Random;

    #[test]
    fn a_range_lock_survives_the_disk() {
        let value = crate::samples::range_lock();
        assert_eq!(RangeLock::decode(&value.encode()), Ok(value));
        assert_eq!(RangeLock::decode(&[1; 50]), Err(DecodeError::BadLength));
        let mut random = Random::new();
        let mut accepted = 0;
        for _ in 0..100_000 {
            let mut bytes = value.encode();
            for _ in 0..random.below(4) {
                bytes[random.below(51)] = random.byte();
            }
            if let Ok(value) = RangeLock::decode(&bytes) {
                assert_eq!(value.encode(), bytes);
                accepted += 1;
            }
        }
        assert!(accepted > 1000);
    }

    #[test]
    fn what_cannot_be_locked_is_refused() {
        let lock = crate::samples::range_lock();
        let refused = |at: usize, value: &[u8]| {
            let mut bytes = lock.encode();
            bytes[at..at + value.len()].copy_from_slice(value);
            RangeLock::decode(&bytes).unwrap_err()
        };
        assert_eq!(refused(0, &[0xff; 4]), DecodeError::field("first", 0xffff_ffffu64));
        assert_eq!(refused(15, &[0x80]), DecodeError::field("last", 0x8000_0000_0000_0fffu64));
        assert_eq!(refused(40, &[0xff; 4]), DecodeError::field("slot", u32::MAX));
        for (at, field) in [(48, "call"), (49, "mode"), (50, "state")] {
            assert_eq!(refused(at, &[0]), DecodeError::field(field, 0u64));
            assert_eq!(refused(at, &[4]), DecodeError::field(field, 4u64));
        }
    }

    #[test]
    fn keys_lie_before_those_of_all_attributes() {
        let key = RangeLock::key(RangeLock::NUMBER_MAX);
        assert!(key.as_slice() < &b"\x01\0\0"[..] && RangeLock::is_key(&key));
        assert!(!RangeLock::is_key(b"user.a\0\0") && !RangeLock::is_key(b""));
        assert_eq!(RangeLock::number_of(&key), Ok(RangeLock::NUMBER_MAX));
        let behind = RangeLock::key(1 << 63);
        assert_eq!(RangeLock::number_of(&behind), Err(DecodeError::field("number", 1u64 << 63)));
        assert_eq!(RangeLock::number_of(&key[..8]), Err(DecodeError::BadLength));
        assert_eq!(RangeLock::number_of(b"user.ab\0\0"), Err(DecodeError::BadLength));
    }
}
