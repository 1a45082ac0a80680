//! The rules of lunfs, without a kernel, a clock, a thread or chance of its own.
//!
//! | module | what it owns |
//! |---|---|
//! | `env` | the four doors out: disk, fence, clock, chance |
//! | `device/` | the lease gate (R1), settling compare-and-writes in doubt (R2) |
//! | `lifecycle` | how far a mount has come; operations and tasks under way |
//! | `membership/` | slots, heartbeats, monitoring other hosts, taking over the dead |
//! | `lock`, `locks` | who may change an object: decisions (R5), caching and handing over (R6) |
//! | `journal` | the redo journal and its replay (R7..R9) |
//! | `meta`, `transaction`, `allocate` | cached metadata, atomic changes, space |
//! | `tree` | the B+tree of directories, maps and attributes |
//! | `inode`, `view` | what a host knows of a file; reading with and without its lock |
//! | `data`, `directory`, `attributes`, `orphans` | operations on files |
//! | `openers` | which hosts have a file open |
//! | `page_cache` | copies of files in the kernel above |
//! | `privileges` | what a change of contents takes from a program |
//! | `acl` | what access control lists grant: pure decisions |
//! | `handles` | files by number |
//! | `range_lock`, `range_locks` | what programs lock: decisions, and the table in each file |
//! | `interrupt` | signals to programs, which end their waits |
//! | `volume`, `join`, `leave`, `service` | one mount: its state, coming and going, its services |
//! | `format` | an empty volume |
//! | `resignature` | a copy of a volume: the hosts of its origin, and an identity of its own |
//! | `check` | the walker, which shares with the above only how a journal without headers is read |
//!
//! Rules R1..R14 and their order of writes: docs/protocol.md.
#![forbid(unsafe_code)]

mod api;
mod base;
mod chain;
pub mod check;
mod counters;
mod data;
mod device;
mod directory;
pub mod env;
mod error;
mod file;
mod format;
mod inode;
mod interrupt;
mod join;
pub mod journal;
mod leave;
mod lifecycle;
pub mod lock;
mod membership;
mod overlay;
pub mod range_lock;
mod resignature;
mod store;
mod tasks;
mod types;
mod upcalls;
mod vdisk;
mod volume;

pub use counters::Counters;
pub use data::DataPath;
pub use data::direct::{Piece, Transfer};
pub use device::settle;
pub use directory::Directories;
pub use error::{Error, Kind, Result};
pub use file::Files;
pub use file::openers::Sharing;
pub use file::privileges::Writer;
pub use format::{FormatOptions, format_volume, read_superblock};
pub use inode::Inodes;
pub use inode::page_cache::{CHANGING, PageCache};
pub use inode::state::WriteBackLimits;
pub use interrupt::Interrupt;
pub use lunfs_format::Access;
pub use membership::{claim, exit_record, keep_hosts_out, liveness};
pub use overlay::Overlay;
pub use range_lock::FileLocks;
pub use range_lock::RangeRequest;
pub use range_lock::owners::Turn;
pub use resignature::{mark_slots_dead, resignature};
pub use store::Store;
pub use types::{
    AclKind, Attr, Boxed, DirEntry, Fallocate, FileId, FileKind, HostStatus, Identity, LockStatus,
    MountOptions, New, RenameMode, Seek, SetAttr, Space, StopReason, XattrMode,
};
pub use vdisk::Disks;
pub use vdisk::diff::Change;
pub use vdisk::map::{Mapped, Said};
pub use vdisk::moment::{Moment, Page};
pub use vdisk::snapshot::{DISKS_AT_ONCE_MAX, SnapshotStatus};
pub use vdisk::space::{DiskSpace, SnapshotSpace};
pub use volume::Volume;
