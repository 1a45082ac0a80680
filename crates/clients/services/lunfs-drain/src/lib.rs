//! Moves files between the members of a pool, and disks between any volumes.
//!
//! | module | purpose |
//! |---|---|
//! | [`queue`] | the moves from a volume, in a record on it |
//! | [`remains`] | what keeps a member in its pool |
//! | [`domains`] | the files that libvirt would not find after a move |
//! | `planner` | which files move where. No I/O |
//! | `inventory`, `checks` | the files of all members; what refuses the move of one |
//! | [`manual`], [`plan`] | queue a move by hand; a drain or a balance |
//! | `task`, `orphans`, [`worker`] | carry out this machine's share of the queues |
//! | [`run`], [`periodic`] | the command of a drain or a balance; the timer of each machine |

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod checks;
pub mod domains;
mod inventory;
pub mod manual;
mod orphans;
pub mod periodic;
pub mod plan;
mod planner;
pub mod queue;
pub mod remains;
pub mod run;
mod task;
pub mod worker;

use anyhow::Result;
use lunfs_paths::pool::{Member, Pool};

use self::remains::Obstacle;

/// Asks HA what it keeps on a member. HA is above this crate, since it reports its obstacles here.
pub type Tenants = fn(&Pool, &Member) -> Result<Vec<Obstacle>>;
