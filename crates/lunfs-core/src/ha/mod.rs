//! The rules of named locks, of their guard, and of the placement of workloads. No I/O.
//!
//! The array fences a host's disk, not its network. So a workload stops by time: its guard freezes
//! it when the lease of its mount ends, and others wait a *hold-off* after the last heartbeat.
//!
//! Invariant (R30): a holder is replaced only after its mount has ended and its hold-off has
//! passed; its workload runs only under a lease of the mount that the durable record names.
//!
//! | module | decides |
//! |---|---|
//! | [`lock`] | who gets a named lock, and its token |
//! | [`ward`] | whether a guarded workload runs, is frozen or is killed |
//! | [`placement`] | where workloads start, and which ones move |

pub mod lock;
pub mod placement;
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
