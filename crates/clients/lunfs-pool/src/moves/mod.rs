//! Moves files between the members of a pool.
//!
//! | module | purpose |
//! |---|---|
//! | `plain` | moves a plain file or a link |
//! | [`finish`] | ends a move whose command has died in its last steps |
//! | [`manual`] | the rules for `lunfs disk move` |
//! | [`remains`] | what keeps a member in its pool |
//! | [`domains`] | the files that libvirt would not find after a move |
//! | `planner` | which files move where. No I/O |
//! | `inventory` | the files of all members |
//! | [`queue`], [`plan`] | the planned moves, on their sources; a drain or a balance |
//! | `task`, [`worker`] | carries out this machine's share |
//! | [`run`] | the loops of a drain, a balance and a periodic worker |

pub mod domains;
pub mod finish;
mod inventory;
pub mod manual;
mod plain;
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

use self::remains::Obstacle;
use crate::{Member, Pool};

/// How to ask the users of a pool whose files and records cannot simply move. They are above this
/// crate, since they look names up in it.
pub struct Tenants {
    /// The files that this machine's VMs would not find after a move, each with the name of one.
    pub direct_files: fn() -> BTreeMap<PathBuf, String>,
    /// What those users keep on a member besides files.
    pub obstacles: fn(&Pool, &Member) -> Result<Vec<Obstacle>>,
}
