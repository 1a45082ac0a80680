//! Valid checksums for damaged bytes, so that damage gets past the decoders.

use lunfs_format::{BLOCK, SECTOR, kind, kind_of};

const MAGIC: &[u8; 4] = b"LNFS";

/// The length of the structure that starts here: a sector or a block.
pub fn length(bytes: &[u8]) -> usize {
    match kind_of(bytes) {
        Some(kind::HEARTBEAT | kind::DOORBELL | kind::LOCK) => SECTOR.min(bytes.len()),
        _ => BLOCK.min(bytes.len()),
    }
}

/// Recomputes the checksum of a sector or block.
pub fn seal(bytes: &mut [u8]) {
    let len = length(bytes);
    if len < 8 {
        return;
    }
    bytes[4..8].fill(0);
    let sum = crc32c::crc32c(&bytes[..len]);
    bytes[4..8].copy_from_slice(&sum.to_le_bytes());
}

/// Writes a valid magic, kind, format, volume, address and checksum.
pub fn add_header(bytes: &mut [u8], kind: u16, volume: [u8; 16], address: u64) {
    bytes[..4].copy_from_slice(MAGIC);
    bytes[8..10].copy_from_slice(&kind.to_le_bytes());
    bytes[10..16].fill(0);
    bytes[16..32].copy_from_slice(&volume);
    bytes[32..40].copy_from_slice(&address.to_le_bytes());
    seal(bytes);
}
