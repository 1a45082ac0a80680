//! What a program can ask of a mount: one variant for each operation of `Volume` that changes
//! anything, by path, so that the core and the model can both be told.

use lunfs_core::{AclKind, Fallocate, FileKind, RenameMode};

/// A path without a slash at its start; empty: the root.
pub type Path = String;

/// The attributes that hold access control lists, and the one with a program's capabilities.
pub const ACCESS_ACL: &str = "system.posix_acl_access";
pub const DEFAULT_ACL: &str = "system.posix_acl_default";
pub const CAPABILITY: &str = "security.capability";

/// One operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// `Volume::create`: a file, directory, link or node.
    Create {
        /// Where.
        path: Path,
        /// What.
        kind: FileKind,
    },
    /// `Volume::create_unnamed`. Until `Close`, this path means the new file; nobody sees it there.
    CreateUnnamed(Path),
    /// `Volume::link`.
    Link {
        /// The file.
        from: Path,
        /// Its new name.
        to: Path,
    },
    /// `Volume::unlink`.
    Unlink(Path),
    /// `Volume::rmdir`.
    Rmdir(Path),
    /// `Volume::rename`.
    Rename {
        /// From.
        from: Path,
        /// To.
        to: Path,
        /// What becomes of what is there.
        mode: RenameMode,
    },
    /// `Volume::setattr` of the permissions.
    SetMode(Path, u32),
    /// `Volume::setattr` of the size.
    SetSize(Path, u64),
    /// `Volume::write`, and `Volume::write_inside` where the file need not grow.
    Write {
        /// The file.
        path: Path,
        /// Where.
        at: u64,
        /// How much.
        len: usize,
        /// Tells these bytes from others.
        salt: u8,
    },
    /// `Volume::transfer_to`, with bytes that go straight to the disk.
    Move {
        /// The file.
        path: Path,
        /// Where.
        at: u64,
        /// How much.
        len: usize,
        /// Tells these bytes from others.
        salt: u8,
    },
    /// `Volume::append`.
    Append {
        /// The file.
        path: Path,
        /// How much.
        len: usize,
        /// Tells these bytes from others.
        salt: u8,
    },
    /// `Volume::fallocate`.
    Fallocate {
        /// The file.
        path: Path,
        /// Where.
        at: u64,
        /// How much.
        len: u64,
        /// How.
        mode: Fallocate,
    },
    /// `Volume::set_xattr`.
    SetXattr {
        /// The file.
        path: Path,
        /// The attribute.
        name: &'static str,
        /// Bytes of its value.
        len: usize,
        /// Tells these bytes from others.
        salt: u8,
    },
    /// `Volume::remove_xattr`.
    RemoveXattr(Path, &'static str),
    /// `Volume::set_acl`: a list that shows as these permission bits, or none.
    SetAcl(Path, AclKind, Option<u32>),
    /// `Volume::clear_privileges` for a writer who may keep none.
    ClearPrivileges(Path),
    /// `Volume::lock_range` of so many bytes, each by itself.
    LockRanges(Path, u64),
    /// `Volume::leave_ranges` with all of them.
    LeaveRanges(Path),
    /// `Volume::lock_image` for an export that writes and shares nothing.
    LockImage(Path),
    /// `Volume::unlock_image`.
    UnlockImage(Path),
    /// `Volume::create_disk`.
    CreateDisk(Path, u64),
    /// `Volume::convert_to_disk`.
    AdoptDisk(Path),
    /// `Volume::delete_disk`.
    DeleteDisk {
        /// The disk.
        path: Path,
        /// Must fail where the disk has snapshots.
        if_no_snapshots: bool,
    },
    /// `Volume::snapshot`.
    Snapshot(Path, &'static str),
    /// `Volume::snapshot_all` of these disks, under one name.
    SnapshotAll(Vec<Path>, &'static str),
    /// `Volume::resize_disk`.
    ResizeDisk(Path, u64),
    /// `Volume::delete_snapshot`.
    DeleteSnapshot(Path, &'static str),
    /// `Volume::rollback`.
    Rollback(Path, &'static str),
    /// `Volume::clone_disk`.
    Clone {
        /// The disk.
        from: Path,
        /// Its snapshot; or as it is now.
        snapshot: Option<&'static str>,
        /// The new disk.
        to: Path,
    },
    /// `Volume::open`, and of a disk `Volume::take_disk`.
    Open(Path),
    /// `Volume::close` of what was opened under this path.
    Close(Path),
    /// `Volume::fsync`.
    Fsync(Path),
    /// `Volume::sync`.
    Sync,
    /// Nothing is asked for some milliseconds: what the volume does by itself.
    Idle(u64),
    /// Another host looks at everything, so that all locks must move.
    PeerLooks,
    /// Another host does this, in the same volume.
    Peer(Box<Step>),
    /// `Volume::unmount`, of the other host first.
    Unmount,
}

impl Step {
    /// Does it need another host?
    pub fn is_of_a_peer(&self) -> bool {
        matches!(self, Step::PeerLooks | Step::Peer(_))
    }
}

/// Bytes that say which write they come from, and where they belong.
pub fn pattern(at: u64, len: usize, salt: u8) -> Vec<u8> {
    let byte = |i: u64| {
        let [low, high, ..] = (at + i).to_le_bytes();
        low.wrapping_mul(31).wrapping_add(high.wrapping_mul(7)) ^ salt
    };
    (0..len as u64).map(byte).collect()
}

/// The access control list that shows as the permission bits `mode` and names one user, in the
/// form of Linux.
pub fn acl(mode: u32) -> Vec<u8> {
    const NOBODY: u32 = u32::MAX;
    let bits = |left: u32| (mode >> left & 7) as u16;
    let entries: [(u16, u16, u32); 5] = [
        (1, bits(6), NOBODY),
        (2, 6, 5),
        (4, 5, NOBODY),
        (16, bits(3), NOBODY),
        (32, bits(0), NOBODY),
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
