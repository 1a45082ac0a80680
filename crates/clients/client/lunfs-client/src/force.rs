//! Forced unmount in bounded time, whatever state the daemon is in.
//!
//! ```text
//!  unmount request --- response ----------------------------------------> its result
//!        |
//!   deadline + LEAVE_TIMEOUT
//!        v
//!  abort the connection, detach the mount --- response or exit ---------> detached
//!        |
//!   LEAVE_TIMEOUT
//!        v
//!     SIGKILL --- exit ------> killed: the parent writes the exit record, others take over
//!        |
//!   KILL_TIMEOUT: blocked in the kernel on its device; exits when the I/O completes
//! ```
//!
//! A daemon may wait forever (for an unreadable lock or slot), be stopped, or hang on the device.
//! Aborting the FUSE connection first fails all requests at once; otherwise their callers would
//! stay blocked and unkillable. Killing the daemon is an ordinary host crash: durable data is safe.

use std::io::ErrorKind;
use std::os::fd::OwnedFd;
use std::time::Duration;

use lunfs_api::{Request, Response, request};
use lunfs_sys::fusectl::FuseConnection;
use lunfs_sys::mount_table::mounted_at;
use lunfs_sys::{HostError, Mount, Result};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::mount::UnmountFlags;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use crate::control::{Connection, reply_of};

/// How long a daemon may take to leave after the users' deadline, and again after the detach.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a killed process may take to exit unless it is blocked on a device.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a daemon may take to exit after a clean unmount.
const EXIT_TIMEOUT: Duration = Duration::from_secs(4);
/// How long `statfs` may take before the daemon counts as unresponsive.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a killed daemon may keep its FUSE connection while its I/O drains.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The outcome of a forced unmount.
#[derive(Debug, PartialEq, Eq)]
pub enum ForcedUnmount {
    /// The daemon synced everything and left. Lists the users that lost the mount.
    Clean(Vec<String>),
    /// Its daemon was dead already.
    WasDead,
    /// The daemon left with this error.
    Unclean(String),
    /// Its daemon did not leave in time; the mount is gone.
    Detached(DaemonFate),
}

/// The fate of a daemon that did not leave in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DaemonFate {
    /// It exited once its mount was gone.
    Ended(u32),
    /// It was killed.
    Killed(u32),
    /// It was killed, but is blocked in the kernel on an unresponsive device.
    Hangs(u32),
    /// The control socket is unreachable. If the daemon still runs, it has lost its mount.
    Unknown,
}

/// Whether the FUSE connection of the mount is gone. A hung daemon does not count as dead.
pub fn is_dead(mount: &Mount) -> bool {
    let (sender, receiver) = std::sync::mpsc::channel();
    let point = mount.point.clone();
    // If `statfs` hangs, the thread stays blocked until the process exits.
    std::thread::spawn(move || sender.send(rustix::fs::statfs(&point).err()));
    let mut probed = receiver.recv_timeout(PROBE_TIMEOUT);
    if probed.is_err() && Connection::open(mount).is_err_and(|e| is_refused(&e)) {
        probed = receiver.recv_timeout(DRAIN_TIMEOUT);
    }
    probed == Ok(Some(Errno::NOTCONN))
}

/// Whether a daemon, even a hung one, listens on the control socket. Does not access the mount,
/// where the caller could block unkillably.
pub fn has_listener(mount: &Mount) -> bool {
    match Connection::open(mount) {
        Ok(_) => true,
        Err(e) => e.is_timeout(),
    }
}

/// The directory of a mount's daemon in `/proc`. It never refers to a later process with that ID.
pub fn daemon_directory(mount: &Mount) -> Result<std::fs::File> {
    let daemon = ConnectedDaemon::of(mount)?;
    let path = format!("/proc/{}", daemon.pid.as_raw_nonzero());
    let directory =
        std::fs::File::open(&path).map_err(|e| HostError::io(format!("cannot open {path}"), e))?;
    daemon.connection.ensure_open().map(|()| directory)
}

/// The socket exists without a listener: the daemon is dead or exiting.
fn is_refused(error: &HostError) -> bool {
    error.kind() == Some(ErrorKind::ConnectionRefused)
}

/// Unmounts by force. Users have until `deadline`, and the daemon a bounded time longer.
pub fn unmount(mount: &Mount, deadline: Duration) -> Result<ForcedUnmount> {
    let target = TargetMount::of(mount);
    let mut daemon = match ConnectedDaemon::of(mount) {
        Ok(daemon) => daemon,
        Err(e) if e.kind() == Some(ErrorKind::PermissionDenied) => return Err(e),
        Err(e) => {
            tracing::warn!(event = "force", "{}", e.full_message());
            target.abort_and_detach()?;
            let was_dead = is_refused(&e);
            return Ok(if was_dead {
                ForcedUnmount::WasDead
            } else {
                ForcedUnmount::Detached(DaemonFate::Unknown)
            });
        }
    };
    let deadline_ms = u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX);
    let request = Request::Unmount { force: true, deadline_ms };
    let response = daemon.connection.request(&request, deadline.saturating_add(LEAVE_TIMEOUT));
    let is_gone = !target.is_mounted()?;
    match response {
        Ok(response @ Response::Ok(_)) => {
            // The caller named another mount of the file system, which is dead now.
            if !is_gone {
                target.abort_and_detach()?;
            }
            return Ok(daemon.clean(response));
        }
        Ok(Response::Error(why)) if is_gone => return Ok(ForcedUnmount::Unclean(why.message)),
        Ok(Response::Refused(why)) => return Err(HostError::of_daemon(why)),
        // The daemon failed to detach the mount or did not respond.
        Ok(_) | Err(_) => {}
    }
    target.abort_and_detach()?;
    // Without its users, the daemon may still finish.
    Ok(match daemon.connection.receive(LEAVE_TIMEOUT) {
        Ok(response @ Response::Ok(_)) => daemon.clean(response),
        Ok(Response::Error(why) | Response::Refused(why)) => ForcedUnmount::Unclean(why.message),
        Err(_) => ForcedUnmount::Detached(daemon.kill()?),
    })
}

/// Runs an ordinary `unmount`, and after its success waits a moment for the daemon to exit. Only
/// that frees its image, and its liveness lock for `tune`, `format` and `check --repair`.
pub fn until_exit<T>(mount: &Mount, unmount: impl FnOnce() -> Result<T>) -> Result<T> {
    let process = ConnectedDaemon::of(mount).map(|daemon| daemon.process);
    let done = unmount()?;
    drop(process.and_then(|process| has_ended_within(&process, EXIT_TIMEOUT)));
    Ok(done)
}

/// A connection to a daemon, and its process.
struct ConnectedDaemon {
    connection: Connection,
    pid: Pid,
    process: OwnedFd,
}

impl ConnectedDaemon {
    /// The connection is still open after `pidfd_open`, so the pid cannot have been reused.
    fn of(mount: &Mount) -> Result<ConnectedDaemon> {
        let connection = Connection::open(mount)?;
        let pid = connection.server()?;
        let process = pidfd_open(pid, PidfdFlags::empty())
            .map_err(|e| HostError::io(format!("cannot open process {pid:?}"), e))?;
        connection.ensure_open()?;
        Ok(ConnectedDaemon { connection, pid, process })
    }

    /// The unmount has succeeded even if its reply is invalid, or the daemon is slow to exit.
    fn clean(&self, response: Response) -> ForcedUnmount {
        drop(has_ended_within(&self.process, EXIT_TIMEOUT));
        ForcedUnmount::Clean(reply_of::<request::Unmount>(response).unwrap_or_default().taken_from)
    }

    /// Kills the daemon unless it has exited.
    fn kill(&self) -> Result<DaemonFate> {
        let pid = u32::try_from(self.pid.as_raw_nonzero().get()).unwrap_or_default();
        if has_ended_within(&self.process, Duration::ZERO)? {
            return Ok(DaemonFate::Ended(pid));
        }
        match pidfd_send_signal(&self.process, Signal::KILL) {
            Ok(()) | Err(Errno::SRCH) => {}
            Err(e) => return Err(HostError::io(format!("cannot kill process {pid}"), e)),
        }
        let has_ended = has_ended_within(&self.process, KILL_TIMEOUT)?;
        Ok(if has_ended { DaemonFate::Killed(pid) } else { DaemonFate::Hangs(pid) })
    }
}

/// A pidfd becomes readable when its process exits, even before it is reaped.
fn has_ended_within(process: &OwnedFd, limit: Duration) -> Result<bool> {
    let mut polled = [PollFd::new(process, PollFlags::IN)];
    let limit = Timespec::try_from(limit).expect("a short time");
    match poll(&mut polled, Some(&limit)) {
        Ok(ready) => Ok(ready == 1),
        Err(e) => Err(HostError::io("cannot wait for a process", e)),
    }
}

/// The mount to remove, as distinct from a later one that reuses its path and ids.
struct TargetMount<'m> {
    mount: &'m Mount,
    kernel: Option<FuseConnection>,
}

impl TargetMount<'_> {
    fn of(mount: &Mount) -> TargetMount<'_> {
        let kernel = FuseConnection::of(mount).inspect_err(|e| {
            // MNT_FORCE also aborts the connection, once the mount point is resolved.
            tracing::warn!(event = "force", "the connection cannot be aborted: {e}");
        });
        TargetMount { mount, kernel: kernel.ok() }
    }

    fn is_mounted(&self) -> Result<bool> {
        let is_gone = self.kernel.as_ref().is_some_and(|kernel| kernel.is_gone().unwrap_or(false));
        // The ids are not reused while the connection exists.
        Ok(!is_gone && self.mount.is_mounted()?)
    }

    /// Fails all pending requests, then detaches the mount even if it is busy.
    fn abort_and_detach(&self) -> Result<()> {
        if let Some(Err(e)) = self.kernel.as_ref().map(FuseConnection::abort) {
            tracing::warn!(event = "force", "the connection could not be aborted: {e}");
        }
        if !self.is_mounted()? {
            return Ok(());
        }
        let point = &self.mount.point;
        let shown = point.display();
        if !mounted_at(point)?.is_some_and(|top| self.mount.is(&top)) {
            // The covering mount is not ours to remove, and it makes ours unreachable.
            return Err(HostError::new(format!("another mount covers the one at {shown}")));
        }
        match rustix::mount::unmount(point, UnmountFlags::FORCE | UnmountFlags::DETACH) {
            // EINVAL, ENOENT: it was unmounted concurrently.
            Ok(()) | Err(Errno::INVAL | Errno::NOENT) => Ok(()),
            Err(e) => Err(HostError::io(format!("cannot detach the mount at {shown}"), e)),
        }
    }
}
