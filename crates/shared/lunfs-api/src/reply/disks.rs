//! Replies about disks and snapshots.

use serde::{Deserialize, Serialize};

use crate::record;
use crate::record::Unknown;
use crate::source::SourceState;
use crate::transfer::RoleKind;

record! {
    /// A disk.
    pub struct Disk {
        /// Absolute path of the disk.
        pub path: String,
        /// Size that a guest sees.
        #[unit(bytes)]
        pub size: u64,
        /// Space written or preallocated since the last snapshot or clone.
        #[unit(bytes)]
        pub allocated: u64,
        /// Further space that deleting the disk with its snapshots frees; null for the group lunfs.
        #[unit(bytes)]
        pub kept: Option<u64>,
        /// Space below it that stays for other disks; null for the group lunfs.
        #[unit(bytes)]
        pub shared_max: Option<u64>,
        /// Serial number that a guest sees.
        pub serial: String,
        /// The snapshots of the disk, by name.
        pub snapshots: Vec<ListedSnapshot>,
        /// The name of the host that writes it; null if none does.
        pub writer: Option<String>,
        /// Several hosts may write it (`disk share`).
        pub multi_writer: bool,
        /// Its writers need no lock (`disk share --anchor`).
        pub anchored: bool,
        /// Space of all that it reads, whichever snapshot or disk has written it; absent unless
        /// its maps were scanned.
        #[key(optional)]
        #[unit(bytes)]
        pub referenced: Option<u64>,
        /// Space below it that nothing can read any more, which merging will free; absent likewise.
        #[key(optional)]
        #[unit(bytes)]
        pub freeing: Option<u64>,
        /// The space of its flush log, which no other figure counts.
        #[unit(bytes)]
        pub flush_log: u64,
        /// Its space stays allocated (`disk provision`).
        pub thick: bool,
        /// Why it admits no users: `replica`, `copying`, `incoming` or `moved`; otherwise absent.
        #[key(optional)]
        pub role: Option<RoleKind>,
        /// Why not all of its data is on the volume: `filling`, `archived`, `mounted` or
        /// `mounted-read-only`; otherwise absent.
        #[key(optional)]
        pub source_state: Option<SourceState>,
        /// Where that data is, for people; absent likewise, and for the group lunfs.
        #[key(optional)]
        pub source: Option<String>,
        /// The instant copy whose source it is, for people; otherwise absent.
        #[key(optional)]
        pub needed_by: Option<String>,
        /// Its state, on all hosts; absent unless its maps were scanned.
        #[key(optional)]
        pub conditions: Option<Vec<DiskCondition>>,
        /// Keys of a later version.
        #[key(flatten)]
        pub unknown: Unknown,
    }

    /// A part of the state of a disk.
    pub struct DiskCondition {
        /// Its name, as in docs/reference/states.md.
        pub name: String,
        /// The name of the host that causes it, or null.
        pub host: Option<String>,
        /// The process there, or null.
        #[unit(id)]
        pub pid: Option<u32>,
        /// The same for people.
        pub text: String,
    }

    /// A snapshot.
    pub struct Snapshot {
        /// Name of the snapshot.
        pub name: String,
        /// Unique in the volume and never reused, unlike the name.
        pub id: String,
        /// Time in UTC, as in 2026-01-31T12:00:00.000Z.
        pub created: String,
        /// Size of the disk at that time.
        #[unit(bytes)]
        pub size: u64,
    }

    /// A snapshot among those of its disk.
    pub struct ListedSnapshot {
        /// The snapshot.
        #[key(flatten)]
        pub snapshot: Snapshot,
        /// Absent for the group lunfs, and if it was deleted meanwhile.
        #[key(flatten)]
        pub space: Option<SnapshotSpace>,
        /// Keys of a later version.
        #[key(flatten)]
        pub unknown: Unknown,
    }

    /// The space of a snapshot.
    pub struct SnapshotSpace {
        /// Space written since the previous snapshot; absent for the group lunfs.
        #[unit(bytes)]
        pub allocated: u64,
        /// Space that deleting it frees: that of the data which only it can read. A lower bound if
        /// `referenced` is absent.
        #[unit(bytes)]
        pub freed_min: u64,
        /// Upper bound, with the metadata that may go too; null if unknown.
        #[unit(bytes)]
        pub freed_max: Option<u64>,
        /// Space of all that it reads; absent unless its maps were scanned.
        #[key(optional)]
        #[unit(bytes)]
        pub referenced: Option<u64>,
    }

    /// A snapshot that was just created.
    pub struct NewSnapshot {
        /// Absolute path of the disk.
        pub path: String,
        /// The snapshot.
        #[key(flatten)]
        pub snapshot: Snapshot,
        /// Keys of a later version.
        #[key(flatten)]
        pub unknown: Unknown,
    }

    /// A part of a directory.
    pub struct DiskBatch {
        /// Its disks, each with its name as its path.
        pub disks: Vec<ListedDisk>,
        /// The names of its subdirectories; null if hidden from the group lunfs.
        pub directories: Vec<Option<String>>,
        /// The cookie for the next part; null at the end.
        pub next: Option<u64>,
        /// The caller may not list the directory.
        #[key(optional)]
        pub denied: Option<bool>,
    }

    /// A disk in a directory.
    pub struct ListedDisk {
        /// Absolute path.
        pub path: String,
        /// Why the disk cannot be read; the following keys are then absent.
        #[key(optional)]
        pub error: Option<String>,
        /// Absent after an error.
        #[key(flatten)]
        pub usage: Option<DiskUsage>,
        /// The names of the VMs that use it, as of the last minute; absent for a user who may not
        /// know. A VM whose record was not found has its UUID.
        #[key(optional)]
        #[each("the name of a VM")]
        pub vms: Option<Vec<String>>,
        /// Its snapshots, by name; only with `--space`.
        #[key(optional)]
        pub snapshot_list: Option<Vec<ListedSnapshot>>,
        /// Keys of a later version.
        #[key(flatten)]
        pub unknown: Unknown,
    }

    /// The space of a disk.
    pub struct DiskUsage {
        /// Size that a guest sees.
        #[unit(bytes)]
        pub size: u64,
        /// Space written or preallocated since the last snapshot or clone.
        #[unit(bytes)]
        pub allocated: u64,
        /// Further space that deleting the disk with its snapshots frees; null for the group lunfs.
        #[unit(bytes)]
        pub kept: Option<u64>,
        /// Space below it that stays for other disks; null for the group lunfs.
        #[unit(bytes)]
        pub shared_max: Option<u64>,
        /// Its snapshots.
        #[unit(count)]
        pub snapshots: usize,
        /// The name of the host that writes it; null if none does.
        pub writer: Option<String>,
        /// Several hosts may write it (`disk share`).
        pub multi_writer: bool,
        /// Its writers need no lock (`disk share --anchor`).
        pub anchored: bool,
        /// Space of all that it reads, whichever snapshot or disk has written it; absent unless
        /// its maps were scanned.
        #[key(optional)]
        #[unit(bytes)]
        pub referenced: Option<u64>,
        /// Space below it that nothing can read any more, which merging will free; absent likewise.
        #[key(optional)]
        #[unit(bytes)]
        pub freeing: Option<u64>,
        /// The space of its flush log, which no other figure counts.
        #[unit(bytes)]
        pub flush_log: u64,
        /// The UUID of the VM that it belongs to, or has belonged to; absent if it names none.
        #[key(optional)]
        pub vm_uuid: Option<String>,
        /// Its space stays allocated (`disk provision`).
        pub thick: bool,
        /// Why it admits no users: `replica`, `copying`, `incoming` or `moved`; otherwise absent.
        #[key(optional)]
        pub role: Option<RoleKind>,
        /// Why not all of its data is on the volume: `filling`, `archived`, `mounted` or
        /// `mounted-read-only`; otherwise absent.
        #[key(optional)]
        pub source_state: Option<SourceState>,
        /// Where that data is, for people; absent likewise, and for the group lunfs.
        #[key(optional)]
        pub source: Option<String>,
        /// The instant copy whose source it is, for people; otherwise absent.
        #[key(optional)]
        pub needed_by: Option<String>,
    }

    /// A disk whose size was changed.
    pub struct ResizedDisk {
        /// Absolute path of the disk.
        pub path: String,
        /// Size that a guest sees.
        #[unit(bytes)]
        pub size: u64,
        /// Space written or preallocated since the last snapshot or clone.
        #[unit(bytes)]
        pub allocated: u64,
        /// Always null.
        pub snapshots: Option<usize>,
    }

    /// A name of a disk that was deleted.
    pub struct DeletedDisk {
        /// The deleted name, as an absolute path.
        pub path: String,
        /// Other hard links, with which the disk stays.
        #[unit(count)]
        pub names_left: u64,
        /// Snapshots deleted with it.
        #[unit(count)]
        pub snapshots: usize,
        /// Those snapshots.
        #[each("a name")]
        pub deleted_snapshots: Vec<String>,
        /// Keys of a later version.
        #[key(flatten)]
        pub unknown: Unknown,
    }

    /// The serial number of a disk or file.
    pub struct Serial {
        /// Absolute path of the disk or file.
        pub path: String,
        /// Serial number that a guest sees from the next export on.
        pub serial: String,
        /// Keys of a later version.
        #[key(flatten)]
        pub unknown: Unknown,
    }

    /// A range that may differ between two versions of a disk.
    pub struct ChangedRun {
        /// Offset in the disk.
        #[unit(bytes)]
        pub offset: u64,
        /// Length of the range.
        #[unit(bytes)]
        pub length: u64,
        /// It has data now; otherwise it reads as zeroes.
        pub data: bool,
        /// Keys of a later version.
        #[key(flatten)]
        pub unknown: Unknown,
    }

    /// A range of a disk, as `qemu-img map --output=json` has it.
    pub struct MappedRun {
        /// Offset in the disk.
        #[unit(bytes)]
        pub start: u64,
        /// Length of the range.
        #[unit(bytes)]
        pub length: u64,
        /// Layers above the one that maps it.
        #[unit(count)]
        pub depth: usize,
        /// Some layer maps it.
        pub present: bool,
        /// It reads as zeroes.
        pub zero: bool,
        /// It has data: on the volume, or without `offset` still at the disk's source.
        pub data: bool,
        /// Offset of that data on the volume.
        #[key(optional)]
        #[unit(bytes)]
        pub offset: Option<u64>,
        /// Keys of a later version.
        #[key(flatten)]
        pub unknown: Unknown,
    }
}

/// A part of a list of ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Page<R: Default> {
    /// The ranges, in ascending order.
    pub runs: Vec<R>,
    /// The offset of the next page; `None` on the last.
    pub next: Option<u64>,
    /// The size of the disk in bytes.
    pub size: u64,
    /// The IDs of the snapshots that were read. They change if one is replaced between two pages.
    pub snapshots: Vec<String>,
}

/// A range of a disk with its attributes.
pub trait Run: Sized {
    /// The union with `next`, if that begins where this ends and has the same attributes.
    fn joined(&self, next: &Self) -> Option<Self>;
}

impl Run for ChangedRun {
    fn joined(&self, next: &ChangedRun) -> Option<ChangedRun> {
        let offset = self.offset.checked_add(self.length)?;
        let length = self.length.checked_add(next.length)?;
        let continuation = ChangedRun { offset, length: next.length, ..self.clone() };
        (continuation == *next).then(|| ChangedRun { length, ..self.clone() })
    }
}

impl Run for MappedRun {
    fn joined(&self, next: &MappedRun) -> Option<MappedRun> {
        let start = self.start.checked_add(self.length)?;
        let offset = self.offset.map(|offset| offset.saturating_add(self.length));
        let length = self.length.checked_add(next.length)?;
        let continuation = MappedRun { start, offset, length: next.length, ..self.clone() };
        (continuation == *next).then(|| MappedRun { length, ..self.clone() })
    }
}
