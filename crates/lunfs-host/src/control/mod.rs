//! The control socket, through which commands such as `lunfs info` reach the daemon of a mount.
//!
//! A connection carries one request and one response, each a line of JSON. The socket is
//! `/run/lunfs/<major>-<minor>.sock`, named by the device number of the mounted file system, which
//! the mount table shows even when the daemon is dead. Only root can connect to it; members of the
//! group `lunfs` have a socket for queries (group.rs).

mod client;
mod disks;
mod group;
mod maps;
mod pace;
mod permission;
mod poll;
mod server;

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

pub(crate) use client::Connection;
pub use client::{
    call, call_within, containing_mount, enclosing_mounts, file_on_mount, file_to_change,
    find_mount, lunfs_mounts, mount_at, mounts_from,
};
pub use group::GROUP;
pub use poll::poll;
pub(crate) use server::{Control, Ending, Unmount};

use crate::export::Protocol;
use crate::observe::watch::status::Cursor;
use crate::sys::socket::DIRECTORY;

/// A request to the daemon.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum Request {
    /// Configuration and state of the mount.
    Info,
    /// Make the next `Info` read the keys from the array, instead of repeating the last ones.
    ForgetKeys,
    /// Slots that are in use.
    Hosts,
    /// Fence and recover another host, even if it is alive.
    Fence {
        /// Its name.
        host: String,
    },
    /// Locks this host holds.
    Locks {
        /// Only those of this file, a path below the mount point.
        #[serde(default)]
        path: Option<String>,
    },
    /// The `fcntl` and `flock` locks of this host.
    RangeLocks {
        /// List those of all hosts on this file instead, a path below the mount point.
        #[serde(default)]
        path: Option<String>,
    },
    /// Unmount and exit.
    Unmount {
        /// Even if it is busy.
        #[serde(default)]
        force: bool,
        /// With `force`: how long to wait for its users first.
        #[serde(default)]
        deadline_ms: u64,
    },
    /// Exit, so that the parent starts another daemon with the same exports.
    Restart {
        /// Treat all clients of exports as able to reconnect.
        #[serde(default)]
        assume_reconnect: bool,
    },
    /// Export a file.
    Export {
        /// The protocol for clients.
        protocol: Protocol,
        /// The file, a path below the mount point.
        path: String,
        /// Absolute path of the socket to listen on.
        socket: String,
        /// Refuse writes.
        #[serde(default)]
        read_only: bool,
        /// Export this snapshot instead of the current state.
        #[serde(default)]
        snapshot: Option<String>,
        /// Offer clients the ranges changed since this snapshot.
        #[serde(default)]
        since: Option<String>,
        /// Maximum number of virtqueues.
        #[serde(default)]
        queues: Option<u16>,
        /// Allow concurrent users of the file.
        #[serde(default)]
        shared: bool,
        /// Treat the file as a raw disk even if it looks like an image format.
        #[serde(default)]
        raw: bool,
        /// Owner of the socket, instead of the caller.
        #[serde(default)]
        uid: Option<u32>,
        /// Its group, instead of the caller's.
        #[serde(default)]
        gid: Option<u32>,
        /// Its permission bits, instead of 0600.
        #[serde(default)]
        mode: Option<u32>,
    },
    /// List the exports.
    Exports,
    /// Remove the export at a socket, or all exports of a file.
    Unexport {
        /// The socket, as listed by `Exports`.
        #[serde(default)]
        socket: Option<String>,
        /// The file, a path below the mount point.
        #[serde(default)]
        path: Option<String>,
        /// Even if it has clients.
        #[serde(default)]
        force: bool,
    },
    /// Describe a disk.
    Disk {
        /// The disk, a path below the mount point.
        path: String,
    },
    /// List a batch of the disks and subdirectories in a directory.
    Disks {
        /// The directory, a path below the mount point.
        path: String,
        /// The `next` cookie of the previous response.
        #[serde(default)]
        after: u64,
    },
    /// Create a disk owned by the caller.
    CreateDisk {
        /// Its path below the mount point.
        path: String,
        /// Bytes.
        size: u64,
    },
    /// Convert a regular file to a disk.
    AdoptDisk {
        /// Its path below the mount point.
        path: String,
        /// Treat the file as a raw disk even if it looks like an image format.
        #[serde(default)]
        raw: bool,
    },
    /// Get or set the serial number that guests see.
    Serial {
        /// The file or disk.
        path: String,
        /// The new serial. An empty string generates a unique one.
        #[serde(default)]
        change: Option<String>,
    },
    /// Grow or shrink a disk.
    ResizeDisk {
        /// The disk.
        path: String,
        /// Bytes.
        size: u64,
    },
    /// Delete a disk with its snapshots.
    DeleteDisk {
        /// The disk.
        path: String,
    },
    /// Delete a disk unless it has snapshots. This is a separate request because an older daemon
    /// rejects unknown requests but ignores unknown fields.
    DeleteDiskIfNoSnapshots {
        /// The disk.
        path: String,
    },
    /// Clone a disk.
    CloneDisk {
        /// The disk to clone.
        source: String,
        /// Its snapshot, or `None` for its current state.
        #[serde(default)]
        snapshot: Option<String>,
        /// The path of the clone below the mount point.
        path: String,
    },
    /// Create several snapshots atomically.
    CreateSnapshots {
        /// The disks and snapshot names.
        all: Vec<SnapshotName>,
    },
    /// Roll a disk back to a snapshot.
    Rollback {
        /// The disk.
        path: String,
        /// The snapshot.
        name: String,
    },
    /// Delete a snapshot.
    DeleteSnapshot {
        /// The disk.
        path: String,
        /// The snapshot.
        name: String,
    },
    /// List the ranges that may differ between a snapshot and a disk.
    Changes {
        /// The disk of the snapshot.
        since_path: String,
        /// The snapshot.
        since: String,
        /// The disk that is compared with it.
        path: String,
        /// Its snapshot, or `None` for its current state.
        #[serde(default)]
        snapshot: Option<String>,
        /// Start offset: `next` of the previous response.
        #[serde(default)]
        from: u64,
    },
    /// List the allocation map of a disk.
    Map {
        /// The disk.
        path: String,
        /// Its snapshot, or `None` for its current state.
        #[serde(default)]
        snapshot: Option<String>,
        /// Start offset: `next` of the previous response.
        #[serde(default)]
        from: u64,
    },
    /// Event counters since the mount.
    Counters,
    /// The state for monitoring, from memory.
    Watch {
        /// Also events, latencies and disks, as far as they are newer than this.
        #[serde(default)]
        since: Option<Cursor>,
    },
    /// Make everything durable.
    Sync,
}

impl Request {
    /// Whether a read-only mount must refuse the request. The match has no wildcard, so that a new
    /// request must be classified.
    fn changes_files(&self) -> bool {
        match self {
            Request::CreateDisk { .. }
            | Request::AdoptDisk { .. }
            | Request::Serial { change: Some(_), .. }
            | Request::ResizeDisk { .. }
            | Request::DeleteDisk { .. }
            | Request::DeleteDiskIfNoSnapshots { .. }
            | Request::CloneDisk { .. }
            | Request::CreateSnapshots { .. }
            | Request::Rollback { .. }
            | Request::DeleteSnapshot { .. } => true,
            Request::Info
            | Request::ForgetKeys
            | Request::Hosts
            // Read-only mounts recover other hosts, too.
            | Request::Fence { .. }
            | Request::Locks { .. }
            | Request::RangeLocks { .. }
            | Request::Unmount { .. }
            | Request::Restart { .. }
            // A read-only mount makes the export read-only.
            | Request::Export { .. }
            | Request::Exports
            | Request::Unexport { .. }
            | Request::Disk { .. }
            | Request::Disks { .. }
            | Request::Serial { change: None, .. }
            | Request::Changes { .. }
            | Request::Map { .. }
            | Request::Counters
            | Request::Watch { .. }
            | Request::Sync => false,
        }
    }
}

/// A snapshot of a disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotName {
    /// The disk, a path below the mount point.
    pub path: String,
    /// The name of the snapshot.
    pub name: String,
}

/// The daemon's response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    /// The request succeeded, with this result.
    Ok(serde_json::Value),
    /// The request failed. The message gives the reason and advice.
    Error(String),
    /// The daemon declines the request; the client must not override that by itself.
    Refused(String),
}

/// The socket of the file system with this device number.
fn socket_path(device: (u32, u32)) -> PathBuf {
    PathBuf::from(format!("{DIRECTORY}/{}-{}.sock", device.0, device.1))
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
