//! Moves files between the members of a pool. `lunfs_ha::pool` has their names and members.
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

pub mod domains;
pub mod finish;
mod inventory;
pub mod manual;
mod plain;
pub mod plan;
mod planner;
pub mod queue;
pub mod remains;
mod task;
pub mod worker;
