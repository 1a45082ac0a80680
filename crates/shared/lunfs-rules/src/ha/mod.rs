//! The rules of named locks, of their guard, and of high availability. No I/O.
//!
//! The array fences a host's disk, not its network. So a workload stops by time: its guard freezes
//! it when the lease of its mount ends, and others wait a *hold-off* after the last heartbeat.
//!
//! Invariants:
//! - R30: a holder is replaced only after its mount has ended and its hold-off has passed; its
//!   workload runs only under a lease of the mount that the durable record names.
//! - R38: a domain starts only with the disks that it has used last, or that an administrator has
//!   given it since.
//!
//! | module | decides |
//! |---|---|
//! | [`lock`] | who gets a named lock, and its token |
//! | [`ward`] | whether a guarded workload runs, is frozen or is killed |
//! | [`definition`] | which definition of a domain is stored, and whether one may start |
//! | [`cause`], [`records`] | nothing: the stored state as types |
//! | [`rules`], [`placement`] | where workloads start, and which ones move |
//! | [`rehoming`] | how a workload moves to the records of another volume (R41) |
//! | [`view`], [`health`] | what runs where; states and problems |
//! | [`agent`] | what the agent of one machine does next |

pub mod agent;
pub mod cause;
pub mod definition;
pub mod health;
pub mod lock;
pub mod placement;
pub mod records;
pub mod rehoming;
pub mod rules;
pub mod view;
pub mod ward;

use serde::{Deserialize, Serialize};

/// One mount of a volume. No later mount has the same.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct MountId {
    /// Its slot.
    pub slot: u32,
    /// The incarnation of that slot.
    pub incarnation: u64,
}

#[cfg(test)]
mod tests;
