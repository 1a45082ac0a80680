//! The control protocol between commands and the daemon of a mount, as types. No I/O.
//!
//! A connection carries one request and one response, each a line of JSON. A daemon outlives an
//! upgrade of the program, so either side may be the older one.
//!
//! Invariants:
//! - Keys and values keep their released spelling. A later version only adds some.
//! - A key that is missing from a reply has its default, and an unknown key or name is no error.
//! - An older daemon rejects an unknown request, but ignores an unknown key of a known one. An
//!   option that must not be ignored is therefore a request of its own.
//!
//! | module | contents |
//! |---|---|
//! | [`request`] | each request with the type of its reply. **A new request** starts here |
//! | [`reply`], [`watch`] | the replies; the one for monitoring |
//! | `response` | the two lines of a connection, and the kinds of errors |
//! | [`event`] | the events that start hooks, and lines of the log |
//! | [`ha`] | leases for the guard, and the state of HA |
//! | [`backup`] | what is wrong in repositories |
//! | [`watchlist`] | what is expected of a volume, and what has failed there |
//! | [`scrub`] | what scrubs have found |
//! | [`transfer`] | the roles of disks, and the jobs of the data mover |
//! | [`source`] | where the data of an instant or archived disk is, and how a daemon reads it |
//! | [`mod@record`], [`schema`] | how a reply is declared, encoded and described |

#![forbid(unsafe_code)]

pub mod backup;
pub mod event;
pub mod ha;
mod names;
pub mod record;
pub mod reply;
pub mod request;
mod response;
pub mod schema;
pub mod scrub;
pub mod source;
pub mod transfer;
pub mod watch;
pub mod watchlist;

pub use request::{Call, Request};
pub use response::{Dialect, ErrorKind, Failure, Response};
