//! A deterministic simulator with fault injection.
//!
//! It runs the unmodified core on a LUN that tears, delays and loses writes, with drifting clocks
//! and hosts that crash, pause and restart, and checks every rule. Time is virtual and all
//! randomness comes from the seed, so a seed reproduces a run.
//!
//! | module | responsibility |
//! |---|---|
//! | `executor` | virtual time, tasks, timers |
//! | `lun`, `clock`, `fence` | the core's environment traits |
//! | `world`, `host` | starting and ending processes |
//! | `model` | the results that reads may return |
//! | `workload` | operations, each checked against the model |
//! | `guests` | virtual machines on exports, which outlive their daemons |
//! | `checkers` | rules checked on the LUN's requests and contents |
//! | `schedule` | one run, from seed to verdict |
//! | `story` | the events behind a finding |
//! | `script` | scripted runs for tests |
//! | `crowd` | up to 128 machines that boot together, and lose eight |
//! | `enumerate` | exhaustive crash testing of single operations |
//! | `failover` | HA agents and libvirt, without a LUN |
#![forbid(unsafe_code)]

pub mod checkers;
pub mod clock;
pub mod crowd;
pub mod enumerate;
pub mod executor;
pub mod failover;
pub mod fence;
pub mod finding;
pub mod growth;
pub mod guests;
pub mod host;
pub mod lun;
pub mod model;
pub mod rng;
pub mod schedule;
pub mod script;
pub mod signal;
pub mod sources;
pub mod stats;
pub mod story;
pub mod trace;
pub mod upgrade;
pub mod workload;
pub mod world;
