//! The control socket, through which commands such as `lunfs info` reach the daemon of a mount.
//!
//! `lunfs-api` defines the requests and replies. The socket is `/run/lunfs/<major>-<minor>.sock`,
//! named by the device number of the mounted file system, which the mount table shows even when the
//! daemon is dead. Only root can connect to it; members of the group `lunfs` have a socket for
//! queries (group.rs).

mod client;
mod damaged;
pub mod describe;
mod disks;
mod error;
mod exports;
mod group;
mod guarded;
mod holds;
mod jobs;
mod keepalive;
mod listing;
mod maps;
mod offload;
mod pace;
mod paths;
mod permission;
mod poll;
mod roles;
mod scrub;
mod server;
mod supplier;
mod timestamp;
mod volume;
mod workloads;
mod writers;

use std::path::PathBuf;

pub(crate) use client::{Connection, reply_of};
pub use client::{
    SILENCE_TIMEOUT, call, call_and_stay, call_within, containing_mount, enclosing_mounts,
    file_on_mount, file_to_change, find_mount, lunfs_mounts, mount_at, mounts_from,
};
pub use group::GROUP;
pub(crate) use guarded::Reports;
pub(crate) use jobs::Jobs;
pub use jobs::saved::{saved_job, saved_jobs};
pub use lunfs_api::Request;
pub use poll::poll;
pub(crate) use server::{Control, Ending, Unmount};
pub use timestamp::rfc3339;

use crate::sys::socket::DIRECTORY;

/// The socket of the file system with this device number.
fn socket_path(device: (u32, u32)) -> PathBuf {
    PathBuf::from(format!("{DIRECTORY}/{}-{}.sock", device.0, device.1))
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
