//! An entry of the damage list: a hidden extended attribute of the root directory.
//!
//! Layout: docs/reference/format.md#damage-entry.

use zerocopy::FromBytes;
use zerocopy::little_endian::U64;

use crate::error::{DecodeError, require};
use crate::layer::LayerRef;
use crate::schema::{numbered, raw};
use crate::units::BlockNo;

raw! {
    RawDamage, LAYOUT, "Damage entry" {
        object: U64,
        birth: U64,
        block: U64,
        part: u8,
        deleted: u8,
    }
}

numbered! {
    /// The structure that is damaged.
    #[derive(PartialOrd, Ord)]
    pub enum Part, "part" {
        /// The lock of an inode.
        Lock = 1,
        /// An inode.
        Inode = 2,
        /// A node of one of an inode's trees.
        Node = 3,
        /// The lock or header of a group, or a system lock.
        Group = 4,
        /// The flush log of a top, whose replay has failed. The block is that at its start.
        FlushLog = 5,
        /// The same, for lack of space.
        FlushLogSpace = 6,
    }
}

impl Part {
    /// Whether it stands for a replay that has failed.
    pub fn is_flush_log(self) -> bool {
        matches!(self, Part::FlushLog | Part::FlushLogSpace)
    }
}

/// A damaged block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Damage {
    /// The lock that covers the block, and its birth.
    pub object: LayerRef,
    /// The block.
    pub block: BlockNo,
    /// What it should hold.
    pub part: Part,
    /// The object has lost a reference by a deletion that freed nothing.
    pub is_deleted: bool,
}

impl Damage {
    /// The name of the attribute.
    pub const XATTR: &[u8] = b"trusted.lunfs.damage";
    /// The most entries in the list.
    pub const MAX: usize = 128;

    /// Encodes a list.
    pub fn encode_all(list: &[Damage]) -> Vec<u8> {
        list.iter().flat_map(Damage::encode).collect()
    }

    /// Decodes a list, skipping invalid entries.
    pub fn decode_all(bytes: &[u8]) -> Vec<Damage> {
        let entries = bytes.chunks_exact(size_of::<RawDamage>()).take(Damage::MAX);
        entries.filter_map(|entry| Damage::decode(entry).ok()).collect()
    }

    fn encode(&self) -> [u8; 26] {
        zerocopy::transmute!(RawDamage {
            object: self.object.addr.0.into(),
            birth: self.object.birth.into(),
            block: self.block.0.into(),
            part: self.part.number(),
            deleted: self.is_deleted.into(),
        })
    }

    fn decode(bytes: &[u8]) -> Result<Damage, DecodeError> {
        let raw = RawDamage::read_from_bytes(bytes).map_err(|_| DecodeError::BadLength)?;
        require(raw.deleted <= 1, "deleted", raw.deleted)?;
        Ok(Damage {
            object: LayerRef { addr: BlockNo(raw.object.get()), birth: raw.birth.get() },
            block: BlockNo(raw.block.get()),
            part: Part::from_number(raw.part)?,
            is_deleted: raw.deleted == 1,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Opener;

    #[test]
    fn a_list_round_trips_without_its_invalid_entries() {
        let object = LayerRef { addr: BlockNo(7), birth: 8 };
        let first = Damage { object, block: BlockNo(9), part: Part::Node, is_deleted: false };
        let second = Damage { part: Part::Lock, is_deleted: true, ..first };
        let bytes = Damage::encode_all(&[first, second]);
        assert_eq!(Damage::decode_all(&bytes), [first, second]);
        assert_eq!(Damage::decode_all(&bytes[..51]), [first]);
        for offset in [24, 25] {
            let mut wrong = bytes.clone();
            wrong[offset] = 9;
            assert_eq!(Damage::decode_all(&wrong), [second]);
        }
        assert!(Opener::is_reserved(Damage::XATTR), "users must not see or set it");
    }
}
