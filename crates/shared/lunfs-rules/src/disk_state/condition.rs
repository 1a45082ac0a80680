//! The conditions that a disk can be in, with what each means to an administrator.

use crate::Kind;

macro_rules! conditions {
    ($($variant:ident = $name:literal, $kind:ident, $cause:literal, $remedy:literal;)*) => {
        /// A fact about a disk that stands in the way of some operation. If several do, the
        /// refusal names the first.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Condition { $(#[doc = $cause] $variant,)* }

        impl Condition {
            /// All conditions, in order.
            pub const ALL: &[Condition] = &[$(Condition::$variant,)*];

            /// Its name for scripts, which never changes.
            pub fn name(self) -> &'static str {
                match self { $(Condition::$variant => $name,)* }
            }

            /// The kind of its refusal.
            pub fn kind(self) -> Kind {
                match self { $(Condition::$variant => Kind::$kind,)* }
            }

            /// Its description, with the placeholder `HOST` or `PROCESS`.
            pub(super) fn cause(self) -> &'static str {
                match self { $(Condition::$variant => $cause,)* }
            }

            /// What ends it, for the disk at this path. It may be empty.
            pub fn remedy(self, path: &str) -> String {
                let remedy = match self { $(Condition::$variant => $remedy,)* };
                remedy.replace("DISK", &crate::quoted(path))
            }
        }
    };
}

impl Condition {
    /// Whether a running user of the disk causes it, so that the host of that user may do what
    /// others may not. These come last, so a refusal names one only if no other stands in the way.
    pub fn is_use(self) -> bool {
        self > Condition::GuestWaits
    }
}

// The plugin for Proxmox VE repeats a deletion after "is in use", "is locked" and "uses the disk".
conditions! {
    Deleted = "deleted", NotFound,
        "the disk was deleted",
        "";
    Creating = "creating", Incomplete,
        "a job on HOST is still writing this disk",
        "`lunfs job list` on that host shows it";
    Ordinary = "no_replica", Invalid,
        "the disk is no replica",
        "`lunfs disk demote DISK` makes it one";
    Replica = "replica", ReadOnly,
        "the disk is a replica",
        "Use one of its snapshots, or `lunfs disk promote DISK`";
    Unfinished = "unfinished", ReadOnly,
        "the disk is an unfinished copy, move or restore",
        "Repeat that command to finish it";
    Moved = "moved", ReadOnly,
        "the disk has moved to another volume",
        "Repeat `lunfs disk move` to finish that";
    Receiving = "receiving", Busy,
        "the disk is in use by a job on HOST that fills it",
        "`lunfs job list` on that host shows it";
    RollingBack = "rolling_back", Busy,
        "the disk is part of an unfinished rollback or restore of its VM",
        "Repeat `lunfs vm snapshot rollback` or `lunfs vm restore` to finish that";
    ArrayCopy = "array_copy", Busy,
        "the array may still copy into the disk",
        "`lunfs disk delete DISK` says how long to wait";
    ReadOnlyBackup = "read_only_backup", ReadOnly,
        "the disk is a backup that is mounted read-only",
        "`lunfs disk fill DISK` makes it an ordinary disk";
    Anchored = "anchored", Busy,
        "the disk is anchored: its guests write without locks, so only shared exports reach it",
        "Stop its VMs, and run `lunfs disk share --undo DISK` first";
    Incomplete = "incomplete", Absent,
        "not all of its data is on the volume",
        "Run `lunfs disk fill DISK` first";
    Repaired = "repaired", Corrupt,
        "the disk has lost data or metadata in a repair",
        "Mend or restore what its report names, then run `lunfs scrub --accept`";
    Damaged = "damaged", Corrupt,
        "a snapshot of the disk is damaged",
        "`lunfs status` shows where. Run `lunfs backup mend DISK`, or send a replica its next \
         stream. Otherwise `lunfs snapshot delete --force` or `lunfs scrub --accept` gives it up";
    Source = "source", Busy,
        "the disk is the source of an instant copy",
        "It goes when the copy that `lunfs disk info DISK` names is complete. If that is lost, \
         use `lunfs disk delete --force`";
    LastSnapshot = "last_snapshot", Busy,
        "the replica needs this snapshot to be promoted",
        "Receive a newer one first, or use `lunfs snapshot delete --force`";
    Thick = "thick", Busy,
        "the disk is thick",
        "`lunfs disk provision DISK thin` changes that";
    HardLinks = "hard_links", Invalid,
        "it has other names (hard links), which would be lost",
        "Remove them first";
    GuestWaits = "guest_waits", Busy,
        "PROCESS waits for the disk after a restart or crash",
        "Export the disk to it again, or stop that VM";
    VmWrites = "vm_writes", Busy,
        "the disk is in use, and is locked by PROCESS, which writes it",
        "Stop that VM or program first";
    VmOpen = "vm_open", Busy,
        "the disk is in use by the VM of PROCESS",
        "Stop that VM first. For the VMs of a cluster, then run `lunfs disk share --anchor DISK`";
    VmReads = "vm_reads", Busy,
        "the disk is locked by PROCESS, which reads it, perhaps as a backing file",
        "Stop that VM or program first";
    Locked = "locked", Busy,
        "the disk is locked by PROCESS",
        "Stop that process first";
    Exported = "exported", Busy,
        "the disk is in use by an export on HOST",
        "Stop its VM, and `lunfs unexport DISK`";
    ExportedElsewhere = "exported_elsewhere", Busy,
        "the disk is in use by an export on HOST",
        "Stop its VM, and `lunfs unexport` it there";
    SnapshotRead = "snapshot_read", Busy,
        "a backup, a transfer or a client reads a snapshot through PROCESS",
        "Wait for it, or end it there with `lunfs job cancel` or `lunfs unexport --force`";
    WrittenHere = "written_here", Busy,
        "the disk is in use on HOST",
        "Stop its VM first";
    WrittenElsewhere = "written_elsewhere", Busy,
        "the disk is in use on HOST",
        "Do it there, or stop its VM or close it there first";
    SharedElsewhere = "shared_elsewhere", Busy,
        "the shared disk is in use on HOST",
        "Close it there first";
    OpenElsewhere = "open_elsewhere", Busy,
        "a process on HOST uses the disk",
        "Stop its VM, or close it there";
    OpenForWriting = "open_for_writing", Busy,
        "the disk is open for writing on HOST",
        "Close it there first";
    OpenHere = "open_here", Busy,
        "a process on HOST uses the disk",
        "Stop the VM on it, or close it";
}
