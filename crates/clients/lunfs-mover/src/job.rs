//! The command's side of a job: a thread reports the progress, learns of a cancellation, and sets
//! the pace.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lunfs_api::reply::{self, JobKind, JobState};
use lunfs_api::request;
use lunfs_api::transfer::{Ending, Load, MAKING_WAY, TransferStep};
use lunfs_client::control;
use lunfs_client::disk::{Disk, call};
use lunfs_sys::Mount;
use lunfs_sys::run::jobs::saved_job;

use crate::throttle::{TICKS, Throttle};

const TICK: Duration = Duration::from_millis(1000 / TICKS);
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The options of every transfer.
#[derive(Clone, Default)]
pub struct Options {
    /// The most bytes per second.
    pub rate: Option<u64>,
    /// Let the array copy.
    pub offload: bool,
    /// Begin although the data may not fit or is damaged, or an image would lose a file.
    pub is_forced: bool,
    /// The caller begins again after a restart of the daemon. It is set if one cancels the job.
    pub makes_way: Option<Arc<AtomicBool>>,
    /// Shows the step, its complete bytes and all of them; `None` at the end.
    pub display: Option<Arc<dyn Fn(Option<(TransferStep, u64, u64)>) + Send + Sync>>,
    /// Sends the request that starts each job, and so can follow or refuse it.
    pub starter: Option<fn(&Mount, &dyn Fn() -> Result<reply::Job>) -> Result<reply::Job>>,
}

/// What a transfer has done.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// The data that it has read.
    pub bytes: u64,
    /// The part of it that the array has copied.
    pub offloaded: u64,
    /// What people should know, such as why the array has not copied.
    pub warning: Option<String>,
    /// The snapshots that it has transferred, other than its own.
    pub snapshots: usize,
    /// How long the exports of a moved disk were away.
    pub pause: Option<Duration>,
}

/// The progress and the rate of work, shared between its threads.
pub struct Pace {
    rate: Option<u64>,
    state: Mutex<State>,
}

struct State {
    progress: (TransferStep, u64, u64),
    summary: Summary,
    /// The rate that guests leave.
    allowed: Option<u64>,
    heeds_guests: bool,
    is_urgent: bool,
    is_cancelled: bool,
    /// When the bytes so far are paid for.
    next: Instant,
}

impl Pace {
    /// No work has begun.
    pub fn new(rate: Option<u64>) -> Pace {
        let (progress, summary, next) = (Default::default(), Summary::default(), Instant::now());
        let state = State {
            progress,
            summary,
            allowed: None,
            heeds_guests: true,
            is_urgent: false,
            is_cancelled: false,
            next,
        };
        Pace { rate, state: Mutex::new(state) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins a step of `total` bytes; 0 if they are unknown.
    pub fn begin(&self, step: TransferStep, total: u64) {
        self.state().progress = (step, 0, total);
    }

    /// Waits until `bytes` may be moved. Fails once the work is cancelled.
    pub fn admit(&self, bytes: u64) -> Result<()> {
        loop {
            let (mut state, now) = (self.state(), Instant::now());
            ensure!(!state.is_cancelled, "the job was cancelled");
            let allowed = state.allowed.filter(|_| state.heeds_guests);
            let rate = self.rate.into_iter().chain(allowed).min().filter(|_| !state.is_urgent);
            let wait = match rate {
                None => return Ok(()),
                Some(0) => TICK / 4,
                Some(_) if state.next > now => TICK.min(state.next - now),
                Some(rate) => {
                    let price = Duration::from_secs_f64(bytes as f64 / rate as f64);
                    state.next = state.next.max(now.checked_sub(TICK / 10).unwrap_or(now)) + price;
                    return Ok(());
                }
            };
            drop(state);
            std::thread::sleep(wait);
        }
    }

    /// Reports `done` bytes of the step, for which `moved` were read.
    pub fn advance(&self, done: u64, moved: u64) {
        let mut state = self.state();
        state.progress.1 += done;
        state.summary.bytes += moved;
    }

    /// Reads or changes the summary.
    pub fn summarise<T>(&self, change: impl FnOnce(&mut Summary) -> T) -> T {
        change(&mut self.state().summary)
    }

    /// Leaves only the limit of the options.
    pub fn ignore_guests(&self) {
        self.state().heeds_guests = false;
    }

    /// Lifts all limits while a guest waits for the work, or restores them.
    pub fn set_urgent(&self, is_urgent: bool) {
        self.state().is_urgent = is_urgent;
    }

    /// Runs `work` at the rate that the guests of these mounts leave. Each tick calls `report`,
    /// which returns whether to go on.
    pub fn follow(
        self: &Arc<Pace>,
        mut mounts: Vec<Mount>,
        mut report: impl FnMut((TransferStep, u64, u64)) -> bool + Send + 'static,
    ) -> Follower {
        mounts.dedup_by_key(|mount| mount.device);
        let (pace, (running, ended)) = (Arc::clone(self), channel());
        let thread = std::thread::spawn(move || {
            let (mut throttle, mut before) = (Throttle::default(), (load_of(&mounts), 0));
            while ended.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
                let now = (load_of(&mounts), pace.state().summary.bytes);
                let ((load, bytes), (old, old_bytes)) = (now, std::mem::replace(&mut before, now));
                let load = Load {
                    requests: load.requests.saturating_sub(old.requests),
                    time_us: load.time_us.saturating_sub(old.time_us),
                };
                pace.state().allowed = throttle.next(load, bytes - old_bytes);
                let progress = pace.state().progress;
                if !report(progress) {
                    pace.state().is_cancelled = true;
                }
            }
        });
        Follower(Some((running, thread)))
    }
}

/// The thread of [`Pace::follow`], which ends on drop.
pub struct Follower(Option<(Sender<()>, JoinHandle<()>)>);

impl Drop for Follower {
    fn drop(&mut self) {
        if let Some((running, thread)) = self.0.take() {
            drop(running);
            drop(thread.join());
        }
    }
}

fn load_of(mounts: &[Mount]) -> Load {
    let each = mounts.iter().flat_map(|it| control::poll(it, request::GuestLoad, REPORT_TIMEOUT));
    each.fold(Load::default(), |sum, load| Load {
        requests: sum.requests + load.requests,
        time_us: sum.time_us + load.time_us,
    })
}

/// A running job.
pub struct Job {
    /// Its ID.
    pub id: String,
    /// Its progress and rate.
    pub pace: Arc<Pace>,
    /// Its options.
    pub options: Options,
    mount: Mount,
    follower: Follower,
}

/// The disks of a job.
pub enum Disks<'a> {
    /// It reads this one.
    Reads(&'a Disk),
    /// It locks and writes the first, and may read a second.
    Writes(&'a Disk, Option<&'a Disk>),
}

impl Job {
    /// Lists this process as a job of the daemon.
    pub fn start(kind: JobKind, disks: &Disks<'_>, options: &Options) -> Result<Job> {
        let (disk, other, fills) = match *disks {
            Disks::Reads(disk) => (disk, None, false),
            Disks::Writes(disk, source) => (disk, source, true),
        };
        let (makes_way, repeats) = (options.makes_way.clone(), options.makes_way.is_some());
        let start = || {
            let (kind, path) = (kind.clone(), disk.path());
            disk.call(request::StartTransfer { kind, path, fills, repeats, pid: 0 })
        };
        let id = options.starter.map_or_else(start, |starter| starter(&disk.mount, &start))?.id;
        let (mount, own, display) = (disk.mount.clone(), id.clone(), options.display.clone());
        let pace = Arc::new(Pace::new(options.rate));
        let shared = Arc::clone(&pace);
        let report = move |progress| {
            display.iter().for_each(|display| display(Some(progress)));
            let report = request::ReportTransfer { id: own.clone(), progress, ending: None };
            let job = control::poll(&mount, report, REPORT_TIMEOUT);
            // The work itself notices a daemon that has died, but not while it waits for its rate.
            if job.is_err() && saved_job(&own).is_some_and(|it| it.has_ended()) {
                shared.set_urgent(true);
            }
            if job.as_ref().is_ok_and(|job| job.step == MAKING_WAY) {
                makes_way.iter().for_each(|it| it.store(true, Ordering::SeqCst));
            }
            !job.is_ok_and(|job| job.state != JobState::Running)
        };
        let mounts = [disk].into_iter().chain(other).map(|disk| disk.mount.clone()).collect();
        let follower = pace.follow(mounts, report);
        Ok(Job { id, pace, options: options.clone(), mount: disk.mount.clone(), follower })
    }

    /// Adds a warning to its summary.
    pub fn warn(&self, warning: Option<String>) {
        self.pace.summarise(|summary| {
            let both = summary.warning.take().into_iter().chain(warning);
            summary.warning = both.reduce(|first, second| format!("{first}. {second}"));
        });
    }

    /// Ends the job with the result of its work. `done` describes a success.
    pub fn end<T>(self, result: Result<T>, done: String) -> Result<Summary> {
        drop(self.follower);
        self.options.display.iter().for_each(|display| display(None));
        let State { progress, is_cancelled, .. } = *self.pace.state();
        let ending = Some(match &result {
            Ok(_) => Ending::Done(done),
            Err(why) if is_cancelled => Ending::Cancelled(format!("{why:#}")),
            Err(why) => Ending::Failed(format!("{why:#}")),
        });
        // Otherwise it ends with this process.
        drop(call(&self.mount, request::ReportTransfer { id: self.id, progress, ending }));
        result.map(|_| self.pace.summarise(std::mem::take))
    }
}
