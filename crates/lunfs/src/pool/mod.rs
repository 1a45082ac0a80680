//! Moves files between the members of a pool. `lunfs_ha::pool` has their names and members.
//!
//! | module | purpose |
//! |---|---|
//! | `plain` | moves a plain file or a link |
//! | [`finish`] | ends a move whose command has died in its last steps |
//! | [`manual`] | the rules for `lunfs disk move` |
//! | [`remains`] | what keeps a member in its pool |

pub mod finish;
pub mod manual;
mod plain;
pub mod remains;
