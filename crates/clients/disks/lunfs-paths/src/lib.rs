//! The file, the mount and the volume that a path means. All commands and all clients above this
//! crate ask here, so that each spelling of a file leads to the same one.
//!
//! | module | purpose |
//! |---|---|
//! | [`pool`] | volumes that share one set of names |
//! | [`resolve`] | the file, directory or volumes that an argument means |
//! | [`series`] | the name that backups know a disk by |

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod pool;
pub mod resolve;
pub mod series;
