//! The record of each VM on a volume, by the rules of `lunfs_rules::vm_record` (R56).
//!
//! | module | purpose |
//! |---|---|
//! | `attribute` | how a file names its VM |
//! | `registry` | finds, changes and moves records |
//! | [`census`] | the VMs without a record, and what hosts of 0.7.0 read and lock |
//! | `lock`, `notes` | the one lock of a VM; what the hook leaves for later |
//! | [`owners`] | the VM that a file names |
//! | [`residence`] | why a VM may not start at this site |
//! | [`copies`] | keeps this machine's libvirt and the records in step |
//! | [`hook`] | what libvirt's hook refuses and notes |
//! | [`upkeep`] | what the timer does |

mod attribute;
pub mod census;
pub mod copies;
pub mod hook;
mod lock;
mod notes;
pub mod owners;
mod registry;
pub mod residence;
pub mod upkeep;

pub use self::lock::{Lock, wait_until_released};
pub use self::registry::{Entry, Registry, Volume};
