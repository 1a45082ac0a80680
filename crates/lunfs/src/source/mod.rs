//! A volume without a daemon: reading it, and choosing its fence, locking and timing.

pub mod locking;
pub mod reader;
pub mod sharing;
pub mod trust;
pub mod unmounted;
