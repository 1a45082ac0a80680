//! The extent map of a file: its units and entries.

pub(crate) use lunfs_format::mask_of;
use lunfs_format::{BLOCK, MapEntry, Tree};

use crate::error::{Error, Result};
use crate::store::tree::{self, NodeStore, NodeStoreMut};
use crate::types::FileId;

/// Extent size in bytes.
pub(crate) const EXTENT: u64 = 64 * BLOCK_SIZE;
/// Block size in bytes.
pub(crate) const BLOCK_SIZE: u64 = BLOCK as u64;
/// Maximum file size.
pub(crate) const SIZE_MAX: u64 = lunfs_format::SIZE_MAX;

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

/// Maximum size of an inline map in bytes.
pub const MAP_INLINE: usize = 2000;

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

/// Looks up an extent, ignoring pending changes.
pub(crate) async fn lookup_entry(
    store: &impl NodeStore,
    id: FileId,
    map: &Tree,
    index: u64,
) -> Result<MapEntry> {
    // Equivalent mutation (read key again): `index` does not change.
    let key = index.to_be_bytes();
    match tree::get(store, map, &key).await? {
        Some(value) => Ok(decode_entry(id, &key, &value)?.1),
        None => Ok(MapEntry::default()),
    }
}

/// Stores the entry of an extent, or removes it if it is empty.
pub(crate) async fn store_entry(
    store: &mut impl NodeStoreMut,
    map: &mut Tree,
    index: u64,
    entry: &MapEntry,
) -> Result<()> {
    let key = index.to_be_bytes();
    match entry.is_empty() {
        true => tree::remove(store, map, MAP_INLINE, &key).await?,
        false => tree::insert(store, map, MAP_INLINE, &key, &entry.encode()).await?,
    };
    Ok(())
}

/// Decodes a map item into extent number and entry.
pub(crate) fn decode_entry(id: FileId, key: &[u8], value: &[u8]) -> Result<(u64, MapEntry)> {
    let index = key.try_into().ok().map(u64::from_be_bytes);
    // Bounding the index keeps offset arithmetic from overflowing.
    let index = index.filter(|index| *index <= SIZE_MAX / EXTENT);
    let index = index.ok_or_else(|| Error::damaged(id.addr, "its map has an invalid key"))?;
    let entry = MapEntry::decode(value)
        .map_err(|e| Error::damaged(id.addr, format!("entry {index} of its map: {e}")))?;
    Ok((index, entry))
}

#[cfg(test)]
mod tests {
    use lunfs_format::BlockNo;

    use super::*;

    #[test]
    fn a_key_is_valid_up_to_the_extent_of_the_maximum_size() {
        let id = FileId { addr: BlockNo(9), birth: 1 };
        let entry = MapEntry::with_run(BlockNo(5000), 64, 1);
        let decode = |key: &[u8]| decode_entry(id, key, &entry.encode()).ok();
        let last = SIZE_MAX / EXTENT;
        assert_eq!(decode(&last.to_be_bytes()), Some((last, entry.clone())));
        assert_eq!(decode(&(last + 1).to_be_bytes()), None);
        assert_eq!(decode(&[0; 7]), None);
    }
}
