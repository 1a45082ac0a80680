//! The LUN: an image file or block device, accessed with direct I/O.
//!
//! ```text
//!  core thread           UringLun
//!                       /    |     \           requests over channels, replies over oneshots
//!  threads        driver    caw    unmap
//!                 io_uring  batches chunks     without io_uring, `threads` replaces `driver`
//!                       \    |     /
//!  kernel                 Source               one open file description for everything
//! ```
//!
//! A daemon drives the ring on its core thread instead (`inline`). `direct` moves file data there
//! without the core's copies.
//!
//! Invariants:
//! - All I/O and all OFD locks use one open file description (see ofd.rs).
//! - A write's deadline is checked right before each submission, also of a remainder (R1).
//! - A write smaller than the storage's unit preserves its neighbours (unit.rs).
//! - The kernel splits no write to a device (limits.rs).
//! - After a sign of a break, no request succeeds until the paths are identified (breaks.rs, R50).
//! - Nothing is submitted until the future is polled. Dropping it later does not cancel the I/O.
//!
//! The rules: docs/reference/protocol.md#fencing.

mod arena;
mod breaks;
mod buffer;
mod caw;
mod direct;
mod driver;
mod errno;
mod exclusive;
mod flush_errors;
mod inline;
mod limits;
mod overlaps;
mod request;
mod ring;
mod source;
mod threads;
mod unit;
mod unmap;
mod uring;

pub(crate) use breaks::{Breaks, Identifier};
pub(crate) use buffer::Buffer;
pub use caw::{Exchange, compare_and_write_blocking};
pub(crate) use errno::{Op, Storage, translate};
pub use exclusive::ExclusiveOpen;
pub(crate) use limits::{Limits, PAGES_MAX};
pub use source::{Access, FileKey, Source, SourceKind};
pub(crate) use unit::Window;
pub use uring::{IoEngine, UringLun};
