//! The Linux side of the daemon. Only this crate and `lunfs-sys` have `unsafe`.
//!
//! Each module imports only from earlier rows, which `cargo xtask tidy` enforces.
//!
//! | module | purpose |
//! |---|---|
//! | `sys`, `privacy` | the kernel and the C library; who may open a disk |
//! | `lun` | image files and block devices through io_uring or threads; compare-and-write |
//! | `machine` | other users of a LUN or a mount on this machine; the local fence |
//! | `array` | reservations, locks and heartbeats on a SCSI or NVMe LUN of several machines |
//! | `fuse_wire` | the messages of FUSE |
//! | `fuse`, `export` | the POSIX interface; disks as files, over vhost-user-blk and NBD |
//! | `config`, `observe` | the settings of a mount; its state for monitoring, and hooks |
//! | `control` | the socket for command-line tools |
//! | `daemon` | the life cycle of a mount, and its parent process |
//!
//! A daemon is assembled on one thread, inside a `LocalSet`:
//!
//! ```text
//! UringLun::open -> ImageFence::new(lun.source(), ..) -> Env { lun, fence, clock, .. }
//!   -> Volume::mount -> parent::announce -> serve_mount -> process::exit
//! ```
//!
//! It ends with `std::process::exit`: after a self-fence nothing may wait for a hung device.

pub mod array;
mod config;
pub mod control;
pub mod daemon;
pub mod export;
pub mod fuse;
mod fuse_wire;
pub mod lun;
pub mod machine;
pub mod observe;
mod privacy;
#[cfg(test)]
mod scratch;
mod sys;

pub use config::MountConfig;
pub use daemon::session::{MountExit, Succession, serve_in_succession, serve_mount};
pub use machine::busy::mounted_below;
pub use machine::copy::{CopiedHeartbeats, OpenCopy, open_copy};
pub use machine::duplicates::{Duplicate, find_duplicate};
pub use machine::fence::ImageFence;
pub use machine::guests::kill_guests;
pub use machine::presence::{Presence, presences};
pub use sys::allocator::keep_freed_buffers;
pub use sys::clock::HostClock;
pub use sys::identity::identity;
pub use sys::rng::HostRng;
