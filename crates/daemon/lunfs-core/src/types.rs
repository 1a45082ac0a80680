//! Argument and result types of the public API.

use futures_util::future::LocalBoxFuture;
use lunfs_format::{BlockNo, Heartbeat, Holder, LockMode, SlotNo, Timestamp, Version, VolumeId};

use crate::error::{Error, Kind, Result};
use siphasher::sip128::SipHasher24;

/// Identifies a file. An id is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileId {
    /// Address of its inode's lock.
    pub addr: BlockNo,
    /// Birth of that inode.
    pub birth: u64,
}

impl FileId {
    /// The root directory of a volume.
    pub(crate) fn root(sb: &lunfs_format::Superblock) -> FileId {
        FileId { addr: sb.root, birth: sb.root_birth }
    }
}

/// The type of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A symbolic link.
    Symlink,
    /// A named pipe.
    Fifo,
    /// A socket.
    Socket,
    /// A character device node.
    CharDevice,
    /// A block device node.
    BlockDevice,
}

impl FileKind {
    pub(crate) fn to_format(self) -> lunfs_format::FileKind {
        use lunfs_format::FileKind as F;
        match self {
            FileKind::File => F::File,
            FileKind::Directory => F::Directory,
            FileKind::Symlink => F::Symlink,
            FileKind::Fifo => F::Fifo,
            FileKind::Socket => F::Socket,
            FileKind::CharDevice => F::CharDevice,
            FileKind::BlockDevice => F::BlockDevice,
        }
    }

    pub(crate) fn of(kind: lunfs_format::FileKind) -> Option<FileKind> {
        use lunfs_format::FileKind as F;
        Some(match kind {
            F::File => FileKind::File,
            F::Directory => FileKind::Directory,
            F::Symlink => FileKind::Symlink,
            F::Fifo => FileKind::Fifo,
            F::Socket => FileKind::Socket,
            F::CharDevice => FileKind::CharDevice,
            F::BlockDevice => FileKind::BlockDevice,
            F::Deleted | F::Layer => return None,
        })
    }
}

/// Attributes of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attr {
    /// The file.
    pub id: FileId,
    /// Its kind.
    pub kind: FileKind,
    /// Permission bits.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Links.
    pub nlink: u32,
    /// Device number of device nodes.
    pub rdev: u64,
    /// Size in bytes; of directories the number of entries.
    pub size: u64,
    /// Blocks of 4 KiB allocated.
    pub blocks: u64,
    /// Last access (set explicitly; reading does not change it).
    pub atime: Timestamp,
    /// Last change of the contents.
    pub mtime: Timestamp,
    /// Last status change.
    pub ctime: Timestamp,
    /// Creation.
    pub btime: Timestamp,
    /// Of directories: the parent.
    pub parent: FileId,
    /// Whether it is a disk, which can have snapshots and clones.
    pub is_disk: bool,
    /// For a disk: about the further blocks that it shares with its snapshots or its origin.
    pub backing_blocks: u64,
}

/// Attributes to change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SetAttr {
    /// Permission bits.
    pub mode: Option<u32>,
    /// Owner.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// Size in bytes.
    pub size: Option<u64>,
    /// Last access.
    pub atime: Option<Timestamp>,
    /// Last change of the contents.
    pub mtime: Option<Timestamp>,
    /// Last status change; defaults to now.
    pub ctime: Option<Timestamp>,
}

/// Attributes of a file to create.
#[derive(Clone, Debug)]
pub struct NewFile {
    /// Its kind.
    pub kind: FileKind,
    /// Permission bits.
    pub mode: u32,
    /// Permission bits to clear, unless the directory has a default ACL.
    pub umask: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Device number of device nodes.
    pub rdev: u64,
    /// Target of a symbolic link.
    pub target: Vec<u8>,
}

/// The type of an access control list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AclKind {
    /// Controls access to the file.
    Access,
    /// Inherited by files created in the directory.
    Default,
}

/// One name in a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirEntry {
    /// The name.
    pub name: Vec<u8>,
    /// The file.
    pub id: FileId,
    /// Its kind.
    pub kind: FileKind,
    /// The position at which a listing resumes after this entry.
    pub cookie: u64,
}

/// How rename treats an existing target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenameMode {
    /// It is replaced.
    Replace,
    /// It is an error.
    NoReplace,
    /// Source and target are exchanged.
    Exchange,
    /// Leaves a *whiteout* at the old name: a character device 0/0, with which overlay file systems
    /// hide a name of a lower layer.
    Whiteout {
        /// An existing target is replaced; it is an error otherwise.
        replaces: bool,
        /// Owner.
        uid: u32,
        /// Group.
        gid: u32,
    },
}

impl RenameMode {
    /// Whether an existing target may be replaced.
    pub fn replaces(self) -> bool {
        matches!(self, RenameMode::Replace | RenameMode::Whiteout { replaces: true, .. })
    }
}

/// The mode of fallocate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fallocate {
    /// Allocates the range; unwritten blocks read as zero.
    Allocate {
        /// Leaves the file size unchanged.
        keep_size: bool,
    },
    /// Deallocates the range, which then reads as zero.
    PunchHole,
    /// Zeroes the range and allocates it like `Allocate`.
    ZeroRange {
        /// Leaves the file size unchanged.
        keep_size: bool,
    },
}

/// The target of a seek.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seek {
    /// The next byte that was written.
    Data,
    /// The next byte that was not.
    Hole,
}

/// How `set_xattr` treats an existing attribute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum XattrMode {
    /// Creates or replaces it.
    Any,
    /// It must not exist.
    Create,
    /// It must exist.
    Replace,
}

/// Space of the volume in blocks of 4 KiB.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// Allocatable blocks of all groups.
    pub total: u64,
    /// Free blocks, as last read.
    pub free: u64,
    /// Blocks available to any user. The rest is withheld for root, for journals of joining hosts,
    /// and for write-back.
    pub available: u64,
    /// Blocks available to root.
    pub available_to_root: u64,
}

/// Identifies the process and machine of a mount in its heartbeat.
#[derive(Clone, Debug, Default)]
pub struct Identity {
    /// Random; generated at process start.
    pub run: [u8; 16],
    /// Boot id of the machine.
    pub boot: [u8; 16],
    /// Distinguishes this machine from others, including its clones. Never written to the LUN:
    /// slots contain `machine_on`.
    pub machine: [u8; 16],
    /// Process id in its pid namespace.
    pub pid: u32,
    /// Start time of the process in clock ticks since boot.
    pub pid_start: u64,
    /// Inode of the pid namespace.
    pub pid_namespace: u64,
    /// A parent monitors this process and writes its exit record.
    pub has_parent: bool,
}

impl Identity {
    /// This machine's id in the slots of `volume`: 128-bit SipHash-2-4, keyed with the secret
    /// `machine`. It differs per volume and reveals nothing about the machine.
    pub fn machine_on(&self, volume: VolumeId) -> [u8; 16] {
        let hasher = SipHasher24::new_with_key(&self.machine);
        hasher.hash(&volume.0).as_u128().to_le_bytes()
    }
}

/// The future of a public operation.
///
/// Boxing compiles each operation once, in this crate, instead of in every calling binary, where it
/// would dominate the build time of tests.
pub type Boxed<'a, T> = LocalBoxFuture<'a, T>;

/// The machines that a mount tolerates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Machines {
    /// Any.
    #[default]
    Several,
    /// Only its own, and its heartbeats say so.
    One,
    /// Those that its predecessor had beside it: none that has mounted as `One` in between.
    AsBefore,
}

/// Options of a mount.
#[derive(Clone, Debug)]
pub struct MountOptions {
    /// Name of the host, unique among the live hosts of the volume.
    pub name: String,
    /// Operations that change anything are refused.
    pub read_only: bool,
    /// Whether it joins beside live hosts of other machines, if the array could fence them.
    pub machines: Machines,
    /// The mounting process.
    pub identity: Identity,
}

impl MountOptions {
    /// Refuses a change on a read-only mount.
    pub(crate) fn ensure_writable(&self) -> Result<()> {
        if self.read_only {
            return Err(Error::new(Kind::ReadOnly, "mounted read-only"));
        }
        Ok(())
    }
}

/// Why `serve` ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// Unmounted cleanly.
    Unmounted,
    /// This host was fenced or self-fenced, for the given reason.
    Stopped(String),
}

/// A slot that is in use, as last read.
#[derive(Clone, Debug)]
pub struct HostStatus {
    /// The slot.
    pub slot: SlotNo,
    /// Its heartbeat; `None`: corrupt.
    pub heartbeat: Option<Heartbeat>,
    /// Whether this is our own slot.
    pub is_self: bool,
    /// Its silence, counting only the time in which this host could observe it.
    pub silence_ms: Option<u64>,
    /// The silence after which this host would take it over. It is longer after an outage.
    pub timeout_ms: Option<u64>,
    /// How much longer its takeover waits for its late writes.
    pub late_writes_ms: Option<u64>,
}

/// A lock this host holds.
#[derive(Clone, Debug)]
pub struct LockStatus {
    /// Its address.
    pub addr: BlockNo,
    /// Its mode on disk.
    pub mode: LockMode,
    /// Its holder.
    pub holder: Option<Holder>,
    /// Its generation.
    pub generation: Version,
}
