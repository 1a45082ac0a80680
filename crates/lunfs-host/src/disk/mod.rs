//! Disks: image files and block devices, reached with direct I/O.
//!
//! ```text
//!  core's thread         UringDisk
//!                       /    |     \           channels; answers come back as oneshots
//!  threads        driver    caw    unmap
//!                 io_uring  batches chunks       or, without an io_uring, `threads` as the driver
//!                       \    |     /
//!  kernel                 Source               one open file description for everything
//! ```
//!
//! Invariants:
//! - All I/O and all marks go through one open file description (ofd.rs says why).
//! - A write is compared with its `until` right before each submission, also of a remainder (R1).
//! - What is smaller than the storage's unit leaves its neighbours alone (unit.rs).
//! - Nothing is submitted before the answer is awaited; once submitted, dropping the answer does
//!   not take it back.
//!
//! The rules: docs/protocol.md#fencing.

mod buffer;
mod caw;
mod driver;
mod kept;
mod request;
mod source;
mod threads;
mod unit;
mod unmap;
mod uring;

pub use caw::{Exchange, compare_and_write_now};
pub use kept::Kept;
pub use source::{Access, FileKey, Source, SourceKind};
pub use uring::{Carrier, UringLun};
