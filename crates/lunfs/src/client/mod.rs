//! Finds a mount and asks its daemon.

pub mod backups;
pub mod job;
pub mod location;
pub mod members;
pub mod monitor;
pub mod pools;
pub mod runs;
pub mod version;
pub mod volume;
