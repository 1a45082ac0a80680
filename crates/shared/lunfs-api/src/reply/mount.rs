//! Replies about a mount, its volume and its array.

use crate::names::names;
use crate::record;
use crate::record::Unknown;

names! {
    /// The level of free space.
    pub enum Fullness {
        /// No action is needed.
        Enough = "enough",
        /// Space should be freed soon.
        Low = "low",
        /// Space must be freed now.
        Critical = "critical",
    }
}

names! {
    /// How far a volume has been upgraded to the features of this version.
    pub enum UpgradeState {
        /// Older versions can mount it.
        Available = "available",
        /// An upgrade runs, or was interrupted.
        Begun = "begun",
        /// It has all features.
        Complete = "complete",
    }
}

record! {
    /// The configuration and state of a mount.
    pub struct Overview {
        /// Its volume.
        #[key(flatten)]
        pub properties: Properties,
        /// `persistent reservation`, `image file` or `block device of one machine`.
        pub fence: String,
        /// State of the array, if it fences the hosts.
        pub reservation: Option<Reservation>,
        /// Its daemon.
        #[key(flatten)]
        pub mount: MountState,
        /// Keys of a later version.
        #[key(flatten)]
        pub unknown: Unknown,
    }

    /// The properties of a volume that `format` has chosen.
    pub struct Properties {
        /// Canonical path of the image or device.
        pub source: String,
        /// Name of the volume; may be empty.
        pub label: String,
        /// Identity of the volume, a UUID; null for the group lunfs.
        pub volume: Option<String>,
        /// Unit of compare-and-write: 512 or 4096.
        #[unit(bytes)]
        pub logical_block: u32,
        /// Size of the volume; a block has 4096 bytes.
        #[unit(blocks)]
        pub volume_blocks: u64,
        /// Size of an allocation group.
        #[unit(blocks)]
        pub cluster_blocks: u64,
        /// Interval of heartbeats.
        #[unit(ms)]
        pub pulse_ms: u32,
        /// How long a host may write after a heartbeat.
        #[unit(ms)]
        pub lease_ms: u32,
        /// Silence after which a host is fenced and taken over.
        #[unit(ms)]
        pub claim_ms: u32,
        /// How hosts change locks: `compare-and-write` or `intents`.
        #[key(optional)]
        pub locking: Option<String>,
        /// How long a takeover waits for late writes, unless the array proves their end.
        #[key(optional)]
        #[unit(ms)]
        pub late_writes_ms: Option<u64>,
        /// What a version must support to mount the volume.
        #[each("`identity`, `reservation`, `intents`, `subextents`, \
                `anchors`, `flush_logs` or `upgrading`")]
        pub features: Vec<String>,
        /// The state of `lunfs upgrade`: `available`, `begun` or `complete`.
        pub upgrade: UpgradeState,
    }

    /// A volume that has all features.
    pub struct Upgraded {
        /// This command has upgraded it; false if it was up to date.
        pub changed: bool,
        /// The volume.
        #[key(flatten)]
        pub properties: Properties,
    }

    /// A volume that has the size that was asked for.
    pub struct Grown {
        /// This command has grown it; false if there was no room.
        pub changed: bool,
        /// The volume.
        #[key(flatten)]
        pub properties: Properties,
    }

    /// The state of a mounted host.
    pub struct MountState {
        /// Absolute path.
        pub mountpoint: String,
        /// Device number of the mount, as MAJOR:MINOR.
        pub device: String,
        /// Name of this host.
        pub name: String,
        /// Slot of this host.
        #[unit(id)]
        pub slot: u32,
        /// Process ID of the daemon.
        #[unit(id)]
        pub pid: u32,
        /// Version of the daemon; absent with older ones.
        #[key(optional)]
        pub daemon_version: Option<String>,
        /// Commit that the daemon was built from, or `unknown`.
        #[key(optional)]
        pub daemon_commit: Option<String>,
        /// The daemon's program file was replaced or removed since it started.
        pub program_replaced: bool,
        /// The mount is read-only.
        pub read_only: bool,
        /// Reservation key of this host, in hexadecimal.
        pub key: Option<String>,
        /// `io_uring`, or the slower `threads`.
        pub io: String,
        /// The least that goes back to the array or the image's file system when space is freed.
        #[key(optional)]
        #[unit(bytes)]
        pub unmap_unit: Option<u64>,
        /// Instead: why freed space does not go back.
        #[key(optional)]
        pub unmap_refusal: Option<String>,
        /// Why this host has stopped writing.
        pub stopped: Option<String>,
        /// This host cannot write its heartbeat, so its I/O waits.
        pub lease_expired: bool,
        /// Space for files and metadata; null, like the next four keys, if the storage takes over 1
        /// s.
        #[unit(blocks)]
        pub blocks_total: Option<u64>,
        /// Free space.
        #[unit(blocks)]
        pub blocks_free: Option<u64>,
        /// Free space without the reserves.
        #[unit(blocks)]
        pub blocks_available: Option<u64>,
        /// Free space for root and exports.
        #[unit(blocks)]
        pub blocks_available_to_root: Option<u64>,
        /// `enough`, `low` (below 10 % available) or `critical` (below 3 %).
        pub fullness: Option<Fullness>,
        /// Used space of deleted files and disks that this host has yet to free; null if unknown.
        #[unit(blocks)]
        pub blocks_freeing: Option<u64>,
        /// Used space of the flush logs that this host writes; absent if it gives disks none.
        #[key(optional)]
        #[unit(blocks)]
        pub blocks_in_flush_logs: Option<u64>,
    }

    /// The state of a LUN that several machines share.
    pub struct Reservation {
        /// SCSI or NVMe identifier of the LUN.
        pub lun: String,
        /// Vendor and product.
        pub array: String,
        /// The paths of this machine.
        #[each("the kernel's name, such as sdb")]
        pub devices: Vec<String>,
        /// The most paths that were present at once since the mount.
        #[unit(count)]
        pub devices_max: usize,
        /// Type of the reservation, `none`, or `unknown: ` and the reason.
        pub state: String,
        /// `compare-and-write` or `intents`.
        pub locking: String,
        /// What speaks for or against the array's COMPARE AND WRITE.
        pub why_locking: String,
        /// Why no write of a fenced machine lands after its takeover.
        #[key(optional)]
        pub rests_on: Option<String>,
        /// The registered keys.
        pub machines: Vec<Machine>,
        /// A slot could not be read, so a key without a host may have one.
        pub has_unread_slots: bool,
        /// What safety depends on, but lunfs cannot verify about the array.
        #[each("a sentence")]
        pub unproven: Vec<String>,
        /// Keys of a later version.
        #[key(flatten)]
        pub unknown: Unknown,
    }

    /// What a volume assumes of its array.
    pub struct Assumptions {
        /// `tested` or `trusted`: a takeover relies on the array's abort. `untested`, `distrusted`
        /// or `none`: it waits for late writes.
        pub abort: String,
        /// The same for people, with what to do about it.
        pub rests_on: String,
        /// `none`, `volatile`, or `protected` by the word of an administrator.
        pub write_cache: String,
    }

    /// A registered key.
    pub struct Machine {
        /// Reservation key, in hexadecimal.
        pub key: String,
        /// The host whose slot names it.
        pub host: Option<String>,
        /// Its registrations.
        #[each("initiator and target port, NVMe host ID, or `unnamed`")]
        pub paths: Vec<String>,
    }

    /// The next report asks the array, where that is safe.
    pub struct KeysForgotten {
        /// Keys of a later version.
        #[key(flatten)]
        pub unknown: Unknown,
    }

    /// A clean unmount.
    pub struct Unmounted {
        /// The users and submounts that lost the mount.
        #[each("a description")]
        pub taken_from: Vec<String>,
    }

    /// The daemon has made way for another.
    pub struct Restarted {
        /// The sockets of the exports that the next daemon restores.
        pub sockets: Vec<String>,
    }
}

/// The meaning of [`Reservation::state`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reserved<'r> {
    /// The LUN has a reservation.
    Yes,
    /// It has none.
    No,
    /// The array did not tell, for this reason.
    Unknown(&'r str),
}

impl Reservation {
    /// Whether the LUN is reserved.
    pub fn reserved(&self) -> Reserved<'_> {
        match self.state.strip_prefix("unknown: ") {
            Some(why) => Reserved::Unknown(why),
            None if self.state == "none" => Reserved::No,
            None => Reserved::Yes,
        }
    }
}
