//! CRC-32C of sectors and blocks.

/// Offset of the checksum field, which follows the magic.
const FIELD_OFFSET: usize = 4;
/// Size of the checksum field.
const FIELD_LEN: usize = 4;

/// The checksum field of an encoded sector or block.
///
/// # Panics
/// If `block` has less than 8 bytes.
pub fn stored_checksum(block: &[u8]) -> u32 {
    let field = block.get(FIELD_OFFSET..).and_then(|rest| rest.first_chunk());
    u32::from_le_bytes(*field.expect("an encoded sector or block has a checksum"))
}

/// Whether all bytes are zero, as in a block that was never written or was discarded.
pub fn is_blank(bytes: &[u8]) -> bool {
    // A comparison of slices takes many bytes at a time.
    bytes.chunks(512).all(|chunk| [0; 512].starts_with(chunk))
}

/// Computes the CRC of `bytes` with the checksum field taken as zero.
pub(crate) fn checksum(bytes: &[u8]) -> u32 {
    let (magic, rest) = bytes.split_at(FIELD_OFFSET.min(bytes.len()));
    let mut head = [0; FIELD_OFFSET + FIELD_LEN];
    head.iter_mut().zip(magic).for_each(|(to, from)| *to = *from);
    crc32c::crc32c_append(crc32c::crc32c(&head), rest.get(FIELD_LEN..).unwrap_or_default())
}

/// Fills the checksum field of `bytes`.
pub(crate) fn seal(bytes: &mut [u8]) {
    let sum = checksum(bytes);
    let field = bytes.get_mut(FIELD_OFFSET..).and_then(|rest| rest.first_chunk_mut());
    *field.expect("a sector or block has a checksum") = sum.to_le_bytes();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_treats_its_own_field_as_zero() {
        let mut bytes = [7; 64];
        bytes[4..8].fill(0);
        let expected = crc32c::crc32c(&bytes);
        bytes[4..8].fill(9);
        seal(&mut bytes);
        assert_eq!(stored_checksum(&bytes), expected);
        assert_eq!(checksum(&bytes), expected);
    }

    #[test]
    fn only_zeroes_are_blank() {
        assert!(is_blank(&[0; 512]));
        let mut bytes = [0; 512];
        bytes[511] = 1;
        assert!(!is_blank(&bytes));
    }
}
