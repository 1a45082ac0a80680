//! Exhaustive model checking of the lunfs protocol on small volumes.
//!
//! | module | contents |
//! |---|---|
//! | `image` | compact images of slots and locks |
//! | `explore` | the search: safety with stateright, goals on the full state graph |
//! | `hosts` | locks, takeovers, replay, exit records, kept claims; untimed |
//! | `timing` | leases, silence, and the assumptions of each fencing method |
//! | `aborts` | kinds of arrays, and the wait for late writes, for the next two |
//! | `reservations` | keys, paths, preemption and registering again; untimed |
//! | `identification` | paths that come to lead to another LUN |
//! | `intents` | locking by intent records, late writes of live hosts, positions; untimed |
//! | `guard` | named locks, their guard and the hold-off |
//! | `relocation`, `rehoming` | the move of a disk, and of the records of HA, to another volume |
//! | `vm_record` | the record of a VM, and the copies of its definition on two machines |
//! | `file_move` | the move of a plain file within a pool |
//! | `pairing` | promotions, demotions and streams among three sites |
//! | `residence` | the site at which a VM lives, with outages, failovers and switches |
//! | `lending` | first writes on a guest thread, beside the core |
//! | `redo` | the replay of a redo log beside other writers |
//! | `flush_log` | records that spare a flush its commit |
//! | `log_replay` | their replay on a full volume |
//! | `rejoin` | a fenced host that mounts again by itself, and orders that keep it out |
//! | `tokens` | the hand-over between VMs without image locks |
//! | `anchors` | exports that write a disk without its lock |
//! | `cases` | the configurations and their expected results |
//!
//! The guards are the shipped decisions of lunfs-core and lunfs-rules. Each model documents its
//! abstractions.
#![forbid(unsafe_code)]

pub mod aborts;
pub mod anchors;
pub mod cases;
pub mod explore;
pub mod file_move;
pub mod flush_log;
pub mod guard;
pub mod hosts;
pub mod identification;
pub mod image;
pub mod intents;
pub mod lending;
pub mod log_replay;
pub mod pairing;
pub mod redo;
pub mod rehoming;
pub mod rejoin;
pub mod relocation;
pub mod reservations;
pub mod residence;
pub mod timing;
pub mod tokens;
pub mod vm_record;
