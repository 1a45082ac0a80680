//! The data mover: copies, moves, sends and receives disks, as a user of their mounts.
//!
//! All four transfer *versions*: snapshots, each as the difference from one that the target has.
//! A daemon lists the work as a job, and enforces the roles that keep users away (R31).
//!
//! Each module imports only from earlier rows, which `cargo xtask tidy` enforces.
//!
//! | module | purpose |
//! |---|---|
//! | `pipeline`, `throttle`, `plan` | parallel work in order; its rate; which versions travel |
//! | `stream` | the format of `send` |
//! | `prune`, `lost`, `new_file` | which snapshots expire; giving up a source; a stream's file |
//! | `pairs`, `points` | which disk a replica follows; the recovery points of a VM |
//! | `overlay`, `room` | images that need other files; the free space of a target |
//! | `job`, `reader`, `traits` | progress and pace; a readable version; owner, time and the like |
//! | `scrub` | the checksums of snapshots, and the reader that verifies them |
//! | `snapshots`, `eviction` | deleting snapshots; taking a replica from its receiver |
//! | `target`, `import`, `supply` | a disk that is being written; raw images; serving a source |
//! | `instant`, `nbd` | giving a disk a source; images that qemu-nbd reads |
//! | `offload`, `archived` | copies by the array; moving a disk that stays in the archive |
//! | `promotion` | turning a replica into a disk, and back |
//! | `mirror`, `send`, `receive` | versions from disk to disk, to a stream, and from one |
//! | `copy` | a copy |
//! | `relocate` | a move |

#![forbid(unsafe_code)]

mod archived;
pub mod copy;
pub mod eviction;
pub mod import;
pub mod instant;
pub mod job;
pub mod lost;
mod mirror;
pub mod nbd;
pub mod new_file;
mod offload;
pub mod overlay;
pub mod pairs;
pub mod pipeline;
pub mod plan;
pub mod points;
pub mod promotion;
pub mod prune;
pub mod reader;
pub mod receive;
pub mod relocate;
pub mod room;
pub mod scrub;
pub mod send;
pub mod snapshots;
pub mod stream;
pub mod supply;
pub mod target;
mod throttle;
pub mod traits;
