//! The extent map of a file: its units and entries.

use lunfs_format::{BLOCK, MapEntry, Tree};

use crate::error::{Error, Result};
use crate::store::tree::{self, NodeStore};
use crate::types::FileId;

/// Bytes of an extent.
pub(crate) const EXTENT: u64 = 64 * BLOCK_SIZE;
/// Bytes of a grain.
pub(crate) const BLOCK_SIZE: u64 = BLOCK as u64;
/// Largest size of a file.
pub(crate) const SIZE_MAX: u64 = lunfs_format::SIZE_MAX;
/// Part of one extent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExtentRange {
    /// Which extent.
    pub index: u64,
    /// First byte in it,
    pub from: u64,
    /// and the one behind the last.
    pub to: u64,
}

/// What takes an entry out of the map.
pub const EMPTY_ENTRY: MapEntry = MapEntry { block: None, zero: false, grains: 1, mask: 0 };
/// Bytes of map entries that an inode keeps in itself.
pub const MAP_INLINE: usize = 2000;

/// The extents that a byte range touches.
pub(crate) fn extent_ranges(at: u64, len: u64) -> impl Iterator<Item = ExtentRange> {
    let end = at + len;
    (at / EXTENT..end.div_ceil(EXTENT)).map(move |index| {
        let start = index * EXTENT;
        ExtentRange { index, from: at.max(start) - start, to: end.min(start + EXTENT) - start }
    })
}

pub(crate) fn block_range(from: u64, to: u64) -> std::ops::Range<u64> {
    from / BLOCK_SIZE..to.div_ceil(BLOCK_SIZE)
}

/// The bits of some grains.
pub(crate) fn mask_of(grains: std::ops::Range<u64>) -> u64 {
    grains.fold(0, |mask, g| mask | 1 << g)
}

/// The entry of an extent, as the map has it.
pub(crate) async fn entry_in(
    store: &impl NodeStore,
    id: FileId,
    map: &Tree,
    index: u64,
) -> Result<MapEntry> {
    let key = index.to_be_bytes();
    match tree::get(store, map, &key).await? {
        Some(value) => Ok(entry_of(id, &key, &value)?.1),
        None => Ok(EMPTY_ENTRY),
    }
}

/// An extent's number and its entry, as the map has them.
pub(crate) fn entry_of(id: FileId, key: &[u8], value: &[u8]) -> Result<(u64, MapEntry)> {
    let index = key.try_into().ok().map(u64::from_be_bytes);
    // Behind the largest file lies nothing, and no arithmetic reaches there.
    let index = index.filter(|index| *index <= SIZE_MAX / EXTENT);
    let index = index.ok_or_else(|| Error::damaged(id.addr, "its map has a key of no file"))?;
    let entry = MapEntry::decode(value)
        .map_err(|e| Error::damaged(id.addr, format!("entry {index} of its map: {e}")))?;
    Ok((index, entry))
}
