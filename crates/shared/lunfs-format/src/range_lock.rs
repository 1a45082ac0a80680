//! A held or requested byte-range lock: an entry in the tree of extended attributes.
//!
//! Layout: docs/reference/format.md#byte-range-lock.

use zerocopy::FromBytes;
use zerocopy::little_endian::{U32, U64};

use crate::error::{DecodeError, assert_valid, require};
use crate::geometry::is_slot;
use crate::schema::{numbered, raw};
use crate::units::{Holder, Incarnation, SlotNo};

/// The last byte that can be locked.
pub const LOCK_LAST: u64 = i64::MAX as u64;

/// First byte of the keys of byte-range locks. No attribute name starts with it.
const KEY: u8 = 0;

raw! {
    RawRangeLock, LAYOUT, "Byte-range lock" {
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
    /// The system call that requested the lock. The two kinds do not conflict.
    pub enum LockCall, "call" {
        /// `fcntl`: a POSIX or open file description lock.
        Fcntl = 1,
        /// `flock`.
        Flock = 2,
    }
}

numbered! {
    /// The mode of a byte-range lock.
    pub enum RangeMode, "mode" {
        /// Shared.
        Read = 1,
        /// Exclusive.
        Write = 2,
    }
}

numbered! {
    /// The state of a lock request.
    pub enum RangeState, "state" {
        /// The owner holds the lock.
        Held = 1,
        /// Blocked by a conflicting lock.
        Waiting = 2,
        /// No longer blocked; the owner's host has yet to mark it held.
        Granted = 3,
    }
}

/// The owner of a byte-range lock: a process or an open file description.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LockOwner {
    /// Its host.
    pub host: Holder,
    /// The lock owner id assigned by that host's kernel.
    pub id: u64,
}

/// A held or requested byte-range lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RangeLock {
    /// First byte.
    pub first: u64,
    /// Last byte.
    pub last: u64,
    /// The lock owner.
    pub lock_owner: LockOwner,
    /// The host's handle of the open file used for the request. Closing it releases the lock.
    pub handle: u64,
    /// The requesting process, for display only.
    pub pid: u32,
    /// The system call used.
    pub call: LockCall,
    /// The lock mode.
    pub mode: RangeMode,
    /// The state of the request.
    pub state: RangeState,
}

impl RangeLock {
    /// The highest entry number.
    pub const NUMBER_MAX: u64 = i64::MAX as u64;

    /// The key of entry `number`.
    pub fn key(number: u64) -> [u8; 9] {
        let mut key = [KEY; 9];
        key[1..].copy_from_slice(&number.to_be_bytes());
        key
    }

    /// Whether `key` belongs to a byte-range lock rather than an attribute.
    pub fn is_key(key: &[u8]) -> bool {
        key.first() == Some(&KEY)
    }

    /// Decodes the entry number from a key.
    pub fn number_of(key: &[u8]) -> Result<u64, DecodeError> {
        let number = key.strip_prefix(&[KEY]).and_then(|rest| rest.try_into().ok());
        let number = u64::from_be_bytes(number.ok_or(DecodeError::BadLength)?);
        require(number <= RangeLock::NUMBER_MAX, "number", number)?;
        Ok(number)
    }

    /// Encodes the value.
    ///
    /// # Panics
    /// If `decode` would reject the result.
    pub fn encode(&self) -> [u8; 51] {
        assert_valid("byte-range lock", self.check());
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

    /// Decodes the value.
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
    use crate::testing::biased_byte;

    #[test]
    fn a_range_lock_round_trips() {
        let value = crate::samples::range_lock();
        assert_eq!(RangeLock::decode(&value.encode()), Ok(value));
        assert_eq!(RangeLock::decode(&[1; 50]), Err(DecodeError::BadLength));
        let mut random = fastrand::Rng::with_seed(1);
        let mut accepted = 0;
        for _ in 0..100_000 {
            let mut bytes = value.encode();
            for _ in 0..random.usize(..4) {
                bytes[random.usize(..51)] = biased_byte(&mut random);
            }
            if let Ok(value) = RangeLock::decode(&bytes) {
                assert_eq!(value.encode(), bytes);
                accepted += 1;
            }
        }
        assert!(accepted > 1000);
    }

    #[test]
    fn fields_out_of_range_are_refused() {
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
    fn lock_keys_sort_before_attribute_keys() {
        let key = RangeLock::key(RangeLock::NUMBER_MAX);
        assert!(key.as_slice() < &b"\x01\0\0"[..] && RangeLock::is_key(&key));
        assert!(!RangeLock::is_key(b"user.a\0\0") && !RangeLock::is_key(b""));
        assert_eq!(RangeLock::number_of(&key), Ok(RangeLock::NUMBER_MAX));
        let too_high = RangeLock::key(1 << 63);
        assert_eq!(RangeLock::number_of(&too_high), Err(DecodeError::field("number", 1u64 << 63)));
        assert_eq!(RangeLock::number_of(&key[..8]), Err(DecodeError::BadLength));
        assert_eq!(RangeLock::number_of(b"user.ab\0\0"), Err(DecodeError::BadLength));
    }
}
