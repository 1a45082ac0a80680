//! Disk images: format detection, completeness checks, and the files that an image refers to.
//!
//! ```text
//! detect   format, compression or archive type, from the first and last bytes
//! unpack   gzip, xz, zstd, bzip2, tar and zip, into an unlinked file
//! chain    backing files and extents: each is opened once, and only in permitted directories
//! vmdk     reads the chains of VMware; siblings and manifest tell an old or damaged one
//! survey   the VMs in sources, each a store (directory, OVA or datastore) of blobs (files)
//! given    opens sources; lun reads and finds the devices of a datastore
//! qcow, vdi, vhd, ...    headers; every table entry must point into the file
//! raw      completeness of a raw disk, by its partitions (layout) and sibling files (parts)
//! refusal  the reasons by which a caller tells errors apart
//! ```
//!
//! The crate starts no process, prints nothing and asks no daemon; the `lunfs` program does.
//!
//! Invariants:
//! - qemu-img receives open files, never names from an image, so it cannot be redirected to a file
//!   that was not checked here.
//! - A file that cannot be read is an error, and never counts as absent or as another format.
//! - An image is untrusted: no contents cause a panic. The `import_*` targets of `lunfs-fuzz` test
//!   this.

#![forbid(unsafe_code)]

pub mod blob;
pub mod chain;
mod datastore;
pub mod detect;
pub mod file;
mod frames;
pub mod given;
mod holes;
mod layout;
pub mod lun;
pub mod manifest;
mod member;
pub mod neighbours;
mod parallels;
pub mod parts;
mod qcow;
pub mod raw;
pub mod refusal;
pub mod siblings;
pub mod sources;
pub mod store;
pub mod survey;
mod tables;
#[cfg(test)]
mod testing;
pub mod unpack;
mod vdi;
mod vhd;
mod vhdx;
pub mod vmdk;
