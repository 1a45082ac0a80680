//! The lock of the state that the core shares with guest threads.
//!
//! `lunfs-threads` compiles the modules that use it with a lock whose scheduler explores the orders
//! of threads. A lock from elsewhere would be hidden from it.

pub(crate) use std::sync::{Mutex, MutexGuard};
