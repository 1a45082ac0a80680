//! Blocks and extents of a file.

use lunfs_format::{BLOCK, mask_of};

/// Extent size in bytes.
pub(crate) const EXTENT: u64 = 64 * BLOCK_SIZE;
/// Block size in bytes.
pub(crate) const BLOCK_SIZE: u64 = BLOCK as u64;
/// Extents that are resolved and cached together: roughly one leaf of a map.
pub(crate) const REGION: u64 = 64;

/// A byte range within one extent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExtentRange {
    /// Extent number.
    pub index: u64,
    /// Start offset within the extent.
    pub from: u64,
    /// End offset, exclusive.
    pub to: u64,
}

impl ExtentRange {
    /// The blocks that it touches.
    pub fn touched_blocks(&self) -> u64 {
        mask_of(block_range(self.from, self.to))
    }

    /// The blocks that it covers completely.
    pub fn whole_blocks(&self) -> u64 {
        mask_of(self.from.div_ceil(BLOCK_SIZE)..self.to / BLOCK_SIZE)
    }
}

/// The extents that a byte range touches.
pub(crate) fn extent_ranges(at: u64, len: u64) -> impl Iterator<Item = ExtentRange> {
    let end = at + len;
    (at / EXTENT..end.div_ceil(EXTENT)).map(move |index| {
        let start = index * EXTENT;
        ExtentRange { index, from: at.max(start) - start, to: end.min(start + EXTENT) - start }
    })
}

/// The bytes of an extent within its file.
pub(crate) fn extent_bytes(index: u64) -> std::ops::Range<u64> {
    index * EXTENT..(index + 1) * EXTENT
}

pub(crate) fn block_range(from: u64, to: u64) -> std::ops::Range<u64> {
    from / BLOCK_SIZE..to.div_ceil(BLOCK_SIZE)
}
