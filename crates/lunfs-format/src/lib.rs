//! What the bytes of a lunfs volume mean.
//!
//! Bytes come in, checked values go out, and back. This crate reads no disk and knows no clock.
//! `decode` accepts any bytes and never panics; `encode` panics rather than write what `decode`
//! would refuse.
//!
//! Bytes: docs/format.md.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::indexing_slicing))]

mod acl;
mod checksum;
mod content;
mod doorbell;
mod error;
mod geometry;
mod group;
mod header;
mod heartbeat;
mod inode;
mod journal;
mod layer;
#[doc(hidden)]
pub mod layout;
mod lock;
mod map_entry;
mod node;
mod opener;
mod range_lock;
#[cfg(test)]
#[path = "../tests/samples/mod.rs"]
mod samples;
mod signature;
mod superblock;
#[cfg(test)]
mod testing;
mod units;

pub use acl::{Acl, AclEntry, AclTag};
pub use checksum::{is_blank, stored_checksum};
pub use content::{Content, Tree};
pub use doorbell::{BellState, DOORBELL_LOCKS, Doorbell, Request};
pub use error::DecodeError;
pub use geometry::{
    DOORBELLS, Geometry, HEARTBEAT_START, INIT_LIMIT_LOCK, JOURNAL_HEADERS, JOURNAL_ORPHANS,
    JOURNAL_RING, PlanError, RENAME_LOCK, SLOT_COUNT_MAX, Sizes,
};
pub use group::{Bitmap, Group};
pub use header::{Header, kind, kind_of, peek_header};
pub use heartbeat::{ClaimFailure, Heartbeat, HeartbeatState};
pub use inode::{AREA, EntryValue, FileKind, Inode, SIZE_MAX};
pub use journal::{ENTRIES_PER_HEAD, JournalHeader, RecordEntry, RecordHead, chain};
pub use layer::{Layer, LayerRef, Snapshot};
pub use lock::{Lock, LockMode, LockObject, Lvb};
pub use map_entry::{EXTENT_BLOCKS, MapEntry};
pub use node::{Entry, EntryBytes, INLINE_HEADER, NODE_CAPACITY, Node, NodeBlock};
pub use opener::{Access, Opener};
pub use range_lock::{LOCK_LAST, LockCall, LockOwner, RangeLock, RangeMode, RangeState};
pub use signature::SIGNATURE;
pub use superblock::{COMPAT_SERIALS, SUPERBLOCK_COPIES, Superblock, Timing};
pub use units::{
    BLOCK, Block, BlockNo, Holder, Incarnation, RECORD, Record, SlotNo, Timestamp, Version,
    VolumeId,
};
