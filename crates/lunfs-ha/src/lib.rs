//! Named locks, their guard, and high availability, on top of a mount. The rules are in
//! `lunfs_core::ha`.
//!
//! ```text
//!  lunfs lock, agent, libvirt's hook --record--> .lunfs on the volume <--regain, release--.
//!                 `--ticket--> /run/lunfs/guard --> guard --freeze, thaw, kill--> workload |
//!                                                    ^ `----------------------------------'
//!                                                    `--lease-- daemon
//! ```
//!
//! Each module imports only from earlier rows, which `cargo xtask tidy` enforces.
//!
//! | module | purpose |
//! |---|---|
//! | `store`, `cgroup`, `process`, `virsh` | records on the volume; workloads; libvirt's client |
//! | `definition` | the storage in a domain's XML |
//! | `site`, `ticket` | a mount point and its daemon; an order to the guard |
//! | `guard` | the process that freezes and kills |
//! | `locks` | taking and releasing a named lock |
//! | `table` | the stored state of HA |
//! | `view`, `domains` | what that state means; libvirt's hook and definitions |
//! | `agent` | starts, stops and moves the workloads of one machine |

#![forbid(unsafe_code)]

pub mod agent;
pub mod cgroup;
pub mod definition;
pub mod domains;
pub mod guard;
pub mod locks;
mod process;
pub mod site;
pub mod store;
pub mod table;
pub mod ticket;
pub mod view;
pub mod virsh;
