//! The entries of the extent map of a file.

pub(crate) use lunfs_format::mask_of;
use lunfs_format::{MapEntry, Tree};

use crate::error::{Error, Result};
use crate::store::tree::{self, NodeStore, NodeStoreMut};
use crate::types::FileId;
pub(crate) use crate::units::{
    BLOCK_SIZE, EXTENT, ExtentRange, block_range, extent_bytes, extent_ranges,
};

/// Maximum file size.
pub(crate) const SIZE_MAX: u64 = lunfs_format::SIZE_MAX;

/// Maximum size of an inline map in bytes.
pub const MAP_INLINE: usize = 2000;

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
