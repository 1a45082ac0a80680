//! The values that requests carry.

use serde::{Deserialize, Serialize};

/// Follows the name of a new disk until that is complete.
pub const PARTIAL_SUFFIX: &str = ".partial";

/// When the space of a new disk is allocated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Provisioning {
    /// When a guest writes.
    Thin,
    /// At creation, as unwritten blocks.
    Lazy,
    /// At creation, filled with zeroes.
    Eager,
}

/// What the command of an import does.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImportReport {
    /// It waits for the partial disk.
    #[default]
    Waiting,
    /// It has that open, and has copied so many bytes.
    Copying(u64),
    /// It has written and synced everything.
    Copied,
    /// It was interrupted, and writes no more.
    Interrupted,
    /// It has failed for this reason, and writes no more.
    Failed {
        /// For people.
        why: String,
        /// The volume was full.
        is_out_of_space: bool,
    },
}

/// A snapshot of a disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotName {
    /// The disk, a path below the mount point.
    pub path: String,
    /// The name of the snapshot.
    pub name: String,
}

/// Why a manager gives a file to a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Occasion {
    /// The VM starts.
    Start,
    /// It is the destination of a live migration.
    Incoming,
    /// It may be running, and may have the file already.
    Running,
}

/// The protocol of an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    /// Network block device on a Unix socket.
    Nbd,
    /// A virtio block device served through shared guest memory.
    VhostUserBlk,
    /// A FUSE mount of one file.
    File,
}

impl Protocol {
    /// Its name for people.
    pub fn name(self) -> &'static str {
        match self {
            Protocol::Nbd => "NBD",
            Protocol::VhostUserBlk => "vhost-user-blk",
            Protocol::File => "file",
        }
    }
}
