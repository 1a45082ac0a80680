//! Starts, finds and follows jobs: those of daemons, and those of workers (`--no-wait`).
//!
//! A job is polled, so that a waiting command holds no connection of the daemon. If no daemon knows
//! it any more, its result is read from the file that its daemon has left.

use std::io::ErrorKind::{ConnectionRefused, NotFound};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use crate::terminal::out::errln;
use crate::terminal::progress::Progress;
use anyhow::{Context, Result};
use lunfs_api::reply::{Job, JobState};
use lunfs_api::{Call, ErrorKind, request};
use lunfs_rules::advice;
use lunfs_sys::run::jobs::saved_job;
use lunfs_sys::text::encode;
use lunfs_sys::{HostError, Mount, Signals};

use crate::background::Directory;
use crate::control::{self, SILENCE_TIMEOUT};
use crate::failure::{CouldNotRun, is_reply, refuse, refused};
use crate::long_waits::Stall;
use crate::{location, runtime};

/// The pause between two polls doubles from the first to the second.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(200);
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// Signals within this time count as one: timeout(1) signals the process and its group.
const SIGNAL_DEBOUNCE: Duration = Duration::from_secs(1);

/// Starts a job, and waits until it has succeeded. SIGINT and SIGTERM cancel it meanwhile.
pub fn run(mount: &Mount, start: impl Call<Reply = Job>) -> Result<Job> {
    let signalled = catch_signals()?;
    let found = Found::on(mount, location::call(mount, start)?);
    let job = found.follow(|| signalled.get().is_some(), None)?;
    match (&job.state, &job.result) {
        (JobState::Done, _) => Ok(job),
        (JobState::Cancelled, Some(left)) if signalled.get().is_some() => {
            refuse!(Failed, "{job} was interrupted by a signal; {left}")
        }
        _ => Err(failure(&job, outcome(&job))),
    }
}

/// An error with the kind of a job that has not succeeded.
pub fn failure(job: &Job, message: String) -> anyhow::Error {
    refused(job.error.clone().unwrap_or(ErrorKind::Failed), message)
}

/// Notes the first signal, and exits at a later one, as long as the result is kept.
fn catch_signals() -> Result<Arc<OnceLock<Instant>>> {
    let first = Arc::new(OnceLock::new());
    let shared = Arc::downgrade(&first);
    runtime::on_signals(Signals::listen_without_hang_up, move || {
        let since_first = shared.upgrade().map(|first| first.get_or_init(Instant::now).elapsed());
        if since_first > Some(SIGNAL_DEBOUNCE) {
            errln!("the job may still run; `lunfs job list` shows it");
            std::process::exit(2);
        }
    })?;
    Ok(first)
}

/// One sentence about a job that has ended.
pub fn outcome(job: &Job) -> String {
    let verb = match job.state {
        JobState::Failed => "has",
        JobState::Cancelled => "was",
        _ => "is",
    };
    let result = job.result.as_ref().map(|result| format!(": {result}")).unwrap_or_default();
    format!("{job} {verb} {}{result}", job.state)
}

/// The state of a job, with the progress of a running one.
pub fn state(job: &Job) -> String {
    match (&job.state, job.percent()) {
        (JobState::Running, Some(percent)) => format!("{} {percent}%", job.step),
        (JobState::Running, None) if !job.step.is_empty() => job.step.clone(),
        (state, _) => state.to_string(),
    }
}

/// A job as last seen.
pub struct Found {
    /// The job.
    pub job: Job,
    runner: Runner,
}

/// What runs a job.
enum Runner {
    Daemon(Mount),
    Worker(Directory),
    /// The job has ended, and was read from its file.
    Gone,
}

/// Finds a job among all mounts of this machine.
pub fn find(id: &str) -> Result<Found> {
    if let Some(directory) = Directory::of(id)
        && let Some(job) = job_of_worker(&directory)?
    {
        return Ok(Found { job, runner: Runner::Worker(directory) });
    }
    let saved = saved_job(id);
    if let Some(job) = saved.clone().filter(Job::has_ended) {
        return Ok(Found { job, runner: Runner::Gone });
    }
    let mut mounts = control::lunfs_mounts()?;
    // Its own mount first, so that a hung daemon of another does not delay the answer.
    let point = saved.map(|job| job.mountpoint);
    mounts.sort_by_key(|mount| Some(encode(&mount.point)) != point);
    let mut failures = Vec::new();
    for mount in mounts {
        match location::call(&mount, request::Job { id: id.into() }) {
            Ok(job) => return Ok(Found { job, runner: Runner::Daemon(mount) }),
            Err(e) if is_reply(&e, &ErrorKind::NotFound) => {}
            Err(e) => failures.push(e),
        }
    }
    let missing = match saved_job(id) {
        Some(job) if job.has_ended() => return Ok(Found { job, runner: Runner::Gone }),
        Some(job) => format!("{job} runs, but the daemon of {} is out of reach", job.mountpoint),
        None => format!(
            "no job {id} is known on this machine; `lunfs job list` shows the running jobs and the \
             last ones since the boot"
        ),
    };
    failures.iter().for_each(|failure| errln!("{failure:#}"));
    match failures.iter().any(anyhow::Error::is::<CouldNotRun>) {
        true => Err(CouldNotRun(missing).into()),
        false if failures.is_empty() && saved_job(id).is_none() => refuse!(NotFound, "{missing}"),
        false => refuse!(Failed, "{missing}"),
    }
}

/// A failure to read the job says nothing about its outcome.
fn job_of_worker(directory: &Directory) -> Result<Option<Job>> {
    let saved = directory.read().map_err(|error| CouldNotRun(format!("{error:#}")))?;
    Ok(saved.map(|saved| saved.job))
}

impl Found {
    /// A job of the daemon of `mount`.
    pub fn on(mount: &Mount, job: Job) -> Found {
        Found { job, runner: Runner::Daemon(mount.clone()) }
    }

    /// Asks the job to stop.
    pub fn cancel(self) -> Result<Found> {
        let job = match &self.runner {
            Runner::Daemon(mount) => location::call(mount, request::CancelJob { id: self.job.id })?,
            Runner::Worker(directory) if !self.job.has_ended() => {
                directory.cancel().context("cannot cancel the job").map(|()| self.job)?
            }
            _ => self.job,
        };
        Ok(Found { job, ..self })
    }

    /// Shows the progress of the job until it ends, and cancels it once `is_cancelled`.
    pub fn follow(self, is_cancelled: impl Fn() -> bool, limit: Option<Duration>) -> Result<Job> {
        let Found { mut job, runner } = self;
        let (began, mut answered) = (Instant::now(), Instant::now());
        let mut pause = PAUSE_MIN;
        let mut display = Display::default();
        while !job.has_ended() {
            if limit.is_some_and(|limit| began.elapsed() >= limit) {
                return Err(CouldNotRun(format!("{job} has not ended yet: {}", state(&job))).into());
            }
            std::thread::sleep(pause);
            pause = PAUSE_MAX.min(pause * 2);
            let mount = match &runner {
                Runner::Daemon(mount) => mount,
                Runner::Worker(directory) => {
                    let now = job_of_worker(directory)?;
                    job = now.with_context(|| format!("{job} is no longer known"))?;
                    display.show(None, &job);
                    continue;
                }
                Runner::Gone => break,
            };
            match poll(mount, &job, is_cancelled()) {
                Ok(now) => (job, answered) = (now, Instant::now()),
                Err(e) => job = after_failure(mount, job, &e, answered.elapsed())?,
            }
            display.show(Some(mount), &job);
        }
        Ok(job)
    }
}

fn poll(mount: &Mount, job: &Job, is_cancelled: bool) -> lunfs_sys::Result<Job> {
    let id = job.id.clone();
    match is_cancelled {
        true => control::poll(mount, request::CancelJob { id }, POLL_TIMEOUT),
        false => control::poll(mount, request::Job { id }, POLL_TIMEOUT),
    }
}

/// The job after a failed poll: as it has ended, or unchanged if another poll is worth a try.
pub fn after_failure(mount: &Mount, job: Job, error: &HostError, silence: Duration) -> Result<Job> {
    let is_gone = matches!(error.kind(), Some(ConnectionRefused | NotFound))
        || error.is_reply(&ErrorKind::NotFound)
        || matches!(mount.is_mounted(), Ok(false));
    let (id, point) = (&job.id, &job.mountpoint);
    match saved_job(id) {
        Some(saved) if saved.has_ended() => Ok(saved),
        None if is_gone => Err(CouldNotRun(format!(
            "the daemon of {job} has ended; {info} as root tells its outcome",
            info = advice!("lunfs job info {}", id)
        ))
        .into()),
        _ if silence < SILENCE_TIMEOUT => Ok(job),
        _ => Err(CouldNotRun(format!(
            "the daemon of {point} has not responded for {} s; its log shows what it waits for, \
             and {force} ends it. {wait} waits again",
            silence.as_secs(),
            force = advice!("lunfs unmount --force {}", point),
            wait = advice!("lunfs job wait {}", id)
        ))
        .into()),
    }
}

/// A bar for each step, and the daemon's waits while the job stands still.
#[derive(Default)]
pub struct Display {
    step: String,
    total: u64,
    done: u64,
    bar: Option<Progress>,
    stall: Stall,
}

impl Display {
    /// Shows the job as it is now.
    pub fn show(&mut self, mount: Option<&Mount>, job: &Job) {
        let is_new_step = self.step != job.step || self.total != job.total;
        if is_new_step {
            self.bar = None;
        }
        if is_new_step || self.done != job.done {
            self.stall = Stall::default();
        }
        (self.step, self.total, self.done) = (job.step.clone(), job.total, job.done);
        for wait in mount.map(|mount| self.stall.due(mount)).unwrap_or_default() {
            self.bar = None;
            errln!("{wait}");
        }
        if job.total > 0 && !job.has_ended() {
            self.bar.get_or_insert_with(|| Progress::new(&job.step, job.total));
        }
        if let Some(bar) = &mut self.bar {
            bar.reach(job.done);
        }
    }
}
