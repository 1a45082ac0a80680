//! Jobs: long work that the daemon runs in a task of its own, so that it outlives its request.
//!
//! | file | contents |
//! |---|---|
//! | `create`, `import`, `provision`, `merge`, `free`, `trim`, `transfer`, `fill` | the kinds |
//!
//! **A new kind** is a name in `JobKind` and its `ALL`, a request that replies with a `Job`, and a
//! file here that passes a [`Plan`] and its work to [`Jobs::start`]. The work reports to its
//! `Progress`, looks there for a cancellation, and cleans up before it returns. `lunfs job`,
//! status, metrics, the page and the log need no change.
//!
//! Invariants:
//! - Work is never dropped: an operation on the volume must not be cancelled at an `await`.
//! - A job is saved before its ID is known to anyone, and again before its end is.
//! - Root's requests about jobs are answered from memory, also while the storage hangs.

mod create;
mod fill;
mod free;
mod import;
mod merge;
mod provision;
mod transfer;
mod trim;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use lunfs_api::ErrorKind;
use lunfs_api::reply::{Job, JobKind, JobState};
use lunfs_api::request::PARTIAL_SUFFIX;
use lunfs_api::transfer::MAKING_WAY;
use lunfs_api::watch::JobCount;
use lunfs_core::Progress;
use lunfs_rules::advice;
use lunfs_sys::run::jobs::{Lock, Saved, SavedJobs, log};
use lunfs_sys::text::hex;
use lunfs_sys::{now_ms, random_bytes};
use tokio::sync::Notify;
use tokio::task::spawn_local;

use super::error::{Outcome, RequestError};
use super::watchlist::Pending;

pub(super) use self::create::NewDisk;
pub(super) use self::fill::{Fills, decode_description};
pub(super) use self::transfer::Transfers;

/// Jobs that requests may have running at once.
const RUNNING_MAX: usize = 128;
/// Ended jobs that are kept of each kind, so that merges do not displace the others. More than
/// can end at once, so that each waiting command still finds its result.
const HISTORY_MAX: usize = 150;
/// Monitoring shows this many ended jobs, for this long.
const RECENT_MAX: usize = 5;
const RECENT_MS: u64 = 600_000;
/// How long the end of a mount waits for cancelled jobs to clean up. A forced unmount kills the
/// daemon 10 s after its deadline, and the last sync needs part of that.
const END_TIMEOUT: Duration = Duration::from_secs(4);

/// The description of a new job.
pub(super) struct Plan {
    pub kind: JobKind,
    /// Its file, below the mount point.
    pub path: Option<String>,
    /// An unmount or restart would lose its work, and so is refused unless forced.
    pub keeps_mount_busy: bool,
    /// What is safe and what to do if the daemon dies during the job.
    pub if_lost: String,
}

/// How work has ended, with a message that says what is left of it.
pub(super) enum End {
    Done(String),
    Failed(RequestError),
    Cancelled(String),
}

/// The jobs of a mount, oldest first.
pub struct Jobs {
    files: SavedJobs,
    pending: Rc<Pending>,
    entries: RefCell<Vec<Entry>>,
    counts: RefCell<Vec<JobCount>>,
    /// The mount ends, and no job may start.
    is_closed: Cell<bool>,
    ended: Notify,
}

struct Entry {
    saved: Saved,
    running: Option<Running>,
    /// Kept while its file lacks its result, so that commands ask this daemon.
    lock: Option<Lock>,
}

struct Running {
    progress: Rc<Progress>,
    keeps_mount_busy: bool,
    /// The process of a backup, which can begin again after a restart.
    repeated_by: Cell<Option<u32>>,
    makes_way: Cell<bool>,
}

impl Entry {
    fn job(&self) -> Job {
        let job = self.saved.job.clone();
        let Some(Running { progress, makes_way, .. }) = &self.running else { return job };
        let (done, total) = progress.bytes();
        let state = match progress.ensure_not_cancelled() {
            Ok(()) => JobState::Running,
            Err(_) => JobState::Cancelling,
        };
        let step = if makes_way.get() { MAKING_WAY } else { progress.step() };
        Job { state, step: step.into(), done, total, ..job }
    }
}

impl Jobs {
    /// Starts with the history that earlier daemons of the mount have left.
    pub(super) fn new(files: SavedJobs, pending: Rc<Pending>) -> Rc<Jobs> {
        let (began, history) = (now_ms(), files.load());
        // The others were listed by their own daemons, and may have been dismissed since.
        let is_newly_lost = |saved: &&Saved| saved.job.ended_ms >= Some(began);
        history.iter().filter(is_newly_lost).for_each(|saved| pending.note_job(saved));
        let entries = history.into_iter().map(|saved| Entry { saved, running: None, lock: None });
        let jobs = Jobs {
            entries: RefCell::new(entries.collect()),
            files,
            pending,
            counts: RefCell::default(),
            is_closed: Cell::default(),
            ended: Notify::new(),
        };
        jobs.trim();
        Rc::new(jobs)
    }

    /// Runs `work` as a job.
    pub(super) fn start(
        self: &Rc<Self>,
        plan: Plan,
        work: impl AsyncFnOnce(&Rc<Progress>) -> End + 'static,
    ) -> Outcome<Job> {
        if self.is_closed.get() {
            let why = "the mount is ending; nothing was done";
            return Err(RequestError::new(ErrorKind::Stopped, why.into()));
        }
        if self.running() >= RUNNING_MAX {
            let why = format!("{RUNNING_MAX} jobs are running; nothing was done: try again later");
            return Err(RequestError::new(ErrorKind::Busy, why));
        }
        let progress = Rc::new(Progress::default());
        progress.begin("starting", 0);
        Ok(self.follow(plan, Rc::clone(&progress), async move { work(&progress).await }))
    }

    /// Lists work that is running already as a job.
    fn follow(
        self: &Rc<Self>,
        Plan { kind, path, keeps_mount_busy, if_lost }: Plan,
        progress: Rc<Progress>,
        end: impl Future<Output = End> + 'static,
    ) -> Job {
        let id = hex(&random_bytes::<6>());
        let job = Job {
            id: id.clone(),
            kind,
            state: JobState::Running,
            mountpoint: self.files.mountpoint(),
            path: path.as_deref().map(|path| self.files.absolute(path)),
            started_ms: now_ms(),
            ..Job::default()
        };
        let saved = Saved { job, below_mount: path, if_lost };
        let lock = self.files.save(&saved);
        let (repeated_by, makes_way) = Default::default();
        let running = Running { progress, keeps_mount_busy, repeated_by, makes_way };
        let entry = Entry { saved, running: Some(running), lock };
        let job = entry.job();
        self.entries.borrow_mut().push(entry);
        let jobs = Rc::clone(self);
        spawn_local(async move { jobs.finish(&id, end.await) });
        job
    }

    fn finish(&self, id: &str, end: End) {
        let mut entries = self.entries.borrow_mut();
        let entry = entries.iter_mut().find(|entry| entry.saved.job.id == id);
        let entry = entry.expect("a running job stays listed");
        entry.saved.job = ended(entry.job(), end, self.is_closed.get());
        // Before the lock is released, or a reader would take the job for lost.
        if self.files.save(&entry.saved).is_some() {
            entry.lock = None;
        }
        entry.running = None;
        log(&entry.saved.job);
        self.pending.note_job(&entry.saved);
        self.count(&entry.saved.job);
        drop(entries);
        self.trim();
        self.ended.notify_waiters();
    }

    fn count(&self, Job { kind, state, .. }: &Job) {
        let mut counts = self.counts.borrow_mut();
        match counts.iter_mut().find(|it| (&it.kind, &it.state) == (kind, state)) {
            Some(found) => found.count += 1,
            None => counts.push(JobCount { kind: kind.clone(), state: state.clone(), count: 1 }),
        }
    }

    fn trim(&self) {
        for id in excess(self.list()) {
            self.entries.borrow_mut().retain(|entry| entry.saved.job.id != id);
            self.files.remove(&id);
        }
    }

    fn running(&self) -> usize {
        self.entries.borrow().iter().filter(|entry| entry.running.is_some()).count()
    }

    /// All jobs.
    pub(super) fn list(&self) -> Vec<Job> {
        self.entries.borrow().iter().map(Entry::job).collect()
    }

    /// The job with this ID.
    pub(super) fn get(&self, id: &str) -> Outcome<Job> {
        self.with_entry(id, Entry::job)
    }

    /// Waits for the end of a job.
    async fn until_ended(&self, id: &str) {
        while self.get(id).is_ok_and(|job| !job.has_ended()) {
            self.ended.notified().await;
        }
    }

    /// The path of a job's file below the mount point.
    pub(super) fn path_of(&self, id: &str) -> Option<String> {
        self.with_entry(id, |entry| entry.saved.below_mount.clone()).ok()?
    }

    /// Asks a job to stop, unless it has ended.
    pub(super) fn cancel(&self, id: &str) -> Outcome<Job> {
        self.with_entry(id, |entry| {
            entry.running.iter().for_each(|running| running.progress.cancel());
            entry.job()
        })
    }

    fn with_entry<T>(&self, id: &str, read: impl FnOnce(&Entry) -> T) -> Outcome<T> {
        let entries = self.entries.borrow();
        entries.iter().find(|entry| entry.saved.job.id == id).map(read).ok_or_else(|| {
            let why = format!("{} has no job {id}", self.files.mountpoint());
            RequestError::new(ErrorKind::NotFound, why)
        })
    }

    /// For monitoring: the running jobs and those that have just ended, and the number of all that
    /// this daemon has ended.
    pub(super) fn watched(&self) -> (Vec<Job>, Vec<JobCount>) {
        (current(self.list(), now_ms()), self.counts.borrow().clone())
    }

    /// The ID of the running job whose partial disk has this path.
    pub(super) fn creating(&self, path: &str) -> Option<String> {
        let (entries, path) = (self.entries.borrow(), path.strip_suffix(PARTIAL_SUFFIX)?);
        let has_it =
            |it: &&Entry| it.running.is_some() && it.saved.below_mount.as_deref() == Some(path);
        entries.iter().find(has_it).map(|entry| entry.saved.job.id.clone())
    }

    /// Descriptions of the jobs that keep the mount busy.
    pub fn in_use(&self) -> Vec<String> {
        self.describe(|job| job.keeps_mount_busy)
    }

    /// The same without those that can make way for a restart.
    pub fn obstacles_to_restart(&self) -> Vec<String> {
        self.describe(|job| job.keeps_mount_busy && job.repeated_by.get().is_none())
    }

    /// The processes of the others.
    pub fn repeating_commands(&self) -> Vec<u32> {
        self.entries
            .borrow()
            .iter()
            .filter_map(|it| it.running.as_ref()?.repeated_by.get())
            .collect()
    }

    /// Tells those to close their files, and to begin again with the next daemon.
    pub fn make_way(&self) {
        let entries = self.entries.borrow();
        let running = entries.iter().filter_map(|entry| entry.running.as_ref());
        for job in running.filter(|it| it.repeated_by.get().is_some()) {
            job.makes_way.set(job.makes_way.get() || job.progress.ensure_not_cancelled().is_ok());
            job.progress.cancel();
        }
    }

    fn set_repeated(&self, id: &str, by: Option<u32>) {
        drop(self.with_entry(id, |it| it.running.iter().for_each(|it| it.repeated_by.set(by))));
    }

    fn describe(&self, is_wanted: fn(&Running) -> bool) -> Vec<String> {
        let entries = self.entries.borrow();
        let busy = entries.iter().filter(|it| it.running.as_ref().is_some_and(is_wanted));
        let describe = |job: Job| {
            format!("{job}, which {cancel} ends", cancel = advice!("lunfs job cancel {}", job.id))
        };
        busy.map(Entry::job).map(describe).collect()
    }

    /// Cancels all jobs because the mount ends, and lets them clean up while the volume works.
    pub async fn close(&self) {
        self.is_closed.set(true);
        for running in self.entries.borrow().iter().filter_map(|entry| entry.running.as_ref()) {
            running.progress.cancel();
        }
        let all_ended = async {
            while self.running() > 0 {
                self.ended.notified().await;
            }
        };
        // A job that takes longer fails at its next operation, and says what it has left.
        drop(tokio::time::timeout(END_TIMEOUT, all_ended).await);
    }
}

/// The final state of a job.
fn ended(job: Job, end: End, is_mount_ending: bool) -> Job {
    let (state, error, result) = match end {
        End::Done(result) => (JobState::Done, None, result),
        End::Failed(RequestError(why)) => (JobState::Failed, Some(why.kind), why.message),
        End::Cancelled(left) if is_mount_ending => {
            (JobState::Cancelled, None, format!("the mount has ended; {left}"))
        }
        End::Cancelled(left) => (JobState::Cancelled, None, left),
    };
    Job { state, error, result: Some(result), ended_ms: Some(now_ms()), ..job }
}

/// The IDs of the jobs that the history has no room for: of each kind, those that ended first.
fn excess(mut jobs: Vec<Job>) -> Vec<String> {
    jobs.retain(Job::has_ended);
    jobs.sort_by_key(|job| job.ended_ms);
    let later = |at: usize| jobs[at + 1..].iter().filter(|it| it.kind == jobs[at].kind).count();
    (0..jobs.len()).filter(|at| later(*at) >= HISTORY_MAX).map(|at| jobs[at].id.clone()).collect()
}

/// The running jobs, then the last ones that have ended recently.
fn current(jobs: Vec<Job>, now_ms: u64) -> Vec<Job> {
    let (mut ended, running): (Vec<Job>, Vec<Job>) = jobs.into_iter().partition(Job::has_ended);
    ended.retain(|job| job.ended_ms >= Some(now_ms.saturating_sub(RECENT_MS)));
    ended.sort_by_key(|job| std::cmp::Reverse(job.ended_ms));
    running.into_iter().chain(ended.into_iter().take(RECENT_MAX)).collect()
}

#[cfg(test)]
mod tests;
