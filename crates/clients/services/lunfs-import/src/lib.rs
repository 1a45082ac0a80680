//! Imports disk images and the VMs of VMware onto mounted volumes. `lunfs-image` and `lunfs-vm`
//! read the untrusted input; this crate writes the disks.
//!
//! Each module imports only from earlier rows, which `cargo xtask tidy` enforces.
//!
//! | module | purpose |
//! |---|---|
//! | `qemu_img`, `source` | runs qemu-img; where an image is |
//! | [`partial`], [`origins`] | the files beside a new disk; where a VM is |
//! | `chains`, [`files`] | copies a chain of VMDKs; copies single files |
//! | [`image`] | checks, fetches, unpacks and copies one image |
//! | [`job`], [`instant`] | its import as a job; as the source of an instant disk |
//! | [`create`] | a new disk: its size, and its image |
//! | [`vm`] | a VM with all its disks |

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod chains;
pub mod create;
pub mod files;
pub mod image;
pub mod instant;
pub mod job;
pub mod origins;
pub mod partial;
mod qemu_img;
mod source;
pub mod vm;
