//! `lunfs watch-shutdown`: bounds the time for which a shutdown waits for storage that is gone.
//!
//! The agent, the managers of VMs, the timers' services and the unmount stop one after another, and
//! each may wait for a volume. So one process watches the leases beside them, and gives up each
//! volume that has had none for too long. All that waits for that volume then ends or gets errors.
//!
//! Invariants:
//! - A volume with a lease is never touched, however long its guests take.
//! - To the volume, giving up is a crash of this host: synced data is safe.
//! - No workload is thawed and no lock is released, so none can run twice.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Args;
use lunfs_api::{ErrorKind, request};
use lunfs_client::terminal::time;
use lunfs_client::{control, force};
use lunfs_host::array::end_queueing;
use lunfs_host::daemon::history::History;
use lunfs_host::export::{abort_file_export, writable_exports};
use lunfs_sys::mount_table::mounted_at;
use lunfs_sys::timeout::with_timeout;
use lunfs_sys::{Mount, file_exports};

use crate::logging::{self, Keep};
use crate::systemd::{self, units};

const INTERVAL: Duration = Duration::from_millis(500);
/// How long a daemon may take to answer from its memory.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Reading the state of a process blocks while that waits for the volume in a page fault.
const SCAN_TIMEOUT: Duration = Duration::from_secs(10);

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Give up a volume after this time without a lease
    #[arg(long, value_name = "TIME", default_value = "55s", value_parser = time::parse)]
    after: Duration,
}

/// What is left of a volume on this machine.
#[derive(Clone)]
struct Remains {
    point: PathBuf,
    mount: Option<Mount>,
    /// That of its service, whose daemon may still sync or wait after its mount is gone.
    history: Option<History>,
    /// A keeper holds them even after the unmount of a dead mount.
    exports: Vec<Mount>,
}

/// Returns when each volume is unmounted or given up.
pub fn run(options: &Options) -> Result<ExitCode> {
    // The removal of the package stops the service too.
    if systemd::manages_mounts() && !systemd::is_stopping() {
        return Ok(ExitCode::SUCCESS);
    }
    // A full /run must not prevent the rest.
    drop(
        logging::default_path("shutdown").and_then(|log| logging::start(&log, Keep::Closed, true)),
    );
    let sources = sources()?;
    std::thread::scope(|threads| {
        for (point, source) in &sources {
            threads.spawn(move || watch(point, source.as_deref(), options.after));
        }
    });
    Ok(ExitCode::SUCCESS)
}

/// The mount points of all volumes that may delay the shutdown, with their sources where known.
fn sources() -> Result<BTreeMap<PathBuf, Option<PathBuf>>> {
    let exported = file_exports()?.into_iter().map(|export| (export.source_path(), None));
    let requested = units::requested_sources().into_iter().map(|(point, of)| (point, Some(of)));
    let mounts = control::lunfs_mounts()?.into_iter();
    let mounted = mounts.map(|mount| (mount.point.clone(), Some(mount.source_path())));
    Ok(exported.chain(requested).chain(mounted).collect())
}

/// Whether the daemon of a mount answers, and does not say that its lease has ended.
pub fn has_lease(mount: &Mount) -> bool {
    match control::poll(mount, request::Lease { holds: None }, QUERY_TIMEOUT) {
        Ok(lease) => lease.left_ms > 0 && !lease.is_fenced,
        // It has too many clients.
        Err(error) => error.is_reply(&ErrorKind::Failed),
    }
}

/// Spares a device that now serves another mount point.
fn end_unused_queueing(source: &Path) -> Result<()> {
    let is_served = control::mounts_from(source)?.iter().any(has_lease);
    if is_served { Ok(()) } else { Ok(end_queueing(source)?) }
}

fn watch(point: &Path, source: Option<&Path>, patience: Duration) {
    let has_systemd = systemd::manages_mounts();
    let mut last_lease = Instant::now();
    // The unmounts have time limits, and so have the guests before them.
    loop {
        let is_last = has_systemd && units::has_unmounted_all();
        match Remains::find(point) {
            Ok(left) if left.is_empty() && !(has_systemd && units::may_have_processes(point)) => {
                return;
            }
            Ok(left) if left.is_served() => last_lease = Instant::now(),
            Ok(left) if is_last || last_lease.elapsed() >= patience => return left.give_up(source),
            // An unreadable mount table is no reason to kill guests.
            Ok(_) | Err(_) => {}
        }
        if is_last {
            return;
        }
        std::thread::sleep(INTERVAL);
    }
}

impl Remains {
    fn find(point: &Path) -> Result<Remains> {
        let mut exports = file_exports()?;
        exports.retain(|export| export.source_path() == point);
        let mount = mounted_at(point)?.filter(Mount::is_volume);
        // A mount must be given up also if its history cannot be read.
        let history = if mount.is_some() { None } else { History::of(point)? };
        Ok(Remains { point: point.into(), mount, history, exports })
    }

    fn is_empty(&self) -> bool {
        self.mount.is_none() && self.exports.is_empty()
    }

    /// A daemon whose mount is gone cannot be asked for its lease.
    fn is_served(&self) -> bool {
        let answers = |export: &Mount| {
            let path = export.point.clone();
            with_timeout(QUERY_TIMEOUT, move || rustix::fs::statfs(&path).ok()).is_some()
        };
        match (&self.mount, &self.history) {
            (Some(mount), _) => has_lease(mount),
            (None, Some(history)) => history.shows_lease(),
            (None, None) => self.exports.first().is_some_and(answers),
        }
    }

    /// A step that fails does not stop the others.
    fn give_up(&self, source: Option<&Path>) {
        let dir = self.point.display();
        let report = |step: &str, result: Result<()>| {
            if let Err(error) = result {
                let error = format!("{error:#}");
                tracing::warn!(event = "given_up", %dir, error, "cannot {step}");
            }
        };
        tracing::error!(
            event = "given_up",
            %dir,
            "the volume has no lease, and the shutdown goes on without it; what was not synced may \
             be lost"
        );
        // The guests end first, so that none acts on an I/O error.
        report("kill the workloads", lunfs_ha::guard::kill_workloads(&self.point));
        report("kill the guests", self.kill_guests());
        for export in &self.exports {
            report("end an export", abort_file_export(export).map_err(Into::into));
        }
        // A parent that outlives its daemon reads the LUN, and could then not be killed.
        if (self.mount.is_some() || self.history.is_some()) && systemd::manages_mounts() {
            report("kill the service", units::kill_service(&self.point));
        }
        if let Some(mount) = &self.mount {
            report("unmount", force::unmount(mount, Duration::ZERO).map(drop).map_err(Into::into));
        }
        report("end the queueing", source.map_or(Ok(()), end_unused_queueing));
    }

    fn kill_guests(&self) -> Result<()> {
        // Without the mount, a daemon with a lease may be serving those sockets.
        let listed = self.mount.as_ref().map_or(Ok(Vec::new()), |_| writable_exports(&self.point));
        let sockets = listed.as_ref().cloned().unwrap_or_default();
        let Remains { mount, exports, .. } = self.clone();
        let kill = move || Some(lunfs_host::kill_guests(mount.as_ref(), &exports, &sockets));
        for name in with_timeout(SCAN_TIMEOUT, kill).context("the scan of processes hangs")? {
            tracing::error!(event = "killed", name, "its volume is given up: the guest is killed");
        }
        listed.map(drop).context("cannot read the list of exports")
    }
}
