//! The processes of a mount, from joining to their exit.
//!
//! | module | purpose |
//! |---|---|
//! | `session` | the life cycle of a mount, with restarts |
//! | `parent` | the process that outlives the daemon and writes its exit record |
//! | `force` | forced unmount of an unresponsive daemon |

pub mod force;
pub mod parent;
pub(crate) mod session;
