//! Crash enumeration: verifies the crash states of every operation, exhaustively up to a bound.
//!
//! ```text
//!  fixture -> case: operations on a recorded LUN -> events
//!                       |  at each event: every legal subset of the volatile writes
//!                       v
//!                     image -> another host recovers, scans, unmounts; checker -> verdict
//!                       |                                          (once per distinct image)
//!                       v
//!                     recorded recovery -> its events -> images -> a third host -> verdict
//! ```
//!
//! | module | role |
//! |---|---|
//! | `env`, `recorder` | the environment and the event log |
//! | `crash_states` | the images that a crash may leave |
//! | `step`, `operation`, `execute` | the workload |
//! | `model`, `verdict`, `listing` | the states allowed after a crash |
//! | `fixture`, `case` | the prepared volume; one recorded run |
//! | `survivor` | recovery and the checker |
//! | `engine`, `command` | the driver and its statistics |
//!
//! The enumeration is deterministic.

mod case;
pub mod command;
mod crash_states;
mod engine;
mod env;
mod execute;
mod fixture;
mod guest;
mod listing;
mod model;
mod operation;
mod recorder;
mod step;
mod survivor;
mod verdict;
