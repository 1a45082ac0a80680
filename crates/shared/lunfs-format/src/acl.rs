//! A POSIX access control list: the value of an extended attribute.
//!
//! Layout: docs/reference/format.md#acl-entry.

use zerocopy::little_endian::{U16, U32};
use zerocopy::{FromBytes, IntoBytes};

use crate::error::{DecodeError, assert_valid, require};
use crate::schema::{numbered, raw};

/// The mode bits that an ACL covers.
const MODE_MAX: u32 = 0o777;
const PERMISSIONS_MAX: u32 = 7;
/// The id stored in entries that name no user or group.
const UNDEFINED_ID: u32 = u32::MAX;

raw! {
    RawAclEntry, LAYOUT, "ACL entry" {
        tag: U16,
        permissions: U16,
        id: U32,
    }
}

numbered! {
    /// The class of users that an entry applies to.
    pub enum AclTag, "tag" {
        /// The owner of the file.
        Owner = 1,
        /// A named user.
        User = 2,
        /// The group of the file.
        OwningGroup = 4,
        /// A named group.
        Group = 8,
        /// Upper bound for the permissions of named users and all groups.
        Mask = 16,
        /// All other users.
        Others = 32,
    }
}

/// One entry of an ACL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AclEntry {
    /// The class of users that the entry applies to.
    pub tag: AclTag,
    /// 4 read, 2 write, 1 execute.
    pub permissions: u32,
    /// The uid or gid of a named user or group.
    pub id: Option<u32>,
}

/// An access control list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acl {
    /// The inode's permission bits when this ACL was set. Zero in default ACLs.
    pub mode: u32,
    /// Entries, sorted by tag.
    pub entries: Vec<AclEntry>,
}

impl Acl {
    /// Decodes the attribute value.
    pub fn decode(bytes: &[u8]) -> Result<Acl, DecodeError> {
        let (mode, entries) = U16::read_from_prefix(bytes).map_err(|_| DecodeError::BadLength)?;
        let acl = Acl { mode: mode.get().into(), entries: Acl::decode_entries(entries)? };
        acl.check()?;
        Ok(acl)
    }

    /// Decodes bare entries, which have the layout of Linux's ACL attributes.
    pub fn decode_entries(bytes: &[u8]) -> Result<Vec<AclEntry>, DecodeError> {
        let raw = <[RawAclEntry]>::ref_from_bytes(bytes).map_err(|_| DecodeError::BadLength)?;
        raw.iter()
            .map(|entry| {
                let tag = AclTag::from_number(entry.tag)?;
                let is_named = matches!(tag, AclTag::User | AclTag::Group);
                let id = entry.id.get();
                require((id != UNDEFINED_ID) == is_named, "id", id)?;
                let permissions = entry.permissions.get().into();
                Ok(AclEntry { tag, permissions, id: is_named.then_some(id) })
            })
            .collect()
    }

    /// Encodes the value of the attribute.
    ///
    /// # Panics
    /// If `decode` would reject the result.
    pub fn encode(&self) -> Vec<u8> {
        assert_valid("ACL", self.check());
        let mut bytes = U16::new(self.mode as u16).as_bytes().to_vec();
        bytes.extend(self.encode_entries());
        bytes
    }

    /// Encodes the entries without the mode.
    pub fn encode_entries(&self) -> Vec<u8> {
        let raw = self.entries.iter().map(|entry| RawAclEntry {
            tag: u16::from(entry.tag.number()).into(),
            permissions: (entry.permissions as u16).into(),
            id: entry.id.unwrap_or(UNDEFINED_ID).into(),
        });
        raw.flat_map(|entry| entry.as_bytes().to_vec()).collect()
    }

    /// Rejects an incomplete, unsorted or ambiguous ACL.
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
        let has_named = has(AclTag::User) || has(AclTag::Group);
        require(!has_named || has(AclTag::Mask), "tag", 0u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::biased_byte;

    #[test]
    fn an_acl_round_trips() {
        let value = crate::samples::acl();
        assert_eq!(Acl::decode(&value.encode()), Ok(value.clone()));
        let mut random = fastrand::Rng::with_seed(1);
        let mut accepted = 0;
        for _ in 0..100_000 {
            let mut bytes = value.encode();
            for _ in 0..random.usize(..3) {
                let at = random.usize(..bytes.len());
                bytes[at] = biased_byte(&mut random) & 7;
            }
            if let Ok(value) = Acl::decode(&bytes) {
                assert_eq!(value.encode(), bytes);
                accepted += 1;
            }
        }
        assert!(accepted > 1000);
    }

    #[test]
    fn an_incomplete_or_ambiguous_acl_is_refused() {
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
