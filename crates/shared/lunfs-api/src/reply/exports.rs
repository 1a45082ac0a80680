//! Replies about exports.

use crate::names::names;
use crate::record;
use crate::record::Unknown;

names! {
    /// Whether an export serves what its name says, and admits clients.
    pub enum ExportState {
        /// It does.
        Ok = "ok",
        /// The check failed, or has not ended.
        Unknown = "unknown",
        /// Its name leads nowhere, and the file has another.
        Moved = "moved",
        /// Its name leads to another file.
        Replaced = "replaced",
        /// The file has no name.
        Deleted = "deleted",
        /// Its snapshot, or the base of its changes, was deleted.
        SnapshotDeleted = "snapshot_deleted",
        /// Clients are refused until a reader unlocks the file.
        AwaitsReader = "awaits_reader",
        /// Its guest waits for the writer lock.
        GuestWaits = "guest_waits",
        /// Its guest's memory does not match the disk.
        GuestRefused = "guest_refused",
        /// Its socket was removed or replaced.
        SocketLost = "socket_lost",
        /// It was writable, and its mount has become read-only.
        WriteProtected = "write_protected",
        /// Its clients would not survive the daemon, since no keeper runs.
        NoKeeper = "no_keeper",
        /// It has a loop device that is not its own, and whose process has exited.
        ClientGone = "client_gone",
    }
}

record! {
    /// An export.
    pub struct Export {
        /// `file`, `nbd` or `vhost-user-blk`.
        pub protocol: String,
        /// The file below the volume's root at export time, with @SNAPSHOT; null if the user may
        /// not list it.
        pub path: Option<String>,
        /// Absolute path of the socket, or of the file that clients open.
        pub socket: String,
        /// Writes are refused.
        pub read_only: bool,
        /// Exported with --shared.
        pub shared: bool,
        /// Its disk is anchored, so its requests need no lock.
        pub anchored: bool,
        /// Serial number that a guest sees.
        pub serial: String,
        /// Connected clients, or open handles.
        #[unit(count)]
        pub clients: u64,
        /// The client that `lunfs attach --loop` has made, if any, such as `/dev/loop3`.
        #[key(optional)]
        pub loop_device: Option<String>,
        /// Reads and writes that a guest thread passed directly to the storage.
        #[unit(count)]
        pub moved: u64,
        /// Reads and writes that were copied through the daemon.
        #[unit(count)]
        pub copied: u64,
        /// The requests of its clients since the daemon started it.
        pub io: Vec<ExportIo>,
        /// A guest's write found no space in the last 10 s.
        pub waits_for_space: bool,
        /// A manager has started it for a guest that shares its memory, which is not on hugetlbfs.
        pub needs_huge_pages: bool,
        /// `ok`; the name leads nowhere or to another file: `moved`, `replaced`, `deleted`;
        /// `snapshot_deleted`, `awaits_reader`, `guest_waits`, `guest_refused`, `socket_lost`,
        /// `write_protected`, `no_keeper`, `client_gone`, `unknown`.
        #[key(optional)]
        pub state: Option<ExportState>,
        /// Identity of the volume; null for the group lunfs.
        pub volume: Option<String>,
        /// Identifies the image or device on this machine.
        pub storage: String,
        /// Identifies the file in the volume.
        pub file: String,
        /// The rest of what it was started with; absent if `path` is null.
        #[key(optional)]
        pub settings: Option<ExportSettings>,
        /// Keys of a later version.
        #[key(flatten)]
        pub unknown: Unknown,
    }

    /// The requests of one kind.
    pub struct ExportIo {
        /// `read`, `write`, `flush`, or `zero`, which includes discards.
        pub op: String,
        /// Those that have ended.
        #[unit(count)]
        pub requests: u64,
        /// Those of them that failed.
        #[unit(count)]
        pub errors: u64,
        /// The size of the others.
        #[unit(bytes)]
        pub bytes: u64,
        /// The sum of their times in the daemon.
        #[unit(us)]
        pub time_us: u64,
    }

    /// The options of an export.
    pub struct ExportSettings {
        /// Inode number of the file.
        #[unit(id)]
        pub inode: u64,
        /// The snapshot that it serves.
        pub snapshot: Option<String>,
        /// As given with --since.
        pub since: Option<String>,
        /// As given with --queues.
        #[unit(count)]
        pub queues: Option<u32>,
        /// Exported with --format raw.
        pub raw: bool,
        /// Owner of the socket.
        #[unit(id)]
        pub uid: u32,
        /// Its group.
        #[unit(id)]
        pub gid: u32,
        /// Its permissions, in octal.
        pub mode: String,
    }

    /// An export that was just started.
    pub struct NewExport {
        /// Why clients are refused for now: another host uses the disk.
        #[key(optional)]
        pub not_yet: Option<String>,
        /// Another export can write the same file.
        pub warning: Option<String>,
        /// The export.
        #[key(flatten)]
        pub export: Export,
    }

    /// The result of ending exports.
    pub struct Unexported {
        /// Exports that were stopped.
        #[unit(count)]
        pub ended: usize,
    }
}
