//! The common header of sectors and metadata blocks.
//!
//! Invariants: the payload is not interpreted until magic, checksum, format, kind, volume and
//! address are verified; every encoded structure carries all of them.
//!
//! Layout: docs/reference/format.md#header.

use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::checksum::{checksum, seal};
use crate::error::{DecodeError, require};
use crate::schema::{Layout, raw};
use crate::units::{BLOCK, BlockNo, SECTOR, Version, VolumeId};

const MAGIC: [u8; 4] = *b"LNFS";
const FORMAT: u16 = 0;

/// Exclusive upper bound of births, versions and generations. No volume reaches it in practice, and
/// it guarantees that incrementing a decoded value cannot overflow.
const VERSION_END: u64 = 1 << 63;

/// The kinds of structures.
pub mod kind {
    /// A superblock.
    pub const SUPERBLOCK: u16 = 1;
    /// A heartbeat.
    pub const HEARTBEAT: u16 = 2;
    /// A doorbell entry.
    pub const DOORBELL: u16 = 3;
    /// A lock.
    pub const LOCK: u16 = 4;
    /// A group header.
    pub const GROUP: u16 = 5;
    /// An inode.
    pub const INODE: u16 = 6;
    /// A node of a tree.
    pub const NODE: u16 = 7;
    /// A journal header.
    pub const JOURNAL_HEADER: u16 = 8;
    /// A head block of a journal record.
    pub const JOURNAL_RECORD: u16 = 9;
    /// An intent record.
    pub const INTENT_RECORD: u16 = 10;
    /// An entry of the board.
    pub const BOARD_ENTRY: u16 = 11;
    /// A block of the space summary.
    pub const SPACE_SUMMARY: u16 = 12;
    /// The head of a record in a flush log.
    pub const FLUSH_RECORD: u16 = 13;
}

raw! {
    RawHeader, LAYOUT, "Header" {
        magic: [u8; 4],
        checksum: U32,
        kind: U16,
        format: U16,
        reserved0: U32 = zero,
        volume: [u8; 16],
        address: U64,
        birth: U64,
        version: U64,
        owner: U64,
    }
}

const _: () = assert!(size_of::<RawHeader>() == 64);

impl RawHeader {
    pub(crate) fn version(&self) -> Version {
        Version { birth: self.birth.get(), count: self.version.get() }
    }

    pub(crate) fn owner(&self) -> BlockNo {
        BlockNo(self.owner.get())
    }

    /// Rejects a non-zero owner, for structures that no lock protects.
    pub(crate) fn require_no_owner(&self) -> Result<(), DecodeError> {
        require(self.owner == 0, "owner", self.owner.get())
    }

    /// Rejects an owner or a version.
    pub(crate) fn require_unversioned(&self) -> Result<(), DecodeError> {
        self.require_no_owner()?;
        require(self.birth == 0, "birth", self.birth)?;
        require(self.version == 0, "version", self.version)
    }
}

/// A decoded header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The kind of structure: see [`kind`].
    pub kind: u16,
    /// The volume that it belongs to.
    pub volume: VolumeId,
    /// The block that it was written for; for heartbeats and doorbells the address in the heartbeat
    /// region.
    pub address: u64,
    /// Its version, or the generation of a lock.
    pub version: Version,
    /// The lock that protects it, or zero.
    pub owner: BlockNo,
}

/// The kind field of a header. Only the magic is verified.
pub fn kind_of(bytes: &[u8]) -> Option<u16> {
    let (header, _) = RawHeader::ref_from_prefix(bytes).ok()?;
    (header.magic == MAGIC).then(|| header.kind.get())
}

/// Decodes the header of any structure without verifying its kind, volume or address.
pub fn peek_header(bytes: &[u8]) -> Result<Header, DecodeError> {
    let size = match kind_of(bytes) {
        Some(kind::HEARTBEAT | kind::DOORBELL | kind::LOCK | kind::INTENT_RECORD) => SECTOR,
        _ => BLOCK,
    };
    let header = checked_header(bytes.get(..size).ok_or(DecodeError::BadLength)?)?;
    Ok(Header {
        kind: header.kind.get(),
        volume: VolumeId(header.volume),
        address: header.address.get(),
        version: header.version(),
        owner: header.owner(),
    })
}

/// An on-disk structure that starts with a header.
pub(crate) trait Structure:
    FromBytes + IntoBytes + KnownLayout + Immutable + Unaligned
{
    const KIND: u16;
    const FIELDS: Layout;
}

/// Verifies the header and reserved fields and returns the raw structure. A sector may be followed
/// by the rest of its logical block, which must be zero. `volume` is `None` only for superblocks.
pub(crate) fn decode_raw<R: Structure>(
    bytes: &[u8],
    volume: Option<VolumeId>,
    address: u64,
) -> Result<&R, DecodeError> {
    let (structure, rest) = split(bytes, size_of::<R>())?;
    let header = checked_header(structure)?;
    if header.kind != R::KIND {
        return Err(DecodeError::WrongKind { found: header.kind.get() });
    }
    let found = VolumeId(header.volume);
    if volume.is_some_and(|volume| volume != found) {
        return Err(DecodeError::ForeignVolume { found });
    }
    if header.address != address {
        return Err(DecodeError::Misdirected { found: header.address.get() });
    }
    require_reserved_zero(structure, &LAYOUT, 0)?;
    require_reserved_zero(structure, &R::FIELDS, 0)?;
    require_zero(rest, structure.len())?;
    R::ref_from_bytes(structure).map_err(|_| DecodeError::BadLength)
}

/// The header fields that the caller supplies when encoding.
#[derive(Clone, Copy)]
pub(crate) struct HeaderFields {
    pub volume: VolumeId,
    pub address: u64,
    pub version: Version,
    pub owner: BlockNo,
}

/// Encodes a structure: `set_fields` gets a zeroed buffer, then header and checksum are added.
pub(crate) fn encode_with<R: Structure, const SIZE: usize>(
    fields: HeaderFields,
    set_fields: impl FnOnce(&mut R),
) -> Box<[u8; SIZE]> {
    let mut bytes = Box::new([0; SIZE]);
    let Ok(raw) = R::mut_from_bytes(bytes.as_mut_slice()) else {
        unreachable!("any {SIZE} bytes are such a structure");
    };
    set_fields(raw);
    let Ok((header, _)) = RawHeader::mut_from_prefix(bytes.as_mut_slice()) else {
        unreachable!("every structure is longer than its header");
    };
    *header = RawHeader {
        magic: MAGIC,
        checksum: 0.into(),
        kind: R::KIND.into(),
        format: FORMAT.into(),
        reserved0: 0.into(),
        volume: fields.volume.0,
        address: fields.address.into(),
        birth: fields.version.birth.into(),
        version: fields.version.count.into(),
        owner: fields.owner.0.into(),
    };
    seal(bytes.as_mut_slice());
    bytes
}

/// Rejects non-zero bytes. `offset` is the position of `bytes` in the structure.
pub(crate) fn require_zero(bytes: &[u8], offset: usize) -> Result<(), DecodeError> {
    // Fast path: a loop without early exit vectorises, and the bytes are normally zero.
    if bytes.iter().fold(0, |all, byte| all | byte) == 0 {
        return Ok(());
    }
    match bytes.iter().position(|byte| *byte != 0) {
        Some(index) => Err(DecodeError::Reserved { offset: offset + index }),
        None => Ok(()),
    }
}

/// Rejects non-zero reserved fields. `offset` is the position in the enclosing structure.
pub(crate) fn require_reserved_zero(
    structure: &[u8],
    layout: &Layout,
    offset: usize,
) -> Result<(), DecodeError> {
    for field in layout.fields.iter().filter(|field| field.reserved) {
        let bytes = structure.get(field.offset..field.offset + field.size);
        require_zero(bytes.ok_or(DecodeError::BadLength)?, offset + field.offset)?;
    }
    Ok(())
}

fn split(bytes: &[u8], size: usize) -> Result<(&[u8], &[u8]), DecodeError> {
    let whole_logical_block = size == SECTOR && bytes.len() == BLOCK;
    if bytes.len() != size && !whole_logical_block {
        return Err(DecodeError::BadLength);
    }
    Ok(bytes.split_at(size))
}

fn checked_header(structure: &[u8]) -> Result<&RawHeader, DecodeError> {
    let (header, _) = RawHeader::ref_from_prefix(structure).map_err(|_| DecodeError::BadLength)?;
    if header.magic != MAGIC {
        return Err(DecodeError::BadMagic);
    }
    if header.checksum != checksum(structure) {
        return Err(DecodeError::BadChecksum);
    }
    if header.format != FORMAT {
        return Err(DecodeError::WrongFormat { found: header.format.get() });
    }
    require(header.birth < VERSION_END, "birth", header.birth)?;
    require(header.version < VERSION_END, "version", header.version)?;
    Ok(header)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::{self, VOLUME};
    use crate::testing::{biased_byte, with};

    #[test]
    fn a_header_decodes_without_knowing_the_kind() {
        let bytes = samples::leaf().encode(VOLUME, BlockNo(9));
        let expected = Header {
            kind: kind::NODE,
            volume: VOLUME,
            address: 9,
            version: Version { birth: 6, count: 1 },
            owner: BlockNo(2050),
        };
        assert_eq!(peek_header(bytes.as_slice()), Ok(expected));
        assert_eq!(kind_of(bytes.as_slice()), Some(kind::NODE));
        assert_eq!(peek_header(&bytes[..512]), Err(DecodeError::BadLength));
    }

    #[test]
    fn bytes_without_a_header_have_no_kind() {
        assert_eq!(kind_of(&[0; 4096]), None);
        assert_eq!(kind_of(b"LNFS"), None);
        assert_eq!(peek_header(&[0; 4096]), Err(DecodeError::BadMagic));
        assert_eq!(peek_header(&[]), Err(DecodeError::BadLength));
    }

    /// Found by fuzzing: acquiring a lock increments its generation, and a generation at the
    /// maximum crashed each host in turn.
    #[test]
    fn a_version_that_could_overflow_is_refused() {
        for (field, count) in [("version", 1 << 63), ("version", u64::MAX), ("birth", u64::MAX)] {
            let bytes = samples::leaf().encode(VOLUME, BlockNo(9));
            let bytes = with(bytes.as_slice(), &LAYOUT, field, count);
            let refused = DecodeError::BadField { field, value: count };
            assert_eq!(peek_header(&bytes), Err(refused));
        }
    }

    #[test]
    fn peeking_at_random_bytes_never_panics() {
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..10_000 {
            let mut bytes: Vec<u8> =
                (0..random.usize(..700)).map(|_| biased_byte(&mut random)).collect();
            for (byte, source) in bytes.iter_mut().zip(MAGIC) {
                *byte = source;
            }
            let _ = kind_of(&bytes);
            assert!(peek_header(&bytes).is_err());
        }
    }
}
