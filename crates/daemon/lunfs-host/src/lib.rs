//! The Linux side of lunfs, and the only crate with `unsafe`.
//!
//! Each module imports only from earlier rows, which `cargo xtask tidy` enforces.
//!
//! | module | purpose |
//! |---|---|
//! | `error`, `sys` | errors; the kernel and the C library |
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
mod error;
pub mod export;
pub mod fuse;
mod fuse_wire;
pub mod lun;
pub mod machine;
pub mod observe;
#[cfg(test)]
mod scratch;
pub mod sys;

pub use config::MountConfig;
pub use daemon::session::{MountExit, Succession, serve_in_succession, serve_mount};
pub use error::{HostError, Result};
pub use machine::busy::mounted_below;
pub use machine::copy::{OpenCopy, open_copy};
pub use machine::duplicates::{Duplicate, find_duplicate};
pub use machine::fence::ImageFence;
pub use machine::presence::{Presence, presences};
pub use machine::users::processes;
pub use sys::allocator::keep_freed_buffers;
pub use sys::child::{ignore_sighup, kill_on_parent_exit};
pub use sys::clock::{HostClock, boottime, now_ms};
pub use sys::guard::{set_watchdog_timeout, start_in_cgroup, stop_thread};
pub use sys::identity::identity;
pub use sys::identity::{parent_of, status_field};
pub use sys::mount_table::{Mount, mounts};
pub use sys::rng::{HostRng, random_bytes};
pub use sys::signals::{Reload, Signals, sighup_unmounts};
