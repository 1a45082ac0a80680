//! `lunfs backup` on real mounts, with restic as the judge.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

mod background;
mod checksums;
mod damage;
mod domains;
mod faults;
mod held;
mod instant;
mod maintenance;
mod origins;
mod programs;
pub mod proxmox;
mod proxy;
mod released;
mod rounds;
pub mod scrubs;
mod servers;
mod settings;
pub mod site;
