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
//! | [`run`] | the loops of a drain, a balance and a periodic worker |

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod checks;
pub mod domains;
mod inventory;
pub mod manual;
mod orphans;
pub mod plan;
mod planner;
pub mod queue;
pub mod remains;
pub mod run;
mod task;
pub mod worker;

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::Result;
use lunfs_pool::{Member, Pool};

use self::remains::Obstacle;

/// How to ask the users of a pool whose files and records cannot simply move. They are above this
/// crate, since they look names up in it.
pub struct Tenants {
    /// The files that this machine's VMs would not find after a move, each with the name of one.
    pub direct_files: fn() -> BTreeMap<PathBuf, String>,
    /// What those users keep on a member besides files.
    pub obstacles: fn(&Pool, &Member) -> Result<Vec<Obstacle>>,
}
