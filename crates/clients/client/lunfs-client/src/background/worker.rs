//! The worker's side of its job: a thread saves the progress of the current part, and passes a
//! cancellation on. In any other process, the functions here have no effect of their own.

use std::fs::File;
use std::sync::{Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_api::reply::{Job, JobKind, JobState};
use lunfs_api::request::{self, PARTIAL_SUFFIX};
use lunfs_api::{ErrorKind, Failure};
use lunfs_sys::text::encode;
use lunfs_sys::{Mount, locked, now_ms};
use rustix::process::{Signal, getpid, kill_process, setsid};

use super::saved::{Directory, Saved};
use crate::control;
use crate::failure::require;

const TICK: Duration = Duration::from_millis(200);
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// A cancelled worker that has had no running part for this many ticks is interrupted, as by
/// Ctrl-C. It may be fetching an image, or waiting for a daemon.
const GRACE_TICKS: u32 = 15;

static WORKER: OnceLock<Worker> = OnceLock::new();
static UNINTERRUPTED: Mutex<()> = Mutex::new(());

struct Worker {
    directory: Directory,
    state: Mutex<State>,
    _lock: File,
}

struct State {
    saved: Saved,
    /// The mount and the ID of the last part.
    part: Option<(Mount, String)>,
    /// Its parts were about different disks, so its result is about none in particular.
    has_several_disks: bool,
}

/// Makes this process the worker of a job.
pub fn become_worker(id: &str, kind: JobKind) -> Result<()> {
    let directory = Directory::of(id).context("the ID of the job is invalid")?;
    let _lock = directory.lock().context("cannot lock the job")?;
    let job = Job {
        id: id.into(),
        kind,
        state: JobState::Running,
        step: "starting".into(),
        started_ms: now_ms(),
        ..Job::default()
    };
    let saved = Saved { job, ..Saved::default() };
    directory.save(&saved).context("cannot save the job; nothing was done")?;
    let state = Mutex::new(State { saved, part: None, has_several_disks: false });
    let worker = WORKER.get_or_init(|| Worker { directory, state, _lock });
    std::thread::spawn(|| worker.follow());
    Ok(())
}

/// Starts a job of a daemon as the next part, unless the whole is cancelled.
pub fn start_part(mount: &Mount, start: &dyn Fn() -> Result<Job>) -> Result<Job> {
    let Some(worker) = WORKER.get() else { return start() };
    ensure_not_cancelled()?;
    let part = start()?;
    worker.update(|state| {
        let path =
            part.path.as_deref().map(|path| path.strip_suffix(PARTIAL_SUFFIX).unwrap_or(path));
        state.begin(&part.mountpoint, path, &part.step);
        state.saved.parts.push(part.id.clone());
        state.part = Some((mount.clone(), part.id.clone()));
    });
    Ok(part)
}

/// Fails once the job is cancelled.
pub fn ensure_not_cancelled() -> Result<()> {
    require!(
        !WORKER.get().is_some_and(|worker| worker.directory.is_cancelled()),
        Failed,
        "the job was cancelled"
    );
    Ok(())
}

/// Runs a step that a cancellation prevents or waits for, but never cuts off.
pub fn uninterrupted<T>(step: impl FnOnce() -> T) -> Result<T> {
    let _running = UNINTERRUPTED.lock();
    ensure_not_cancelled().map(|()| step())
}

/// Lets the caller return before the first part: the image for this disk takes long to arrive.
pub fn begin_fetching(mount: &Mount, disk: &str) {
    if let Some(worker) = WORKER.get() {
        worker.update(|state| state.begin(&encode(&mount.point), Some(disk), "fetching"));
    }
}

/// Ends the job, after all output.
pub fn conclude(has_succeeded: bool, failure: Option<Failure>) {
    let Some(worker) = WORKER.get() else { return };
    let kind = failure.as_ref().map_or(ErrorKind::Failed, |failure| failure.kind.clone());
    worker.update(|State { saved, has_several_disks, .. }| {
        saved.job.path.take_if(|_| *has_several_disks);
        saved.job = worker.directory.ended(saved.job.clone(), (!has_succeeded).then_some(kind));
        if has_succeeded {
            saved.job.done = saved.job.total;
        }
        if let Some(Failure { message, condition, .. }) = failure {
            (saved.message, saved.condition) = (Some(message), condition);
        }
    });
}

impl State {
    fn begin(&mut self, mountpoint: &str, path: Option<&str>, step: &str) {
        let Saved { job, mountpoints, has_begun, .. } = &mut self.saved;
        if !std::mem::replace(has_begun, true) {
            // Until now, Ctrl-C has ended the worker together with its caller.
            let _ = setsid();
        }
        if !mountpoints.iter().any(|known| known == mountpoint) {
            mountpoints.push(mountpoint.into());
        }
        self.has_several_disks |= job.path.is_some() && job.path.as_deref() != path;
        (job.mountpoint, job.path) = (mountpoint.into(), path.map(Into::into));
        (job.step, job.done, job.total) = (step.into(), 0, 0);
    }
}

impl Worker {
    fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }

    /// The work matters more than its record. A job whose end cannot be saved counts as failed.
    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state();
        if !state.saved.job.has_ended() {
            change(&mut state);
            drop(self.directory.save(&state.saved));
        }
    }

    /// Runs until the process ends or is interrupted.
    fn follow(&self) {
        let mut idle_ticks = 0;
        while idle_ticks < GRACE_TICKS {
            std::thread::sleep(TICK);
            let is_cancelled = self.directory.is_cancelled();
            let part = self.poll(is_cancelled).filter(|part| !part.has_ended());
            let is_idle = part.is_none() && UNINTERRUPTED.try_lock().is_ok();
            idle_ticks = if is_cancelled && is_idle { idle_ticks + 1 } else { 0 };
            // Also without a change: the time of the last save dates the death of a worker.
            self.update(|State { saved: Saved { job, .. }, .. }| {
                if let Some(Job { step, done, total, .. }) = part {
                    (job.step, job.done, job.total) = (step, done, total);
                }
            });
        }
        let _ = kill_process(getpid(), Signal::TERM);
    }

    fn poll(&self, cancels: bool) -> Option<Job> {
        let (mount, id) = self.state().part.clone()?;
        match cancels {
            true => control::poll(&mount, request::CancelJob { id }, POLL_TIMEOUT).ok(),
            false => control::poll(&mount, request::Job { id }, POLL_TIMEOUT).ok(),
        }
    }
}
