//! A storage array for tests: one SCSI logical unit with COMPARE AND WRITE and persistent
//! reservations, a log of every command, and fault injection.
//!
//! The fence of lunfs is judged against this crate. It follows SAM-5, SPC-4, SBC-3 and RFC 7143 and
//! shares no code with lunfs. It is never part of the shipped binary.
//!
//! ```text
//! control   the control socket and its client
//! iscsi     Target: portals, login, data transfer, task management, cut paths
//! unit      Unit: the task set, fault rules, the log; usable without a network
//! server    the device server: medium, thin pool, controllers, reservations, parameter pages
//! scsi      nexus, status, sense, CDB decoding
//! ```

#![forbid(unsafe_code)]

mod config;
pub mod control;
mod iscsi;
mod scsi;
mod server;
mod unit;

pub use config::{Admission, Config, Gateways, Lie, Persistence};
pub use iscsi::{Portal, Target, TargetConfig};
pub use scsi::{Completion, Nexus, Operation, Paths, Sense, Status};
pub use server::{
    AccessState, Failover, PoolUsage, Registration, Reservation, ReservationType, Statistics,
};
pub use unit::{Fault, Lost, Record, Rule, State, Task, Unit};
