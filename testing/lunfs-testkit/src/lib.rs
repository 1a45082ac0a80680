//! In-memory implementations of the core's environment traits, shared by the core's tests, the
//! crash enumeration and the fuzz targets.
//!
//! | type | trait | |
//! |---|---|---|
//! | [`MemoryLun`] | `Lun` | write cache, fault injection, request log |
//! | [`Time`] | `Clock` | virtual time and the executor that advances it |
//! | [`MemoryFence`] | `Fence` | a table of liveness locks |
//! | [`MemoryMachine`] | `Machine` | processes and redo logs, also for the simulator |
//! | [`Registrations`] | | the keys and the reservation of an array, also for the simulator |
//! | [`XorShift`] | `Rng` | fixed seed |
//!
//! Invariants:
//! - Runs are deterministic and never wait for real time.
//! - All hosts share one machine id and one boot id, both zero.

#![forbid(unsafe_code)]

mod fence;
mod host;
mod image;
mod lun;
mod machine;
mod registrations;
mod rng;
mod time;

pub use fence::MemoryFence;
pub use host::{mount, sleep};
pub use image::Image;
pub use lun::{Event, Fault, Latency, MemoryLun, Op, Request, Stage, Stats, UNMAPPED};
pub use machine::{Daemon, MemoryMachine};
pub use registrations::{Nexus, Registrations};
pub use rng::XorShift;
pub use time::{Hang, Limits, Time};
