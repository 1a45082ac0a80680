//! The membership protocol of one real host, against forged slots and a scripted fence.

mod admission;
pub mod fixture;
mod heartbeats;
mod lease_and_unmount;
mod takeover;
mod waiters;
