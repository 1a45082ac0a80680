//! `lunfs setup`: makes a machine ready for a volume, and undoes that.
//!
//! | module | purpose |
//! |---|---|
//! | `actions` | runs programs, and edits the files of the machine |
//! | `steps` | the mount and the units. `lunfs-vm` has the steps of the managers |
//! | `plan` | which steps are taken, kept or undone, and the list of those that were taken |
//! | `missing` | what only an administrator can do |
//!
//! Invariants:
//! - It writes no device, and deletes no file on a volume.
//! - It takes a step once, and undoes only what it has done. So an administrator's change stays.

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod actions;
mod missing;
mod plan;
mod steps;

pub use self::missing::{Missing, missing};
pub use self::plan::{Plan, Planned, Verdict};
pub use self::steps::{Request, stable_name};
