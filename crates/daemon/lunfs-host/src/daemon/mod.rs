//! The processes of a mount, from joining to their exit.
//!
//! | module | purpose |
//! |---|---|
//! | `session` | the life cycle of a mount, with restarts |
//! | `parent` | the process that outlives the daemon and writes its exit record |
//! | `rejoin` | what that process reads from the LUN before an unattended start |
//! | `history` | what such a start knows of the daemons before it |
//! | `seal` | keeps files out of the directory below a mount that is being replaced |
//! | `cause` | why the daemon of a dead mount has ended |
//! | `force` | forced unmount of an unresponsive daemon |

pub mod earlier_boot;
pub mod history;
pub mod parent;
pub mod rejoin;
pub mod seal;
pub(crate) mod session;
