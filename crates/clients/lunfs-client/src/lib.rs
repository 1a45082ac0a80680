//! Finds the mounts of this machine, and talks to their daemons.

#![forbid(unsafe_code)]

pub mod control;
pub mod force;
