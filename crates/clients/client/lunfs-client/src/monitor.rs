//! Asks the daemons of this machine for their state, for `lunfs metrics` and `lunfs ui`.
//!
//! Invariant: no mount point is accessed, and a dead or hung daemon is a result, not an error.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use lunfs_api::request;
use lunfs_api::watch::{Cursor, Status};
use lunfs_sys::run::rejoin::Rejoin;
use lunfs_sys::{HostError, Mount};
use serde::Serialize;

use crate::{control, fstab};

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
#[derive(Serialize)]
pub struct Failure {
    /// One of `STATES`.
    pub state: &'static str,
    /// What happened, and what to do.
    pub why: String,
}

/// The mounts at `dirs`. Without any: all of this machine, and the mount points of its fstab.
pub fn targets(dirs: &[PathBuf]) -> Result<Vec<Target>> {
    let mounted = |mount: Mount| Target { point: mount.point.clone(), mount: Some(mount) };
    let mut targets: Vec<Target> = match dirs {
        [] => control::lunfs_mounts()?.into_iter().map(mounted).collect(),
        _ => Vec::new(),
    };
    // The diagnosis reports an fstab that cannot be read.
    let at_boot =
        if dirs.is_empty() { fstab::points(fstab::FSTAB).unwrap_or_default() } else { Vec::new() };
    for dir in dirs.iter().chain(&at_boot) {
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
    /// How its unattended start stands, if it has one.
    pub fn rejoin(&self) -> Option<Rejoin> {
        self.mount.as_ref().map_or_else(|| Rejoin::at(&self.point), Rejoin::of)
    }

    /// Asks its daemon.
    pub fn status(&self, since: Option<Cursor>) -> Result<Status, Failure> {
        let unmounted = || {
            let point = self.point.display();
            let why = match Rejoin::at(&self.point) {
                Some(state) => format!("{point}: {}", state.without_mount()),
                None => format!("no lunfs volume is mounted at {point}"),
            };
            Failure { state: "unmounted", why }
        };
        let mount = self.mount.as_ref().ok_or_else(unmounted)?;
        let status = control::poll(mount, request::Watch { since }, TIMEOUT);
        status.map_err(|error| match mount.is_mounted() {
            Ok(false) => unmounted(),
            _ => {
                let why = match self.rejoin() {
                    Some(Rejoin::Done { .. }) | None => error.full_message(),
                    Some(rejoin) => format!("Its daemon has ended; {rejoin}."),
                };
                Failure { state: state_of(&error), why }
            }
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
