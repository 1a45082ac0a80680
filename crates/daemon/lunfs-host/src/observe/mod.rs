//! What a daemon tells about itself. No decision about the volume depends on it.
//!
//! | module | purpose |
//! |---|---|
//! | `watch` | the state for `status`, the metrics and the page |
//! | `attributes` | roles and sources of disks, as replies have them |
//! | `fullness` | low-space warnings |
//! | `damage` | damaged blocks, for the log, hooks and `watch` |
//! | `takeovers` | the takeovers by this host, for hooks and `watch` |
//! | `hooks` | programs that run on events |

pub(crate) mod attributes;
mod damage;
pub(crate) mod fullness;
pub mod hooks;
pub mod takeovers;
pub mod watch;
