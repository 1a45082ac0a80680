//! File exports: an exported file as a FUSE mount whose root is a regular file.
//!
//! | module | job |
//! |---|---|
//! | `frontend` | requests between /dev/fuse and the data path of `guest`; start reading here |
//! | `receive` | reading a request, with its data in aligned memory |
//! | `session` | the core thread's part: handles, locks and attributes |
//! | `state` | what the keeper has for the next daemon |
//! | `orders` | what a move asks of an export |
//! | `mount` | the mount, and the empty file below it |
//!
//! The connection outlives the daemon, because the keeper has its descriptor. The next daemon makes
//! the kernel send the unanswered requests again. So a daemon that has stopped answers none.

mod frontend;
mod mount;
mod orders;
mod receive;
mod session;
mod state;

pub use mount::{FileMount, MountName, abort_file_export, is_connected};
pub use orders::{HandleCommand, Ordered};
pub use session::Session;
pub use state::{FileState, SavedState};
