//! What is known about a machine and its mount points, before it is judged.

use lunfs_api::backup::Finding;
use lunfs_api::reply::{Counters, Export, Host, Overview};
use lunfs_api::watch::Status;
use lunfs_api::watchlist::{Expectation, Watchlist};
use lunfs_paths::pool::watched::Watched;
use lunfs_rules::census::Survey;
use lunfs_sys::HostError;
use lunfs_sys::run::rejoin::Rejoin;

/// All that is known of a machine.
#[derive(Default)]
pub struct Machine {
    /// The encoded mount points that were asked for.
    pub mounts: Vec<(String, Observation)>,
    /// The other members of their pools.
    pub other_members: Vec<(String, Observation)>,
    /// What no daemon knows.
    pub local: Local,
    /// When this was gathered, since 1970.
    pub now_ms: u64,
}

/// What the files of a machine say.
#[derive(Default)]
pub struct Local {
    /// The expectations that no volume keeps.
    pub expected: Vec<Expectation>,
    /// What is wrong in its repositories.
    pub findings: Vec<Finding>,
    /// The encoded points of all its mounts.
    pub mounted: Vec<String>,
    /// The bytes that are available in `/run/lunfs`, if that exists.
    pub run_free: Option<u64>,
    /// The encoded sockets of its running domains at which nothing is exported.
    pub unserved: Vec<String>,
    /// Its VMs, and what it has last read of those of other machines.
    pub vms: Survey,
    /// Why some of this is missing.
    pub unreadable: Vec<String>,
}

/// The state of a mount point.
pub enum Observation {
    /// A volume should be mounted there, but is not.
    NotMounted,
    /// No volume is mounted there, and an interrupted restart has left the directory immutable.
    Sealed,
    /// No volume is mounted there yet. Its service waits for it, or has given up.
    Awaited(Rejoin),
    /// The kernel has lost its daemon, for this cause if it is known. Its parent may rejoin.
    Dead(Option<String>, Option<Rejoin>),
    /// The daemon does not even answer a request that needs no I/O.
    Hung,
    /// The daemon cannot be asked, for this reason.
    Unreachable(String),
    /// The daemon runs.
    Answered(Box<Facts>),
}

impl Observation {
    /// Whether a volume is mounted there, but serves no files.
    pub(crate) fn is_down(&self) -> bool {
        match self {
            Observation::Dead(..) | Observation::Hung => true,
            Observation::Answered(facts) => {
                facts.info.as_ref().is_some_and(|info| info.mount.stopped.is_some())
                    || facts.is_lease_expired()
            }
            Observation::NotMounted
            | Observation::Sealed
            | Observation::Awaited(_)
            | Observation::Unreachable(_) => false,
        }
    }
}

/// The replies of a daemon, and what its machine knows about the mount. Missing ones are empty.
#[derive(Default)]
pub struct Facts {
    /// How long ago this host has rejoined after a fence.
    pub rejoined: Option<std::time::Duration>,
    /// The image or device, from the mount table.
    pub source: String,
    /// The reply to `Counters`.
    pub counters: Counters,
    /// The reply to `Info`.
    pub info: Option<Overview>,
    /// The reply to `Watch`.
    pub watch: Status,
    /// The reply to `Hosts`.
    pub hosts: Vec<Host>,
    /// The reply to `Exports`.
    pub exports: Vec<Export>,
    /// The reply to `Watchlist`, if the daemon knows that.
    pub watchlist: Option<Watchlist>,
    /// Why replies are missing.
    pub failure: Option<HostError>,
    /// The paths to the LUN.
    pub paths: Vec<LunPath>,
    /// Why I/O would fail while all paths are down, and the remedy.
    pub no_queueing: Option<String>,
    /// Where the lists in `/etc/lunfs` differ from the exports.
    pub lists: Disagreements,
    /// The file exports of an earlier daemon that the current one has not continued.
    pub unserved: Vec<String>,
    /// The kernel gives huge pages to private memory, but not to shared memory.
    pub lacks_shared_huge_pages: bool,
    /// The members of the mount's pool.
    pub pool: Vec<Watched>,
    /// Why further facts are missing: one message for each check that could not be made.
    pub unchecked: Vec<String>,
}

impl Facts {
    /// Whether all I/O of the host waits for a heartbeat.
    pub fn is_lease_expired(&self) -> bool {
        self.info.as_ref().is_some_and(|info| info.mount.lease_expired)
    }

    /// Whether the daemon could check its exports. If not, the storage has its own problem.
    pub fn has_checked_exports(&self) -> bool {
        self.failure.is_none() && !self.is_lease_expired()
    }
}

/// A path to the LUN, as the kernel describes it.
pub struct LunPath {
    /// The name of its device, such as `sdb`.
    pub device: String,
    /// Its state, such as `running`.
    pub state: String,
}

impl LunPath {
    /// SCSI calls a working path running, or quiesce during a short pause; NVMe calls it live.
    pub(crate) fn is_working(&self) -> bool {
        matches!(self.state.as_str(), "running" | "quiesce" | "live")
    }
}

/// Where the lists and the exports of a mount disagree.
#[derive(Default)]
pub struct Disagreements {
    /// The lines that have no export. One that belongs to no mount concerns all.
    pub missing: Vec<String>,
    /// The lines whose export has other options, each with the names of those options.
    pub differing: Vec<String>,
}
