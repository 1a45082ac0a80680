//! The files by which the result of a job outlives its daemon, until the machine reboots.
//!
//! Each job is a file `/run/lunfs/jobs/<ID>.<mount>`, where `<mount>` is a hash of the volume and
//! the mount point. The next daemon of that mount continues the history, and commands read a file
//! if no daemon knows its job.
//!
//! Invariants:
//! - A file is replaced as a whole, by a rename.
//! - The daemon holds an `flock` on the file of a running job. Without that lock, the job is lost.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::hash::{Hash as _, Hasher as _};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use lunfs_api::reply::{Job, JobState};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher;

use crate::now_ms;
use crate::replace::{Outlives, replace};
use crate::text::{decode, encode};

/// The directory of all mounts of this machine. Only root can open it.
pub const DIRECTORY: &str = "/run/lunfs/jobs";
/// A mount removes the oldest files beyond this number: those of mounts that never returned.
const FILES_MAX: usize = 4096;

/// The contents of a file.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Saved {
    /// The job.
    pub job: Job,
    /// The path of its file below the mount point.
    pub below_mount: Option<String>,
    /// Its result if the daemon dies.
    pub if_lost: String,
}

/// Shows that a job's daemon is alive.
pub struct Lock {
    _file: File,
}

/// The files of one mount.
pub struct SavedJobs {
    dir: PathBuf,
    point: PathBuf,
    mount: String,
}

impl SavedJobs {
    /// The files in `dir` of the mount of this volume at `point`.
    pub fn new(dir: &Path, volume: &str, point: &Path) -> SavedJobs {
        let mut hasher = SipHasher::new();
        (volume, encode(point)).hash(&mut hasher);
        SavedJobs { dir: dir.into(), point: point.into(), mount: format!("{:x}", hasher.finish()) }
    }

    /// The encoded mount point.
    pub fn mountpoint(&self) -> String {
        encode(&self.point)
    }

    /// The encoded absolute path of a file of the volume.
    pub fn absolute(&self, path: &str) -> String {
        encode(self.point.join(decode(path.trim_start_matches('/'))))
    }

    /// A failure is only logged: the job works without its file.
    pub fn save(&self, saved: &Saved) -> Option<Lock> {
        let (id, dir) = (&saved.job.id, self.dir.display());
        let written = self.write(saved);
        written.inspect_err(|e| tracing::warn!(event = "control", "job {id}: {dir}: {e}")).ok()
    }

    fn write(&self, saved: &Saved) -> io::Result<Lock> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        let file =
            replace(&self.path(&saved.job.id), &serde_json::to_vec(saved)?, Outlives::Process)?;
        Ok(Lock { _file: file })
    }

    /// Removes the file of a job.
    pub fn remove(&self, id: &str) {
        // `prune` finds a file that stays.
        drop(fs::remove_file(self.path(id)));
    }

    fn path(&self, id: &str) -> PathBuf {
        self.dir.join(format!("{id}.{}", self.mount))
    }

    /// The ended jobs of earlier daemons, oldest first. A lost one is logged and saved as such.
    pub fn load(&self) -> Vec<Saved> {
        let mut paths = paths_in(&self.dir);
        prune(&mut paths, FILES_MAX);
        paths.retain(|path| path.extension().is_some_and(|mount| *mount == *self.mount));
        let mut all = Vec::new();
        for (saved, is_newly_lost) in paths.iter().filter_map(|path| read(path)) {
            if is_newly_lost {
                self.save(&saved);
                log(&saved.job);
            }
            all.push(saved);
        }
        all.retain(|saved| saved.job.has_ended());
        all.sort_by_key(|saved| saved.job.started_ms);
        all
    }
}

fn paths_in(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// Removes the oldest files beyond `max`, except those of running jobs.
pub fn prune(paths: &mut Vec<PathBuf>, max: usize) {
    let Some(excess) = paths.len().checked_sub(max) else { return };
    paths.sort_by_cached_key(|path| fs::metadata(path).and_then(|found| found.modified()).ok());
    for path in paths.drain(..excess) {
        if File::open(&path).is_ok_and(|file| !is_locked(&file)) {
            drop(fs::remove_file(path));
        }
    }
}

fn is_locked(file: &File) -> bool {
    matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock))
}

/// The job in a file, and whether it is lost although the file does not say so yet.
fn read(path: &Path) -> Option<(Saved, bool)> {
    // A job ends once, so its file is replaced once.
    for _ in 0..2 {
        let file = File::open(path).ok()?;
        let mut saved: Saved = serde_json::from_reader(io::BufReader::new(&file)).ok()?;
        if saved.job.has_ended() || is_locked(&file) {
            return Some((saved, false));
        }
        if file.metadata().ok()?.nlink() > 0 {
            let result = Some(format!("its daemon has died; {}", saved.if_lost));
            saved.job =
                Job { state: JobState::Lost, ended_ms: Some(now_ms()), result, ..saved.job };
            return Some((saved, true));
        }
    }
    None
}

/// The job with this ID as its daemon has last saved it, without its progress. Needs root.
pub fn saved_job(id: &str) -> Option<Job> {
    find_in(Path::new(DIRECTORY), id)
}

/// The job with this ID among the files in `dir`.
pub fn find_in(dir: &Path, id: &str) -> Option<Job> {
    let path =
        paths_in(dir).into_iter().find(|path| path.file_stem().is_some_and(|stem| stem == id));
    read(&path?).map(|(saved, _)| saved.job)
}

/// The saved jobs of all daemons that have served this mount point, oldest first. Needs root.
pub fn saved_jobs(point: &Path) -> Vec<Job> {
    let (paths, point) = (paths_in(Path::new(DIRECTORY)), encode(point));
    let saved = paths
        .iter()
        .filter(|path| path.extension().is_some_and(|extension| extension != "new"))
        .filter_map(|path| read(path));
    let mut jobs: Vec<Job> = saved.map(|(saved, _)| saved.job).collect();
    jobs.retain(|job| job.mountpoint == point);
    jobs.sort_by_key(|job| job.started_ms);
    jobs
}

/// Logs the end of a job.
pub fn log(job: &Job) {
    let (id, kind, state) = (&job.id, job.kind.as_str(), job.state.as_str());
    let (path, result) = (job.path.as_deref(), job.result.as_deref().unwrap_or_default());
    let ms = job.ended_ms.unwrap_or_default().saturating_sub(job.started_ms);
    match job.state {
        JobState::Done | JobState::Cancelled => {
            tracing::info!(event = "job", id, kind, state, path, ms, "{kind} {state}: {result}");
        }
        _ => tracing::warn!(event = "job", id, kind, state, path, ms, "{kind} {state}: {result}"),
    }
}
