//! Collects the facts about mounts, in bounded time and without judging them.
//!
//! A mount is accessed only after its daemon has refused a connection: a process that waits for a
//! hung daemon may be unkillable.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Result;
use lunfs_host::array::Sysfs;
use lunfs_host::control::{self, Request};
use lunfs_host::daemon::force;
use lunfs_host::sys::text::decode;
use lunfs_host::{HostError, Mount};
use serde_json::Value;

use crate::commands::hosts;

/// The state of a mount point.
pub enum Observation {
    /// A volume should be mounted there, but is not.
    NotMounted,
    /// The kernel has lost its daemon.
    Dead,
    /// The daemon does not even answer a request that needs no I/O.
    Hung,
    /// The daemon cannot be asked, for this reason.
    Unreachable(String),
    /// The daemon runs.
    Answered(Facts),
}

/// The replies of a daemon. Those that it did not give are empty.
#[derive(Default)]
pub struct Facts {
    /// As `lunfs info --json` prints it.
    pub info: Value,
    /// The reply to `Request::Watch`.
    pub watch: Value,
    pub hosts: Vec<Value>,
    pub exports: Vec<Value>,
    /// The kernel's name and state of each path to the LUN.
    pub paths: Vec<(String, String)>,
    /// Why I/O would fail while all paths are down, and the remedy.
    pub no_queueing: Option<String>,
    /// Why replies are missing.
    pub failure: Option<HostError>,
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
    observed.extend(missing.into_iter().map(|point| (point, Observation::NotMounted)));
    Ok(observed)
}

fn observe(mount: &Mount, deadline: Instant) -> Observation {
    let call = |request| {
        // A socket takes a timeout of zero for none.
        let left = deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
        control::call_within(mount, &request, left)
    };
    let counters = match call(Request::Counters) {
        Ok(counters) => counters,
        Err(e) if e.is_timeout() => return Observation::Hung,
        Err(e) if is_gone(&e) && force::is_dead(mount) => return Observation::Dead,
        Err(e) => return Observation::Unreachable(e.full_message()),
    };
    let source = mount.source_path();
    let mut facts = Facts { paths: paths_of(Path::new("/sys/block"), &source), ..Facts::default() };
    facts.failure = ask(&mut facts, call).err();
    // A volume for one machine must not queue: its fence waits for the I/O of a dead host.
    if facts.watch["fence"] == lunfs_host::array::FENCE {
        facts.no_queueing = queueing_warning(&source, deadline);
    }
    facts.info["counters"] = counters;
    facts.info["source"] = mount.source.clone().into();
    Observation::Answered(facts)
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

fn ask(
    facts: &mut Facts,
    call: impl Fn(Request) -> lunfs_host::Result<Value>,
) -> lunfs_host::Result<()> {
    let list = |reply: Value| reply.as_array().cloned().unwrap_or_default();
    // An older daemon does not know this request.
    facts.watch = call(Request::Watch { since: None }).unwrap_or_default();
    facts.info = call(Request::Info)?;
    // The request would wait for the storage, and keep one of the daemon's connections meanwhile.
    if facts.info["lease_expired"] != true {
        facts.hosts = list(call(Request::Hosts)?);
        facts.hosts.iter_mut().for_each(|host| hosts::add_timeout(host, &facts.watch));
    }
    facts.exports = list(call(Request::Exports)?);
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
