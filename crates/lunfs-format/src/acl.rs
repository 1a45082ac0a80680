//! A POSIX access control list: the value of an extended attribute.
//!
//! Bytes: docs/format.md#acl-entry.

use zerocopy::little_endian::{U16, U32};
use zerocopy::{FromBytes, IntoBytes};

use crate::error::{DecodeError, must_be_valid, require};
use crate::layout::{numbered, raw};

/// Permission bits that an ACL speaks of.
const MODE_MAX: u32 = 0o777;
const PERMISSIONS_MAX: u32 = 7;
/// What entries say as their user or group that name none.
const NOBODY: u32 = u32::MAX;

raw! {
    RawAclEntry, LAYOUT, "ACL entry" {
        tag: U16,
        permissions: U16,
        id: U32,
    }
}

numbered! {
    /// Whom an entry speaks of.
    pub enum AclTag, "tag" {
        /// The owner of the file.
        Owner = 1,
        /// A user.
        User = 2,
        /// The group of the file.
        OwningGroup = 4,
        /// A group.
        Group = 8,
        /// All of them but the owner: they have no more than this.
        Mask = 16,
        /// Everybody else.
        Others = 32,
    }
}

/// What somebody may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AclEntry {
    /// Whom it speaks of.
    pub tag: AclTag,
    /// 4 read, 2 write, 1 execute.
    pub permissions: u32,
    /// The user or group, if it names one.
    pub id: Option<u32>,
}

/// An access control list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acl {
    /// Permission bits that the inode got together with this list. Zero in default lists.
    pub mode: u32,
    /// In the order of their tags.
    pub entries: Vec<AclEntry>,
}

impl Acl {
    /// Reads the value of the attribute.
    pub fn decode(bytes: &[u8]) -> Result<Acl, DecodeError> {
        let (mode, entries) = U16::read_from_prefix(bytes).map_err(|_| DecodeError::BadLength)?;
        let acl = Acl { mode: mode.get().into(), entries: Acl::decode_entries(entries)? };
        acl.check()?;
        Ok(acl)
    }

    /// Reads entries as they also stand in what Linux gives and takes.
    pub fn decode_entries(bytes: &[u8]) -> Result<Vec<AclEntry>, DecodeError> {
        let raw = <[RawAclEntry]>::ref_from_bytes(bytes).map_err(|_| DecodeError::BadLength)?;
        raw.iter()
            .map(|entry| {
                let tag = AclTag::from_number(entry.tag)?;
                let names_one = matches!(tag, AclTag::User | AclTag::Group);
                let id = entry.id.get();
                require((id != NOBODY) == names_one, "id", id)?;
                let permissions = entry.permissions.get().into();
                Ok(AclEntry { tag, permissions, id: names_one.then_some(id) })
            })
            .collect()
    }

    /// Makes the value of the attribute.
    ///
    /// # Panics
    /// If `decode` would refuse it.
    pub fn encode(&self) -> Vec<u8> {
        must_be_valid("ACL", self.check());
        let mut bytes = U16::new(self.mode as u16).as_bytes().to_vec();
        bytes.extend(self.encode_entries());
        bytes
    }

    /// Makes the entries only.
    pub fn encode_entries(&self) -> Vec<u8> {
        let raw = self.entries.iter().map(|entry| RawAclEntry {
            tag: u16::from(entry.tag.number()).into(),
            permissions: (entry.permissions as u16).into(),
            id: entry.id.unwrap_or(NOBODY).into(),
        });
        raw.flat_map(|entry| entry.as_bytes().to_vec()).collect()
    }

    /// Refuses what leaves open what somebody may do.
    pub fn check(&self) -> Result<(), DecodeError> {
        require(self.mode <= MODE_MAX, "mode", self.mode)?;
        let mut last = 0;
        for entry in &self.entries {
            let number = entry.tag.number();
            require(entry.permissions <= PERMISSIONS_MAX, "permissions", entry.permissions)?;
            let may_repeat = entry.id.is_some();
            require(last < number || (last == number && may_repeat), "tag", number)?;
            last = number;
        }
        let has = |tag: AclTag| self.entries.iter().any(|entry| entry.tag == tag);
        for tag in [AclTag::Owner, AclTag::OwningGroup, AclTag::Others] {
            require(has(tag), "tag", 0u64)?;
        }
        let names_some = has(AclTag::User) || has(AclTag::Group);
        require(!names_some || has(AclTag::Mask), "tag", 0u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Random;

    #[test]
    fn an_acl_survives_the_disk() {
        let value = crate::samples::acl();
        assert_eq!(Acl::decode(&value.encode()), Ok(value.clone()));
        let mut random = Random::new();
        let mut accepted = 0;
        for _ in 0..100_000 {
            let mut bytes = value.encode();
            for _ in 0..random.below(3) {
                let at = random.below(bytes.len());
                bytes[at] = random.byte() & 7;
            }
            if let Ok(value) = Acl::decode(&bytes) {
                assert_eq!(value.encode(), bytes);
                accepted += 1;
            }
        }
        assert!(accepted > 1000);
    }

    #[test]
    fn an_acl_that_leaves_something_open_is_refused() {
        let sample = crate::samples::acl();
        let without = |tag: AclTag| {
            let entries = sample.entries.iter().copied().filter(|entry| entry.tag != tag);
            Acl { entries: entries.collect(), ..sample.clone() }
        };
        for tag in [AclTag::Owner, AclTag::OwningGroup, AclTag::Mask, AclTag::Others] {
            assert_eq!(without(tag).check(), Err(DecodeError::field("tag", 0u64)));
        }
        assert_eq!(without(AclTag::User).check(), Ok(()));
        let mut twice = sample.clone();
        twice.entries.insert(0, sample.entries[0]);
        assert_eq!(twice.check(), Err(DecodeError::field("tag", 1u64)));
        assert_eq!(Acl::decode(&sample.encode()[..9]), Err(DecodeError::BadLength));
        assert_eq!(Acl::decode(&[0]), Err(DecodeError::BadLength));
    }
}
