//! The FUSE front end: translates POSIX operations into calls of the core.
//!
//! ```text
//!  device     reads requests in order, on the core thread
//!  fuse_wire  decodes them
//!  dispatch   one local task per request
//!  server     node id -> FileId, calls the volume
//!  caching    lets the kernel cache the result; `revocation` takes that back
//!  fuse_wire  encodes the reply
//! ```
//!
//! - A node id is the address of the inode, or 1 for the root. An unguessable generation
//!   distinguishes files that reuse an address.
//! - The kernel caches names and attributes only while this host holds their lock. Otherwise it
//!   sends GETATTR before each cached read. So changes by other hosts are visible at once, and
//!   nothing is served while the lease is expired, except by mount_point.rs. page_cache.rs
//!   describes the coherence of pages.
//! - The kernel checks permissions (`default_permissions`) and translates the owners of ID-mapped
//!   mounts. credentials.rs finds the caller for the two privileges that lunfs grants itself.
//! - `fcntl` and `flock` locks are passed to the core, which makes them cluster-wide (locks.rs).
//!
//! Guarantees to applications: docs/reference/guarantees.md.

mod caching;
mod copy;
mod credentials;
mod damaged;
mod device;
mod dispatch;
mod durable;
mod grants;
mod in_flight;
mod interrupts;
mod listing;
mod locks;
mod mount;
mod mount_point;
mod nodes;
mod notify;
mod open_file;
mod page_cache;
mod page_ranges;
mod pool_refresh;
mod removal;
mod revocation;
mod server;
mod threads;
mod uncached;
mod xattrs;

pub use mount::{FuseMount, FuseOptions};
