//! The operations on a disk, and the conditions that refuse each.

use super::Condition;
use super::Condition::*;

const UNMADE: &[Condition] = &[Deleted, Creating];
/// Its current state may be half of two snapshots.
const ROLES: &[Condition] = &[Replica, Unfinished, Moved];
/// Its contents must not change.
const FIXED: &[Condition] = &[ReadOnlyBackup, Source];
/// A daemon serves its inode, so the next VM would run on a file without that name.
const EXPORTS: &[Condition] = &[Receiving, GuestWaits, Exported, ExportedElsewhere];
const VMS: &[Condition] = &[VmWrites, VmOpen, VmReads, OpenElsewhere];
const ELSEWHERE: &[Condition] = &[WrittenElsewhere, SharedElsewhere];
/// Its blocks must not be freed.
const NEEDED: &[Condition] = &[Creating, ArrayCopy, Source, SnapshotRead];
/// Its data must not spread.
const DAMAGE: &[Condition] = &[Repaired, Damaged];

macro_rules! operations {
    ($(#[$doc:meta] $variant:ident = $name:literal: [$($obstacles:expr),*];)*) => {
        /// What a command, a system call or a job wants to do with a disk.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Operation { $(#[$doc] $variant,)* }

        impl Operation {
            /// All operations.
            pub const ALL: &[Operation] = &[$(Operation::$variant,)*];

            /// Its name in requests.
            pub fn name(self) -> &'static str {
                match self { $(Operation::$variant => $name,)* }
            }

            /// Whether this condition stands in its way.
            pub fn is_refused_by(self, condition: Condition) -> bool {
                let groups: &[&[Condition]] =
                    match self { $(Operation::$variant => &[$($obstacles),*],)* };
                groups.iter().any(|group| group.contains(&condition))
            }
        }
    };
}

operations! {
    /// Open its current state for reading.
    Read = "read": [ROLES, &[Anchored]];
    /// Open it for writing.
    Write = "write": [ROLES, FIXED, &[Anchored]];
    /// Open it for writing, in a process that is no announced VM.
    Join = "join": [&[VmOpen]];
    /// Announce a VM that is no migration.
    Start = "start": [
        &[RollingBack, GuestWaits, VmWrites, VmOpen, WrittenHere, WrittenElsewhere, OpenElsewhere]
    ];
    /// Change its size by a system call.
    Truncate = "truncate": [ROLES, FIXED, &[Creating, Anchored]];
    /// Give it a further name.
    Link = "link": [&[Creating, Source]];
    /// Change its only name.
    Rename = "rename": [EXPORTS, &[Creating, Source]];
    /// Remove one of several names, or that of the caller's partial disk.
    UnlinkOne = "unlink_one": [ELSEWHERE];
    /// Remove its last name by a system call, which other open files outlive.
    Unlink = "unlink": [EXPORTS, VMS, ELSEWHERE, NEEDED];
    /// Delete it by a command.
    Delete = "delete": [EXPORTS, VMS, ELSEWHERE, NEEDED, &[Locked, OpenHere]];
    /// Make a disk of a plain file.
    Convert = "convert": [EXPORTS, VMS, &[HardLinks, Locked, OpenHere]];
    /// Export its current state.
    Export = "export": [UNMADE, ROLES];
    /// Snapshot, copy or send its current state.
    Snapshot = "snapshot": [UNMADE, ROLES, &[Anchored]];
    /// Read a snapshot for a copy, move, stream, backup or export.
    ReadSnapshot = "read_snapshot": [DAMAGE];
    /// Delete one snapshot.
    DeleteSnapshot = "delete_snapshot": [&[Damaged, LastSnapshot, SnapshotRead]];
    /// Delete one snapshot, even if it is damaged or a replica needs it.
    DiscardSnapshot = "discard_snapshot": [&[SnapshotRead]];
    /// Roll it back.
    Rollback = "rollback": [
        UNMADE, ROLES, FIXED, EXPORTS, VMS, ELSEWHERE, &[Anchored, Locked, OpenHere]
    ];
    /// Clone its current state.
    Clone = "clone": [UNMADE, ROLES, DAMAGE, &[RollingBack, Anchored, Incomplete]];
    /// Clone a snapshot.
    CloneSnapshot = "clone_snapshot": [DAMAGE, &[Incomplete]];
    /// Grow it by a command.
    Grow = "grow": [UNMADE, ROLES, FIXED];
    /// Shrink it by a command.
    Shrink = "shrink": [UNMADE, ROLES, FIXED, &[Anchored, VmReads]];
    /// Let several hosts write it, or end that.
    Share = "share": [UNMADE, ROLES, FIXED, ELSEWHERE, &[Anchored]];
    /// Anchor it, or remove its anchor.
    Anchor = "anchor": [
        UNMADE, ROLES, FIXED, EXPORTS, VMS, ELSEWHERE,
        &[ArrayCopy, Incomplete, Locked, OpenForWriting, OpenHere]
    ];
    /// Make it thick or thin.
    Provision = "provision": [UNMADE, ROLES, FIXED, &[Anchored, WrittenElsewhere]];
    /// Write, merge or fill it, or list its current ranges.
    Use = "use": [&[WrittenElsewhere]];
    /// Back it up.
    BackUp = "back_up": [UNMADE, DAMAGE, &[Unfinished, Moved, RollingBack, Anchored]];
    /// Replace its data by a backup.
    Archive = "archive": [
        UNMADE, ROLES, VMS, ELSEWHERE, NEEDED, DAMAGE,
        &[Anchored, Incomplete, Thick, GuestWaits, WrittenHere]
    ];
    /// Move it to another volume, with the exports of this host.
    Move = "move": [
        UNMADE, FIXED, VMS, ELSEWHERE, &[Unfinished, Moved, Receiving, HardLinks, GuestWaits],
        &[Anchored, Locked, ExportedElsewhere, SnapshotRead]
    ];
    /// Give it a role, as the last step of a move does too.
    Demote = "demote": [
        UNMADE, ROLES, FIXED, EXPORTS, VMS, ELSEWHERE, &[Anchored, Locked, OpenForWriting]
    ];
    /// Receive into it, or promote it.
    Receive = "receive": [&[Deleted, Ordinary, Unfinished, Moved]];
    /// Make a snapshot of a replica its current state for good.
    Promote = "promote": [DAMAGE];
    /// Its job resizes or snapshots it, or changes its role.
    Extend = "extend": [&[Deleted, Ordinary]];
    /// Its job rolls it back, or begins to write it.
    Reset = "reset": [ELSEWHERE, &[Deleted, Ordinary, OpenHere]];
}

impl Operation {
    /// Whether it goes by the readable part of a damaged state. Damage must not prevent deletion.
    pub fn tolerates_damage(self) -> bool {
        use Operation::*;
        matches!(
            self,
            Link | Rename | UnlinkOne | Unlink | Delete | DeleteSnapshot | DiscardSnapshot
        )
    }
}
