//! The diagnosis of `lunfs status`: the problems of mounts, and what to do about them.
//!
//! The caller gathers an [`Observation`] of each mount point, and gets a [`Report`]. Each module
//! imports only from earlier rows.
//!
//! | module | purpose |
//! |---|---|
//! | `facts`, `problem` | what is known about a mount; a problem, its level and its code |
//! | `diagnose` | the problems of the daemon, the storage, other hosts, jobs and space |
//! | `exports`, `damage`, `sources` | the problems of exports, damaged files and instant disks |
//! | `ha`, `pools`, `backups` | the problems of named locks and HA, of pools, and of backups |
//! | `report` | all problems of a mount, and the verdict about all mounts |
//!
//! Invariants:
//! - It does no I/O and reads no clock.
//! - Replies may come from an older daemon, so a missing key is never a problem by itself.

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod backups;
mod damage;
mod diagnose;
mod exports;
mod facts;
mod ha;
mod pools;
mod problem;
mod report;
mod sources;
#[cfg(test)]
mod tests;

pub use self::backups::Backups;
pub use self::damage::ago;
pub use self::facts::{Disagreements, Facts, LunPath, Observation};
pub use self::problem::{Level, Problem, ProblemRow};
pub use self::report::{Report, Verdict, add_backups};
