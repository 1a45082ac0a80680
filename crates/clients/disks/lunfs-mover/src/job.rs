//! The command's side of a job: a thread reports the progress, learns of a cancellation, and sets
//! the pace.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::Result;
use lunfs_api::reply::{self, JobKind, JobState};
use lunfs_api::request;
use lunfs_api::transfer::{Ending, Load, MAKING_WAY, TransferStep};
use lunfs_client::control;
use lunfs_client::disk::{Disk, call};
use lunfs_client::failure::{refuse, require};
use lunfs_sys::run::jobs::saved_job;
use lunfs_sys::{Mount, locked};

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
    /// Begin although the data may not fit, or an image would lose a file.
    pub is_forced: bool,
    /// Read damaged data as it is. Its findings travel with the snapshots.
    pub accepts_damage: bool,
    /// The caller begins again after a restart of the daemon. It is set if one cancels the job.
    pub makes_way: Option<Arc<AtomicBool>>,
    /// Shows the progress; `None` at the end.
    pub display: Option<Arc<dyn Fn(Option<StepProgress>) + Send + Sync>>,
    /// Sends the request that starts each job, and so can follow or refuse it.
    pub starter: Option<fn(&Mount, &dyn Fn() -> Result<reply::Job>) -> Result<reply::Job>>,
}

/// How far the current step of a transfer has come.
#[derive(Clone, Copy, Debug, Default)]
pub struct StepProgress {
    /// The step.
    pub step: TransferStep,
    /// Its complete bytes.
    pub done: u64,
    /// All its bytes; 0 if they are unknown.
    pub total: u64,
}

impl StepProgress {
    fn report(self, id: String, ending: Option<Ending>) -> request::ReportTransfer {
        request::ReportTransfer { id, progress: (self.step, self.done, self.total), ending }
    }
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
    progress: StepProgress,
    summary: Summary,
    /// The rate that guests leave.
    allowed: Option<u64>,
    heeds_guests: bool,
    is_urgent: bool,
    is_cancelled: bool,
    /// Why the work must end.
    stopped: Option<String>,
    /// When the bytes so far are paid for.
    next: Instant,
}

impl Pace {
    /// No work has begun.
    pub fn new(rate: Option<u64>) -> Pace {
        let state = State {
            progress: StepProgress::default(),
            summary: Summary::default(),
            allowed: None,
            heeds_guests: true,
            is_urgent: false,
            is_cancelled: false,
            stopped: None,
            next: Instant::now(),
        };
        Pace { rate, state: Mutex::new(state) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }

    /// Begins a step of `total` bytes; 0 if they are unknown.
    pub fn begin(&self, step: TransferStep, total: u64) {
        self.state().progress = StepProgress { step, done: 0, total };
    }

    /// Fails once the work is cancelled or stopped.
    pub(crate) fn ensure_running(&self) -> Result<()> {
        let state = self.state();
        require!(!state.is_cancelled, Failed, "the job was cancelled");
        if let Some(why) = &state.stopped {
            refuse!(Failed, "{why}");
        }
        Ok(())
    }

    /// Waits until `bytes` may be moved. Fails once the work is cancelled.
    pub fn admit(&self, bytes: u64) -> Result<()> {
        loop {
            self.ensure_running()?;
            let mut state = self.state();
            let now = Instant::now();
            let allowed = state.allowed.filter(|_| state.heeds_guests);
            let rate = self.rate.into_iter().chain(allowed).min().filter(|_| !state.is_urgent);
            let wait = match rate {
                None => return Ok(()),
                Some(0) => TICK / 4,
                Some(_) if state.next > now => TICK.min(state.next - now),
                Some(rate) => {
                    let cost = Duration::from_secs_f64(bytes as f64 / rate as f64);
                    state.next = state.next.max(now.checked_sub(TICK / 10).unwrap_or(now)) + cost;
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
        state.progress.done += done;
        state.summary.bytes += moved;
    }

    /// Reads or changes the summary.
    pub fn summarise<T>(&self, change: impl FnOnce(&mut Summary) -> T) -> T {
        change(&mut self.state().summary)
    }

    /// Adds a warning to the summary, once.
    pub fn warn(&self, warning: Option<String>) {
        let all = &mut self.state().summary.warning;
        let new = warning.filter(|new| all.as_ref().is_none_or(|all| !all.contains(new)));
        *all = all.take().into_iter().chain(new).reduce(|first, new| format!("{first}. {new}"));
    }

    /// Makes the work fail for this reason.
    pub(crate) fn stop(&self, why: String) {
        self.state().stopped = Some(why);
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
        mut report: impl FnMut(StepProgress) -> bool + Send + 'static,
    ) -> Follower {
        mounts.dedup_by_key(|mount| mount.device);
        let pace = Arc::clone(self);
        let mut throttle = Throttle::default();
        let mut old_load = load_of(&mounts);
        let mut old_bytes = 0;
        Follower::every(TICK, move || {
            let load = load_of(&mounts);
            let bytes = pace.state().summary.bytes;
            let in_tick = Load {
                requests: load.requests.saturating_sub(old_load.requests),
                time_us: load.time_us.saturating_sub(old_load.time_us),
            };
            pace.state().allowed = throttle.next(in_tick, bytes - old_bytes);
            (old_load, old_bytes) = (load, bytes);
            let progress = pace.state().progress;
            if !report(progress) {
                pace.state().is_cancelled = true;
            }
        })
    }
}

/// A thread that accompanies some work, and ends on drop.
pub struct Follower(Option<(Sender<()>, JoinHandle<()>)>);

impl Follower {
    /// Calls `tick` after each period.
    pub(crate) fn every(period: Duration, mut tick: impl FnMut() + Send + 'static) -> Follower {
        let (running, ended) = channel();
        let thread = std::thread::spawn(move || {
            while ended.recv_timeout(period) == Err(RecvTimeoutError::Timeout) {
                tick();
            }
        });
        Follower(Some((running, thread)))
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        if let Some((running, thread)) = self.0.take() {
            drop(running);
            drop(thread.join());
        }
    }
}

fn load_of(mounts: &[Mount]) -> Load {
    let each =
        mounts.iter().flat_map(|mount| control::poll(mount, request::GuestLoad, REPORT_TIMEOUT));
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
        let makes_way = options.makes_way.clone();
        let repeats = makes_way.is_some();
        let start = || {
            let (kind, path) = (kind.clone(), disk.path());
            disk.call(request::StartTransfer { kind, path, fills, repeats, pid: 0 })
        };
        let id = options.starter.map_or_else(start, |starter| starter(&disk.mount, &start))?.id;
        let mount = disk.mount.clone();
        let own = id.clone();
        let display = options.display.clone();
        let pace = Arc::new(Pace::new(options.rate));
        let shared = Arc::clone(&pace);
        let report = move |progress: StepProgress| {
            display.iter().for_each(|display| display(Some(progress)));
            let job = control::poll(&mount, progress.report(own.clone(), None), REPORT_TIMEOUT);
            // The work itself notices a daemon that has died, but not while it waits for its rate.
            if job.is_err() && saved_job(&own).is_some_and(|saved| saved.has_ended()) {
                shared.set_urgent(true);
            }
            if job.as_ref().is_ok_and(|job| job.step == MAKING_WAY) {
                makes_way.iter().for_each(|flag| flag.store(true, Ordering::SeqCst));
            }
            !job.is_ok_and(|job| job.state != JobState::Running)
        };
        let mounts = [disk].into_iter().chain(other).map(|disk| disk.mount.clone()).collect();
        let follower = pace.follow(mounts, report);
        Ok(Job { id, pace, options: options.clone(), mount: disk.mount.clone(), follower })
    }

    /// Adds a warning to its summary.
    pub fn warn(&self, warning: Option<String>) {
        self.pace.warn(warning);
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
        drop(call(&self.mount, progress.report(self.id, ending)));
        result.map(|_| self.pace.summarise(std::mem::take))
    }
}
