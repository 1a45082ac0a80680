//! The directory of a worker's job, which lasts until the machine reboots.
//!
//! | file | writer | contents |
//! |---|---|---|
//! | `job` | the worker, by a rename | [`Saved`] |
//! | `output` | the worker | its stdout and stderr |
//! | `cancel` | `lunfs job cancel` | nothing |
//!
//! Invariant: the worker has an `flock` on the directory from before `job` exists until it exits.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use crate::terminal::out::errln;
use anyhow::{Context, Result};
use lunfs_api::reply::{Job, JobState};
use lunfs_api::{ErrorKind, Failure};
use lunfs_sys::replace::{Outlives, replace};
use lunfs_sys::text::hex;
use lunfs_sys::{now_ms, random_bytes};
use serde::{Deserialize, Serialize};

/// Only root can open it.
const DIRECTORY: &str = "/run/lunfs/workers";
/// The ended jobs that are kept.
const HISTORY_MAX: usize = 500;
/// The lines of output that a result quotes.
const LINES_MAX: usize = 20;

/// The state of a worker.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Saved {
    /// The job, with the progress of its current part.
    pub job: Job,
    /// The IDs of its parts so far.
    pub parts: Vec<String>,
    /// The mount points of its parts.
    pub mountpoints: Vec<String>,
    /// The worker has left the session of its caller.
    pub(super) has_begun: bool,
    /// When the worker was last known to be alive, which is its end if it dies.
    pub(super) saved_ms: u64,
    /// The error that has ended it, and the condition of a disk that has caused that.
    pub(super) message: Option<String>,
    pub(super) condition: Option<String>,
}

impl Saved {
    pub(super) fn failure(self) -> Option<Failure> {
        Some(Failure { kind: self.job.error?, condition: self.condition, message: self.message? })
    }
}

/// The directory of one job, by its ID.
pub struct Directory {
    id: String,
    path: PathBuf,
}

/// The jobs of all workers. Users other than root find none. A job that cannot be read is reported
/// on stderr, and does not hide the others.
pub fn list() -> Vec<Saved> {
    let directories = directories().unwrap_or_else(|error| {
        errln!("cannot list {DIRECTORY}: {error}");
        Vec::new()
    });
    let mut all = Vec::new();
    for directory in directories {
        match directory.read() {
            Ok(saved) => all.extend(saved),
            Err(error) => errln!("{error:#}"),
        }
    }
    all
}

fn directories() -> io::Result<Vec<Directory>> {
    let entries = match fs::read_dir(DIRECTORY) {
        Err(e) if is_no_job(&e) => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut all = Vec::new();
    for entry in entries {
        all.extend(entry?.file_name().to_str().and_then(Directory::of));
    }
    Ok(all)
}

/// Whether a job does not exist for this user. An ID that was typed may be too long for a name.
fn is_no_job(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidFilename, NotFound, PermissionDenied};
    matches!(error.kind(), NotFound | PermissionDenied | InvalidFilename)
}

impl Directory {
    /// `None`: this is no ID.
    pub fn of(id: &str) -> Option<Directory> {
        id.bytes().all(|byte| byte.is_ascii_hexdigit()).then(|| Directory::new(id.into()))
    }

    fn new(id: String) -> Directory {
        Directory { path: Path::new(DIRECTORY).join(&id), id }
    }

    /// Creates one, and removes those of the jobs that ended first.
    pub(super) fn create() -> Result<Directory> {
        let mut ended =
            Vec::from_iter(list().into_iter().map(|saved| saved.job).filter(Job::has_ended));
        ended.sort_by_key(|job| std::cmp::Reverse(job.ended_ms));
        ended.into_iter().skip(HISTORY_MAX).for_each(|job| Directory::new(job.id).remove());
        let new = Directory::new(hex(&random_bytes::<6>()));
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&new.path);
        created.with_context(|| format!("cannot keep a job in {DIRECTORY}; nothing was done"))?;
        Ok(new)
    }

    pub(super) fn id(&self) -> &str {
        &self.id
    }

    pub(super) fn output(&self) -> PathBuf {
        self.path.join("output")
    }

    pub(super) fn remove(&self) {
        drop(fs::remove_dir_all(&self.path));
    }

    pub(super) fn lock(&self) -> io::Result<File> {
        File::open(&self.path).and_then(|dir| dir.lock().map(|()| dir))
    }

    pub(super) fn save(&self, saved: &Saved) -> io::Result<()> {
        let bytes = serde_json::to_vec(&Saved { saved_ms: now_ms(), ..saved.clone() })?;
        replace(&self.path.join("job"), &bytes, Outlives::Process).map(drop)
    }

    /// Asks the worker to stop.
    pub fn cancel(&self) -> io::Result<()> {
        File::create(self.path.join("cancel")).map(drop)
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.path.join("cancel").exists()
    }

    /// The job as it is now, also if its worker has died. `None`: there is none, or not yet.
    pub fn read(&self) -> Result<Option<Saved>> {
        match self.load() {
            Err(e) if is_no_job(&e) => Ok(None),
            saved => {
                saved.map(Some).with_context(|| format!("cannot read {}", self.path.display()))
            }
        }
    }

    fn load(&self) -> io::Result<Saved> {
        // In this order: a worker that has not locked yet has no file, and one that has exited
        // has saved its last state.
        let path = self.path.join("job");
        path.metadata()?;
        let has_exited = match File::open(&self.path)?.try_lock_shared() {
            Err(TryLockError::WouldBlock) => false,
            locked => locked.map(|()| true)?,
        };
        let mut saved: Saved = serde_json::from_slice(&fs::read(path)?)?;
        match saved.job.has_ended() {
            false if has_exited => {
                saved.job = self.ended(saved.job, Some(ErrorKind::Failed));
                saved.job.ended_ms = Some(saved.saved_ms);
                let said =
                    saved.job.result.map(|output| format!(" ({output})")).unwrap_or_default();
                saved.job.result =
                    Some(format!("its process ended early{said}; repeat the command to finish"));
            }
            false if self.is_cancelled() => saved.job.state = JobState::Cancelling,
            _ => {}
        }
        Ok(saved)
    }

    /// The final state of the job, with the worker's output as its result.
    pub(super) fn ended(&self, job: Job, error: Option<ErrorKind>) -> Job {
        let (state, error) = match error {
            None => (JobState::Done, None),
            Some(_) if self.is_cancelled() => (JobState::Cancelled, None),
            error => (JobState::Failed, error),
        };
        Job { state, error, result: self.last_lines(), ended_ms: Some(now_ms()), ..job }
    }

    fn last_lines(&self) -> Option<String> {
        let text = String::from_utf8_lossy(&fs::read(self.output()).ok()?).into_owned();
        let lines = Vec::from_iter(text.lines().map(|line| line.trim_start_matches("lunfs: ")));
        let (earlier, last) = lines.split_at(lines.len().saturating_sub(LINES_MAX));
        let mut result = last.join("; ");
        if !earlier.is_empty() {
            result += &format!("; {} has {} lines more", self.output().display(), earlier.len());
        }
        Some(result).filter(|result| !result.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use lunfs_harness::Scratch;

    use super::*;

    #[test]
    fn a_job_that_cannot_be_read_is_not_unknown() {
        let scratch = Scratch::dir("worker");
        let directory = Directory { id: "1".into(), path: scratch.path().into() };
        assert!(directory.read().unwrap().is_none());
        fs::create_dir(scratch.path().join("job")).unwrap();
        assert!(directory.read().is_err());
    }
}
