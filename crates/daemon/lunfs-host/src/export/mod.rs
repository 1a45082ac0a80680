//! Exports: the daemon of a mount serves files of the volume as block devices.
//!
//! ```text
//!  lunfs export -> control socket -> registry         sockets, clients, start and end
//!                                       |
//!                                    nbd              a task per request
//!                                    vhost_user_blk   on the threads of `guest`
//!                                    one_file         the same; `keeper` outlives the daemon
//!                                       |
//!                                    file             buffers, reads, block status
//!                                       |
//!                                    lunfs_core::export   writes, flushes, admission -> machine
//! ```
//!
//! - All calls of the volume run on the core thread, concurrently with FUSE requests.
//! - A file stays open while it is exported, and until the export's last request has completed.
//! - An operation on the volume is never cancelled. A lost connection loses only the replies.
//! - An export holds the same image locks as QEMU, from before its socket exists until its last
//!   request has completed (`locks`). The clients of a file export take them themselves.
//! - A new protocol needs a module here and a variant of `Protocol` in `lunfs-api`.
//!
//! Guarantees to clients: docs/reference/guarantees.md#exports.

mod connections;
mod counts;
mod file;
mod guest;
mod held;
mod keeper;
mod locks;
mod log_file;
mod log_paths;
mod machine;
mod nbd;
mod one_file;
mod raw;
mod registry;
mod serials;
mod sockets;
mod vhost_user_blk;

pub use keeper::{KeeperCommand, run_errand, run_keeper};
pub(crate) use locks::{holders, image_use, lock_for_job, next_number, while_locked};
pub(crate) use lunfs_core::export::forget_guest;
pub use one_file::abort_file_export;
pub(crate) use raw::{ensure_convertible, ensure_raw};
pub use registry::writable_exports;
pub(crate) use registry::{ExportOptions, ExportSelector, Exports, SavedExport, SavedList};
pub(crate) use serials::serial_attribute;
