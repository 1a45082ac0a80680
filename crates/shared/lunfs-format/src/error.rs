//! Decoding errors.

use crate::units::VolumeId;

/// The reason why a structure could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input does not have the size of the structure.
    #[error("wrong length for the structure")]
    BadLength,
    /// The bytes do not start with `LNFS`.
    #[error("it has no lunfs header")]
    BadMagic,
    /// The checksum does not match the contents.
    #[error("the checksum does not match")]
    BadChecksum,
    /// The block holds another kind of structure.
    #[error("unexpected structure of kind {found}")]
    WrongKind {
        /// The kind in the header.
        found: u16,
    },
    /// The format version is not supported.
    #[error("unsupported format {found}")]
    WrongFormat {
        /// The format version in the header.
        found: u16,
    },
    /// The structure belongs to another volume.
    #[error("it belongs to another volume")]
    ForeignVolume {
        /// The other volume.
        found: VolumeId,
    },
    /// The structure was written for another address.
    #[error("it was written for address {found}")]
    Misdirected {
        /// The other address.
        found: u64,
    },
    /// A reserved byte is not zero: a newer version wrote it.
    #[error("the reserved byte {offset} is not zero")]
    Reserved {
        /// Offset of the byte in the structure.
        offset: usize,
    },
    /// The volume uses unsupported features.
    #[error("unsupported features {incompat:#x}")]
    UnknownFeatures {
        /// The unsupported bits of `incompat`.
        incompat: u64,
    },
    /// A string is too long or is not zero-padded UTF-8.
    #[error("{field} is not a valid string")]
    BadText {
        /// The name of the field.
        field: &'static str,
    },
    /// A field has an invalid value.
    #[error("{field} must not be {value}")]
    BadField {
        /// The name of the field in docs/reference/format.md.
        field: &'static str,
        /// The invalid value.
        value: u64,
    },
    /// A node entry overruns the node or has a value of the wrong length.
    #[error("entry {index} of the node is malformed")]
    BadEntry {
        /// Index of the entry.
        index: usize,
    },
    /// The keys of a node are not strictly ascending.
    #[error("the key of entry {index} of the node is out of order")]
    KeyOrder {
        /// Index of the entry.
        index: usize,
    },
}

impl DecodeError {
    /// Shorthand for [`DecodeError::BadField`].
    pub(crate) fn field(field: &'static str, value: impl Into<u64>) -> DecodeError {
        DecodeError::BadField { field, value: value.into() }
    }
}

/// Refuses `value` of `field` unless `is_valid`.
pub(crate) fn require(
    is_valid: bool,
    field: &'static str,
    value: impl Into<u64>,
) -> Result<(), DecodeError> {
    if is_valid { Ok(()) } else { Err(DecodeError::field(field, value)) }
}

/// Panics if a structure about to be written would not decode, so that a bug cannot corrupt the
/// volume.
pub(crate) fn assert_valid(structure: &str, checked: Result<(), DecodeError>) {
    if let Err(error) = checked {
        panic!("refusing to write an invalid {structure}: {error}");
    }
}
