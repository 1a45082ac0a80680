//! The requests: each a variant of [`Request`] for the daemon, and a struct with a typed reply.

mod call;
mod classes;
mod macros;
mod values;
mod wire;

use serde::{Deserialize, Serialize};

pub use self::call::Call;
use self::macros::{arguments, requests};
pub use self::values::*;
use crate::watch::{Cursor, Status};
use crate::{ha, reply, scrub, source, transfer, watchlist};

requests! {
    /// Configuration and state of the mount.
    Info -> reply::Overview,
    /// Make the next `Info` read the keys from the array, instead of repeating the last ones.
    ForgetKeys -> reply::KeysForgotten,
    /// Slots that are in use.
    Hosts -> Vec<reply::Host>,
    /// Fence and recover another host, even if it is alive.
    Fence {
        /// Its name.
        host: String,
        /// Keep it from rejoining even if it has no slot.
        #[serde(default)]
        absent: bool,
    } -> reply::Fenced,
    /// Give the volume the features of this version.
    Upgrade -> reply::Upgraded,
    /// Extend the volume over its device.
    Grow {
        /// Only to this many bytes.
        size: Option<u64>,
    } -> reply::Grown,
    /// Start the job that gives all free space back to the storage.
    StartTrim -> reply::Job,
    /// Locks this host holds.
    Locks {
        /// Only those of this file, a path below the mount point.
        path: Option<String>,
    } -> Vec<reply::Lock>,
    /// The `fcntl` and `flock` locks of this host.
    RangeLocks {
        /// List those of all hosts on this file instead, a path below the mount point.
        path: Option<String>,
    } -> Vec<reply::RangeLock>,
    /// Unmount and exit.
    Unmount {
        /// Even if it is busy.
        #[serde(default)]
        force: bool,
        /// With `force`: how long to wait for its users first.
        #[serde(default)]
        deadline_ms: u64,
    } -> reply::Unmounted,
    /// Exit, so that the parent starts another daemon with the same exports.
    Restart {
        /// Treat all clients of exports as able to reconnect.
        #[serde(default)]
        assume_reconnect: bool,
    } -> reply::Restarted,
    /// Export a file.
    Export {
        /// The protocol for clients.
        protocol: Protocol,
        /// The file, a path below the mount point.
        path: String,
        /// Absolute path of the socket to listen on, or of the file to create.
        socket: String,
        /// Refuse writes.
        #[serde(default)]
        read_only: bool,
        /// Export this snapshot instead of the current state.
        snapshot: Option<String>,
        /// Offer clients the ranges changed since this snapshot.
        since: Option<String>,
        /// Maximum number of virtqueues.
        queues: Option<u16>,
        /// Allow concurrent users of the file.
        #[serde(default)]
        shared: bool,
        /// Treat the file as a raw disk even if it looks like an image format.
        #[serde(default)]
        raw: bool,
        /// Owner of the socket, instead of the caller.
        uid: Option<u32>,
        /// Its group, instead of the caller's.
        gid: Option<u32>,
        /// Its permission bits, instead of 0600.
        mode: Option<u32>,
        /// The ID of the mount through which the file was named. While that is read-only, so is the
        /// export.
        mount_id: Option<u64>,
        /// The first NBD client is the destination of a migration: it may connect while the source
        /// has the disk.
        #[serde(default)]
        incoming: bool,
        /// An export for a VM manager, which ends when it is unused. A file export is refused where
        /// the mount serves better. The client of a socket is known to reconnect.
        #[serde(default)]
        managed: bool,
        /// A file export for the state of a TPM: it can be mapped, and does not shrink.
        #[serde(default)]
        tpm: bool,
        /// A managed socket admits only the process whose ID this file has when it connects.
        pid_file: Option<String>,
    } -> reply::NewExport,
    /// Give the next process that opens a file the token of a VM without image locks.
    AnnounceVm {
        /// The file.
        path: String,
        /// Absent to withdraw the announcement.
        occasion: Option<Occasion>,
        /// It is the state of a TPM.
        tpm: bool,
    } -> reply::Done,
    /// Create the socket of an export again, after it was removed. Its clients stay.
    ListenAgain {
        /// The socket, as listed by `Exports`.
        socket: String,
    } -> reply::Done,
    /// List the exports.
    Exports -> Vec<reply::Export>,
    /// List the exports that have this serial or socket, without checking their states.
    FindExports {
        /// A serial, or an absolute path.
        key: String,
    } -> Vec<reply::Export>,
    /// List the exports of a file under any of its names, without those of its snapshots. A daemon
    /// that knows this request also knows loop devices as clients.
    ExportsOf {
        /// The file.
        path: String,
    } -> Vec<reply::Export>,
    /// Remove the export at a socket, or all exports of a file.
    Unexport {
        /// The socket, as listed by `Exports`.
        socket: Option<String>,
        /// The file, a path below the mount point.
        path: Option<String>,
        /// Even if it has clients.
        #[serde(default)]
        force: bool,
    } -> reply::Unexported,
    /// Describe a disk.
    Disk {
        /// The disk, a path below the mount point.
        path: String,
        /// Scan its maps for exact figures.
        #[serde(default)]
        space: bool,
    } -> reply::Disk,
    /// List a batch of the disks and subdirectories in a directory.
    Disks {
        /// The directory, a path below the mount point.
        path: String,
        /// The `next` cookie of the previous response.
        #[serde(default)]
        after: u64,
        /// Scan their maps for exact figures, and list their snapshots.
        #[serde(default)]
        space: bool,
        /// Scan no map, so that of `kept` and `shared_max` only the sum is exact.
        #[serde(default)]
        is_brief: bool,
    } -> reply::DiskBatch,
    /// Find the current path of a directory below the mount point.
    DirectoryPath {
        /// Its inode number.
        inode: u64,
    } -> String,
    /// Create a disk owned by the caller.
    CreateDisk {
        /// Its path below the mount point.
        path: String,
        /// Bytes.
        size: u64,
    } -> reply::Disk,
    /// Convert a regular file to a disk.
    AdoptDisk {
        /// Its path below the mount point.
        path: String,
        /// Treat the file as a raw disk even if it looks like an image format.
        #[serde(default)]
        raw: bool,
    } -> reply::Disk,
    /// Get or set the serial number that guests see.
    Serial {
        /// The file or disk.
        path: String,
        /// The new serial. An empty string generates a unique one.
        change: Option<String>,
    } -> reply::Serial,
    /// Let several hosts write a disk, or end that.
    ShareDisk {
        /// The disk.
        path: String,
        /// The new state.
        shared: bool,
    } -> reply::Done,
    /// Make the files that are created in a directory disks, or end that.
    MarkDirectory {
        /// The directory.
        path: String,
        /// The new state; absent to ask for it.
        marked: Option<bool>,
    } -> bool,
    /// Grow or shrink a disk.
    ResizeDisk {
        /// The disk.
        path: String,
        /// Bytes.
        size: u64,
    } -> reply::ResizedDisk,
    /// Resize a disk if it has the size `from`, in one step. Otherwise the reply is null.
    ResizeDiskFrom {
        /// The disk.
        path: String,
        /// Bytes.
        from: u64,
        /// Bytes.
        size: u64,
    } -> Option<reply::ResizedDisk>,
    /// Delete a disk with its snapshots.
    DeleteDisk {
        /// The disk.
        path: String,
        /// Even if it is damaged, and other hosts may be using it.
        #[serde(default)]
        is_forced: bool,
    } -> reply::DeletedDisk,
    /// Delete a disk unless it has snapshots. This is a separate request because an older daemon
    /// rejects unknown requests but ignores unknown fields.
    DeleteDiskIfNoSnapshots {
        /// The disk.
        path: String,
    } -> reply::DeletedDisk,
    /// Give a plain file that moves a free name in its directory, durably, even if it is exported.
    RenameOriginal {
        /// The file.
        path: String,
        /// The last component of its new path.
        name: String,
    } -> reply::Done,
    /// Delete a plain file that was moved, unless it has a writer or was modified since.
    DeleteOriginal {
        /// The file.
        path: String,
        /// Its modification time when it was compared with its copy.
        modified: (i64, u32),
    } -> reply::Done,
    /// Clone a disk.
    CloneDisk {
        /// The disk to clone.
        source: String,
        /// Its snapshot, or `None` for its current state.
        snapshot: Option<String>,
        /// The path of the clone below the mount point.
        path: String,
        /// Even if the data is known to be damaged.
        #[serde(default)]
        accepts_damage: bool,
    } -> reply::Disk,
    /// Create several snapshots atomically.
    CreateSnapshots {
        /// The disks and snapshot names.
        all: Vec<SnapshotName>,
    } -> Vec<reply::NewSnapshot>,
    /// Roll a disk back to a snapshot.
    Rollback {
        /// The disk.
        path: String,
        /// The snapshot.
        name: String,
    } -> reply::Disk,
    /// Delete a snapshot.
    DeleteSnapshot {
        /// The disk.
        path: String,
        /// The snapshot.
        name: String,
    } -> reply::Done,
    /// Delete a snapshot, even if a replica needs it.
    DiscardSnapshot {
        /// The disk.
        path: String,
        /// The snapshot.
        name: String,
    } -> reply::Done,
    /// Delete a snapshot, but not a later one of the same name. This is a separate request because
    /// an older daemon would ignore the ID.
    DeleteSnapshotWithId {
        /// The disk.
        path: String,
        /// The snapshot.
        name: String,
        /// Its ID.
        id: String,
    } -> reply::Done,
    /// List the ranges that may differ between a snapshot and a disk.
    Changes {
        /// The disk of the snapshot.
        since_path: String,
        /// The snapshot.
        since: String,
        /// The disk that is compared with it.
        path: String,
        /// Its snapshot, or `None` for its current state.
        snapshot: Option<String>,
        /// Start offset: `next` of the previous response.
        #[serde(default)]
        from: u64,
    } -> reply::Page<reply::ChangedRun>,
    /// List the allocation map of a disk.
    Map {
        /// The disk.
        path: String,
        /// Its snapshot, or `None` for its current state.
        snapshot: Option<String>,
        /// Start offset: `next` of the previous response.
        #[serde(default)]
        from: u64,
    } -> reply::Page<reply::MappedRun>,
    /// Event counters since the mount.
    Counters -> reply::Counters,
    /// The state for monitoring, from memory.
    Watch {
        /// Also events, latencies and disks, as far as they are newer than this.
        since: Option<Cursor>,
    } -> Status,
    /// The lease of this mount, from memory.
    Lease {
        /// From the guard: its locks, which keep the mount busy.
        holds: Option<Vec<ha::Hold>>,
    } -> ha::Lease,
    /// Null while a mount has its slot; afterwards the least age of its last heartbeat, in ms.
    Departure {
        /// Its slot.
        slot: u32,
        /// Its incarnation.
        incarnation: u64,
    } -> Option<u64>,
    /// Keep the state of HA for monitoring, and log its events.
    ReportHa {
        /// The state.
        summary: ha::Summary,
        /// What has happened since the last report.
        events: Vec<ha::Change>,
        /// Further reports will follow.
        is_running: bool,
        /// For the other hosts. Without it, they poll the records and go by their times.
        load: Option<ha::Load>,
    } -> reply::Done,
    /// Tell the other hosts that a record of HA has changed.
    AnnounceRecords -> reply::Done,
    /// Release the locks of a file and of all directories above it, for another host that must not
    /// wait if this one hangs.
    ReleaseLocks {
        /// The file.
        path: String,
    } -> reply::Done,
    /// If less space seems available, learn of all that other hosts have freed.
    ConfirmSpace {
        /// The bytes needed.
        bytes: u64,
    } -> reply::Done,
    /// Make everything durable.
    Sync -> reply::Done,
    /// Start a job that creates a disk owned by the caller.
    StartCreate {
        /// Its path below the mount point.
        path: String,
        /// Bytes.
        size: u64,
        /// When its space is allocated.
        provisioning: Provisioning,
        /// Let the array write the zeroes of an eager disk, if it can.
        #[serde(default)]
        offload: bool,
    } -> reply::Job,
    /// Like `StartCreate`, for a disk whose contents the caller writes through the mount.
    StartImport {
        /// Its path below the mount point.
        path: String,
        /// Bytes.
        size: u64,
        /// When its space is allocated.
        provisioning: Provisioning,
        /// The caller. The daemon replaces it by what it sees.
        #[serde(default)]
        pid: i32,
    } -> reply::Job,
    /// Tell an import how far the caller is.
    ReportImport {
        /// The ID of the job.
        id: String,
        /// What the caller does.
        report: ImportReport,
    } -> reply::Import,
    /// Start a job that makes a disk thick and allocates it, or makes it thin.
    StartProvision {
        /// The disk.
        path: String,
        /// Its space is to stay allocated.
        thick: bool,
    } -> reply::Job,
    /// Start a job that allocates and zeroes the holes of a disk, and shares it with its map fixed.
    StartAnchor {
        /// The disk.
        path: String,
    } -> reply::Job,
    /// Start a job that merges the layers of a disk's deleted snapshots.
    StartMerge {
        /// The disk.
        path: String,
    } -> reply::Job,
    /// Fail with the refusal that an operation would meet now.
    Check {
        /// The disk.
        path: String,
        /// The name of the operation (docs/reference/states.md).
        operation: String,
        /// The snapshot, if the operation is about one.
        snapshot: Option<String>,
    } -> reply::Done,
    /// Keep a snapshot and its disk until the connection ends. After the reply, a `source::Ask`
    /// with an offset reads as many bytes as its tag says, and one without ends the connection.
    Hold {
        /// The disk.
        path: String,
        /// The snapshot, which need not exist yet.
        snapshot: String,
        /// What belongs to the caller.
        scratch: Option<transfer::Scratch>,
        /// Even if the data is known to be damaged.
        #[serde(default)]
        accepts_damage: bool,
    } -> reply::Done,
    /// The role and the snapshots of a disk.
    History {
        /// The disk.
        path: String,
    } -> transfer::History,
    /// Set, replace or remove the role of a disk.
    SetRole {
        /// The disk.
        path: String,
        /// The new role.
        role: Option<Box<transfer::Role>>,
        /// Only if this is its last snapshot, and it has not changed since.
        unchanged_since: Option<String>,
        /// The snapshot to which a replica is promoted. Without one, all must be sound.
        promotes: Option<String>,
        /// Even if the data is known to be damaged.
        #[serde(default)]
        accepts_damage: bool,
    } -> reply::Done,
    /// List the ranges of a disk that is open on this host, even if it has no name.
    Extents {
        /// Its inode number.
        inode: u64,
        /// List the differences from this other open disk, instead of the data.
        since: Option<u64>,
        /// Start offset: `next` of the previous response.
        from: u64,
    } -> reply::Page<reply::ChangedRun>,
    /// List the caller's work as a job, until it ends that or exits.
    StartTransfer {
        /// Its kind.
        kind: reply::JobKind,
        /// Its disk.
        path: String,
        /// Lock the disk, which has a role, for `FillDisk`.
        fills: bool,
        /// A restart may cancel it with the step `MAKING_WAY`, since the caller then begins again.
        #[serde(default)]
        repeats: bool,
        /// The caller. The daemon replaces it by what it sees.
        #[serde(default)]
        pid: i32,
    } -> reply::Job,
    /// Tell the job of a transfer how far it is.
    ReportTransfer {
        /// The ID of the job.
        id: String,
        /// The step, its bytes that are complete, and all of them.
        progress: (transfer::TransferStep, u64, u64),
        /// End the job, and wait for that.
        ending: Option<transfer::Ending>,
    } -> reply::Job,
    /// Change the disk that a transfer fills.
    FillDisk {
        /// The ID of the job.
        id: String,
        /// The change.
        change: transfer::TargetChange,
    } -> reply::Done,
    /// Where a range of an open disk is on its array now. Null unless it is one run there.
    Locate {
        /// Its inode number.
        inode: u64,
        /// The offset and length.
        range: (u64, u64),
    } -> Option<transfer::Location>,
    /// The load of guests, from memory.
    GuestLoad -> transfer::Load,
    /// End the exports of a disk, and start them again after a time unless it has a role by then.
    /// Fails if they cannot move. The reply has the requests that would start them.
    SuspendExports {
        /// The disk.
        path: String,
        /// That time; 0 only checks, and starts those that are suspended.
        limit_ms: u64,
        /// Treat all clients as able to reconnect.
        assume_reconnect: bool,
        /// Park the file exports that are open or managed: the caller will pass them on.
        #[serde(default)]
        parks: bool,
    } -> Vec<Request>,
    /// Offer the parked exports of a disk that has moved. The reply is a socket, if it has any.
    OfferExports {
        /// The old disk.
        path: String,
        /// The mount point of the new one.
        to: String,
    } -> Option<String>,
    /// Take such an offer, and wait until all clients of the disk's file exports have their locks.
    AdoptExports {
        /// The new disk.
        path: String,
        /// Its ID.
        id: String,
        /// The socket. Without one, the daemon also prepares for an offer.
        offer: Option<String>,
    } -> reply::Done,
    /// Create a disk that is usable before the data of its source has arrived.
    CreateFromSource {
        /// Its path below the mount point.
        path: String,
        /// The source.
        source: Box<source::Description>,
        /// All else about it.
        properties: Box<source::Properties>,
    } -> reply::Disk,
    /// Free the data of a disk, which a source has instead.
    ArchiveDisk {
        /// The disk.
        path: String,
        /// Its only snapshot, which it and the source equal. It is deleted.
        snapshot: String,
        /// The source.
        source: Box<source::Description>,
    } -> reply::Done,
    /// The source that a disk still needs.
    SourceOf {
        /// The disk.
        path: String,
    } -> Option<source::Needed>,
    /// Have this host store all data of a disk that has a source. The reply is that job.
    StartFill {
        /// The disk.
        path: String,
        /// Another copy of its source.
        source: Option<Box<source::Description>>,
        /// Drop the rate limit of its source.
        lifts_rate: bool,
    } -> reply::Job,
    /// Name the volume and the disk that will release the source of a disk.
    PassSource {
        /// The disk.
        path: String,
        /// Its source, of which only those two may differ.
        source: Box<source::Description>,
    } -> reply::Done,
    /// Turn all of a disk that has not arrived into zeroes.
    GiveUpSource {
        /// The disk.
        path: String,
    } -> reply::Done,
    /// Store the result of a scrub, for all hosts.
    RecordScrub {
        /// The result.
        summary: scrub::Summary,
    } -> reply::Done,
    /// Read the watchlist.
    Watchlist {
        /// Examine its disks, too.
        with_disks: bool,
    } -> watchlist::Watchlist,
    /// Change the watchlist, for all hosts.
    ChangeWatchlist {
        /// The changes, in order.
        changes: Vec<watchlist::Change>,
    } -> watchlist::Watchlist,
    /// End the warning about the losses of a repair.
    AcceptRepair -> reply::Done,
    /// The snapshots with which a snapshot shares data.
    Ancestors {
        /// The disk.
        path: String,
        /// The snapshot.
        snapshot: String,
        /// The disk whose snapshots count: the same, or the original of a clone.
        origin: String,
    } -> scrub::Ancestry,
    /// The paths of the other disks whose checksums may cover data of a snapshot.
    Origins {
        /// The disk.
        path: String,
        /// The snapshot.
        snapshot: String,
    } -> Vec<String>,
    /// Replace an extent of a snapshot. The reply has the IDs of all that may have changed.
    Mend {
        /// The disk.
        path: String,
        /// The snapshot.
        snapshot: String,
        /// Its ID.
        id: String,
        /// The start of the extent.
        offset: u64,
        /// Its contents.
        data: Vec<u8>,
    } -> Vec<String>,
    /// List the running jobs and the last ones that have ended, oldest first.
    Jobs -> Vec<reply::Job>,
    /// Describe a job.
    Job {
        /// Its ID.
        id: String,
    } -> reply::Job,
    /// Ask a job to stop, without waiting for that.
    CancelJob {
        /// Its ID.
        id: String,
    } -> reply::Job,
}
