//! The parent's wait before an unattended start: at boot, after a crash and after a fence.
//! `lunfs_rules::rejoin` decides, from the mount's [`History`] and from reads of the LUN.
//!
//! The dead mount covers the directory meanwhile, and at boot a seal keeps files out of it. The
//! wait has no time limit, as an outage has none; an unmount or a signal ends it, even while a read
//! of the LUN hangs.

use std::fs::{self, File};
use std::ops::ControlFlow::{self, Break, Continue};
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use anyhow::Result;
use lunfs_client::failure::refusal;
use lunfs_client::{control, force};
use lunfs_host::daemon::earlier_boot;
use lunfs_host::daemon::history::History;
use lunfs_host::daemon::rejoin::{Predecessor, Reading, examine, has_gone_back};
use lunfs_host::daemon::seal::Seal;
use lunfs_rules::rejoin::{Condition, Decision, End, LunState, Refusal, Situation, decide};
use lunfs_sys::run::cause;
use lunfs_sys::run::rejoin::{Rejoin, Subject, synced_data};
use lunfs_sys::{Mount, boottime, now_ms};
use rustix::mount::MountFlags;

use super::{MountOptions, succession};
use crate::systemd::{self, logins, notify, service};

/// The pause between two reads of the LUN.
const INTERVAL: Duration = Duration::from_secs(1);
/// The same while a dead daemon's last requests complete, which guests wait for.
const DRAIN_INTERVAL: Duration = Duration::from_millis(50);
/// Without a reading for this long, the storage counts as absent.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The unattended starts of one parent.
#[derive(Default)]
pub(super) struct Rejoining {
    point: PathBuf,
    attempts_max: u32,
    /// No VM can write through this mount.
    is_read_only: bool,
    rejoins: u32,
    /// A daemon was fenced, and none has mounted since.
    is_rejoining: bool,
    /// The mount whose state is shown. `None`: there has been none yet.
    mount: Option<Mount>,
    seal: Option<Seal>,
    /// The settings of the mount unit when the wait for the first mount began.
    unit: Option<String>,
    /// The state that others see, and the file whose lock shows that this process lives.
    shown: Option<(Rejoin, Option<File>)>,
}

impl Rejoining {
    pub fn new(point: &Path, options: &MountOptions) -> Rejoining {
        let attempts_max = options.rejoin;
        let is_read_only = options.flags.contains(MountFlags::RDONLY);
        Rejoining { point: point.into(), attempts_max, is_read_only, ..Rejoining::default() }
    }

    pub fn note_mounted(&mut self, mount: Option<&Mount>) {
        self.mount = mount.cloned();
        self.seal = None;
        self.shown = None;
        if std::mem::take(&mut self.is_rejoining) {
            self.rejoins += 1;
            self.show(Rejoin::Done { time_ms: now_ms(), count: self.rejoins });
        }
    }

    /// Returns whether the mount point has a dead mount, whose state is then shown.
    pub fn find_dead_mount(&mut self) -> Result<bool> {
        let dead = control::mount_at(&self.point)?.filter(force::is_dead);
        let is_found = dead.is_some();
        self.mount = dead.or(self.mount.take());
        Ok(is_found)
    }

    /// Returns `Continue` when the next daemon may start, and otherwise the parent's exit code.
    /// Fails if this host stays out.
    pub fn wait(
        &mut self,
        source: &Path,
        is_terminating: &AtomicBool,
    ) -> Result<ControlFlow<ExitCode, LunState>> {
        let mut history = History::of(&self.point)?.unwrap_or_default();
        // A file that is there already prevents the mount, and must be removable.
        let is_empty = || fs::read_dir(&self.point).is_ok_and(|mut all| all.next().is_none());
        if self.mount.is_none() && self.seal.is_none() && is_empty() {
            self.seal = Some(Seal::new(&self.point));
        }
        let mut before_boot = None;
        if self.mount.is_none() && history.predecessor.is_none() {
            if let Some(refusal) = earlier_boot::refusal(&self.point)? {
                return Err(self.stay_out(refusal));
            }
            before_boot = earlier_boot::daemon(&self.point);
        }
        let readings = keep_reading(history.predecessor.clone(), before_boot, source.into());
        let mut quiet_since = None;
        let lun = loop {
            let reading = readings.recv_timeout(READ_TIMEOUT).ok();
            if self.is_over(is_terminating)? {
                return self.withdraw().map(|()| Break(ExitCode::SUCCESS));
            }
            if self.has_unit_changed() {
                tracing::warn!(
                    event = "rejoin",
                    "the mount unit has changed: the service restarts"
                );
                service::forget_request(&self.point)?;
                return self.withdraw().map(|()| Break(ExitCode::from(succession::CRASHED)));
            }
            let (found, problem) = match reading {
                Some(Ok(found)) => (Some(found), history.failure.clone()),
                Some(Err(error)) => (None, Some(error.full_message())),
                None => (None, None),
            };
            history = note_reading(&self.point, found)?;
            let lun = found.and_then(Result::ok);
            let is_quiet = lun.is_some_and(|lun| lun.is_drained);
            quiet_since = is_quiet.then(|| quiet_since.unwrap_or_else(Instant::now));
            match decide(&Situation {
                end: history.end,
                refusal: history.refusal,
                counts: history.counts,
                attempts_max: self.attempts_max,
                lun,
                quiet_for: quiet_since.map_or(Duration::ZERO, |since| since.elapsed()),
            }) {
                Decision::Wait(condition) => self.show_waiting(condition, problem),
                Decision::StayOut(refusal) => return Err(self.stay_out(refusal)),
                Decision::Join => break lun.expect("a join follows a reading"),
            }
        };
        self.note_start()?;
        Ok(Continue(lun))
    }

    /// Whether an unmount, a signal, another mount or a shutdown has ended the wait.
    fn is_over(&self, is_terminating: &AtomicBool) -> Result<bool> {
        let is_replaced = match &self.mount {
            // A new mount may have the same numbers.
            Some(dead) => !dead.is_mounted()? || force::has_listener(dead),
            None => control::mount_at(&self.point)?.is_some() || systemd::is_stopping(),
        };
        if !is_replaced && is_terminating.load(Ordering::SeqCst) {
            return succession::remove_dead_mount(&self.point).map(|_| true);
        }
        Ok(is_replaced)
    }

    /// Whether an administrator has changed what the first mount is to be, as in fstab.
    fn has_unit_changed(&mut self) -> bool {
        let now = self.mount.is_none().then(|| service::settings_of_unit(&self.point)).flatten();
        now.is_some_and(|now| *self.unit.get_or_insert_with(|| now.clone()) != now)
    }

    /// Counts the start before it is made: a kill in between must not allow one more.
    fn note_start(&mut self) -> Result<()> {
        let history = History::update(&self.point, |history| {
            history.counts.starts = history.counts.starts.saturating_add(1);
            history.failure = None;
        })?;
        let mut when = "now".to_owned();
        if history.end == End::Fence {
            self.is_rejoining = true;
            let attempt = history.counts.attempts + 1;
            when = format!("now, in attempt {attempt} of {}", self.attempts_max);
        }
        // An ordinary boot is not worth a warning.
        match self.mount.is_none() && self.shown.is_none() {
            true => self.store(Rejoin::Waiting(when)),
            false => self.show(Rejoin::Waiting(when)),
        }
        Ok(())
    }

    fn stay_out(&mut self, refusal: Refusal) -> anyhow::Error {
        if let Some(dead) = self.mount.as_ref().filter(|dead| !cause::is_fenced(dead)) {
            // A local fence kills the daemon, and the guard would keep its workloads frozen.
            cause::store_fence(dead, "it was killed");
        }
        // Only a writable mount would remove it again.
        if refusal.outlasts_boot()
            && !self.is_read_only
            && let Err(error) = earlier_boot::store_refusal(&self.point, refusal)
        {
            tracing::error!(event = "stays_out", %error, "the next boot may mount the volume");
        }
        let state = Rejoin::Refused(refusal);
        let data = synced_data(Some(&state));
        // For `status` after the unmount, which systemd makes by itself if the device is removed.
        drop(state.store(Subject::Point(&self.point)));
        self.show(state);
        let advice = refusal.advice();
        refusal!(
            Stopped,
            "{refusal}, so it stays out; {data}. First {advice}. Then unmount, and mount again"
        )
    }

    pub fn show_waiting(&mut self, condition: Condition, problem: Option<String>) {
        let problem = problem.map(|problem| format!(" ({problem})")).unwrap_or_default();
        self.show(Rejoin::Waiting(format!("{condition}{problem}")));
    }

    /// Passes a new state to `status`, systemd and the log.
    fn show(&mut self, state: Rejoin) {
        if self.shown.as_ref().is_some_and(|(shown, _)| *shown == state) {
            return;
        }
        self.store(state.clone());
        let text = match (&state, &self.mount) {
            (Rejoin::Done { .. }, _) => state.to_string(),
            (_, Some(_)) => format!("the mount is dead; {state}"),
            (_, None) => state.without_mount(),
        };
        notify::status(&text);
        match state {
            Rejoin::Waiting(_) => tracing::warn!(event = "rejoin", "{text}"),
            Rejoin::Refused(_) | Rejoin::StaysOut(_) => {
                tracing::error!(event = "stays_out", "{text}");
            }
            Rejoin::Done { count, .. } => tracing::warn!(event = "rejoined", count, "{text}"),
        }
    }

    fn store(&mut self, state: Rejoin) {
        let subject = self.mount.as_ref().map_or(Subject::Point(&self.point), Subject::Mount);
        let stored = state.store(subject).inspect_err(|error| {
            tracing::warn!(event = "rejoin", %error, "`lunfs status` cannot show the rejoin");
        });
        self.shown = Some((state, stored.ok()));
    }

    /// Ends the wait. A dead mount keeps its state, since a new one may have its numbers.
    fn withdraw(&mut self) -> Result<()> {
        History::remove(&self.point)?;
        self.seal = None;
        Subject::Point(&self.point).forget();
        Ok(())
    }
}

/// Adds a reading to the history. `None`: the LUN has not answered in time.
pub(super) fn note_reading(point: &Path, found: Option<Reading>) -> Result<History> {
    Ok(History::update(point, |history| {
        let silence = boottime().since(lunfs_core::env::Instant(history.alive_at));
        history.end = history.end.after_silence(silence).after(found.and_then(Result::ok));
        // A takeover would erase the evidence.
        history.refusal = history.refusal.or(found.and_then(Result::err));
    })?)
}

/// Reads the LUN on a thread until the receiver is dropped.
fn keep_reading(
    daemon: Option<Predecessor>,
    before_boot: Option<Predecessor>,
    source: PathBuf,
) -> Receiver<lunfs_sys::Result<Reading>> {
    let (sender, readings) = sync_channel(0);
    std::thread::spawn(move || {
        let began = Instant::now();
        // multipathd removes an unused map with its last path, and systemd then unmounts.
        let is_device = fs::metadata(&source).is_ok_and(|it| it.file_type().is_block_device());
        let _in_use = (is_device && daemon.is_some()).then(|| File::open(&source));
        loop {
            let reading = examine(&source, daemon.as_ref()).and_then(|found| match &before_boot {
                Some(old) if has_gone_back(&source, old)? => Ok(Err(Refusal::RolledBack)),
                _ => Ok(found),
            });
            let is_draining = matches!(reading, Ok(Ok(LunState { is_drained: false, .. })));
            if sender.send(reading).is_err() {
                return;
            }
            logins::repeat_if_missing(&source);
            let is_urgent = is_draining && began.elapsed() < INTERVAL;
            std::thread::sleep(if is_urgent { DRAIN_INTERVAL } else { INTERVAL });
        }
    });
    readings
}
