//! File exports: an exported file as a FUSE mount whose root is a regular file.
//!
//! | module | job |
//! |---|---|
//! | `frontend` | requests between /dev/fuse and the data path of `guest`; start reading here |
//! | `receive` | reading a request, with its data in aligned memory |
//! | `session` | the core thread's part: handles, locks and attributes |
//! | `state` | what the keeper has for the next daemon |
//! | `orders`, `moved` | what a move asks of an export; which volume serves it afterwards |
//! | `mount`, `directory` | the mount, and the empty file below it |
//!
//! The connection outlives the daemon, because the keeper has its descriptor. The next daemon makes
//! the kernel send the unanswered requests again. So a daemon that has stopped answers none.

mod directory;
mod frontend;
mod mount;
mod moved;
mod orders;
mod receive;
mod session;
mod state;

pub use directory::{FILE_EXPORTS, change_name, create_directories};
pub use mount::{FileMount, MountName, abort_file_export, file_exports, is_connected};
pub use moved::{last_move, new_server_of, note_server};
pub use orders::{Order, Ordered};
pub use session::Session;
pub use state::{FileState, SavedState};
