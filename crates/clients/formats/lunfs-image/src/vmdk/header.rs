//! The headers of sparse extents. Their offsets and sizes count sectors. Nothing here is checked.

use std::mem::offset_of;

use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, IntoBytes};

use super::SECTOR;

/// The structure at the start of some bytes, with zeroes beyond their end.
pub fn decode<T: FromBytes + IntoBytes>(bytes: &[u8]) -> T {
    let (mut raw, len) = (T::new_zeroed(), bytes.len().min(size_of::<T>()));
    raw.as_mut_bytes()[..len].copy_from_slice(&bytes[..len]);
    raw
}

/// A field that counts sectors, in bytes.
pub fn in_bytes(sectors: U64) -> u64 {
    sectors.get().saturating_mul(SECTOR)
}

/// The header or footer of a hosted sparse extent.
#[derive(FromBytes, IntoBytes)]
#[repr(C)]
pub struct HostedHeader {
    pub magic: [u8; 4],
    pub version: U32,
    pub flags: U32,
    pub capacity: U64,
    pub grain_size: U64,
    pub descriptor_offset: U64,
    pub descriptor_size: U64,
    pub table_entries: U32,
    _redundant_directory_offset: U64,
    pub directory_offset: U64,
    _overhead: U64,
    pub is_unclean: u8,
    pub line_ends: [u8; 4],
    pub compression: U16,
}

const _: () = {
    assert!(size_of::<HostedHeader>() == 79);
    assert!(offset_of!(HostedHeader, capacity) == 12);
    assert!(offset_of!(HostedHeader, descriptor_offset) == 28);
    assert!(offset_of!(HostedHeader, table_entries) == 44);
    assert!(offset_of!(HostedHeader, directory_offset) == 56);
    assert!(offset_of!(HostedHeader, line_ends) == 73);
};

/// The bytes before a compressed grain.
#[derive(FromBytes, IntoBytes)]
#[repr(C)]
pub struct GrainMarker {
    pub sector: U64,
    pub packed_bytes: U32,
}

const _: () = {
    assert!(size_of::<GrainMarker>() == 12);
};

/// The header of a vmfsSparse extent.
#[derive(FromBytes, IntoBytes)]
#[repr(C)]
pub struct EsxHeader {
    _magic: [u8; 4],
    pub version: U32,
    pub flags: U32,
    pub capacity: U32,
    pub grain_size: U32,
    pub directory_offset: U32,
    pub directory_entries: U32,
    _unread1: [u8; 1620],
    pub is_unclean: U32,
    _unread2: [u8; 396],
}

const _: () = {
    assert!(size_of::<EsxHeader>() == 2048);
    assert!(offset_of!(EsxHeader, capacity) == 12);
    assert!(offset_of!(EsxHeader, directory_entries) == 24);
    assert!(offset_of!(EsxHeader, is_unclean) == 1648);
};

/// The constant header of an SEsparse extent.
#[derive(FromBytes, IntoBytes)]
#[repr(C)]
pub struct SeHeader {
    _magic: U64,
    pub version: U64,
    pub capacity: U64,
    pub grain_size: U64,
    pub table_size: U64,
    pub flags: U64,
    pub reserved: [U64; 4],
    pub volatile_header_offset: U64,
    _volatile_header_size: U64,
    _journal: [U64; 4],
    pub directory_offset: U64,
    pub directory_size: U64,
    pub tables_offset: U64,
    pub tables_size: U64,
    _free_bitmap_and_back_map: [U64; 4],
    pub grains_offset: U64,
    _grains_size: U64,
    pub padding: [u8; 304],
}

const _: () = {
    assert!(size_of::<SeHeader>() == 512);
    assert!(offset_of!(SeHeader, reserved) == 48);
    assert!(offset_of!(SeHeader, volatile_header_offset) == 80);
    assert!(offset_of!(SeHeader, directory_offset) == 128);
    assert!(offset_of!(SeHeader, tables_offset) == 144);
    assert!(offset_of!(SeHeader, grains_offset) == 192);
    assert!(offset_of!(SeHeader, padding) == 208);
};

/// The volatile header of an SEsparse extent.
#[derive(FromBytes, IntoBytes)]
#[repr(C)]
pub struct SeVolatileHeader {
    pub magic: U64,
    _unread: [U64; 2],
    pub must_replay_journal: U64,
}

const _: () = {
    assert!(size_of::<SeVolatileHeader>() == 32);
};
