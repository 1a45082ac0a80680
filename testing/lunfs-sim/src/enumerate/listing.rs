//! The visible state of a volume, compact enough to keep and compare thousands.

use std::collections::BTreeMap;

use super::recorder::UNIT;
use crate::rng::mix;

/// The attributes and content hashes of one file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FileState {
    /// Kind of file, as a number.
    pub kind: u8,
    /// Permissions.
    pub mode: u32,
    /// Owner and group.
    pub owner: (u32, u32),
    /// Links.
    pub nlink: u32,
    /// Device number.
    pub rdev: u64,
    /// Extended attributes, with the hashes of their values.
    pub xattrs: BTreeMap<String, u64>,
    /// Snapshots of a disk, with the hashes of their contents.
    pub snapshots: BTreeMap<String, u64>,
    /// Bytes of the contents, or of a link's target.
    pub size: u64,
    /// The hash of each logical block, the last one zero-padded.
    pub units: Vec<u64>,
}

/// Each path, with the smallest path of the same file and its state. The root is the empty path.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Listing(pub Vec<(String, String, FileState)>);

/// A hash of some bytes.
pub fn hash(bytes: &[u8]) -> u64 {
    let fold = |sum: u64, chunk: &[u8]| {
        let mut word = [0; 8];
        word[..chunk.len()].copy_from_slice(chunk);
        (sum ^ u64::from_le_bytes(word)).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(29)
    };
    mix(bytes.chunks(8).fold(bytes.len() as u64, fold))
}

/// Hashes of the logical blocks of some contents.
pub fn units(content: &[u8]) -> Vec<u64> {
    content.chunks(UNIT).map(unit).collect()
}

/// The hash of one zero-padded logical block.
pub fn unit(bytes: &[u8]) -> u64 {
    let mut whole = [0; UNIT];
    whole[..bytes.len()].copy_from_slice(bytes);
    hash(&whole)
}
