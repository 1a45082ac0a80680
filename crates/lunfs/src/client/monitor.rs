//! Asks the daemons of this machine for their state, for `lunfs metrics` and `lunfs ui`.
//!
//! Invariant: no mount point is accessed, and a dead or hung daemon is a result, not an error.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use lunfs_format::BLOCK;
use lunfs_host::control::{self, Request};
use lunfs_host::now_ms;
use lunfs_host::observe::watch::status::{Cursor, Space, Status};
use lunfs_host::{HostError, Mount};
use serde_json::{Value, from_value};

/// A daemon that does not answer in this time counts as hung. Prometheus waits for 10 s.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The states of a mount, of which the first is the good one.
pub const STATES: [&str; 6] = ["running", "hung", "dead", "unmounted", "denied", "unknown"];

/// A mount point to watch.
pub struct Target {
    /// Its path.
    pub point: PathBuf,
    /// Its mount, if it has one.
    pub mount: Option<Mount>,
}

/// Why there is no status.
pub struct Failure {
    /// One of `STATES`.
    pub state: &'static str,
    /// What happened, and what to do.
    pub why: String,
}

/// The mounts at `dirs`, or all of this machine if there are none.
pub fn targets(dirs: &[PathBuf]) -> Result<Vec<Target>> {
    let mounted = |mount: Mount| Target { point: mount.point.clone(), mount: Some(mount) };
    let mut targets: Vec<Target> = match dirs {
        [] => control::lunfs_mounts()?.into_iter().map(mounted).collect(),
        _ => Vec::new(),
    };
    for dir in dirs {
        let point = std::path::absolute(dir)?.components().collect();
        targets.push(control::mount_at(dir)?.map_or(Target { point, mount: None }, mounted));
    }
    // Of mounts at one point, the last covers the others.
    targets.reverse();
    targets.sort_by(|a, b| a.point.cmp(&b.point));
    targets.dedup_by(|a, b| a.point == b.point);
    Ok(targets)
}

impl Target {
    /// Asks its daemon.
    pub fn status(&self, since: Option<Cursor>) -> Result<Status, Failure> {
        let unmounted = || Failure {
            state: "unmounted",
            why: format!("no lunfs volume is mounted at {}", self.point.display()),
        };
        let mount = self.mount.as_ref().ok_or_else(unmounted)?;
        let status = match control::poll(mount, &Request::Watch { since }, TIMEOUT) {
            Err(e) if e.to_string().contains("unknown variant") => of_older_daemon(mount),
            reply => reply.and_then(|it| from_value(it).map_err(|e| HostError::new(e.to_string()))),
        };
        status.map_err(|error| match mount.is_mounted() {
            Ok(false) => unmounted(),
            _ => Failure { state: state_of(&error), why: error.full_message() },
        })
    }
}

fn state_of(error: &HostError) -> &'static str {
    match error.kind() {
        _ if error.is_timeout() => "hung",
        Some(ErrorKind::PermissionDenied) => "denied",
        Some(ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset | ErrorKind::NotFound) => {
            "dead"
        }
        _ => "unknown",
    }
}

/// A daemon from before `Request::Watch` has no latencies, paths, waits, events or disks.
fn of_older_daemon(mount: &Mount) -> lunfs_host::Result<Status> {
    let call = |request| control::poll(mount, &request, TIMEOUT);
    let (info, hosts) = (call(Request::Info)?, call(Request::Hosts)?);
    let text = |key: &str| info[key].as_str().unwrap_or_default().to_owned();
    let bytes = |key: &str| info[key].as_u64().map(|blocks| blocks.saturating_mul(BLOCK as u64));
    let space = bytes("blocks_total").zip(bytes("blocks_free")).map(|(total, free)| Space {
        total,
        free,
        available: bytes("blocks_available").unwrap_or(free),
        fullness: text("fullness"),
    });
    Ok(Status {
        label: text("label"),
        name: text("name"),
        fence: text("fence"),
        now_ms: now_ms(),
        heartbeat_ms: info["pulse_ms"].as_u64().unwrap_or_default(),
        space,
        hosts: from_value(hosts).unwrap_or_default(),
        counters: from_value(call(Request::Counters)?).unwrap_or_default(),
        exports: from_value(call(Request::Exports).unwrap_or(Value::Null)).unwrap_or_default(),
        ..Status::default()
    })
}
