//! Disk images: format detection, completeness checks, and the files that an image refers to.
//!
//! ```text
//! detect   format, compression or archive type, from the first and last bytes
//! unpack   gzip, xz, zstd, bzip2, tar and zip, into an unlinked file
//! chain    backing files and extents: each is opened once, and only in permitted directories
//! qcow, vmdk, vdi, vhd, ...    headers; every table entry must point into the file
//! raw      completeness of a raw disk, by its partitions (layout) and sibling files (parts)
//! refusal  the reasons by which a caller tells errors apart
//! ```
//!
//! The crate starts no process, prints nothing and asks no daemon; `lunfs disk create` does. Of the
//! host crate it uses only `sys`, which has the magic numbers that exports need too.
//!
//! Invariants:
//! - qemu-img receives open files, never names from an image, so it cannot be redirected to a file
//!   that was not checked here.
//! - An image is untrusted: no contents cause a panic. The `import_*` targets of `lunfs-fuzz` test
//!   this.

#![forbid(unsafe_code)]

pub mod chain;
pub mod detect;
pub mod file;
mod frames;
mod holes;
mod layout;
mod member;
mod parallels;
pub mod parts;
mod qcow;
pub mod raw;
pub mod refusal;
mod tables;
pub mod unpack;
mod vdi;
mod vhd;
mod vhdx;
mod vmdk;
