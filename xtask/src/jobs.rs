//! Runs processes in parallel.
//!
//! Tests mostly wait for I/O, timers and other processes, so more jobs run than there are cores.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use lunfs_harness::wait_within;

use crate::root;

/// A job that runs longer is considered hung.
pub const TIMEOUT: Duration = Duration::from_secs(2700);

/// A program to run.
pub struct Job {
    /// Name used in reports.
    pub name: String,
    /// Its path.
    pub program: PathBuf,
    /// Its arguments.
    pub arguments: Vec<String>,
    /// Its working directory.
    pub dir: PathBuf,
    /// It is ended after this time.
    pub limit: Duration,
}

/// A finished job.
pub struct Finished {
    /// The job's name.
    pub name: String,
    /// How long it ran.
    pub took: Duration,
    /// Its output, followed by the reason for a failure.
    pub output: String,
    /// Its exit code, if it exited normally.
    pub code: Option<i32>,
}

/// Runs all jobs and returns them in order of completion. Calls `report` as each finishes.
pub fn run(jobs: &[Job], mut report: impl FnMut(&Finished)) -> Vec<Finished> {
    let parallelism = std::thread::available_parallelism().map_or(1, usize::from) + 1;
    let (next, (sender, done)) = (AtomicUsize::new(0), mpsc::channel());
    std::thread::scope(|scope| {
        for _ in 0..parallelism {
            let (next, sender) = (&next, sender.clone());
            scope.spawn(move || {
                while let Some(job) = jobs.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let _ = sender.send(job.run());
                }
            });
        }
        drop(sender);
        done.iter().inspect(|done| report(done)).collect()
    })
}

impl Job {
    /// Runs it to its end or limit.
    pub fn run(&self) -> Finished {
        let started = Instant::now();
        let log = root().join("target/jobs").join(self.name.replace(' ', "-"));
        let status = self.run_into(&log);
        let output = fs::read(&log).unwrap_or_default();
        let mut output = String::from_utf8_lossy(&output).into_owned();
        let _ = match &status {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => writeln!(output, "{}: {status}", self.name),
            Err(error) => writeln!(output, "{}: {error:#}", self.name),
        };
        let code = status.ok().and_then(|status| status.code());
        Finished { name: self.name.clone(), took: started.elapsed(), output, code }
    }

    /// Output goes to a file, because a daemon that outlives the job would keep a pipe open.
    fn run_into(&self, log: &Path) -> Result<ExitStatus> {
        fs::create_dir_all(log.parent().context("the log path has no parent")?)?;
        let output = File::create(log)?;
        let mut child = Command::new(&self.program)
            .args(&self.arguments)
            .current_dir(&self.dir)
            .env("CARGO_MANIFEST_DIR", &self.dir)
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output)
            .spawn()
            .context("cannot be started")?;
        let mut status = None;
        let ended = wait_within("job exit", self.limit, || {
            status = child.try_wait()?;
            Ok(status.is_some())
        });
        if let Err(error) = ended {
            // A scenario cleans up after this signal.
            let pid = rustix::process::Pid::from_child(&child);
            rustix::process::kill_process(pid, rustix::process::Signal::TERM)?;
            let _ = lunfs_harness::try_wait_until("cleanup", || Ok(child.try_wait()?.is_some()));
            child.kill()?;
            child.wait()?;
            return Err(error);
        }
        status.context("no exit status")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(name: &str, script: &str) -> Job {
        let arguments = vec!["-c".into(), script.into()];
        Job {
            name: name.into(),
            program: "/bin/sh".into(),
            arguments,
            dir: "/".into(),
            limit: TIMEOUT,
        }
    }

    #[test]
    fn a_failing_job_does_not_stop_the_others() {
        let jobs = [job("test-fails", "echo broken; exit 3"), job("test-passes", "echo good")];
        let mut reported = 0;
        let mut done = run(&jobs, |_| reported += 1);
        done.sort_by(|a, b| a.name.cmp(&b.name));
        assert_eq!(reported, 2);
        assert_eq!(done.iter().map(|done| done.code).collect::<Vec<_>>(), [Some(3), Some(0)]);
        assert!(done[0].output.starts_with("broken\ntest-fails: "), "{}", done[0].output);
        assert_eq!(done[1].output, "good\n");
    }
}
