//! One variant per modifying operation of `Volume`. Steps use paths, so that both the core and the
//! model can execute them.

use lunfs_core::{AclKind, Fallocate, FileKind, RenameMode};

/// A path without a slash at its start; empty: the root.
pub type Path = String;

/// Names of the extended attributes for ACLs and file capabilities.
pub const ACCESS_ACL: &str = "system.posix_acl_access";
pub const DEFAULT_ACL: &str = "system.posix_acl_default";
pub const CAPABILITY: &str = "security.capability";
/// The attribute of a role, and a value of it.
pub const ROLE: (&str, &[u8]) = ("trusted.lunfs-role", b"moved");
/// Bytes of an extent.
pub const EXTENT: u64 = 256 << 10;

/// One operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeOp {
    /// `Directories::create_buffered`, and so `Directories::create`: a file of any kind.
    Create {
        /// The new path.
        path: Path,
        /// The file type.
        kind: FileKind,
    },
    /// `Directories::create_unnamed`. Until `Close`, steps refer to the file by this path.
    CreateUnnamed(Path),
    /// `Directories::link`.
    Link {
        /// The file.
        from: Path,
        /// Its new name.
        to: Path,
    },
    /// `Directories::unlink`, which is all that `Directories::delete_file` writes.
    Unlink(Path),
    /// `Directories::rmdir`.
    Rmdir(Path),
    /// `Directories::rename`, and so `Directories::rename_files`,
    /// `Directories::rename_uncached` and `Directories::rename_original`.
    Rename {
        /// From.
        from: Path,
        /// To.
        to: Path,
        /// How to treat an existing target.
        mode: RenameMode,
    },
    /// `Files::setattr` of the permissions.
    SetMode(Path, u32),
    /// `Files::setattr` of the size.
    SetSize(Path, u64),
    /// `DataPath::write` with `DataPath::write_bytes`, and `DataPath::write_within_size` where the
    /// file need not grow.
    Write {
        /// The file.
        path: Path,
        /// Byte offset.
        at: u64,
        /// Length in bytes.
        len: usize,
        /// Distinguishes this data from that of other steps.
        salt: u8,
    },
    /// `DataPath::map_direct_write`, and direct I/O to the LUN as in `DataPath::write_direct`.
    DirectWrite {
        /// The file.
        path: Path,
        /// Byte offset.
        at: u64,
        /// Length in bytes.
        len: usize,
        /// Distinguishes this data from that of other steps.
        salt: u8,
    },
    /// A write of an export's client, which connects for its first one.
    GuestWrite {
        /// The disk.
        path: Path,
        /// Byte offset.
        at: u64,
        /// Length in bytes.
        len: usize,
        /// Distinguishes this data from that of other steps.
        salt: u8,
    },
    /// Its flush. The first one gives the disk a flush log.
    GuestFlush(Path),
    /// It disconnects, and the export ends.
    GuestLeaves(Path),
    /// `DataPath::append`.
    Append {
        /// The file.
        path: Path,
        /// Length in bytes.
        len: usize,
        /// Distinguishes this data from that of other steps.
        salt: u8,
    },
    /// `DataPath::fallocate`.
    Fallocate {
        /// The file.
        path: Path,
        /// Byte offset.
        at: u64,
        /// Length in bytes.
        len: u64,
        /// The mode.
        mode: Fallocate,
    },
    /// `Files::set_xattr`, as in `Files::set_flag` and `Disks::set_shared`.
    SetXattr {
        /// The file.
        path: Path,
        /// The attribute.
        name: &'static str,
        /// Bytes of its value.
        len: usize,
        /// Distinguishes this data from that of other steps.
        salt: u8,
    },
    /// `Files::remove_xattr`.
    RemoveXattr(Path, &'static str),
    /// `Files::set_acl` with an ACL equivalent to these permission bits, or none.
    SetAcl(Path, AclKind, Option<u32>),
    /// `Files::clear_privileges` for an unprivileged writer.
    ClearPrivileges(Path),
    /// `FileLocks::lock_range` of this many separate bytes.
    LockRanges(Path, u64),
    /// `FileLocks::unlock_on_close` with all of them.
    LeaveRanges(Path),
    /// `FileLocks::lock_image` for an export that writes and shares nothing.
    LockImage(Path),
    /// `FileLocks::unlock_image`.
    UnlockImage(Path),
    /// `Disks::create_disk`, as in `Disks::create_as_file`.
    CreateDisk(Path, u64),
    /// `Disks::convert_to_disk`.
    ConvertToDisk(Path),
    /// `Directories::delete_disk`, which writes what `Directories::delete_partial_disk` does,
    /// `Directories::force_deletion` of an undamaged disk, and `Directories::delete_original` after
    /// its flag.
    DeleteDisk {
        /// The disk.
        path: Path,
        /// Must fail where the disk has snapshots.
        if_no_snapshots: bool,
    },
    /// `Disks::snapshot`.
    Snapshot(Path, &'static str),
    /// `Disks::snapshot_all` of these disks, under one name.
    SnapshotAll(Vec<Path>, &'static str),
    /// `Disks::resize_disk`, which is `Disks::resize_disk_from` any size.
    ResizeDisk(Path, u64),
    /// `Disks::delete_snapshot`, whose transaction is also that of `Disks::delete_snapshot_from`.
    DeleteSnapshot(Path, &'static str),
    /// `Disks::rollback`.
    Rollback(Path, &'static str),
    /// `Disks::set_role`: with a snapshot the commit of a move, without one the end of a role.
    SetRole(Path, Option<&'static str>),
    /// `Disks::reset_target` to a snapshot of this size.
    ResetTarget(Path, &'static str, u64),
    /// `Disks::snapshot_target`.
    SnapshotTarget(Path, &'static str),
    /// `DataPath::offload` of the zeroes of one extent.
    Offload(Path, u64),
    /// `Disks::clone_disk`.
    Clone {
        /// The disk.
        from: Path,
        /// Its snapshot, or the current state.
        snapshot: Option<&'static str>,
        /// The new disk.
        to: Path,
    },
    /// `Files::open`, and of a disk `Disks::acquire_disk`.
    Open(Path),
    /// `Files::close` of the file opened at this path.
    Close(Path),
    /// `DataPath::sync_data`, and so `DataPath::fsync` and `DataPath::sync_data_and_try_times`,
    /// which add only the times.
    Fsync(Path),
    /// `Volume::sync`.
    Sync,
    /// `Volume::grow`.
    Grow,
    /// Lets background tasks run for this many milliseconds.
    Idle(u64),
    /// Another host reads everything, which forces the release of all locks.
    PeerScans,
    /// Another host executes the step.
    Peer(Box<VolumeOp>),
    /// `Volume::unmount`, of the other host first.
    Unmount,
}

impl VolumeOp {
    /// Whether the step needs a second host.
    pub fn needs_peer(&self) -> bool {
        matches!(self, VolumeOp::PeerScans | VolumeOp::Peer(_))
    }
}

/// Data that depends on its offset and `salt`.
pub fn pattern(at: u64, len: usize, salt: u8) -> Vec<u8> {
    let byte = |i: u64| {
        let [low, high, ..] = (at + i).to_le_bytes();
        low.wrapping_mul(31).wrapping_add(high.wrapping_mul(7)) ^ salt
    };
    (0..len as u64).map(byte).collect()
}

/// An ACL in Linux xattr form, with the permission bits `mode` and one named user.
pub fn acl(mode: u32) -> Vec<u8> {
    const UNDEFINED_ID: u32 = u32::MAX;
    let bits = |left: u32| (mode >> left & 7) as u16;
    let entries: [(u16, u16, u32); 5] = [
        (1, bits(6), UNDEFINED_ID),
        (2, 6, 5),
        (4, 5, UNDEFINED_ID),
        (16, bits(3), UNDEFINED_ID),
        (32, bits(0), UNDEFINED_ID),
    ];
    let mut list = vec![2, 0, 0, 0];
    for (tag, permissions, id) in entries {
        list.extend(tag.to_le_bytes());
        list.extend(permissions.to_le_bytes());
        list.extend(id.to_le_bytes());
    }
    list
}

/// Directory and last name of a path.
pub fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}
