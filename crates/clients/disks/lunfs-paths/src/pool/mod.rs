//! Pools: independent volumes that share one set of names (docs/pools.md).
//!
//! A file's name is its path below the root of the member that has it. `/@POOL/NAME` spells it,
//! and so does NAME below the mount point of any present or former member. There is no catalogue:
//! each lookup asks the members.
//!
//! | module | purpose |
//! |---|---|
//! | [`record`] | the list of members, its changes, and the newest of its copies. No I/O |
//! | [`verdict`] | which member has a name. No I/O |
//! | `members` | a pool and its members |
//! | `memory` | what this machine has last seen of its pools |
//! | [`watched`] | the members, for monitoring |
//! | `survey` | reads the pools from this machine's mounts |
//! | `lookup` | finds a name |
//! | [`duplicates`] | marks the names that several members have |
//! | [`tree`] | walks and creates directories |
//! | [`placement`] | the member for a new file |
//! | [`membership`] | creates pools, and adds and removes members |
//!
//! Invariant: a lookup asks a daemon before it accesses that daemon's mount, and gives up on both
//! after a time. So a member that hangs delays the files of the others, but does not block them.

pub mod duplicates;
mod lookup;
mod members;
pub mod membership;
mod memory;
pub mod placement;
pub mod record;
mod survey;
pub mod tree;
pub mod verdict;
pub mod watched;

pub use self::lookup::{Located, Named, Unfinished, locate, named, of};
pub use self::members::{Member, Pool, Unresolved, is_missing, spelled};
pub use self::memory::{Backlog, check_memory, note_backlog, remembered, was_split};
pub use self::survey::{all, may_be_in_pool, writable_volumes};
