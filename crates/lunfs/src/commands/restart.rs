//! `lunfs restart`: replaces the daemon of a mount under running VMs, as after an upgrade.

mod check;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Args;
use lunfs_api::reply::{Job, JobKind, MountState, Overview, Restarted};
use lunfs_api::{record, request};
use lunfs_client::failure::{CouldNotRun, refuse};
use lunfs_client::terminal::out::{self, errln, outln};
use lunfs_client::wait::poll;
use lunfs_client::{control, location};
use lunfs_format::Feature;
use lunfs_ha::site::Site;
use lunfs_host::daemon::seal;
use lunfs_paths::resolve::{self, Mounts, Resolved};
use lunfs_sys::Mount;
use lunfs_sys::text::{decode, encode};

use crate::commands::guard;
use crate::commands::mount::succession::Offer;
use crate::version;

/// How long the new daemon may take to mount.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the new daemon may take for each export that it restores.
const EXPORTS_TIMEOUT: Duration = Duration::from_secs(10);

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Mount point [default: all mounts whose program file has been replaced]
    dir: Option<PathBuf>,
    /// Also restart under clients whose command line does not show that they reconnect. A client
    /// that does not reconnect loses its disk
    #[arg(long)]
    assume_reconnect: bool,
    /// Also restart if the directory below the mount cannot be made immutable. A file that a
    /// program creates in the mount point just then lands on the file system below
    #[arg(long)]
    assume_idle: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// The mounts that have a new daemon.
        pub restarted: Vec<Row>,
    }

    /// A mount with a new daemon.
    pub struct Row {
        /// Absolute path.
        pub mountpoint: String,
        /// Process ID of the new daemon.
        #[unit(id)]
        pub pid: u32,
    }
}

/// Restarts one daemon after the other. A refusal does not affect the rest. A failure of the new
/// daemon ends the command, since the same program would fail on the other mounts too.
pub fn run(options: &Options) -> Result<ExitCode> {
    let Mounts { found: mounts, is_complete, is_single } = resolve::mounts(options.dir.as_deref())?;
    let mut restarted = Vec::new();
    let mut status = if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    for mount in &mounts {
        let point = mount.point.display();
        let left = end_daemon(mount, options);
        let has_left = left.is_ok();
        let new =
            left.and_then(|left| left.map(|left| wait_for_successor(mount, &left)).transpose());
        if let Ok(Some(_)) = new {
            allow_restart(mount, false);
        }
        match new {
            Ok(None) => {}
            Ok(Some(info)) => {
                if !options.json {
                    outln!(
                        "restarted the daemon of {point}; it runs {}",
                        version::of_daemon(&info)
                    );
                }
                restarted.push(Row { mountpoint: encode(&mount.point), pid: info.pid });
            }
            Err(error) if is_single => return Err(error),
            Err(error) => {
                errln!("{point}: {error:#}");
                status = ExitCode::FAILURE;
                if has_left {
                    errln!("no further daemon is restarted");
                    break;
                }
            }
        }
    }
    if options.json {
        out::json(Output { restarted });
    }
    Ok(status)
}

/// A daemon that has left.
struct Left {
    old: MountState,
    reply: Restarted,
    offer: Option<Offer>,
    /// The jobs that it had.
    jobs: Vec<Job>,
}

/// Returns once the daemon has left, or `None` if it is current.
fn end_daemon(mount: &Mount, options: &Options) -> Result<Option<Left>> {
    let Overview { mount: old, properties, .. } = location::call(mount, request::Info)?;
    if options.dir.is_none() && !old.program_replaced {
        return Ok(None);
    }
    // The checks would wait for the storage, and delay the restarts of all other volumes.
    if old.lease_expired {
        refuse!(
            Io,
            "cannot restart: the storage does not respond, and the lease has expired; nothing was \
             done"
        );
    }
    version::ensure_replaceable(&old)?;
    check::ensure_successor_can_mount(mount)
        .context("cannot restart, so the old daemon keeps running")?;
    if !options.assume_idle
        && let Err(why) = seal::try_out(&mount.point)
    {
        refuse!(
            Unsupported,
            "cannot restart: the directory below the mount cannot be made immutable ({why}), so a \
             new file could land there; nothing was done. If no program creates files in the mount \
             point meanwhile, add --assume-idle"
        );
    }
    if !old.read_only && !properties.features.iter().any(|name| name == Feature::REQUIRED.name()) {
        // The new daemon would do it while the guests wait, or fail after the old one has left.
        location::call(mount, request::Upgrade)
            .context("cannot upgrade the volume, so the old daemon keeps running")?;
        errln!("{}: {}", mount.point.display(), super::upgrade::MIGRATED);
    }
    // The daemon is invisible from another PID namespace. Without the offer, only the way back to
    // the old program is lost.
    let offer = Offer::of(old.pid).ok();
    let jobs = location::call(mount, request::Jobs)
        .context("cannot list the jobs that must continue; its daemon keeps running")?;
    let request = request::Restart { assume_reconnect: options.assume_reconnect };
    allow_restart(mount, true);
    let reply = location::call(mount, request).inspect_err(|_| allow_restart(mount, false));
    let reply = reply.map_err(|e| e.context("cannot restart"))?;
    Ok(Some(Left { old, reply, offer, jobs }))
}

/// Makes other hosts leave the named locks of a mount alone while it has no daemon, or ends that.
/// The guard ends it too, with the next daemon.
fn allow_restart(mount: &Mount, is_allowed: bool) {
    let site = Site::new(location::whole_mount(mount).point, guard::launch);
    if let Err(error) = lunfs_ha::locks::allow_restart(&site, is_allowed) {
        errln!(
            "cannot change the hold-off of the named locks on {}: {error:#}",
            site.point.display()
        );
    }
}

/// Returns the state of the new daemon once it has restored the exports.
fn wait_for_successor(
    mount: &Mount,
    Left { old, reply, offer, jobs }: &Left,
) -> Result<MountState> {
    let Some((mount, new)) = poll(MOUNT_TIMEOUT, || successor(mount, old)) else {
        return Err(CouldNotRun(format!(
            "no new daemon has mounted {} within {} s; its log shows why. All data is durable, \
             and VMs wait until their disks are exported again",
            mount.point.display(),
            MOUNT_TIMEOUT.as_secs()
        ))
        .into());
    };
    let missing = while_shrinking(EXPORTS_TIMEOUT, || missing_sockets(&mount, &reply.sockets));
    if !missing.is_empty() {
        refuse!(
            Failed,
            "the daemon is restarted, but not the exports at {}; its log shows why. Their VMs \
             wait until you export the same files there",
            missing.join(", ")
        );
    }
    // The daemon answers a moment before it has cleaned up.
    poll(EXPORTS_TIMEOUT, || (!seal::is_sealed(&mount.point)).then_some(()));
    let fills = jobs.iter().filter(|job| job.kind == JobKind::Fill && !job.has_ended());
    for disk in fills.filter_map(|job| job.path.as_ref()) {
        continue_fill(disk).unwrap_or_else(|why| errln!("the fill of {disk} waits: {why:#}"));
    }
    if new.program_replaced && offer.as_ref().is_some_and(|offer| offer.is_run_by(new.pid)) {
        refuse!(
            Failed,
            "the new program cannot mount {}, so the old one has taken over again; its log shows \
             why. VMs go on",
            mount.point.display()
        );
    }
    Ok(new)
}

fn continue_fill(disk: &str) -> Result<()> {
    let Resolved { mount, inside: path } = resolve::file_to_change(Path::new(&decode(disk)))?;
    location::call(&mount, request::StartFill { path, source: None, lifts_rate: false }).map(drop)
}

/// Waits until `missing` is empty or has not shrunk for `timeout`, and returns what is left.
fn while_shrinking(timeout: Duration, mut missing: impl FnMut() -> Vec<String>) -> Vec<String> {
    let mut left = missing();
    while !left.is_empty()
        && let Some(fewer) = poll(timeout, || Some(missing()).filter(|now| now.len() < left.len()))
    {
        left = fewer;
    }
    left
}

fn successor(mount: &Mount, old: &MountState) -> Option<(Mount, MountState)> {
    let mount = control::mount_at(&mount.point).ok()??;
    let new = control::call(&mount, request::Info).ok()?.mount;
    (new.pid != old.pid).then_some((mount, new))
}

fn missing_sockets(mount: &Mount, wanted: &[String]) -> Vec<String> {
    let exported = location::call(mount, request::Exports).unwrap_or_default();
    let is_missing = |socket: &&String| !exported.iter().any(|export| export.socket == **socket);
    wanted.iter().filter(is_missing).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_restored_export_prolongs_the_wait() {
        for never_restored in [0, 2] {
            let mut count = 100_usize;
            let left = while_shrinking(Duration::ZERO, || {
                count = (count - 1).max(never_restored);
                vec![String::new(); count]
            });
            assert_eq!(left.len(), never_restored);
        }
    }
}
