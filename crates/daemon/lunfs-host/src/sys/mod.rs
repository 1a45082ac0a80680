//! Thin wrappers of the kernel and the C library. None knows a volume.
//!
//! | module | purpose |
//! |---|---|
//! | `clock`, `rng`, `identity` | clocks; random numbers; the identity of machine and process |
//! | `ofd` | liveness and write locks between the processes of one machine |
//! | `signals`, `child`, `allocator` | signals; those of child processes; the C library's heap |
//! | `guard` | cgroups, threads and the watchdog, for the guard of named locks |
//! | `socket` | binding and unlinking of listening sockets |
//! | `wakeup`, `polling`, `timeout` | waking a thread; polling instead; calls that may hang |
//! | `latency`, `waits` | I/O histograms; what this process waits for, once that takes long |
//! | `mount_table`, `fusectl`, `loop_devices`, `sysfs` | kernel state of mounts and devices |
//! | `trusted_path`, `text`, `device_name`, `image_format` | those of `lunfs-local` |

pub(crate) mod allocator;
pub(crate) mod child;
pub(crate) mod clock;
pub(crate) mod fusectl;
pub(crate) mod guard;
pub(crate) mod identity;
pub mod latency;
pub(crate) mod loop_devices;
pub(crate) mod mount_table;
pub mod ofd;
pub(crate) mod polling;
pub(crate) mod rng;
pub(crate) mod signals;
pub(crate) mod socket;
pub(crate) mod sysfs;
pub(crate) mod timeout;
pub mod waits;
pub(crate) mod wakeup;

pub use lunfs_local::{device_name, image_format, replace, text, trusted_path};
