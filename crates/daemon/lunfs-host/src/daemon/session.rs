//! The life cycle of a mount, from the first heartbeat after joining to process exit.
//!
//! ```text
//!                 ready          umount(8), signal, control request
//!  joined --> serving files  ------------------------------------> FUSE mount gone
//!     \            |                                                |
//!      \           | fenced or self-fenced                          | volume.unmount()
//!       v          v                                                v
//!        the process exits; the mount returns ENOTCONN            slot freed, exit 0
//! ```
//!
//! A clean shutdown first removes the FUSE mount, the jobs and the exports, so that no new request
//! can arrive. It then unmounts the volume, which syncs everything and frees the slot. A crash
//! before the slot is free is recovered like any other.

mod restart;

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lunfs_api::reply::Unmounted;
use lunfs_api::{ErrorKind, Response, request};
use lunfs_core::export::redo_log::WaitingVm;
use lunfs_core::{StopReason, Volume};
use lunfs_rules::advice;
use lunfs_sys::mount_table::mounted_at;
use lunfs_sys::run::cause;
use lunfs_sys::{HostError, Mount, Result, Signals};
use rustix::io::Errno;
use rustix::mount::UnmountFlags;
use tokio::task::{self, JoinHandle};

use crate::config::MountConfig;
use crate::control::{Control, Ending, Jobs, Reports, Unmount};
use crate::export::{Exports, SavedList};
use crate::fuse::{FuseMount, FuseOptions};
use crate::lun::ExclusiveOpen;
use crate::machine::busy::{Busy, UnmountMode, Verdict};

pub use restart::Succession;

/// How long users may keep a mount busy after SIGTERM.
const TERM_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// Pause between attempts to unmount a busy mount.
const BUSY_PAUSE: Duration = Duration::from_millis(100);
/// How long a forced unmount waits for the kernel to end the FUSE session.
const FORCED_END_TIMEOUT: Duration = Duration::from_secs(1);
/// The same without force, where a timeout means that the file system is still in use.
const SESSION_END_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for transient users of the mount.
const TRANSIENT_WAIT: Duration = Duration::from_secs(1);
/// How long users that were told to make way may take.
const MAKE_WAY_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of a scan of all processes.
const SCAN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the client may take to read the unmount response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Signals within this time of the first count as the same request.
const SIGNAL_DEBOUNCE: Duration = Duration::from_secs(1);

/// How a mount ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MountExit {
    /// Everything is durable and the slot is free.
    Unmounted,
    /// The slot is free, but some acknowledged writes were lost, as described.
    Lossy(String),
    /// The host has self-fenced and others take over. The process must exit now.
    Stopped(String),
    /// The slot is free, and a dead mount waits for the next daemon (restart.rs).
    Restart,
}

/// Serves a volume that has just been joined at a mount point until it ends. Must run inside a
/// `LocalSet`. `ready` is called once files can be used.
pub async fn serve_mount(
    volume: Rc<Volume>,
    fuse: &FuseOptions,
    config: MountConfig,
    ready: impl FnOnce(&Mount),
) -> Result<MountExit> {
    serve_in_succession(volume, fuse, config, Succession::none(), ready).await
}

/// Like [`serve_mount`], for a daemon that may continue another one's exports, or be restarted.
pub async fn serve_in_succession(
    volume: Rc<Volume>,
    fuse: &FuseOptions,
    config: MountConfig,
    succession: Succession,
    ready: impl FnOnce(&Mount),
) -> Result<MountExit> {
    // Start heartbeats first: the lease from joining is short.
    let mut serving = start_serving(&volume);
    let array = config.array.clone();
    let resumes = succession.resumes;
    let started = match volume.migrate().await {
        Ok(()) => start(&volume, fuse, config, succession),
        Err(why) => Err(HostError::new(format!(
            "a writable mount must first upgrade this volume, and cannot: {why}"
        ))),
    };
    match started {
        Ok((mut session, waiting)) => {
            session.exports.hold_for(waiting).await;
            session.take_over_exports().await;
            if let Some(seal) = session.succession.seal.take() {
                seal.end().await;
            }
            ready(session.kernel.mount());
            let mut exit = session.run(&mut serving).await;
            if let Ok(MountExit::Stopped(why)) = &mut exit {
                // At once, since the guard waits for it.
                cause::store_fence(session.kernel.mount(), why);
                if let Some(array) = array
                    && let Some(other_lun) = array.blame_other_lun().await
                {
                    cause::store_fence(session.kernel.mount(), &other_lun);
                    *why = other_lun;
                }
                if let Some(refusal) = volume.rejoin_refusal() {
                    cause::store_refusal(session.kernel.mount(), refusal);
                }
            }
            exit
        }
        Err(e) => {
            if resumes {
                restart::cover_again(fuse);
            }
            // No guest has written, so those that wait for the next daemon have lost nothing.
            if let Some(array) = array {
                array.unmark_cache();
            }
            // Leave cleanly, so that no recovery is needed.
            if let Err(e) = volume.unmount().await {
                tracing::error!(event = "unmount", "the slot could not be freed: {e}");
            }
            Err(e)
        }
    }
}

fn start_serving(volume: &Rc<Volume>) -> JoinHandle<StopReason> {
    let volume = Rc::clone(volume);
    task::spawn_local(async move { volume.serve().await })
}

struct Session {
    volume: Rc<Volume>,
    kernel: FuseMount,
    unmounts: tokio::sync::mpsc::UnboundedReceiver<Unmount>,
    signals: Signals,
    exports: Rc<Exports>,
    jobs: Rc<Jobs>,
    reports: Rc<Reports>,
    device: Option<ExclusiveOpen>,
    succession: Succession,
    saved: SavedList,
    _control: Control,
}

fn start(
    volume: &Rc<Volume>,
    fuse: &FuseOptions,
    config: MountConfig,
    succession: Succession,
) -> Result<(Session, Vec<WaitingVm>)> {
    let signals = Signals::listen_for_mount()?;
    let exports = Exports::new(volume, &config.lun, config.direct.clone(), config.read_only);
    let waiting = exports.find_waiting_vms().map_err(|e| HostError::new(e.what))?;
    let kernel = FuseMount::start(volume, fuse, config.direct.clone())?;
    cause::forget(kernel.mount());
    let device = Some(ExclusiveOpen::start(Arc::clone(&config.lun)));
    match Control::start(volume, config, kernel.mount(), &exports) {
        Ok((control, unmounts)) => {
            let volume = Rc::clone(volume);
            let saved = exports.saved_list(&kernel.mount().point);
            let session = Session {
                volume,
                kernel,
                unmounts,
                signals,
                exports,
                jobs: Rc::clone(&control.jobs),
                reports: Rc::clone(&control.reports),
                device,
                succession,
                saved,
                _control: control,
            };
            Ok((session, waiting))
        }
        Err(e) => {
            let _ = rustix::mount::unmount(&kernel.mount().point, UnmountFlags::DETACH);
            Err(e)
        }
    }
}

/// An event that the session must handle.
enum Event {
    Stopped(String),
    KernelUnmounted,
    Signal,
    UnmountRequest(Unmount),
}

impl Session {
    async fn take_over_exports(&self) {
        let kept = self.exports.resume_files(&self.saved, self.succession.keeper).await;
        if self.succession.resumes {
            self.exports.restore(&self.saved, &kept).await;
        }
        self.exports.continue_managed_sockets(&self.saved).await;
        match self.succession.is_supervised {
            // A fenced host could not restore them. The list stays as it is for the next daemon.
            true if self.volume.stopped().is_some() => {}
            true => self.exports.keep_saved(self.saved.clone()),
            false => self.saved.remove(),
        }
    }

    async fn run(&mut self, serving: &mut JoinHandle<StopReason>) -> Result<MountExit> {
        loop {
            let (force, timeout, caller) = match self.next_event(serving).await {
                Event::Stopped(why) => return Ok(MountExit::Stopped(why)),
                Event::KernelUnmounted => return self.finish_after_clients(serving).await,
                Event::Signal => (true, TERM_GRACE_PERIOD, None),
                Event::UnmountRequest(Unmount { ending, reply, delivered }) => match ending {
                    Ending::Unmount { force, deadline } => {
                        (force, deadline, Some((reply, delivered)))
                    }
                    Ending::Restart { assume_reconnect } => {
                        let (response, outcome) = self.restart(serving, assume_reconnect).await;
                        drop(reply.send(response));
                        drop(tokio::time::timeout(RESPONSE_TIMEOUT, delivered).await);
                        match outcome {
                            Some(outcome) => return outcome,
                            None => continue,
                        }
                    }
                },
            };
            let mount = self.kernel.mount().clone();
            let users = || {
                self.reports.make_way();
                self.daemon_users()
            };
            let detached = tokio::select! {
                biased;
                reason = &mut *serving => return Ok(MountExit::Stopped(stop_message(reason))),
                detached = detach(mount, users, force, timeout) => detached,
            };
            let may_leave = detached.is_ok() && self.wait_for_session_end(force).await;
            let outcome = match may_leave {
                true => Some(self.finish(serving).await),
                false => None,
            };
            self.log_refusal(&detached, caller.is_some());
            if let Some((reply, delivered)) = caller {
                // The client may be gone. Otherwise the response must be sent before we exit.
                let response = match (&detached, &outcome) {
                    (Ok(_), None) => {
                        Response::refused(ErrorKind::Busy, self.in_use_elsewhere().await)
                    }
                    _ => response(&detached, outcome.as_ref()),
                };
                drop(reply.send(response));
                drop(tokio::time::timeout(RESPONSE_TIMEOUT, delivered).await);
            }
            if let Some(outcome) = outcome {
                return outcome;
            }
        }
    }

    /// The users of the mount that the kernel does not know.
    fn daemon_users(&self) -> Vec<String> {
        [self.exports.in_use(), self.jobs.in_use(), self.reports.in_use()].concat()
    }

    async fn next_event(&mut self, serving: &mut JoinHandle<StopReason>) -> Event {
        tokio::select! {
            biased;
            reason = serving => Event::Stopped(stop_message(reason)),
            ended = self.kernel.ended() => {
                if let Err(e) = ended {
                    tracing::error!(event = "fuse", "the FUSE session ended with an error: {e}");
                }
                Event::KernelUnmounted
            }
            () = self.signals.recv() => Event::Signal,
            Some(request) = self.unmounts.recv() => Event::UnmountRequest(request),
        }
    }

    /// umount(8) does not know about export clients, so keep serving until the last one
    /// disconnects, as for other mounts of the file system. A signal ends the wait.
    async fn finish_after_clients(
        &mut self,
        serving: &mut JoinHandle<StopReason>,
    ) -> Result<MountExit> {
        // Without the mount, no command could follow or cancel them.
        self.jobs.close().await;
        let clients = self.exports.in_use();
        if !clients.is_empty() {
            let clients = clients.join("; ");
            tracing::warn!(event = "unmount", clients, "unmounted, but there are clients");
        }
        tokio::select! {
            biased;
            reason = &mut *serving => return Ok(MountExit::Stopped(stop_message(reason))),
            () = self.exports.until_unused() => {}
            () = self.signals.recv() => {}
        }
        self.finish(serving).await
    }

    /// Waits for the FUSE session to end after the detach. Returns whether the daemon may leave.
    async fn wait_for_session_end(&mut self, force: bool) -> bool {
        // The last replies are in flight. Mounts in other namespaces and users of a detached mount
        // keep the session open; after a forced unmount they get errors.
        let limit = if force { FORCED_END_TIMEOUT } else { SESSION_END_TIMEOUT };
        let has_ended = tokio::time::timeout(limit, self.kernel.ended()).await.is_ok();
        if !has_ended {
            tracing::warn!(event = "unmount", "the file system is still in use somewhere");
        }
        has_ended || force
    }

    /// The message for a session that outlives our mount, because another mount is invisible to us
    /// or appeared after the scan.
    async fn in_use_elsewhere(&self) -> String {
        let mount = self.kernel.mount();
        let mut names = scan(mount, || self.daemon_users()).await.unwrap_or_default().names();
        if names.is_empty() {
            names.push("a process that is not visible here".to_owned());
        }
        format!(
            "the mount at {} is gone, but the file system is in use elsewhere, by {}. Its daemon \
             exits after the last user; {kill} forces it to exit now",
            mount.point.display(),
            names.join("; "),
            kill = advice!("kill {}", std::process::id())
        )
    }

    /// An unmount requested by signal can report its failure only in the log.
    fn log_refusal(&self, detached: &Result<Busy, DetachError>, has_caller: bool) {
        match detached {
            Err(DetachError::Busy(busy)) if !has_caller => {
                tracing::error!(event = "unmount", %busy, "not unmounted");
            }
            Err(DetachError::Failed(e)) if !has_caller => {
                tracing::error!(event = "unmount", "umount failed: {e}");
            }
            _ => {}
        }
    }

    /// Ends the mount for good: no later daemon continues its exports.
    async fn finish(&mut self, serving: &mut JoinHandle<StopReason>) -> Result<MountExit> {
        self.saved.remove();
        self.jobs.close().await;
        // A VM that is cut off keeps reconnecting. Its log shows the next mount whether it may.
        let has_clients = !self.exports.in_use().is_empty();
        if !has_clients {
            self.exports.unlist_former_clients().await;
        }
        let exit = self.leave_volume(serving).await;
        if matches!(exit, Ok(MountExit::Unmounted)) && !has_clients {
            self.exports.discard_redo_logs();
        }
        exit
    }

    /// Syncs everything and frees the slot, once no request can arrive. Another signal aborts this.
    async fn leave_volume(&mut self, serving: &mut JoinHandle<StopReason>) -> Result<MountExit> {
        // No task may run between this and the start of the unmount: a restart relies on clients
        // that stay in their redo logs, and on disks that keep their user.
        self.exports.end_all();
        let volume = Rc::clone(&self.volume);
        let started = tokio::time::Instant::now();
        let mut leaving = std::pin::pin!(volume.unmount());
        let left = loop {
            tokio::select! {
                biased;
                left = &mut leaving => break left,
                () = self.signals.recv() => {}
            }
            // A terminal signals the whole process group, and the parent forwards the signal too.
            if started.elapsed() > SIGNAL_DEBOUNCE {
                break Err(aborted());
            }
        };
        if let Err(e) = left {
            if self.volume.stopped() == Some(StopReason::Unmounted) {
                return Ok(MountExit::Lossy(e.to_string()));
            }
            return Ok(MountExit::Stopped(format!("unmount did not finish: {e}")));
        }
        match serving.await {
            Ok(StopReason::Unmounted) => {
                // Close the device before responding: the client may format it next.
                self.device = None;
                Ok(MountExit::Unmounted)
            }
            other => Ok(MountExit::Stopped(stop_message(other))),
        }
    }
}

fn aborted() -> lunfs_core::Error {
    lunfs_core::Error::new(lunfs_core::Kind::Stopped, "aborted by a second signal")
}

fn stop_message(reason: std::result::Result<StopReason, task::JoinError>) -> String {
    match reason {
        Ok(StopReason::Stopped(why)) => why,
        Ok(StopReason::Unmounted) => "the volume was unmounted from elsewhere".into(),
        Err(e) => format!("serving the volume failed: {e}"),
    }
}

/// Why the FUSE mount could not be removed.
enum DetachError {
    Busy(Busy),
    Failed(io::Error),
}

/// Removes the FUSE mount if it is idle. With `force`, detaches it from its users after `timeout`.
/// Returns the users that lost it.
async fn detach(
    mount: Mount,
    daemon_users: impl Fn() -> Vec<String>,
    force: bool,
    timeout: Duration,
) -> Result<Busy, DetachError> {
    let started = tokio::time::Instant::now();
    let mut idle_since = started;
    loop {
        let mode = match force {
            false => UnmountMode::IfIdle,
            true if started.elapsed() < timeout => UnmountMode::Force,
            true => UnmountMode::ForceNow,
        };
        let scanned = scan(&mount, &daemon_users).await;
        let is_known = scanned.is_some();
        let busy = scanned.unwrap_or_else(|| Busy::default().with_daemon_users(daemon_users()));
        let mut others = busy.clone();
        if others.extract_ha() && others.is_empty() && started.elapsed() < MAKE_WAY_TIMEOUT {
            idle_since = tokio::time::Instant::now();
        }
        let flags = match busy.verdict(mode) {
            // Between fork and exec, a process briefly holds all files of its parent.
            Verdict::Refuse if busy.may_be_transient() && idle_since.elapsed() < TRANSIENT_WAIT => {
                tokio::time::sleep(BUSY_PAUSE).await;
                continue;
            }
            Verdict::Refuse => return Err(DetachError::Busy(busy)),
            Verdict::Wait => {
                tokio::time::sleep(BUSY_PAUSE).await;
                continue;
            }
            // Submounts are unknown, so let the kernel decide whether it is idle.
            _ if !is_known => UnmountFlags::empty(),
            Verdict::Unmount if mode == UnmountMode::ForceNow => UnmountFlags::DETACH,
            Verdict::Detach => {
                tracing::warn!(event = "unmount", %busy, "detaching a busy mount");
                UnmountFlags::DETACH
            }
            Verdict::Unmount => UnmountFlags::empty(),
        };
        match unmount(&mount, flags).await {
            // EINVAL, ENOENT: it was unmounted concurrently.
            Ok(()) | Err(Errno::INVAL | Errno::NOENT) => return Ok(busy),
            Err(Errno::BUSY) if !is_known => return Err(DetachError::Busy(busy)),
            // A user appeared after the scan, or is invisible to us.
            Err(Errno::BUSY) if !force && idle_since.elapsed() >= TRANSIENT_WAIT => {
                return Err(DetachError::Busy(
                    scan(&mount, &daemon_users).await.unwrap_or_default(),
                ));
            }
            Err(Errno::BUSY) => tokio::time::sleep(BUSY_PAUSE).await,
            Err(e) => return Err(DetachError::Failed(e.into())),
        }
    }
}

/// Runs on a separate thread, since unmounting writes dirty mapped pages back through this daemon.
async fn unmount(mount: &Mount, flags: UnmountFlags) -> Result<(), Errno> {
    let mount = mount.clone();
    let done = task::spawn_blocking(move || {
        // Another mount may have replaced ours.
        match mounted_at(&mount.point) {
            Ok(Some(top)) if mount.is(&top) => rustix::mount::unmount(&mount.point, flags),
            _ => Err(Errno::INVAL),
        }
    });
    done.await.unwrap_or(Err(Errno::IO))
}

/// Scans for users on a separate thread. Returns `None` on a timeout, which an exiting process can
/// cause.
async fn scan(mount: &Mount, daemon_users: impl Fn() -> Vec<String>) -> Option<Busy> {
    let mount = mount.clone();
    let scanning = task::spawn_blocking(move || Busy::scan(&mount));
    let busy = tokio::time::timeout(SCAN_TIMEOUT, scanning).await.ok()?.ok()?;
    Some(busy.with_daemon_users(daemon_users()))
}

fn response(detached: &Result<Busy, DetachError>, outcome: Option<&Result<MountExit>>) -> Response {
    match (detached, outcome) {
        (Err(DetachError::Busy(busy)), _) => {
            Response::refused(ErrorKind::Busy, format!("the mount is busy with {busy}"))
        }
        (Err(DetachError::Failed(e)), _) => {
            Response::error(ErrorKind::Failed, format!("umount failed: {e}"))
        }
        (Ok(_), Some(Ok(MountExit::Stopped(why)))) => Response::error(
            ErrorKind::Stopped,
            format!(
                "the kernel's mount is gone, but the slot was not freed ({why}); others take it \
                 over"
            ),
        ),
        (Ok(_), Some(Ok(MountExit::Lossy(why)))) => Response::error(
            ErrorKind::Io,
            format!("unmounted, but not everything could be written ({why}); synced data is safe"),
        ),
        (Ok(_), Some(Err(e))) => Response::error(ErrorKind::Failed, e.full_message()),
        (Ok(taken_from), Some(Ok(MountExit::Unmounted | MountExit::Restart)) | None) => {
            Response::ok::<request::Unmount>(&Unmounted { taken_from: taken_from.names() })
        }
    }
}
