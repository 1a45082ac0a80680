//! The Linux side of lunfs, and the only crate with `unsafe`.
//!
//! | module | purpose |
//! |---|---|
//! | `lun` | image files and block devices through io_uring or threads; compare-and-write |
//! | `array` | reservations, locks and heartbeats on a SCSI or NVMe LUN of several machines |
//! | `ofd` | liveness and write locks between the processes of one machine |
//! | `fence`, `identity` | identifying, checking and killing the process in a slot |
//! | `clock`, `rng` | clocks and random numbers |
//! | `fuse` | the POSIX interface of a volume |
//! | `export` | virtual disks over vhost-user-blk and NBD |
//! | `control` | the socket for command-line tools |
//! | `socket` | binding and unlinking of listening sockets |
//! | `session`, `signals` | the life cycle of a mount, from joining to process exit or restart |
//! | `parent` | the process that outlives the daemon and writes its exit record |
//! | `force` | forced unmount of an unresponsive daemon |
//! | `busy`, `users`, `propagation` | the processes and mounts that keep a mount busy |
//! | `fullness` | low-space warnings |
//! | `watch`, `latency`, `hooks` | state for monitoring; I/O histograms; programs run on events |
//! | `waits` | what this process waits for, once that takes long |
//! | `duplicates`, `copy` | detecting aliases and copies of a LUN; mounting a copy |
//! | `heartbeats`, `presence` | slots and host liveness, read without joining |
//! | `format_guard` | checks for data on a source, and for its users |
//! | `signature` | the signature that shows other tools that the LUN is in use |
//! | `image_format` | detection of image formats |
//! | `trusted_path` | safe path resolution for commands run as root |
//! | `device_name` | the names of block devices in messages |
//! | `text` | file names in JSON and on terminals |
//! | `mount_table`, `fusectl`, `loop_devices` | kernel state of mounts and loop devices |
//! | `wakeup`, `polling` | waking a sleeping thread; polling instead of sleeping |
//! | `allocator` | settings of the C library's allocator |
//! | `child` | signal setup for child processes |
//!
//! A daemon is assembled on one thread, inside a `LocalSet`:
//!
//! ```text
//! UringLun::open -> ImageFence::new(lun.source(), ..) -> Env { lun, fence, clock, rng }
//!   -> Volume::mount -> parent::announce -> serve_mount -> process::exit
//! ```
//!
//! It ends with `std::process::exit`: after a self-fence nothing may wait for a hung device.

mod allocator;
pub mod array;
mod busy;
mod child;
mod clock;
pub mod control;
mod copy;
pub mod device_name;
mod duplicates;
mod error;
pub mod export;
mod fence;
pub mod force;
pub mod format_guard;
mod fullness;
pub mod fuse;
mod fusectl;
mod heartbeats;
pub mod hooks;
mod identity;
pub mod image_format;
pub mod latency;
mod loop_devices;
pub mod lun;
mod mount_table;
mod ofd;
pub mod parent;
mod polling;
mod presence;
mod propagation;
mod rng;
#[cfg(test)]
mod scratch;
mod session;
mod signals;
pub mod signature;
mod socket;
pub mod text;
pub mod trusted_path;
mod users;
pub mod waits;
mod wakeup;
pub mod watch;

pub use allocator::keep_freed_buffers;
pub use busy::mounted_below;
pub use child::{ignore_sighup, kill_on_parent_exit};
pub use clock::{HostClock, boottime};
pub use copy::{OpenCopy, open_copy};
pub use duplicates::{Duplicate, find_duplicate};
pub use error::{HostError, Result};
pub use fence::ImageFence;
pub use identity::identity;
pub use mount_table::Mount;
pub use presence::{Presence, presences};
pub use rng::{HostRng, random_bytes};
pub use session::{MountExit, Succession, serve_in_succession, serve_mount};
pub use signals::{Reload, Signals, sighup_unmounts};
