//! vhost-user-blk: an exported file as the block device of a guest, through shared memory.
//!
//! | module | job |
//! |---|---|
//! | `device` | requests between the rings and the data path of `guest`; start reading here |
//! | `events` | when the device has work |
//! | `gate` | admission when the rings start, and the flush when they stop |
//! | `session` | the core thread's part |
//! | `virtio_blk` | request format, features and configuration space |
//! | `virtqueue`, `inflight_log` | rings, and their requests for the next daemon |
//! | `memory` | safe access to memory that the client can change or remove |
//! | `memory_slots` | how many regions of it a client may add |
//! | `dirty_log` | the pages written during a migration |
//! | `socket`, `setup` | the vhost-user messages |
//!
//! - One client at a time: a client resubmits uncompleted requests on its next connection, and they
//!   must not start while the previous connection can still write.
//! - The daemon can be killed and restarted under a running guest. It resumes the requests in the
//!   inflight log.
//! - No input causes a panic. A protocol error ends that connection and affects no other.
//!
//! Why no vhost-user library is used: docs/reference/architecture.md#decisions.

mod device;
mod dirty_log;
mod events;
mod gate;
mod inflight_log;
pub(super) mod memory;
mod memory_slots;
mod session;
mod setup;
mod socket;
#[cfg(test)]
mod tests;
mod virtio_blk;
mod virtqueue;

pub use session::{Offer, serve};

use lunfs_sys::{HostError, Result};

use super::registry::{ExportOptions, Protocol};

/// Default and maximum number of queues.
const QUEUES: u16 = 64;
const QUEUES_MAX: u16 = 256;

/// The number of queues to offer.
pub fn queues(options: &ExportOptions) -> Result<u16> {
    if options.protocol == Protocol::VhostUserBlk && cfg!(target_endian = "big") {
        return Err(HostError::new("vhost-user-blk is not supported on big-endian hosts"));
    }
    match options.queues {
        // QEMU asks for one for each processor, and a manager's VM may have many.
        None if options.managed => Ok(QUEUES_MAX),
        None => Ok(QUEUES),
        Some(count @ 1..=QUEUES_MAX) => Ok(count),
        Some(_) => Err(HostError::new(format!("a disk has 1 to {QUEUES_MAX} queues"))),
    }
}
