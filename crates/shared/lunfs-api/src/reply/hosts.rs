//! Replies about the hosts of a volume and their locks.

use crate::names::names;
use crate::record;
use crate::record::Unknown;

names! {
    /// The state of a host.
    pub enum HostState {
        /// It has a slot, and has not mounted yet.
        Joining = "joining",
        /// It has mounted.
        Live = "live",
        /// It sends no heartbeats; only seen from outside the volume.
        Silent = "silent",
        /// Its process has ended.
        Dead = "dead",
        /// Another host is taking it over.
        Claimed = "claimed",
        /// Its slot cannot be decoded.
        Corrupt = "corrupt",
        /// It has freed its slot; only in the reply to `Watch`.
        Left = "left",
        /// It was taken over; likewise.
        Recovered = "recovered",
    }
}

names! {
    /// Why the last takeover of a host failed.
    pub enum ClaimFailure {
        /// None has failed.
        None = "none",
        /// The host could not be fenced.
        Fence = "fence",
        /// The storage returned errors.
        Io = "io",
        /// Its journal is damaged.
        Corrupt = "corrupt",
    }
}

record! {
    /// A slot that is not free.
    pub struct Host {
        /// Number of the slot.
        #[unit(id)]
        pub slot: u32,
        /// `joining`, `live`, `dead`, `claimed` (being taken over) or `corrupt`; of a source also
        /// `silent`.
        pub state: HostState,
        /// Absent if the slot is corrupt.
        #[key(flatten)]
        pub heartbeat: Option<HostHeartbeat>,
        /// It is this mount. This and the next five keys are only of a mount.
        #[key(optional)]
        pub is_self: Option<bool>,
        /// Absent likewise, and without a mount.
        #[key(flatten)]
        pub monitored: Option<Monitored>,
        /// The evidence for its state; only of a source.
        #[key(optional)]
        pub known_by: Option<Option<String>>,
        /// Why the slot is corrupt; only of a source.
        #[key(optional)]
        pub why: Option<String>,
        /// Keys of a later version.
        #[key(flatten)]
        pub unknown: Unknown,
    }

    /// The contents of a slot.
    pub struct HostHeartbeat {
        /// Name of the host.
        pub name: String,
        /// Rises with each use of the slot.
        #[unit(id)]
        pub incarnation: u64,
        /// Heartbeats of this incarnation.
        #[unit(count)]
        pub counter: u64,
        /// Rises as the host serves requests of others, and commits.
        #[unit(count)]
        pub progress: u64,
        /// Process ID of its daemon, on its machine.
        #[unit(id)]
        pub pid: u32,
        /// Its reservation key, in hexadecimal.
        pub key: Option<String>,
        /// A parent process watches its daemon.
        pub has_parent: bool,
        /// The host that takes it over, as SLOT/INCARNATION.
        pub claimer: Option<String>,
        /// Attempts to take it over.
        #[unit(count)]
        pub claim_attempts: u32,
        /// Its version gives the domains of libvirt their vhost-user-blk exports. The commands of
        /// 0.7.0 refuse to convert or roll back a VM without this key.
        #[key(optional)]
        pub manages_sockets: Option<bool>,
    }

    /// What a mounted host reports about a slot besides.
    pub struct Monitored {
        /// Why the last takeover failed: `none`, `fence`, `io` or `corrupt`.
        pub claim_failure: ClaimFailure,
        /// How long this host has seen no new heartbeat of it.
        #[unit(ms)]
        pub silence_ms: Option<u64>,
        /// The silence after which this host takes it over; longer than `claim_ms` after an outage.
        #[unit(ms)]
        pub timeout_ms: Option<u64>,
        /// How much longer its takeover waits for writes that the array may still hold.
        #[key(optional)]
        #[unit(ms)]
        pub late_writes_ms: Option<u64>,
        /// Boot ID of its machine, in hexadecimal.
        pub boot: String,
        /// Identifies its machine on this volume.
        pub machine: String,
    }

    /// The result of fencing a host.
    pub struct Fenced {
        /// The hosts of that name that were taken over.
        #[each("SLOT/INCARNATION")]
        pub fenced: Vec<String>,
    }

    /// A lock on the volume.
    pub struct Lock {
        /// Block number of the lock.
        #[unit(id)]
        pub address: u64,
        /// `exclusive`, or another mode of the format.
        pub mode: String,
        /// SLOT/INCARNATION.
        pub holder: Option<String>,
        /// Changes with each acquisition.
        pub generation: String,
        /// Keys of a later version.
        #[key(flatten)]
        pub unknown: Unknown,
    }

    /// A byte-range lock of a process.
    pub struct RangeLock {
        /// Block number of the file's lock.
        #[unit(id)]
        pub file: u64,
        /// Offset of the first byte.
        #[unit(bytes)]
        pub first: u64,
        /// Offset of the last byte; null for the end of the file.
        #[unit(bytes)]
        pub last: Option<u64>,
        /// `fcntl` or `flock`.
        pub call: String,
        /// `read` or `write`.
        pub mode: String,
        /// `held`, `waiting` or `granted`.
        pub state: String,
        /// Slot of the owner's host.
        #[unit(id)]
        pub slot: u32,
        /// Name of that host.
        pub host: Option<String>,
        /// Process ID of the owner, on its machine.
        #[unit(id)]
        pub pid: u32,
        /// Keys of a later version.
        #[key(flatten)]
        pub unknown: Unknown,
    }
}

impl Host {
    /// Its name, unless the slot is corrupt.
    pub fn name(&self) -> Option<&str> {
        self.heartbeat.as_ref().map(|heartbeat| heartbeat.name.as_str())
    }
}
