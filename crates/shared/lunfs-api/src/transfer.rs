//! Transfers: copies, moves, sends and receives. A command moves the data, and the daemon lists it
//! as a job. [`Role`] is also stored on the volume, so its keys are part of the format.

use serde::{Deserialize, Serialize};

use crate::Request;
use crate::names::names;

names! {
    /// Why a disk admits no users.
    pub enum RoleKind {
        /// It receives snapshots.
        Replica = "replica",
        /// A copy fills it.
        Copying = "copying",
        /// A move fills it.
        Incoming = "incoming",
        /// A move has committed, and this is the old disk.
        Moved = "moved",
    }
}

/// The step of a backup that is cancelled for a restart of the daemon, and begins again after it.
pub const MAKING_WAY: &str = "making way";

/// The role of a disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Role {
    /// Its kind. It comes first, where the core looks for it.
    pub kind: RoleKind,
    /// The other disk of a copy or move.
    pub peer: Option<Peer>,
    /// The ID of the version that was complete before `pending` began.
    pub current: Option<String>,
    /// The version that was begun last. It is complete if its snapshot exists.
    pub pending: Option<Pending>,
    /// A copy lacks only its name.
    pub is_complete: bool,
    /// The requests that export a moved disk as before.
    pub exports: Vec<Request>,
    /// The ID and path of each file export that was parked at the commit. The daemon sets this.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub parked: Vec<(u64, String)>,
    /// The boot of the machine that had those exports.
    pub boot: Option<String>,
    /// Those of a replica's original, without its attributes.
    pub traits: Option<Traits>,
    /// The starts of the IDs of the snapshots that a replica has from an earlier original. Their
    /// names and times prove nothing about their contents.
    pub inherited: Vec<String>,
    /// The role of a moved disk before, which its new disk gets.
    pub before: Option<Box<Role>>,
}

impl Role {
    /// The role in the attribute of a disk. One that this version cannot read has the default.
    pub fn decode(value: &[u8]) -> Role {
        serde_json::from_slice(value).unwrap_or_default()
    }
}

/// What a disk is besides its contents and its identity. Streams and backups store this too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Traits {
    /// Its owner, group and permission bits.
    pub access: (u32, u32, u32),
    /// Its time of modification: seconds since 1970, and nanoseconds.
    pub modified: (i64, u32),
    /// Its space stays allocated.
    pub is_thick: bool,
    /// Several hosts may write it.
    pub is_shared: bool,
    /// The names and values of its ACL and of the attributes that users have set.
    pub attributes: Vec<(Vec<u8>, Vec<u8>)>,
}

/// What the daemon removes if the holder of a snapshot dies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scratch {
    /// The snapshot.
    Snapshot,
    /// A clone of it at this path, which the daemon makes.
    Clone(String),
}

/// A disk of any volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Peer {
    /// Identifies the volume, and the disk in it.
    pub id: String,
    /// Its absolute path at that time, for people.
    pub path: String,
}

/// How far a version has arrived.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pending {
    /// Its ID.
    pub version: String,
    /// That of the version from which it is the difference.
    pub base: Option<String>,
    /// The bytes before this offset are durable. At 0 the contents of the disk are undefined.
    pub offset: u64,
}

/// A snapshot, with what stays the same on any volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Version {
    /// Its name.
    pub name: String,
    /// Its time: seconds since 1970, and nanoseconds.
    pub created: (i64, u32),
    /// Its size in bytes.
    pub size: u64,
}

/// What a transfer needs to know of a disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    /// Identifies the volume, and the disk in it.
    pub id: String,
    /// Its inode number.
    pub inode: u64,
    /// Its role, if any.
    pub role: Option<Role>,
    /// Its snapshots, oldest first.
    pub versions: Vec<Version>,
    /// Their IDs on this volume; none if the daemon is too old.
    pub ids: Vec<String>,
}

/// A change of the disk that a transfer writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TargetChange {
    /// Discard its current state.
    Reset {
        /// The snapshot that replaces it; otherwise zeroes do.
        base: Option<String>,
        /// Its new size in bytes.
        size: u64,
    },
    /// Admit the next open for writing.
    Admit,
    /// Let the array copy into a range. It fails with `unsupported` if a write may follow.
    Offload {
        /// The offset and length.
        range: (u64, u64),
        /// The source.
        from: Location,
    },
    /// Take a snapshot.
    Snapshot(Version),
    /// Replace its role. Unlike `SetRole`, this fails if the job has lost its locks.
    Role(Box<Role>),
    /// Unlock it, so that it can be renamed. No further change follows.
    Release,
}

/// A place on an array.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    /// Names the LUN.
    pub lun: String,
    /// The offset there.
    pub offset: u64,
}

/// What the command of a transfer does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TransferStep {
    /// No data has moved yet.
    #[default]
    Starting,
    /// It copies a version.
    Copying,
    /// It copies what a guest has written meanwhile.
    CatchingUp,
    /// It reads a backup or a snapshot again.
    Verifying,
}

impl TransferStep {
    /// Its name for people.
    pub fn name(self) -> &'static str {
        match self {
            TransferStep::Starting => "starting",
            TransferStep::Copying => "copying",
            TransferStep::CatchingUp => "catching up",
            TransferStep::Verifying => "verifying",
        }
    }
}

/// How a transfer has ended, with a message for people.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ending {
    /// It has succeeded.
    Done(String),
    /// It has failed.
    Failed(String),
    /// It was asked to stop.
    Cancelled(String),
}

/// The reads and writes of a mount's exports so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Load {
    /// Their number.
    pub requests: u64,
    /// The sum of their times.
    pub time_us: u64,
}

impl Version {
    /// When it was created, in milliseconds since 1970.
    pub fn created_ms(&self) -> u64 {
        let (seconds, nanos) = self.created;
        u64::try_from(seconds)
            .unwrap_or(0)
            .saturating_mul(1000)
            .saturating_add((nanos / 1_000_000).into())
    }
}
