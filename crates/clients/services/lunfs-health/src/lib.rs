//! The diagnosis of a machine: its problems, and what to do about them.
//!
//! The caller gathers a [`Machine`], and gets a [`Diagnosis`]. `status`, the metrics, the page and
//! hooks only show that. Each module imports only from earlier rows.
//!
//! | module | purpose |
//! |---|---|
//! | `facts`, `problem` | what is known about a machine; a problem, its level and its code |
//! | `diagnose` | the problems of the daemon, the storage, other hosts and space |
//! | `exports`, `damage`, `sources` | the problems of exports, damaged files and instant disks |
//! | `ha`, `pools`, `backups` | the problems of named locks and HA, of pools, and of repositories |
//! | `expected`, `watchlist` | the problems of backups, replicas and scrubs; of jobs and chains |
//! | `report` | all problems of each mount, and the verdict about them |
//! | `vms` | the table of VMs |
//!
//! Invariants:
//! - It does no I/O and reads no clock.
//! - What could not be read is a problem of the level `Unknown`.
//! - Replies may come from an older daemon, so a missing key is never a problem by itself.

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod backups;
mod damage;
mod diagnose;
mod expected;
mod exports;
mod facts;
mod ha;
mod pools;
mod problem;
mod report;
mod sources;
mod vms;
mod watchlist;

pub use self::damage::ago;
pub use self::expected::ExpectedRow;
pub use self::facts::{Disagreements, Facts, Local, LunPath, Machine, Observation};
pub use self::problem::{Level, Problem, ProblemRow};
pub use self::report::{Diagnosis, Report};
pub use self::vms::{VmRow, VmTable};
