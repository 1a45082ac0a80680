//! Entries of an orphan list.

use lunfs_format::BlockNo;

use crate::types::FileId;

/// An object that awaits freeing or merging.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Orphan {
    /// A file without links.
    File(FileId),
    /// Blocks that nothing refers to.
    Run {
        /// First block.
        start: BlockNo,
        /// Blocks.
        len: u64,
    },
    /// An unnamed layer to be merged with its only child. The entry does not cause it to be freed,
    /// and may outlive it.
    Layer(FileId),
}

impl Orphan {
    /// Encodes the key in the orphan list.
    pub fn key(&self) -> Vec<u8> {
        let (tag, a, b) = match *self {
            Orphan::File(id) => (0u8, id.addr.0, id.birth),
            Orphan::Run { start, len } => (1, start.0, len),
            Orphan::Layer(id) => (2, id.addr.0, id.birth),
        };
        let mut key = vec![tag];
        key.extend_from_slice(&a.to_be_bytes());
        key.extend_from_slice(&b.to_be_bytes());
        key
    }

    /// Decodes a key.
    pub fn from_key(key: &[u8]) -> Option<Orphan> {
        let (tag, rest) = key.split_first()?;
        let (a, b) = rest.split_at_checked(8)?;
        let a = BlockNo(u64::from_be_bytes(a.try_into().ok()?));
        let b = u64::from_be_bytes(b.try_into().ok()?);
        match tag {
            0 => Some(Orphan::File(FileId { addr: a, birth: b })),
            1 => Some(Orphan::Run { start: a, len: b }),
            2 => Some(Orphan::Layer(FileId { addr: a, birth: b })),
            _ => None,
        }
    }
}
