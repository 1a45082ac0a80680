//! The real world of lunfs: the only crate with `unsafe`.
//!
//! | module | what it is |
//! |---|---|
//! | `bell` | waking a thread that sleeps in the kernel |
//! | `disk` | images and block devices through io_uring or threads; compare-and-write |
//! | `ofd` | the marks by which programs of one machine meet on a source |
//! | `fence`, `identity` | who runs a slot, is he alive, and stopping him |
//! | `clock`, `rng` | time and chance |
//! | `fuse` | the POSIX face of a volume |
//! | `control` | the socket for command-line tools |
//! | `export` | files of a mount as disks, over NBD |
//! | `socket` | listening sockets: how they get their names, and lose them |
//! | `session`, `signals` | the life of one mount, from joining to the end of the process |
//! | `fullness` | when space is low, and the warning |
//! | `text` | names as text, for JSON and for people |
//! | `trusted_path` | paths through directories of users, as commands of root follow them |
//! | `force` | taking a mount away from a daemon that may not answer |
//! | `elsewhere`, `copy` | copies of a volume in use: how they are known, and mounted |
//! | `heartbeats` | the slots of a volume, read by programs that are no hosts of it |
//! | `presence` | whether a host lives, seen from outside |
//! | `parent` | the small program that outlives the daemon and writes its exit record |
//! | `child` | programs that end when we do |
//! | `image_format` | what a file is, by its first and last bytes |
//! | `format_guard` | what would be lost, and who uses a source |
//! | `signature` | what tells other programs that the disk is in use |
//! | `mount_table`, `fusectl`, `loop_devices` | what the kernel knows of mounts and loop devices |
//! | `busy`, `users`, `copies` | what keeps a mount busy: processes, and mounts elsewhere |
//!
//! A daemon is put together like this, all on one thread, inside a `LocalSet`:
//!
//! ```text
//! UringDisk::open -> ImageFence::new(disk.source(), ..) -> Env { lun: disk, fence, clock, rng }
//!   -> Volume::mount -> parent::announce -> serve_mount -> Ending -> process::exit
//! ```
//!
//! The process ends with `std::process::exit`: after a stop nothing may wait for a device that
//! hangs.

mod bell;
mod busy;
mod child;
mod clock;
pub mod control;
mod copies;
mod copy;
pub mod disk;
mod elsewhere;
mod error;
pub mod export;
mod fence;
pub mod force;
pub mod format_guard;
mod fullness;
pub mod fuse;
mod fusectl;
mod heartbeats;
mod identity;
pub mod image_format;
mod loop_devices;
mod mount_table;
mod ofd;
pub mod parent;
mod presence;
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

pub use busy::mounted_below;
pub use child::{ends_with_us, survives_hang_up};
pub use clock::{HostClock, boottime};
pub use copy::{OpenCopy, open_copy};
pub use elsewhere::{Elsewhere, hosts_elsewhere};
pub use error::{HostError, Result};
pub use fence::ImageFence;
pub use identity::identity;
pub use mount_table::Mount;
pub use presence::{Presence, presences};
pub use rng::{HostRng, random_bytes};
pub use session::{Ending, serve_mount};
pub use signals::{Reload, Signals, hang_up_ends_mount};
