//! Entries of an orphan list.

use lunfs_format::BlockNo;

use crate::types::FileId;

/// Something without a name.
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
    /// A layer without a name, with one above it: the two are to become one. It is not freed for
    /// being listed, and may be gone.
    Layer(FileId),
}

impl Orphan {
    /// Its key in the orphan directory.
    pub fn key(&self) -> Vec<u8> {
        let (what, a, b) = match *self {
            Orphan::File(id) => (0u8, id.addr.0, id.birth),
            Orphan::Run { start, len } => (1, start.0, len),
            Orphan::Layer(id) => (2, id.addr.0, id.birth),
        };
        let mut key = vec![what];
        key.extend_from_slice(&a.to_be_bytes());
        key.extend_from_slice(&b.to_be_bytes());
        key
    }

    /// What a key names.
    pub fn of_key(key: &[u8]) -> Option<Orphan> {
        let (what, rest) = key.split_first()?;
        let (a, b) = rest.split_at_checked(8)?;
        let a = BlockNo(u64::from_be_bytes(a.try_into().ok()?));
        let b = u64::from_be_bytes(b.try_into().ok()?);
        match what {
            0 => Some(Orphan::File(FileId { addr: a, birth: b })),
            1 => Some(Orphan::Run { start: a, len: b }),
            2 => Some(Orphan::Layer(FileId { addr: a, birth: b })),
            _ => None,
        }
    }
}
