//! The reply to `Request::Watch`. Fields are JSON keys; a missing one has its default, so that
//! versions can add some. Times of day are milliseconds since 1970.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::event::LogEntry;
use crate::reply::{self, Counters, Fullness, HostState, Job, JobKind, JobState};

/// The upper bounds of the buckets in microseconds. One more bucket has no bound.
pub const BOUNDS_US: [u64; 18] = [
    25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 5_000_000, 10_000_000,
];
/// The number of buckets.
pub const BUCKETS: usize = BOUNDS_US.len() + 1;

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
    /// What the volume assumes of its array; `None` without one.
    pub assumptions: Option<reply::Assumptions>,
    /// Why this host does not share one reservation with all its paths and all other hosts.
    pub separate_reservations: Option<String>,
    /// How far the volume has been upgraded.
    pub upgrade: reply::UpgradeState,
    /// The bytes by which the volume could grow, on the machine that sees the largest device.
    pub room: u64,
    /// Whether freed space goes back to the storage.
    pub unmaps: bool,
    /// When the mount began.
    pub started_ms: u64,
    /// When this was made.
    pub now_ms: u64,
    /// The heartbeat interval.
    pub heartbeat_ms: u64,
    /// Whether I/O waits for a heartbeat to succeed.
    pub lease_expired: Option<bool>,
    /// Whether writes wait for space in the array's pool.
    pub pool_full: Option<bool>,
    /// How long ago the array had dropped the reservation, if that was in the last hour.
    pub reservation_lost_ms: Option<u64>,
    /// The damaged blocks of the volume, once for each path; `None` if the daemon is too old.
    pub damage: Option<Vec<Damage>>,
    /// What scrubs have found; `None` if the daemon is too old. Only root gets the findings.
    pub scrub: Option<crate::scrub::Summary>,
    /// When a repair has lost data, until that is accepted.
    pub repaired_ms: Option<u64>,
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
    pub counters: Counters,
    /// Requests to the LUN since the mount.
    pub io: Vec<Histogram>,
    /// The same over the last seconds.
    pub io_now: Option<Sample>,
    /// This host's exports.
    pub exports: Vec<Export>,
    /// The running jobs, then the last ones that have ended recently.
    pub jobs: Vec<Job>,
    /// The jobs that this daemon has ended; `None` if it is too old for jobs.
    pub jobs_ended: Option<Vec<JobCount>>,
    /// Events in the hook queues of this machine.
    pub hook_events_pending: Option<u64>,
    /// The hooks of this machine that have failed at an event, and still owe it.
    pub failing_hooks: Vec<String>,
    /// The named locks that the guard keeps on this mount.
    pub holds: Vec<crate::ha::Hold>,
    /// The state of HA, if an agent has run on this mount.
    pub ha: Option<crate::ha::Agent>,
    /// The sources that this host reads.
    pub sources: Vec<crate::source::InUse>,
    /// The bytes of cached maps, and their limit.
    pub map_cache: Option<[u64; 2]>,
    /// What is new since the cursor of the request, if it had one.
    pub updates: Option<Updates>,
}

impl Status {
    /// The running hosts that keep the volume from growing: they see a smaller device than another
    /// host does.
    pub fn hosts_before_growth(&self) -> impl Iterator<Item = &Host> {
        let running = self.hosts.iter().filter(|host| host.is_running());
        let largest = running.clone().filter_map(|host| host.device_size).max();
        running.filter(move |host| host.device_size < largest && self.room > 0)
    }
}

impl Host {
    /// Whether it is joining or live.
    pub fn is_running(&self) -> bool {
        matches!(self.state, HostState::Joining | HostState::Live)
    }
}

/// A damaged block, and a file that needs it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Damage {
    /// The number of the block.
    pub block: u64,
    /// What it should hold: `lock`, `inode`, `node`, `group`, `superblock` or `flush_log`. With
    /// `flush_log_space` it is intact, but the volume has no space for its replay.
    pub part: String,
    /// What needs it: `file`, `directory`, `volume`, or `unknown` if no name was found.
    pub owner: String,
    /// The path from the volume's root; `None` if there is none, or the caller may not see it.
    pub path: Option<String>,
}

impl Damage {
    /// The part of a flush log whose replay has failed.
    pub const FLUSH_LOG: &str = "flush_log";
    /// The same for lack of space.
    pub const FLUSH_LOG_SPACE: &str = "flush_log_space";

    /// A sentence about it. `path`: as it is to be shown.
    pub fn describe(&self, path: Option<&str>) -> String {
        let subject = match (path, self.owner.as_str()) {
            (Some(path), _) => path,
            (None, "file") => "a file whose name only root sees",
            (None, "directory") => "a directory whose name only root sees",
            (None, "volume") => "the volume's own metadata",
            (None, _) => "a file whose name was not found",
        };
        match self.part.as_str() {
            Damage::FLUSH_LOG => format!("{subject} is unusable: its flush log cannot be replayed"),
            Damage::FLUSH_LOG_SPACE => {
                format!("{subject} is unusable until its flush log has space for its last writes")
            }
            part => format!("{subject} is damaged ({part} in block {})", self.block),
        }
    }

    /// What to do about it.
    pub fn advice(&self) -> &'static str {
        match self.owner.as_str() {
            _ if self.part == Damage::FLUSH_LOG => {
                "if the storage fails reads, the disk returns whole once it has recovered. If \
                 `lunfs check` finds a damaged record, unmount everywhere and run `lunfs check \
                 --repair`, which keeps the other writes; or roll the disk back"
            }
            _ if self.part == Damage::FLUSH_LOG_SPACE => {
                "grow the volume, or delete other files than its snapshots; nothing is lost"
            }
            "file" => {
                "unmount everywhere and run `lunfs check --repair`, which keeps what is readable; \
                 or delete the file and restore it from a backup"
            }
            _ => "unmount everywhere, save an image and run `lunfs check --repair`",
        }
    }
}

/// The number of jobs of one kind that have ended alike.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct JobCount {
    /// Their kind.
    pub kind: JobKind,
    /// Their final state.
    pub state: JobState,
    /// Their number.
    pub count: u64,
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
    /// The level.
    pub fullness: Fullness,
    /// What this host has yet to free; `None` if unknown.
    pub freeing: Option<u64>,
    /// The flush logs that this host writes.
    pub flush_logs: u64,
    /// The hosts whose changes take long to show, since they announce none.
    pub lags_behind: Vec<String>,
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
    /// Its state. After it has left: `Recovered` if a takeover was seen, and `Left` otherwise.
    pub state: HostState,
    /// Whether it is this mount.
    pub is_self: bool,
    /// Its number of heartbeats.
    pub counter: u64,
    /// How long that number has been unchanged.
    pub silence_ms: Option<u64>,
    /// The silence after which this mount would take it over.
    pub timeout_ms: Option<u64>,
    /// How much longer its takeover waits for late writes.
    pub late_writes_ms: Option<u64>,
    /// The bytes of the device as it sees them; `None` if its slot does not say.
    pub device_size: Option<u64>,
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

/// An export, with some keys of `Request::Exports`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Export {
    /// `file`, `nbd` or `vhost-user-blk`.
    pub protocol: String,
    /// Its socket.
    pub socket: String,
    /// The file below the mount point; `None` if the caller may not know it.
    pub path: Option<String>,
    /// The id of the file.
    pub file: String,
    /// Whether it refuses writes.
    pub read_only: bool,
    /// Whether its disk is anchored.
    #[serde(default)]
    pub anchored: bool,
    /// Connected clients.
    pub clients: u64,
    /// The loop device among them.
    #[serde(default)]
    pub loop_device: Option<String>,
    /// Their requests.
    pub io: Vec<reply::ExportIo>,
}

impl From<reply::Export> for Export {
    fn from(export: reply::Export) -> Export {
        Export {
            protocol: export.protocol,
            socket: export.socket,
            path: export.path,
            file: export.file,
            read_only: export.read_only,
            anchored: export.anchored,
            clients: export.clients,
            loop_device: export.loop_device,
            io: export.io,
        }
    }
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
    pub events: Vec<LogEntry>,
    /// Samples, oldest first.
    pub samples: Vec<Sample>,
    /// The disks, if they were read again.
    pub survey: Option<Survey>,
}

/// The disks of the volume, and its files with image locks.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Survey {
    /// Those that the caller may list.
    pub files: Vec<File>,
    /// The number of the others.
    pub hidden: usize,
    /// Whether the volume has more than were read.
    pub is_truncated: bool,
}

/// A file of a survey.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct File {
    /// Its ID, as in the list of exports.
    pub file: String,
    /// Its path below the mount point.
    pub path: String,
    /// Whether it is a disk.
    pub is_disk: bool,
    /// Its size in bytes.
    pub size: u64,
    /// The bytes of its top layer.
    pub allocated: u64,
    /// The host that uses the disk.
    pub user: Option<Holder>,
    /// The owners of its image locks.
    pub locked_by: Vec<LockOwner>,
    /// Its snapshots.
    pub snapshots: Vec<Snapshot>,
    /// What it was cloned from, if the caller may list that.
    pub origin: Option<Origin>,
    /// Why it admits no users, if it does not.
    pub role: Option<crate::transfer::RoleKind>,
    /// Why not all of its data is on the volume, if it is not.
    pub source_state: Option<crate::source::SourceState>,
}

/// A host as the owner of something.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Holder {
    /// Its slot.
    pub slot: u32,
    /// Its incarnation.
    pub incarnation: u64,
}

/// A process or export that has locked a file.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LockOwner {
    /// Its host.
    pub host: Holder,
    /// Its process.
    pub pid: u32,
    /// Whether it is an export.
    pub is_export: bool,
}

/// A snapshot of a surveyed disk.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Snapshot {
    /// Its name.
    pub name: String,
    /// When it was created.
    pub created_ms: i64,
    /// The bytes of its top layer.
    pub allocated: u64,
    /// Whether a scrub has found damage in it.
    pub is_damaged: bool,
}

/// The source of a clone.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Origin {
    /// The ID of the disk.
    pub file: String,
    /// Its snapshot, if one was cloned.
    pub snapshot: Option<String>,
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

/// A wait that has lasted for 5 s or more.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LongWait {
    /// Completes the sentence "waiting for".
    pub what: String,
    /// Its length so far.
    pub seconds: u64,
}

impl std::fmt::Display for LongWait {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "waiting ({} s) for {}", self.seconds, self.what)
    }
}

/// The completed requests of one kind.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Histogram {
    /// The kind.
    pub op: String,
    /// Requests in each bucket of [`BOUNDS_US`], not cumulative.
    pub buckets: [u64; BUCKETS],
    /// The sum of their latencies.
    pub nanos: u64,
    /// The bytes of those that succeeded.
    pub bytes: u64,
    /// Those that failed.
    pub errors: u64,
}

impl Histogram {
    /// The number of requests.
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// The requests that came after `earlier`.
    pub fn since(&self, earlier: &Histogram) -> Histogram {
        Histogram {
            op: self.op.clone(),
            buckets: std::array::from_fn(|at| self.buckets[at] - earlier.buckets[at]),
            nanos: self.nanos.wrapping_sub(earlier.nanos),
            bytes: self.bytes.wrapping_sub(earlier.bytes),
            errors: self.errors - earlier.errors,
        }
    }

    /// Estimates a percentile in microseconds as Prometheus does: linearly within its bucket.
    pub fn percentile_us(&self, percent: u64) -> Option<u64> {
        // In hundredths of a request.
        let mut rank = u128::from(self.count()) * u128::from(percent);
        let mut lower = 0;
        for (count, upper) in self.buckets.iter().zip(BOUNDS_US) {
            let count = u128::from(*count) * 100;
            if count > 0 && rank <= count {
                return u64::try_from(u128::from(upper - lower) * rank / count)
                    .ok()
                    .map(|part| lower + part);
            }
            (rank, lower) = (rank - count, upper);
        }
        (self.count() > 0).then_some(lower)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_interpolated_within_their_bucket() {
        let mut histogram = Histogram::default();
        assert_eq!(histogram.percentile_us(50), None);
        (histogram.buckets[2], histogram.buckets[5]) = (80, 20);
        let percentiles = [40, 80, 90, 100].map(|percent| histogram.percentile_us(percent));
        assert_eq!(percentiles, [75, 100, 750, 1000].map(Some));
        histogram.buckets[BUCKETS - 1] = 100;
        assert_eq!(histogram.percentile_us(99), Some(10_000_000));
    }
}
