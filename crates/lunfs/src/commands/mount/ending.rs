//! The end of a daemon, as its parent sees it.
//!
//! A thread that waits for the storage cannot be killed. Its process then neither works nor exits,
//! for as long as the outage lasts, so the parent does not rely on `wait` alone.

use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitCode, ExitStatus};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use anyhow::Result;
use lunfs_client::failure::refuse;
use lunfs_core::env::Instant;
use lunfs_host::daemon::history::History;
use lunfs_host::daemon::parent::{self, DaemonExit};
use lunfs_host::daemon::rejoin::examine;
use lunfs_host::daemon::seal;
use lunfs_host::lun::FileKey;
use lunfs_rules::rejoin::End;
use lunfs_sys::process::is_dying;
use lunfs_sys::run::rejoin::{Rejoin, synced_data};
use lunfs_sys::{Mount, boottime};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use super::rejoin::{READ_TIMEOUT, note_reading};
use super::succession;
use crate::logging;

/// The pause between two checks of a daemon.
const INTERVAL: Duration = Duration::from_secs(1);
/// A step after a daemon's death that takes longer is shown as a wait.
const PROMPT: Duration = Duration::from_secs(2);
/// The checks without a daemon after which a terminated parent gives up its exit record.
const CHECKS_BEFORE_EXIT: u32 = 15;

/// A daemon's process. Its PID may be reused after its exit.
pub(super) struct Process {
    pid: Pid,
    handle: OwnedFd,
}

impl Process {
    pub fn of(daemon: &Child) -> Result<Process> {
        let pid = Pid::from_child(daemon);
        Ok(Process { pid, handle: pidfd_open(pid, PidfdFlags::empty())? })
    }

    pub fn signal(&self, signal: Signal) {
        // It may already have exited.
        let _ = pidfd_send_signal(&self.handle, signal);
    }

    /// Whether it has exited or is dying, at the latest after `limit`.
    pub fn has_died_within(&self, limit: Duration) -> bool {
        let limit = Timespec::try_from(limit).expect("a short time");
        let has_exited = poll(&mut [PollFd::new(&self.handle, PollFlags::IN)], Some(&limit));
        has_exited == Ok(1) || is_dying(self.pid.as_raw_nonzero().get())
    }

    /// Returns once it has exited or is dying, with the last time at which it worked.
    pub fn wait_for_death(&self) -> Instant {
        loop {
            let alive_at = boottime();
            if self.has_died_within(INTERVAL) {
                return alive_at;
            }
        }
    }
}

/// A daemon that has exited.
pub(super) struct Exited {
    pub daemon: Child,
    pub status: ExitStatus,
    /// When it stopped working. Its last thread may have ended much later.
    pub died_at: Instant,
    pub source: PathBuf,
    pub file: FileKey,
    /// The line in which it has announced its slot.
    pub slot: String,
    /// Its mount, if it has reported one.
    pub mount: Option<Mount>,
    pub was_mounted: bool,
    pub is_copy: bool,
}

impl Exited {
    fn write_exit_record(&mut self) -> lunfs_sys::Result<DaemonExit> {
        let Exited { daemon, died_at, source, file, slot, .. } = self;
        parent::supervise(daemon, *died_at, source, *file, slot.as_bytes())
    }

    /// Adds to the history what the LUN shows of this end, and writes the exit record. Blocks for
    /// as long as the LUN does.
    pub fn judge(&mut self, point: &Path, source: &Path) -> Result<()> {
        let mut history = History::of(point)?.unwrap_or_default();
        if history.end == End::Unjudged || !self.slot.is_empty() {
            // Before the exit record: upon that, a takeover erases what the slot shows.
            history = note_reading(point, examine(source, history.predecessor.as_ref()).ok())?;
        }
        if history.refusal.is_some_and(|refusal| !refusal.is_data_safe()) {
            let why = "the LUN has changed";
            tracing::warn!(event = "no_last_word", why, "no exit record");
            return Ok(());
        }
        let ended = self.write_exit_record();
        if let Err(error) = &ended {
            tracing::warn!(event = "no_last_word", why = error.full_message(), "no exit record");
        }
        let is_late = boottime().since(self.died_at) > READ_TIMEOUT;
        if is_late || matches!(ended, Ok(DaemonExit::Fenced) | Err(_)) {
            note_reading(point, None)?;
        }
        Ok(())
    }

    /// Writes the exit record of a daemon that no other follows, and says how it has ended.
    pub fn report(&mut self, host: &str) -> Result<ExitCode> {
        let state = self.mount.as_ref().and_then(Rejoin::of);
        let ended = self.write_exit_record()?;
        let Exited { status, was_mounted, .. } = *self;
        let how = if status.signal().is_some() { "died" } else { "stopped, and its log says why" };
        let what = match ended {
            DaemonExit::Clean if was_mounted => return Ok(ExitCode::SUCCESS),
            // The daemon has already printed the error.
            DaemonExit::Clean | DaemonExit::NeverJoined(_) => return Ok(ExitCode::FAILURE),
            DaemonExit::ExitRecord => format!("{how}; its exit record lets other hosts take over"),
            _ if !was_mounted => return Ok(ExitCode::FAILURE),
            DaemonExit::Fenced => "exited, and the array refuses the writes of this machine".into(),
            DaemonExit::NoExitRecords => {
                "exited; other hosts take over after the silence timeout".into()
            }
            DaemonExit::SlotLost(why) => format!("exited, and no exit record was written: {why}"),
        };
        let first = match &state {
            Some(Rejoin::Refused(refusal)) => format!("First {}. Then unmount", refusal.advice()),
            _ => "Unmount".into(),
        };
        let data = synced_data(state.as_ref());
        refuse!(
            Failed,
            "the daemon of {host} {what}; {data}. {first} the dead mount and mount again"
        )
    }
}

/// Runs a step that may wait for the storage, and calls `tell` if it does.
pub(super) fn run_or_tell<T: Send>(step: impl FnOnce() -> T + Send, tell: impl FnOnce()) -> T {
    let (is_running, has_ended) = channel::<()>();
    std::thread::scope(|scope| {
        let running = scope.spawn(move || {
            let _is_running = is_running;
            step()
        });
        if has_ended.recv_timeout(PROMPT) == Err(RecvTimeoutError::Timeout) {
            tell();
        }
        running.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Ends a terminated parent that has no daemon any more, even if it still waits for the storage.
pub(super) fn exit_without_daemon(point: &Path, has_daemon: impl Fn() -> bool) -> ! {
    let mut checks = 0;
    while checks < CHECKS_BEFORE_EXIT {
        std::thread::sleep(INTERVAL);
        checks = if has_daemon() { 0 } else { checks + 1 };
    }
    tracing::warn!(event = "no_last_word", why = "the storage does not answer", "no exit record");
    if let Err(error) = succession::remove_dead_mount(point) {
        tracing::warn!(event = "unmount", "{error:#}");
    }
    seal::lift(point);
    // The failure of the mount unit starts the service again, which would continue the wait.
    if let Err(error) = History::remove(point) {
        tracing::warn!(event = "unmount", "{}", error.full_message());
    }
    logging::finish();
    std::process::exit(1)
}
