//! The file system logic of lunfs: single-threaded, async and deterministic. I/O, fencing, time and
//! randomness come in through the environment traits.
//!
//! docs/reference/architecture.md lists the layers, and what each of them owns.
//! docs/reference/protocol.md has the rules (R1, R2, ...) and the order of writes.
#![forbid(unsafe_code)]

mod base;
mod board;
mod budget;
mod chain;
mod counters;
mod damage;
mod data;
mod device;
mod directory;
pub mod env;
mod error;
pub mod export;
pub mod fence_order;
mod file;
mod format;
mod grow;
mod inode;
pub mod intent;
mod interrupt;
mod join;
pub mod journal;
mod leave;
mod lifecycle;
pub mod lock;
mod log_buffer;
mod map_cache;
mod membership;
pub mod offline;
mod overlay;
mod placement;
pub mod range_lock;
pub mod reservation;
mod resignature;
mod store;
mod superblocks;
mod survey;
mod sync;
mod tasks;
pub mod token;
mod traces;
mod types;
mod units;
mod upcalls;
mod upgrade;
mod vdisk;
mod volume;
mod waits;

pub use budget::Budget;
pub use chain::effect::{Changes, Effect};
pub use chain::source::{SourceMode, SourceRecord};
pub use counters::Counters;
pub use damage::{DamageMonitor, ShownDamage};
pub use data::DataPath;
pub use data::direct::DirectIo;
pub use data::transfer::{DirectEnd, DirectLun, DirectPermit, is_whole_blocks};
pub use device::{OUTAGE_SILENCE, policy, settle};
pub use directory::Directories;
pub use error::{Error, Kind, Result};
pub use file::Files;
pub use file::attributes::Attributes;
pub use file::freeing::RunningFree;
pub use file::openers::Sharing;
pub use file::privileges::Writer;
pub use file::vms::VmProcess;
pub use format::{FormatOptions, ensure_may_write, first_identity, format_volume, read_superblock};
pub use grow::{ensure_may_grow, grow_unmounted};
pub use inode::Inodes;
pub use inode::flush_log::FlushLogLimits;
pub use inode::page_cache::{CHANGING, PageCache};
pub use inode::state::WriteBackLimits;
pub use interrupt::{Interrupt, Progress};
pub use join::read_mountable_superblock;
pub use lifecycle::yield_now;
pub use lock::grant::{CACHE_TIME, KernelCache, Revocation};
pub use log_buffer::{Entry as LogEntry, FlushStep, RECORDED_MAX, RecordFlush, Space as LogSpace};
pub use lunfs_format::Access;
pub use map_cache::{CachedIo, FileIo, MapCache, Recall, Route, Segment};
pub use membership::{
    Exclusion, claim, exclude_hosts, exclude_hosts_without_fence, exit_record, liveness,
    mark_slots_dead,
};
pub use overlay::Overlay;
pub use range_lock::FileLocks;
pub use range_lock::RangeRequest;
pub use range_lock::owners::LockWaiter;
pub use reservation::Agreement;
pub use resignature::{Tuning, resignature, tune};
pub use store::Store;
pub use survey::locate::{DamagedPath, Notes};
pub use survey::watchlist::SurveyedChain;
pub use survey::{ImageHolder, Survey, SurveyedDirectory, SurveyedFile, SurveyedSnapshot};
pub use traces::{TracedVolume, Traces};
pub use types::{
    AclKind, Attr, Boxed, DirEntry, Fallocate, FileId, FileKind, HostStatus, Identity, LockStatus,
    Machines, MountOptions, NewFile, RenameMode, Seek, SetAttr, Space, StopReason, XattrMode,
};
pub use upgrade::upgrade_unmounted;
pub use vdisk::Disks;
pub use vdisk::census::{DiskSpace, SnapshotSpace};
pub use vdisk::diff::Change;
pub use vdisk::map::{Mapping, MappingSource};
pub use vdisk::merge::mend::Patch;
pub use vdisk::merge::{MERGE_POSTPONEMENT, RunningMerge};
pub use vdisk::origins::{BackingLayer, Fork};
pub use vdisk::snapshot::SnapshotStatus;
pub use vdisk::source::{
    DiskSource, Fetched, NewSource, Piece, RunningFill, Source, SourceStatus, Sources,
};
pub use vdisk::space::{DiskStatus, Figures};
pub use vdisk::version::{DiskVersion, Page};
pub use volume::Volume;
pub use waits::{LockWait, LockWaits, WAIT_SPAN};
