//! The reply to `Request::Watch`. Fields are JSON keys; a missing one has its default, so that
//! versions can add some. Times of day are milliseconds since 1970.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::sys::latency::Histogram;
use crate::sys::waits::LongWait;

/// The state of a mount.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// The label of the volume.
    pub label: String,
    /// The name of this host.
    pub name: String,
    /// The fencing method.
    pub fence: String,
    /// The locking method.
    pub locking: String,
    /// Why the volume should lock by intent records, if it does not.
    pub unsound_locking: Option<String>,
    /// When the mount began.
    pub started_ms: Option<u64>,
    /// When this was made.
    pub now_ms: u64,
    /// The heartbeat interval.
    pub heartbeat_ms: u64,
    /// Whether I/O waits for a heartbeat to succeed.
    pub lease_expired: Option<bool>,
    /// Whether writes wait for space in the array's pool.
    pub pool_full: Option<bool>,
    /// What the daemon has been waiting for for longer than 5 s.
    pub waits: Vec<LongWait>,
    /// The space as last polled.
    pub space: Option<Space>,
    /// The hosts as last read, then those that have left recently.
    pub hosts: Vec<Host>,
    /// The paths of this machine.
    pub paths: Vec<Path>,
    /// Waits for locks of other hosts.
    pub locks: Option<Locks>,
    /// The core's counters.
    pub counters: BTreeMap<String, u64>,
    /// Requests to the LUN since the mount.
    pub io: Vec<Histogram>,
    /// The same over the last seconds.
    pub io_now: Option<Sample>,
    /// This host's exports.
    pub exports: Vec<Export>,
    /// Events in the hook queues of this machine.
    pub hook_events_pending: Option<u64>,
    /// What is new since the cursor of the request, if it had one.
    pub updates: Option<Updates>,
}

/// Space in bytes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Space {
    /// Allocatable.
    pub total: u64,
    /// Free.
    pub free: u64,
    /// Available to any user.
    pub available: u64,
    /// `enough`, `low` or `critical`.
    pub fullness: String,
}

/// An incarnation of a slot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Host {
    /// Its slot.
    pub slot: u32,
    /// Its incarnation.
    pub incarnation: u64,
    /// Its name; empty if the slot is corrupt.
    pub name: String,
    /// `joining`, `live`, `dead`, `claimed` or `corrupt`; after it has left, `recovered` if a
    /// takeover was seen and `left` otherwise.
    pub state: String,
    /// Whether it is this mount.
    pub is_self: bool,
    /// Its number of heartbeats.
    pub counter: u64,
    /// How long that number has been unchanged.
    pub silence_ms: Option<u64>,
    /// The silence after which this mount would take it over.
    pub timeout_ms: Option<u64>,
    /// Whether several heartbeats are missing.
    pub is_silent: bool,
    /// The host that has claimed it, if known.
    pub claimed_by: Option<String>,
    /// When it left.
    pub left_ms: Option<u64>,
}

/// A path to the LUN.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Path {
    /// The kernel's name of its disk.
    pub device: String,
    /// The kernel's state of it, or `removed`.
    pub state: String,
    /// Whether it can carry I/O.
    pub is_up: bool,
}

/// Waits for locks of other hosts.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Locks {
    /// Waits since the mount.
    pub waits: u64,
    /// Their total length.
    pub waited_seconds: f64,
    /// Waits in progress.
    pub waiting: u64,
    /// The length of the oldest of these.
    pub longest_seconds: f64,
    /// The slot that it waits for.
    pub longest_slot: Option<u32>,
}

/// An export, with the keys of `Request::Exports`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Export {
    /// `nbd` or `vhost-user-blk`.
    pub protocol: String,
    /// Its socket.
    pub socket: String,
    /// The file below the mount point; `None` if the caller may not know it.
    pub path: Option<String>,
    /// The id of the file.
    pub file: String,
    /// Whether it refuses writes.
    pub read_only: bool,
    /// Connected clients.
    pub clients: u64,
}

/// How much of a daemon's history a client has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Cursor {
    /// `Status::started_ms`. With another value, the other fields count as zero.
    pub started_ms: u64,
    /// The number of events.
    pub events: u64,
    /// The number of samples.
    pub samples: u64,
    /// The number of surveys.
    pub surveys: u64,
}

/// The history after a cursor.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Updates {
    /// The cursor for the next request.
    pub cursor: Cursor,
    /// Events, oldest first.
    pub events: Vec<Event>,
    /// Samples, oldest first.
    pub samples: Vec<Sample>,
    /// The disks, if they were read again.
    pub survey: Option<Value>,
}

/// A line of the log.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Event {
    /// When it was logged.
    pub time_ms: u64,
    /// `info`, `warn` or `error`.
    pub level: String,
    /// Its name.
    pub event: String,
    /// Its text.
    pub message: String,
    /// Its other fields.
    pub fields: Map<String, Value>,
}

/// The requests to the LUN during an interval.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Sample {
    /// The end of the interval.
    pub time_ms: u64,
    /// By kind, for those that occurred.
    pub ops: BTreeMap<String, Rates>,
}

/// The requests of one kind during an interval.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rates {
    /// Requests per second.
    pub requests: f64,
    /// Bytes per second.
    pub bytes: f64,
    /// The median latency.
    pub p50_us: u64,
    /// The 99th percentile.
    pub p99_us: u64,
}
