//! The control socket, through which commands such as `lunfs info` reach the daemon of a mount.
//!
//! `lunfs-api` defines the requests and replies. The socket is `/run/lunfs/<major>-<minor>.sock`,
//! named by the device number of the mounted file system, which the mount table shows even when the
//! daemon is dead. Only root can connect to it; members of the group `lunfs` have a socket for
//! queries (group.rs).

mod connections;
mod damaged;
pub mod describe;
mod disks;
mod error;
mod exports;
mod findings;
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
mod roles;
mod scrub;
mod server;
mod supplier;
mod timestamp;
mod volume;
mod watchlist;
mod workloads;
mod writers;

pub(crate) use guarded::Reports;
pub(crate) use jobs::Jobs;
pub(crate) use server::{Control, Ending, Unmount};
pub use timestamp::rfc3339;

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
