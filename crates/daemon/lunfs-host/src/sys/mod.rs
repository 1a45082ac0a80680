//! Thin wrappers of the kernel and the C library that only the daemon needs. `lunfs-sys` has those
//! that it shares with its clients. None knows a volume.
//!
//! | module | purpose |
//! |---|---|
//! | `clock`, `rng`, `identity` | the core's clock and random numbers; who this process is |
//! | `allocator` | the C library's heap |
//! | `socket` | binding and unlinking of listening sockets |
//! | `wakeup`, `polling` | waking a thread; polling instead |
//! | `sysfs` | kernel state of devices |

pub(crate) mod allocator;
pub(crate) mod clock;
pub(crate) mod identity;
pub(crate) mod polling;
pub(crate) mod rng;
pub(crate) mod socket;
pub(crate) mod sysfs;
pub(crate) mod wakeup;
