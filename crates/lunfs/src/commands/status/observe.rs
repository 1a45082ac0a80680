//! Collects the facts about mounts, in bounded time and without judging them.
//!
//! A mount is accessed only after its daemon has refused a connection: a process that waits for a
//! hung daemon may be unkillable.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Result;
use lunfs_api::reply::{Counters, Export, Host, Overview};
use lunfs_api::request;
use lunfs_api::watch::Status;
use lunfs_client::{control, force};
use lunfs_host::array::Sysfs;
use lunfs_host::daemon::seal;
use lunfs_sys::run::cause;
use lunfs_sys::text::decode;
use lunfs_sys::{HostError, Mount};

/// The state of a mount point.
pub enum Observation {
    /// A volume should be mounted there, but is not.
    NotMounted,
    /// The same, and an interrupted restart has left the directory immutable.
    Sealed,
    /// The kernel has lost its daemon, for this cause if it is known.
    Dead(Option<String>),
    /// The daemon does not even answer a request that needs no I/O.
    Hung,
    /// The daemon cannot be asked, for this reason.
    Unreachable(String),
    /// The daemon runs.
    Answered(Box<Facts>),
}

/// The replies of a daemon. Those that it did not give are empty.
#[derive(Default)]
pub struct Facts {
    /// The image or device, from the mount table.
    pub source: String,
    pub counters: Counters,
    pub info: Option<Overview>,
    pub watch: Status,
    pub hosts: Vec<Host>,
    pub exports: Vec<Export>,
    /// The kernel's name and state of each path to the LUN.
    pub paths: Vec<(String, String)>,
    /// Why I/O would fail while all paths are down, and the remedy.
    pub no_queueing: Option<String>,
    /// Why replies are missing.
    pub failure: Option<HostError>,
}

impl Facts {
    /// Whether all I/O of the host waits for a heartbeat.
    pub fn is_lease_expired(&self) -> bool {
        self.info.as_ref().is_some_and(|info| info.mount.lease_expired)
    }
}

/// Observes the mount at `dir`, or all that exist or should. Mounts are asked concurrently, so that
/// their timeouts do not add up.
pub fn all(dir: Option<&Path>, timeout: Duration) -> Result<Vec<(PathBuf, Observation)>> {
    let (mounts, missing) = match dir {
        None => (control::lunfs_mounts()?, missing_from_fstab()?),
        Some(dir) => match control::find_mount(dir) {
            Ok(mount) => (vec![mount], Vec::new()),
            Err(e) if e.is_timeout() || e.kind() == Some(ErrorKind::PermissionDenied) => {
                return Err(e.into());
            }
            Err(_) => match control::mounts_from(dir).unwrap_or_default() {
                mounts if mounts.is_empty() => (mounts, vec![std::path::absolute(dir)?]),
                mounts => (mounts, Vec::new()),
            },
        },
    };
    let deadline = Instant::now() + timeout;
    let mut observed: Vec<_> = std::thread::scope(|scope| {
        let start = |mount| scope.spawn(move || observe(mount, deadline));
        let threads: Vec<_> = mounts.iter().map(start).collect();
        let results = threads.into_iter().map(|thread| thread.join().expect("it does not panic"));
        mounts.iter().map(|mount| mount.point.clone()).zip(results).collect()
    });
    observed.extend(missing.into_iter().map(|point| match seal::is_sealed(&point) {
        true => (point, Observation::Sealed),
        false => (point, Observation::NotMounted),
    }));
    Ok(observed)
}

fn observe(mount: &Mount, deadline: Instant) -> Observation {
    let counters = match control::call_within(mount, request::Counters, time_left(deadline)) {
        Ok(counters) => counters,
        Err(e) if e.is_timeout() => return Observation::Hung,
        Err(e) if is_gone(&e) && force::is_dead(mount) => {
            return Observation::Dead(cause::of(mount));
        }
        Err(e) => return Observation::Unreachable(e.full_message()),
    };
    let source = mount.source_path();
    let paths = paths_of(Path::new("/sys/block"), &source);
    let mut facts = Facts { source: mount.source.clone(), counters, paths, ..Facts::default() };
    facts.failure = ask(&mut facts, mount, deadline).err();
    // A volume for one machine must not queue: its fence waits for the I/O of a dead host.
    if facts.watch.fence == lunfs_host::array::FENCE {
        facts.no_queueing = queueing_warning(&source, deadline);
    }
    Observation::Answered(Box::new(facts))
}

/// Asks multipathd, which may hang, on a thread that is left behind at the deadline.
fn queueing_warning(source: &Path, deadline: Instant) -> Option<String> {
    let dir = Path::new("/sys/block").join(source.strip_prefix("/dev").ok()?);
    let (sender, answer) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(Sysfs::at(dir).queueing_warning()));
    answer.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok()?
}

fn is_gone(error: &HostError) -> bool {
    matches!(error.kind(), Some(ErrorKind::ConnectionRefused | ErrorKind::NotFound))
}

/// Never zero, which a socket takes for no timeout.
fn time_left(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1))
}

fn ask(facts: &mut Facts, mount: &Mount, deadline: Instant) -> lunfs_sys::Result<()> {
    let watch = control::call_within(mount, request::Watch { since: None }, time_left(deadline));
    // An older daemon does not know this request.
    facts.watch = watch.unwrap_or_default();
    facts.info = Some(control::call_within(mount, request::Info, time_left(deadline))?);
    // The request would wait for the storage, and keep one of the daemon's connections meanwhile.
    if !facts.is_lease_expired() {
        facts.hosts = control::call_within(mount, request::Hosts, time_left(deadline))?;
    }
    facts.exports = control::call_within(mount, request::Exports, time_left(deadline))?;
    Ok(())
}

/// The paths of a multipath map, or the disk itself. Images and virtio disks have none.
pub fn paths_of(sysfs: &Path, source: &Path) -> Vec<(String, String)> {
    let Ok(device) = source.strip_prefix("/dev") else { return Vec::new() };
    let ports = Sysfs::at(sysfs.join(device)).ports();
    ports.into_iter().map(|port| (port.name, port.state)).collect()
}

fn missing_from_fstab() -> Result<Vec<PathBuf>> {
    let fstab = fs::read("/etc/fstab").unwrap_or_default();
    let mut missing = Vec::new();
    for point in points_in(&String::from_utf8_lossy(&fstab)) {
        if control::mount_at(&point)?.is_none() {
            missing.push(point);
        }
    }
    Ok(missing)
}

/// The mount points of the volumes that an fstab mounts at boot.
pub fn points_in(fstab: &str) -> Vec<PathBuf> {
    let point = |line: &str| {
        let mut fields = line.split_ascii_whitespace();
        let (source, point, kind) = (fields.next()?, fields.next()?, fields.next()?);
        let mut options = fields.next().unwrap_or_default().split(',');
        let is_wanted = !source.starts_with('#')
            && matches!(kind, "lunfs" | "fuse.lunfs")
            && !options.any(|option| matches!(option, "noauto" | "x-systemd.automount"));
        let point = point.replace("\\040", " ").replace("\\011", "\t").replace("\\134", "\\");
        is_wanted.then(|| decode(&point).into())
    };
    fstab.lines().filter_map(point).collect()
}
