//! The file, the mount and the volume that a path means. All commands and all clients above this
//! crate ask here, so that each spelling of a file leads to the same one.
//!
//! | module | purpose |
//! |---|---|
//! | [`resolve`] | the file, directory or volumes that an argument means |
//! | [`series`] | the name that backups know a disk by |
//! | [`finish`] | ends a move whose command has died, so that its name leads to a usable file |

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod finish;
pub mod resolve;
pub mod series;
