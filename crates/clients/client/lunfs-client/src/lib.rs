//! Finds the mounts of this machine, and talks to their daemons. All other clients build on it.
//!
//! Each module imports only from earlier rows, which `cargo xtask tidy` enforces.
//!
//! | module | purpose |
//! |---|---|
//! | [`terminal`] | how commands read values and print results |
//! | [`control`], [`failure`] | mounts and their sockets; the kind of an error, for scripts |
//! | [`local_files`], [`process`], [`accounts`] | this machine's small files, processes and users |
//! | [`fstab`] | the volumes that are mounted at boot |
//! | [`runtime`], [`wait`], [`long_waits`] | signals; the bounded wait; saying what takes long |
//! | [`location`], [`volume`], [`force`] | what an argument names; changing or ending a mount |
//! | [`disk`], [`records`] | a disk, and requests about it; the records in `.lunfs` |
//! | [`background`], [`job`] | the workers of `--no-wait`; finding and following jobs |
//! | [`monitor`], [`watchlist`] | the state of daemons, and what is expected, for monitoring |

#![forbid(unsafe_code)]
// The print macros panic on a closed pipe and do not escape names. Use `crate::terminal::out`.
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod accounts;
pub mod background;
pub mod control;
pub mod disk;
pub mod failure;
pub mod force;
pub mod fstab;
pub mod job;
pub mod local_files;
pub mod location;
pub mod long_waits;
pub mod monitor;
pub mod process;
pub mod records;
pub mod runtime;
pub mod terminal;
pub mod volume;
pub mod wait;
pub mod watchlist;
