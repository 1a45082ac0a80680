//! The parent's wait between a fenced daemon and the next one. `lunfs_rules::rejoin` decides.
//!
//! The dead mount covers the directory meanwhile. The wait has no time limit, as an outage has
//! none; an unmount or a signal ends it, even while a read of the LUN hangs.

use std::fs::File;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use lunfs_client::{control, force};
use lunfs_host::daemon::rejoin::Predecessor;
use lunfs_rules::rejoin::{
    Condition, Decision, LunState, Refusal, Situation, attempts_after, decide,
};
use lunfs_sys::run::cause;
use lunfs_sys::run::rejoin::Rejoin;
use lunfs_sys::{Mount, now_ms};

use super::succession;
use crate::systemd::notify;

/// The pause between two reads of the LUN.
const INTERVAL: Duration = Duration::from_secs(1);
/// Without a reading for this long, the storage counts as absent.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The exit code by which a daemon tells its parent not to rejoin.
pub fn exit_code(refusal: Refusal) -> u8 {
    match refusal {
        Refusal::Ordered => 77,
        Refusal::RolledBack => 78,
        Refusal::Replaced => 79,
        Refusal::KeepsFailing => unreachable!("only the parent counts attempts"),
    }
}

fn refusal_of(status: ExitStatus) -> Option<Refusal> {
    let mut all = [Refusal::Ordered, Refusal::RolledBack, Refusal::Replaced].into_iter();
    all.find(|refusal| status.code() == Some(exit_code(*refusal).into()))
}

/// The history of a parent's daemons.
#[derive(Default)]
pub(super) struct Rejoining {
    point: PathBuf,
    attempts: u32,
    attempts_max: u32,
    rejoins: u32,
    /// The last mount of this parent, and when the current daemon made it.
    mount: Option<Mount>,
    mounted_at: Option<Instant>,
    predecessor: Option<Predecessor>,
    refusal: Option<Refusal>,
    /// The state that others see, and the file whose lock shows that this process lives.
    shown: Option<(Rejoin, Option<File>)>,
}

impl Rejoining {
    pub fn new(point: &Path, attempts_max: u32) -> Rejoining {
        Rejoining { point: point.into(), attempts_max, ..Rejoining::default() }
    }

    /// The volume that the next daemon must find, if that follows a fenced one.
    pub fn fingerprint(&self) -> Option<&str> {
        self.predecessor.as_ref().map(|daemon| &*daemon.announced.fingerprint)
    }

    pub fn note_mounted(&mut self, mount: Option<&Mount>) {
        (self.mount, self.mounted_at) = (mount.cloned(), Some(Instant::now()));
        if self.predecessor.is_some() {
            self.rejoins += 1;
            self.show(Rejoin::Done { time_ms: now_ms(), count: self.rejoins });
        }
    }

    /// Notes the exit of a daemon, and returns whether it has left a dead mount to [`wait`] at.
    ///
    /// [`wait`]: Rejoining::wait
    pub fn note_exit(&mut self, status: ExitStatus, joined: Option<Predecessor>) -> bool {
        let mounted_for = self.mounted_at.take().map(|since| since.elapsed());
        self.attempts = attempts_after(self.attempts, mounted_for.unwrap_or_default());
        self.refusal = refusal_of(status);
        // The failure of a first mount goes to the command or unit that waits for it.
        let may_rejoin = self.mount.is_some() && self.attempts_max > 0;
        if status.success() || !(may_rejoin || self.refusal.is_some()) {
            return false;
        }
        self.predecessor = joined.or(self.predecessor.take());
        // Without the mount table, the dead mount is left to the administrator.
        self.mount = control::mount_at(&self.point).ok().flatten().filter(force::is_dead);
        if status.code().is_some() && self.refusal.is_none() && self.attempts < self.attempts_max {
            self.show(Rejoin::Waiting(Condition::Storage.to_string()));
        }
        self.mount.is_some()
    }

    /// Returns `Continue` when the next daemon may start, and `Break` after an unmount. Fails if
    /// this host stays out.
    pub fn wait(&mut self, source: &Path, is_terminating: &AtomicBool) -> Result<ControlFlow<()>> {
        let dead = self.mount.clone().expect("`note_exit` has found it");
        let readings = keep_reading(self.predecessor.clone(), source.into());
        let mut quiet_since = None;
        loop {
            let reading = readings.recv_timeout(READ_TIMEOUT).ok();
            // A new mount may have the same numbers.
            if !dead.is_mounted()? || force::has_listener(&dead) {
                return Ok(ControlFlow::Break(()));
            }
            if is_terminating.load(Ordering::SeqCst) {
                return succession::remove_dead_mount(&self.point).map(|_| ControlFlow::Break(()));
            }
            let (lun, refusal, detail) = match reading {
                Some(Ok(found)) => (found.ok(), found.err(), String::new()),
                Some(Err(error)) => (None, None, format!(" ({})", error.full_message())),
                None => (None, None, String::new()),
            };
            let is_quiet = lun.is_some_and(|lun| lun.is_drained);
            quiet_since = is_quiet.then(|| quiet_since.unwrap_or_else(Instant::now));
            match decide(&Situation {
                refusal: self.refusal.or(refusal),
                attempts: self.attempts,
                attempts_max: self.attempts_max,
                lun,
                quiet_for: quiet_since.map_or(Duration::ZERO, |since| since.elapsed()),
            }) {
                Decision::Wait(condition) => {
                    self.show(Rejoin::Waiting(format!("{condition}{detail}")));
                }
                Decision::StayOut(refusal) => return self.stay_out(&dead, refusal),
                Decision::Join => break,
            }
        }
        self.attempts += 1;
        self.show(Rejoin::Waiting(format!(
            "now, in attempt {} of {}",
            self.attempts, self.attempts_max
        )));
        Ok(ControlFlow::Continue(()))
    }

    fn stay_out(&mut self, dead: &Mount, refusal: Refusal) -> Result<ControlFlow<()>> {
        if !cause::is_fenced(dead) {
            // A local fence kills the daemon, and the guard would keep its workloads frozen.
            cause::store_fence(dead, "it was killed");
        }
        self.show(Rejoin::StaysOut(refusal.to_string()));
        bail!("{refusal}, so it stays out. Synced data is safe; unmount, and mount again")
    }

    /// Passes a new state to `status`, systemd and the log.
    fn show(&mut self, state: Rejoin) {
        let is_new = self.shown.as_ref().is_none_or(|(shown, _)| *shown != state);
        let Some(mount) = self.mount.as_ref().filter(|_| is_new) else { return };
        let stored = state.store(mount).inspect_err(|error| {
            tracing::warn!(event = "rejoin", %error, "`lunfs status` cannot show the rejoin");
        });
        notify::status(&state.to_string());
        match state {
            Rejoin::Waiting(_) => tracing::warn!(event = "rejoin", "the mount is dead; {state}"),
            Rejoin::StaysOut(_) => {
                tracing::error!(event = "stays_out", "the mount is dead; {state}");
            }
            Rejoin::Done { count, .. } => tracing::warn!(event = "rejoined", count, "{state}"),
        }
        self.shown = Some((state, stored.ok()));
    }
}

/// Reads the LUN on a thread until the receiver is dropped.
fn keep_reading(
    daemon: Option<Predecessor>,
    source: PathBuf,
) -> Receiver<lunfs_sys::Result<Result<LunState, Refusal>>> {
    let (sender, readings) = sync_channel(0);
    std::thread::spawn(move || {
        while daemon.as_ref().is_some_and(|daemon| sender.send(daemon.examine(&source)).is_ok()) {
            std::thread::sleep(INTERVAL);
        }
    });
    readings
}
