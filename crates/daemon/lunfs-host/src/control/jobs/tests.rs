//! The list of jobs and its files, with work that the test controls.

use std::fs;
use std::path::{Path, PathBuf};

use lunfs_sys::run::jobs::{find_in, prune};
use tokio::sync::oneshot;
use tokio::task::{LocalSet, yield_now};

use super::*;

/// A directory for the files, removed on drop.
struct Directory(PathBuf);

impl Directory {
    fn new() -> Directory {
        Directory(std::env::temp_dir().join(format!("lunfs-jobs-{}", hex(&random_bytes::<6>()))))
    }

    fn jobs(&self, volume: &str) -> Rc<Jobs> {
        Jobs::new(SavedJobs::new(&self.0, volume, Path::new("/mnt")), Rc::default())
    }

    fn paths(&self) -> Vec<PathBuf> {
        fs::read_dir(&self.0).unwrap().map(|entry| entry.unwrap().path()).collect()
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.0));
    }
}

/// Runs a daemon. Its remaining tasks are dropped at the end, as if it had died.
fn daemon<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    LocalSet::new().block_on(&runtime, work)
}

fn plan(kind: JobKind) -> Plan {
    let keeps_mount_busy = kind == JobKind::Create;
    Plan { kind, path: Some("d".into()), keeps_mount_busy, if_lost: "all is safe".into() }
}

fn start_endless(jobs: &Rc<Jobs>, kind: JobKind) -> Outcome<Job> {
    jobs.start(plan(kind), async |progress| {
        progress.begin("working", 8);
        progress.reach(2);
        while progress.ensure_not_cancelled().is_ok() {
            yield_now().await;
        }
        End::Cancelled("nothing is left".into())
    })
}

async fn end_of(jobs: &Jobs, id: &str) -> Job {
    while !jobs.get(id).unwrap().has_ended() {
        yield_now().await;
    }
    jobs.get(id).unwrap()
}

#[test]
fn a_cancelled_job_runs_until_it_has_cleaned_up() {
    let dir = Directory::new();
    daemon(async {
        let jobs = dir.jobs("v");
        let id = start_endless(&jobs, JobKind::Create).unwrap().id;
        assert_eq!(jobs.cancel(&id).unwrap().state, JobState::Cancelling);
        assert_eq!(jobs.in_use().len(), 1);
        let job = end_of(&jobs, &id).await;
        assert_eq!((&job.state, job.percent()), (&JobState::Cancelled, Some(25)));
        assert_eq!((jobs.in_use().len(), jobs.cancel(&id).unwrap()), (0, job));
        assert_eq!(jobs.cancel("other").unwrap_err().0.kind, ErrorKind::NotFound);
    });
}

#[test]
fn a_job_that_completes_despite_a_cancellation_is_done() {
    let dir = Directory::new();
    daemon(async {
        let jobs = dir.jobs("v");
        let id = jobs.start(plan(JobKind::Create), async |_| End::Done("ok".into())).unwrap().id;
        jobs.cancel(&id).unwrap();
        assert_eq!(end_of(&jobs, &id).await.state, JobState::Done);
    });
}

#[test]
fn the_end_of_the_mount_cancels_all_jobs_and_admits_no_more() {
    let dir = Directory::new();
    daemon(async {
        let jobs = dir.jobs("v");
        let started = std::iter::from_fn(|| start_endless(&jobs, JobKind::Merge).ok()).count();
        assert_eq!((started, jobs.in_use().len()), (RUNNING_MAX, 0));
        jobs.close().await;
        let result = Some("the mount has ended; nothing is left".to_owned());
        assert!(jobs.list().iter().all(|job| job.result == result));
        assert_eq!(jobs.watched().1[0].count, RUNNING_MAX as u64);
        assert_eq!(start_endless(&jobs, JobKind::Merge).unwrap_err().0.kind, ErrorKind::Stopped);
    });
}

#[test]
fn the_history_keeps_the_last_jobs_of_each_kind() {
    let dir = Directory::new();
    daemon(async {
        let jobs = dir.jobs("v");
        let (release, released) = oneshot::channel();
        let slow = jobs.start(plan(JobKind::Create), async |_| End::Done(released.await.unwrap()));
        let mut ids = Vec::new();
        for _ in 0..HISTORY_MAX + 3 {
            let job = jobs.start(plan(JobKind::Merge), async |_| End::Done(String::new()));
            ids.push(end_of(&jobs, &job.unwrap().id).await.id);
        }
        release.send(String::new()).unwrap();
        let slow = end_of(&jobs, &slow.unwrap().id).await.id;
        let listed: Vec<String> = jobs.list().into_iter().map(|job| job.id).collect();
        assert_eq!(listed, [&[slow][..], &ids[3..]].concat());
        assert_eq!(dir.paths().len(), HISTORY_MAX + 1);
    });
}

#[test]
fn a_job_is_lost_only_when_its_daemon_is_gone() {
    let dir = Directory::new();
    let id = daemon(async {
        let id = start_endless(&dir.jobs("v"), JobKind::Create).unwrap().id;
        prune(&mut dir.paths(), 0);
        assert_eq!(find_in(&dir.0, &id).unwrap().state, JobState::Running);
        id
    });
    // A child that another test forks holds the lock until its `exec`.
    let lost = std::iter::repeat_with(|| find_in(&dir.0, &id).unwrap()).find(Job::has_ended);
    let Job { state, result, .. } = lost.unwrap();
    assert_eq!(
        (state, result.unwrap()),
        (JobState::Lost, "its daemon has died; all is safe".into())
    );
    assert_eq!(dir.jobs("v").get(&id).unwrap(), dir.jobs("v").list()[0]);
    assert_eq!(dir.jobs("another volume").list(), []);
    prune(&mut dir.paths(), 0);
    assert_eq!(find_in(&dir.0, &id), None);
}

#[test]
fn monitoring_shows_running_jobs_and_the_last_recent_ones() {
    let now = 2 * RECENT_MS;
    let shown = |ends: &[Option<u64>]| {
        let jobs = ends.iter().map(|ended_ms| Job { ended_ms: *ended_ms, ..Job::default() });
        current(jobs.collect(), now).iter().map(|job| job.ended_ms).collect::<Vec<_>>()
    };
    let ends = [Some(RECENT_MS - 1), Some(RECENT_MS), Some(now), None];
    assert_eq!(shown(&ends), [None, Some(now), Some(RECENT_MS)]);
    assert_eq!(shown(&[Some(now); RECENT_MAX + 1]).len(), RECENT_MAX);
}
