//! The events that start hooks, and lines of the log.

use serde::{Deserialize, Serialize};

use crate::record;
use crate::record::{Object, Record as _, Unknown};
use crate::reply::Fullness;

/// Something that an administrator's hook may act on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// This host has reached a step in the takeover of another.
    Takeover(TakeoverEvent, Takeover),
    /// The free space has crossed a threshold.
    Space(SpaceChange),
    /// A path to the LUN was lost or restored.
    Path(PathChange),
    /// A damaged block was found, or is gone.
    Damage(DamageChange),
    /// The HA agent of this mount has acted on a workload.
    Ha(crate::ha::Change),
}

/// A step of a takeover. A claim is followed by one of the others, unless the daemon dies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TakeoverEvent {
    /// The dead host's slot is claimed.
    Claimed,
    /// The host is fenced, its journal replayed and its slot free.
    Recovered,
    /// The takeover failed, and any host may try again.
    HandedBack,
    /// It failed, and no host can try again until this one unmounts.
    Kept,
}

record! {
    /// The host that is taken over.
    pub struct Takeover {
        /// Its slot.
        pub slot: u32,
        /// Its incarnation; only with the claim.
        #[key(optional)]
        pub incarnation: Option<u64>,
        /// Its name.
        #[key(optional)]
        pub name: Option<String>,
        /// The figures of the replay, or the error.
        #[key(flatten)]
        pub details: Unknown,
    }

    /// A new level of free space.
    pub struct SpaceChange {
        /// The level.
        pub fullness: Fullness,
        /// Bytes of the volume, if the level is worse than before.
        #[key(optional)]
        pub total: Option<u64>,
        /// Bytes that are available, likewise.
        #[key(optional)]
        pub available: Option<u64>,
        /// The available share, if the level is better than before.
        #[key(optional)]
        pub percent: Option<u64>,
    }

    /// A new state of a path.
    pub struct PathChange {
        /// The kernel's name of its disk.
        pub device: String,
        /// The kernel's state of it, or `removed`.
        pub state: String,
        /// Whether it can carry I/O.
        pub is_up: bool,
        /// The number of paths that can.
        pub up: usize,
    }

    /// A damaged block that was found, or is gone.
    pub struct DamageChange {
        /// `found` or `gone`.
        pub state: String,
        /// The number of the block.
        pub block: u64,
        /// `lock`, `inode`, `node`, `group`, `flush_log` or `flush_log_space`.
        pub part: String,
        /// The path from the volume's root of a file that needs it.
        #[key(optional)]
        pub path: Option<String>,
    }
}

impl Event {
    /// Its fields, as the log and the hooks have them.
    pub fn fields(&self) -> Object {
        match self {
            Event::Takeover(_, takeover) => takeover.to_object(),
            Event::Space(change) => change.to_object(),
            Event::Path(change) => change.to_object(),
            Event::Damage(change) => change.to_object(),
            Event::Ha(change) => change.to_object(),
        }
    }
}

/// A line of the log.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LogEntry {
    /// When it was logged.
    pub time_ms: u64,
    /// `info`, `warn` or `error`.
    pub level: String,
    /// The name of its event.
    pub event: String,
    /// Its text.
    pub message: String,
    /// Its other fields.
    pub fields: Object,
}
