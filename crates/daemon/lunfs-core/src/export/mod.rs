//! The rules of exports: what a client of a block device may rely on, also when its daemon dies.
//! The protocols, sockets and buffers are in the host crate.
//!
//! ```text
//!  enter -> admission -> write, zero ---overwrite of committed blocks--> LUN
//!            (replay)        '----------any other change--> volume and redo log
//!                        flush_for_client: flushes both paths, then drops the entries
//! ```
//!
//! Invariants:
//! - R23: an acknowledged change is durable, or in the redo log, or an overwrite of committed
//!   blocks that the log does not name.
//! - R24: an entry is dropped only by a flush that began after its change had completed. A failed
//!   flush reaches a client, even through the next daemon.
//! - R25: a client resumes only after the replay of its log, and only if the file is as new as its
//!   last flush and, unless its export is shared, no new writer has changed it since.
//! - R26: unless the file is shared on purpose, a guest writes only under the writer lock, and
//!   migrates only with all its writes durable.
//! - R34: a replay changes no byte that anything has changed since (`chain/effect.rs`).
//!
//! | file | job |
//! |---|---|
//! | `machine` | the traits for processes, and for files that outlive a daemon |
//! | `redo_log/` | the log of acknowledged but unflushed changes |
//! | `file` | `BlockFile`: one export's handle of a file |
//! | `write` | the choice between the two paths, and logged changes (R23) |
//! | `flush` | a client's flush (R24) |
//! | `flush_log` | when a disk gets a flush log (R51) |
//! | `admission`, `resumption`, `served` | replay or refusal when a client connects (R25) |
//! | `writer`, `standby`, `guest` | the writer lock, and migration (R26) |
//! | `anchored` | the requests of an anchored disk, which need no lock (R49) |
//! | `boot_trace` | what a guest reads while it boots |
//! | `handles/` | the same for processes that open an export as a file |

mod admission;
mod anchored;
mod boot_trace;
mod file;
mod flush;
mod flush_log;
mod guest;
mod handles;
pub mod machine;
pub mod redo_log;
mod resumption;
mod served;
mod standby;
mod write;
mod writer;

pub use boot_trace::BootTrace;
pub use file::{BlockFile, ImageProbe, Writable};
pub use guest::{Admission, Guest, Origin, Position, Rings, forget_guest};
pub use handles::{Handle, HandleTable, Handles, TableStore, handle_id};
pub use resumption::{Refusal, Resumption};
pub use served::unlist_all;
pub use writer::{Attachment, holders};
