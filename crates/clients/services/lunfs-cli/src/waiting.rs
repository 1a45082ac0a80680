//! `--no-wait`, for the jobs of daemons and for commands that move data themselves.

use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_api::Call;
use lunfs_api::reply::{Job, JobKind};
use lunfs_client::failure::CouldNotRun;
use lunfs_client::{background, job, location};
use lunfs_sys::Mount;

/// The option of all commands that start a job.
#[derive(Args, Default)]
pub struct Waiting {
    /// Print the ID of the job and return once it has begun; see `lunfs job`
    #[arg(long)]
    pub no_wait: bool,
    /// Be the worker of this job
    #[arg(long, hide = true, conflicts_with = "no_wait")]
    worker_of: Option<String>,
}

impl Waiting {
    /// For a command that declares `--no-wait` itself, since it does not always start a job.
    pub fn of(no_wait: bool) -> Waiting {
        Waiting { no_wait, worker_of: None }
    }

    /// With `--no-wait`, leaves this command to a worker, and returns the exit code. `None`: this
    /// process does the work.
    pub fn detach(&self, kind: JobKind, json: bool) -> Result<Option<ExitCode>> {
        if let Some(id) = &self.worker_of {
            background::become_worker(id, kind)?;
        }
        self.no_wait.then(|| background::launch(json)).transpose()
    }

    /// Fails for `--no-wait` and `--json`, whose output describes one job, in a command that has
    /// several.
    pub fn ensure_plain(&self, json: bool) -> Result<()> {
        let why = "--json and --no-wait need one volume; nothing was done: give a mount point";
        if json || self.no_wait {
            return Err(CouldNotRun(why.into()).into());
        }
        Ok(())
    }

    /// Starts a job of a daemon, and waits until it has succeeded. `None`: with `--no-wait`, the
    /// job is printed instead, and the command has nothing more to do.
    pub fn run(
        &self,
        mount: &Mount,
        start: impl Call<Reply = Job>,
        json: bool,
    ) -> Result<Option<Job>> {
        if !self.no_wait {
            return job::run(mount, start).map(Some);
        }
        background::print_started(&location::call(mount, start)?, json);
        Ok(None)
    }
}
