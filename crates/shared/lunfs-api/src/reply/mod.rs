//! The replies. The documentation of a field is what `lunfs schema` says about its key.
//!
//! A disk's `path` is that of the request, below the mount point. Commands make it absolute before
//! they print it.

mod counters;
mod disks;
mod exports;
mod hosts;
mod jobs;
mod mount;

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer, Serialize};

pub use self::counters::*;
pub use self::disks::*;
pub use self::exports::*;
pub use self::hosts::*;
pub use self::jobs::*;
pub use self::mount::*;

/// A reply without content: null, or whatever a later version sends instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Done;

impl<'de> Deserialize<'de> for Done {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Done, D::Error> {
        IgnoredAny::deserialize(from).map(|_| Done)
    }
}
