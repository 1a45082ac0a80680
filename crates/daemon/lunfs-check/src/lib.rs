//! The checker: reads a whole volume and reports inconsistencies. Repair is a separate step.
//!
//! To avoid sharing bugs with the core, it relies only on docs/reference/format.md and the
//! decoders of `lunfs-format`. Journals and flush logs are the exception: they are read by the
//! replay code, since the question is whether replay would refuse them.
//!
//! ```text
//!  superblocks -> slots -> groups, journals -> walk from the root and the orphan lists
//!                                                  |  objects, names, references to blocks
//!                                                  v
//!              slots again -> names and links, space (R12) -> confirm -> Report
//! ```
//!
//! | module | contents |
//! |---|---|
//! | `report` | options, findings, repairs, the report |
//! | `suspects` | findings that may turn out to be concurrent changes |
//! | `media` | reading, the superblock |
//! | `slots`, `groups` | the heartbeat region; system locks, groups, journals |
//! | `packed` | the bitmaps in little memory |
//! | `unreplayed` | journals that replay would refuse |
//! | `content`, `rules` | validation of blocks and tree entries: pure |
//! | `references`, `layers` | the references found to blocks and to layers |
//! | `walk`, `examine`, `tree` | traversal of objects and their trees |
//! | `flush_log` | the flush logs that dead hosts have left |
//! | `space` | every used block has exactly one reference, and the bitmaps agree (R12) |
//! | `nameless` | unreachable inodes in leaked space |
//! | `logged` | blocks that are older than their images in journals |
//! | `outdated` | superblocks that are older than the rest of the volume |
//! | `confirm` | the errors that hold on a mounted volume |
//! | `plan` | the repairs of shared structures |
//! | `run` | one check from start to end |
//! | `rebuild/`, `loss` | the repair of files, directories and space, and what it loses |
//! | `unreadable` | takes unreadable blocks for damaged ones |
//! | `repair/` | one repair from start to end, and its undo |
//!
//! - Input is untrusted: any bytes yield a report. Each object is visited once, each node once
//!   per owning tree, and nothing recurses. So the walk terminates, with memory proportional to the
//!   metadata.
//! - While hosts are live, an error is confirmed only if each lock it depends on was free or stale,
//!   and is unchanged when read again at the end.

#![forbid(unsafe_code)]

mod confirm;
mod content;
mod examine;
mod flush_log;
mod groups;
mod layers;
mod logged;
mod loss;
mod media;
mod nameless;
mod outdated;
mod packed;
mod plan;
mod rebuild;
mod references;
mod repair;
mod report;
mod rules;
mod run;
mod slots;
mod space;
mod suspects;
mod tree;
mod unreadable;
mod unreplayed;
mod walk;

pub use loss::{Loss, Lost};
pub use outdated::ensure_current_start;
pub use repair::{GivenUp, Patch, Plan, RepairOptions, UndoStore, dry_run, repair, undo};
pub use report::{Finding, Options, Repair, Report, Severity};
pub use run::check;
