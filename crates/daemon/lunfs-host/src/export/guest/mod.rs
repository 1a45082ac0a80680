//! The data path of guests, which vhost-user-blk and file exports share.
//!
//! ```text
//!  guest thread:  frontend --> pipeline --map cache--> uring --> LUN
//!                                 | commands   ^ mailbox
//!  core thread:                   '--> core_thread --> the exported file
//! ```
//!
//! | module | job |
//! |---|---|
//! | `pipeline` | a request from its start to its result; start reading here |
//! | `direct`, `runs`, `uring`, `flush` | the part of that path that bypasses the core |
//! | `in_flight` | the requests in flight, and their limits |
//! | `mailbox` | the messages between both threads |
//! | `core_thread` | map lookups, copied I/O and flushes on behalf of a guest thread |
//! | `frontend` | what a protocol adds, and the end of a connection |
//! | `pool`, `thread` | the guest threads, which all connections share |

mod core_thread;
mod direct;
mod flush;
mod frontend;
mod in_flight;
mod mailbox;
mod pipeline;
mod pool;
mod records;
mod runs;
mod thread;
mod uring;

pub use core_thread::serve;
pub use frontend::Frontend;
pub use mailbox::{Failure, Mailbox};
pub use pipeline::{Action, Finished, GuestRequest, Pipeline};
pub use thread::{Descriptor, Round};
pub use uring::{BUFFERS_MAX, Vector};
