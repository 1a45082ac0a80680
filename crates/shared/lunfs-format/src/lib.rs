//! The on-disk format of lunfs.
//!
//! Converts between bytes and validated values, without I/O or clocks. `decode` takes arbitrary
//! bytes and never panics; `encode` panics rather than produce bytes that `decode` would reject.
//!
//! Layout: docs/reference/format.md.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::indexing_slicing))]

mod acl;
mod altered;
mod board;
mod checksum;
mod content;
mod damage;
mod doorbell;
mod entry_bytes;
mod error;
mod flush_log;
pub mod foreign;
mod geometry;
mod group;
mod header;
mod heartbeat;
mod inode;
mod intent;
mod journal;
mod layer;
mod lock;
mod map_entry;
mod node;
mod opener;
mod range_lock;
#[cfg(test)]
#[path = "../tests/samples/mod.rs"]
mod samples;
mod schema;
mod signature;
mod space_summary;
mod superblock;
#[cfg(test)]
mod testing;
mod trust;
mod units;
mod upgrade;
pub mod xattr;

pub use acl::{Acl, AclEntry, AclTag};
pub use altered::{Altered, REPAIRED};
pub use board::{AgentState, BOARD_RANGES, BOARD_SLOTS, BOARD_START, BoardEntry, ChangedGroups};
pub use checksum::{is_blank, stored_checksum};
pub use content::{Content, Tree};
pub use damage::{Damage, Part};
pub use doorbell::{BellState, DOORBELL_LOCKS, Doorbell, Request};
pub use entry_bytes::EntryBytes;
pub use error::DecodeError;
pub use flush_log::{FLUSH_LOG_BLOCKS, FlushLog, FlushRecord, RECORD_WRITES};
pub use geometry::{
    DOORBELLS, Geometry, HEARTBEAT_START, INIT_LIMIT_LOCK, JOURNAL_HEADERS, JOURNAL_ORPHANS,
    JOURNAL_RING, PlanError, RENAME_LOCK, SLOT_COUNT_MAX, Sizes,
};
pub use group::{Bitmap, Group};
pub use header::{Header, kind, kind_of, peek_header};
pub use heartbeat::{ClaimFailure, Heartbeat, HeartbeatState, Tag};
pub use inode::{EntryValue, FileKind, INLINE_AREA, Inode};
pub use intent::{
    INTENT_COPIES, INTENT_SECTORS, INTENTS_START, IntentRecord, Mark, POSITIONS, Position,
};
pub use journal::{ENTRIES_PER_HEAD, JournalHeader, RecordEntry, RecordHead, chain};
pub use layer::{Layer, LayerRef, Snapshot};
pub use lock::{Lock, LockMode, LockObject, Lvb};
pub use map_entry::{EXTENT_BLOCKS, MapEntry, MapRun, mask_of, ranges_of};
pub use node::{Entry, INLINE_HEADER, NODE_CAPACITY, Node, NodeBlock};
pub use opener::{Access, Opener};
pub use range_lock::{LOCK_LAST, LockCall, LockOwner, RangeLock, RangeMode, RangeState};
pub use signature::SIGNATURE;
pub use space_summary::{
    BoardCursor, RegionSpace, SUMMARY_BLOCKS, SUMMARY_REGIONS, SUMMARY_START, SpaceSummary,
};
pub use superblock::{
    COMPAT_SERIALS, DEVICE_IDENTITY_MAX, LATE_WRITES_DEFAULT, Locking, SUPERBLOCK_COPIES,
    Superblock, Timing,
};
pub use trust::{Abort, Trust};
pub use units::{
    BLOCK, Block, BlockNo, Holder, Incarnation, ReservationKey, SECTOR, SIZE_MAX, Sector, SlotNo,
    Timestamp, Version, VolumeId,
};
pub use upgrade::{Feature, Upgrade};

/// Field tables of all structures, for the document test and the fuzzer.
#[doc(hidden)]
pub mod layout {
    pub use crate::schema::{Field, Layout};

    /// All structures, in the order of docs/reference/format.md.
    pub const ALL: [Layout; 22] = [
        crate::header::LAYOUT,
        crate::superblock::LAYOUT,
        crate::heartbeat::LAYOUT,
        crate::doorbell::LAYOUT,
        crate::intent::LAYOUT,
        crate::board::LAYOUT,
        crate::space_summary::LAYOUT,
        crate::lock::LAYOUT,
        crate::group::LAYOUT,
        crate::inode::LAYOUT,
        crate::layer::SNAPSHOT_LAYOUT,
        crate::range_lock::LAYOUT,
        crate::opener::LAYOUT,
        crate::damage::LAYOUT,
        crate::acl::LAYOUT,
        crate::node::LAYOUT,
        crate::journal::HEADER_LAYOUT,
        crate::journal::RECORD_LAYOUT,
        crate::journal::ENTRY_LAYOUT,
        crate::flush_log::LAYOUT,
        crate::signature::LAYOUT,
        crate::inode::ENTRY_VALUE_LAYOUT,
    ];

    /// The bits of a map entry: name, first bit, end bit (exclusive).
    pub const MAP_ENTRY: [(&str, u32, u32); 7] = crate::map_entry::BITS;
}
