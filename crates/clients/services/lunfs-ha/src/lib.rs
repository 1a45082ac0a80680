//! Named locks, their guard, and high availability, on top of a mount. The rules are in
//! `lunfs_rules::ha`.
//!
//! ```text
//!  lunfs lock, agent, libvirt's hook --record--> .lunfs on the volume <--regain, release,--.
//!                 `--ticket--> /run/lunfs/guard --> guard --freeze, thaw, kill--> workload |
//!                                                    ^ `------- definitions, roster -------'
//!                                                    `--lease-- daemon
//! ```
//!
//! Each module imports only from earlier rows, which `cargo xtask tidy` enforces.
//!
//! | module | purpose |
//! |---|---|
//! | `mount_points`, `cgroup` | the volumes of this machine; the processes of a command |
//! | `domain_lock` | orders the comparisons of a domain with its records |
//! | `site`, `ticket` | a mount point and its daemon; an order to the guard |
//! | `table`, `reaper` | the stored state of HA; the parent of a guarded command |
//! | `machines` | the reports and rosters, of which only changed ones are read again |
//! | `storage` | the volumes, files and devices that a workload needs |
//! | `merge`, `snapshots` | keep the stored definition and snapshots of a domain current |
//! | `guard` | the process that freezes, kills and observes |
//! | `locks` | taking and releasing a named lock |
//! | `view`, `markers` | reading the state of HA; what libvirt's hook knows of it |
//! | `vm_records` | keeps the record of a VM in step with its workload |
//! | `pools` | what HA has on the members of a pool |
//! | `domains` | libvirt's hook |
//! | `rehoming` | moves workloads to the records of another volume |
//! | `agent` | starts, stops and moves the workloads of one machine |
//! | `guarded` | a command under a named lock |
//! | `admin` | what `lunfs ha` changes |

#![forbid(unsafe_code)]

pub mod admin;
pub mod agent;
pub mod cgroup;
mod domain_lock;
pub mod domains;
pub mod guard;
pub mod guarded;
pub mod locks;
mod machines;
pub mod markers;
pub mod merge;
pub mod mount_points;
pub mod pools;
pub mod reaper;
pub mod rehoming;
pub mod site;
pub mod snapshots;
pub mod storage;
pub mod table;
pub mod ticket;
pub mod view;
pub mod vm_records;
