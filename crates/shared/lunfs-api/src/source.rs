//! Sources: where the data of a disk is until it has arrived. [`Description`] is stored on the
//! volume, so its keys are part of the format. It holds no secret.
//!
//! A daemon reads a source through a process of its own version, `lunfs supply`, whose stdin is a
//! socket. Each [`Ask`] gets one [`Answer`], in any order.

use serde::{Deserialize, Serialize};

use crate::names::names;

names! {
    /// When the data of a source is stored on the volume.
    pub enum SourceState {
        /// Now.
        Filling = "filling",
        /// When a VM next starts on the disk.
        Archived = "archived",
        /// Only on request.
        Mounted = "mounted",
        /// The same, and the disk admits no writer.
        MountedReadOnly = "mounted-read-only",
    }
}

/// A source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    /// How to find it.
    pub origin: Origin,
    /// Its name, for people.
    pub name: String,
    /// The path that its disk had, below the mount point.
    pub disk: String,
    /// The identity of that volume. A copy of the volume releases no source.
    pub volume: String,
    /// The most bytes per second, other than those that a guest waits for.
    pub rate: Option<u64>,
    /// For a chain of VMDKs: a hash of its content IDs and lengths, which any copy of it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contents: Option<String>,
    /// An estimate of the space that all its data takes on the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data: Option<u64>,
}

/// The kinds of sources.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Origin {
    /// A clone that was made for this purpose, on any volume.
    Disk {
        /// Its path in its volume.
        path: String,
        /// Identifies that volume, and the clone in it.
        id: String,
    },
    /// An image.
    Image {
        /// An absolute path, or a URL of NBD.
        location: String,
        /// Its format, if that was declared.
        format: Option<String>,
        /// It may refer to any file.
        is_trusted: bool,
    },
    /// A disk in a backup.
    Backup(StoredDisk),
    /// A disk of a VM that `lunfs import` has found. 0.4.0 does not know this kind.
    Vmware(VmwareDisk),
}

/// A VMDK among the sources of `lunfs import`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmwareDisk {
    /// Those that it needs.
    pub sources: Vec<VmwareSource>,
    /// The index of the source that has the VMDK.
    pub source: usize,
    /// Its path there, or those of its chunks.
    pub files: Vec<String>,
    /// The identity of its chain, if that is all on VMFS, where each true copy has the same.
    pub identity: Option<u64>,
    /// Bytes of the disk, which may be more than the VMDK has.
    pub size: u64,
}

/// A source of `lunfs import`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmwareSource {
    /// Its absolute path.
    pub path: String,
    /// The name of the datastore that it stands for.
    pub datastore: Option<String>,
    /// How to find it under another path, if it has VMFS.
    pub device: Option<VmfsDevice>,
}

/// A device with an extent of VMFS.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmfsDevice {
    /// The UUID of the extent.
    pub id: String,
    /// The WWID of its LUN, as in sysfs.
    pub wwid: Option<String>,
    /// Its bytes.
    pub size: u64,
}

/// A disk in a repository of restic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredDisk {
    /// The ID of the repository.
    pub repository: String,
    /// Where that was. Each machine takes the location from its own settings.
    pub location: String,
    /// The root of the backup.
    pub tree: String,
    /// The disk's path there.
    pub path: String,
    /// Bytes of a chunk.
    pub chunk: u64,
    /// The snapshot that keeps the tree from `restic prune`.
    pub pin: Option<String>,
    /// Random; names the settings that were left for this source.
    pub key: String,
}

/// The source that a disk needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Needed {
    /// When its data is stored.
    pub state: SourceState,
    /// `None` if it is of a later version.
    pub description: Option<Description>,
    /// The disk has not been written or resized.
    pub is_unchanged: bool,
}

/// The properties of a disk that is created from a source.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Properties {
    /// When its data is stored.
    pub state: SourceState,
    /// Its owner, group and permission bits, instead of the caller's.
    pub access: Option<(u32, u32, u32)>,
    /// Its serial, instead of a new one.
    pub serial: Option<String>,
    /// It holds a guest's bytes, whatever they resemble.
    pub is_raw: bool,
    /// The MiB that its guest reads while it boots.
    pub boot_trace: Vec<u32>,
    /// The names and values of further attributes.
    pub attributes: Vec<(Vec<u8>, Vec<u8>)>,
}

/// A source that a daemon reads.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InUse {
    /// Its disk, below the mount point; `None` if unknown, or hidden from the group lunfs.
    pub path: Option<String>,
    /// The bytes that this host has yet to store; `None` if it only reads.
    pub left: Option<u64>,
    /// An administrator has paused that.
    pub is_paused: bool,
    /// How long the oldest request has waited for it.
    pub waited_ms: u64,
    /// Why the work does not advance; empty if that is hidden like `path`.
    pub fault: Option<String>,
    /// It answers, but with another identity or size.
    pub has_changed: bool,
}

/// A request to the process of a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ask {
    /// Repeated in the answer.
    pub tag: u64,
    /// The offset of a piece. `None`: answer when the next one may be fetched in the background.
    pub at: Option<u64>,
}

impl Ask {
    /// Its bytes.
    pub fn encode(self) -> [u8; 16] {
        (u128::from(self.at.unwrap_or(u64::MAX)) << 64 | u128::from(self.tag)).to_le_bytes()
    }

    /// The inverse.
    pub fn decode(bytes: [u8; 16]) -> Ask {
        let [tag, at] = [0, 1].map(|word| u64::from_le_bytes(bytes.as_chunks().0[word]));
        Ask { tag, at: (at != u64::MAX).then_some(at) }
    }
}

/// The head of an answer. `len` bytes follow: the piece, or the message of a failure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Answer {
    /// That of the request.
    pub tag: u64,
    /// The request has failed.
    pub has_failed: bool,
    /// The identity of the source after the read.
    pub identity: u64,
    /// Its size.
    pub size: u64,
    /// Without a piece: it is zeroes up to this offset.
    pub zeroes_end: u64,
    /// The bytes that follow.
    pub len: u64,
}

impl Answer {
    /// Bytes of a head.
    pub const LEN: usize = 48;

    /// Its bytes.
    pub fn encode(self) -> Vec<u8> {
        let Answer { tag, has_failed, identity, size, zeroes_end, len } = self;
        [tag, has_failed.into(), identity, size, zeroes_end, len].map(u64::to_le_bytes).concat()
    }

    /// The inverse.
    pub fn decode(bytes: &[u8; Answer::LEN]) -> Answer {
        let [tag, has_failed, identity, size, zeroes_end, len] =
            std::array::from_fn(|word| u64::from_le_bytes(bytes.as_chunks().0[word]));
        Answer { tag, has_failed: has_failed != 0, identity, size, zeroes_end, len }
    }
}
