//! Thin wrappers of the kernel and the C library. None knows a volume.
//!
//! | module | purpose |
//! |---|---|
//! | `clock`, `rng`, `identity` | clocks; random numbers; the identity of machine and process |
//! | `ofd` | liveness and write locks between the processes of one machine |
//! | `signals`, `child`, `allocator` | signals; those of child processes; the C library's heap |
//! | `socket` | binding and unlinking of listening sockets |
//! | `wakeup`, `polling`, `timeout` | waking a thread; polling instead; calls that may hang |
//! | `latency`, `waits` | I/O histograms; what this process waits for, once that takes long |
//! | `mount_table`, `fusectl`, `loop_devices`, `sysfs` | kernel state of mounts and devices |
//! | `trusted_path` | safe path resolution for commands run as root |
//! | `text`, `device_name` | the names of files and block devices in JSON and messages |
//! | `image_format` | detection of image formats |

pub(crate) mod allocator;
pub(crate) mod child;
pub(crate) mod clock;
pub mod device_name;
pub(crate) mod fusectl;
pub(crate) mod identity;
pub mod image_format;
pub mod latency;
pub(crate) mod loop_devices;
pub(crate) mod mount_table;
pub(crate) mod ofd;
pub(crate) mod polling;
pub(crate) mod rng;
pub(crate) mod signals;
pub(crate) mod socket;
pub(crate) mod sysfs;
pub mod text;
pub(crate) mod timeout;
pub mod trusted_path;
pub mod waits;
pub(crate) mod wakeup;
