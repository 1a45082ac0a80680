//! `--no-wait` for the commands that move data themselves.
//!
//! The command starts itself again as a *worker*, and returns once the work has begun. The whole
//! run of the worker is one job. The jobs that it starts on daemons are its *parts*: a backup has
//! one for each VM and each restart of a daemon, and a restore names its disks after its last one.
//!
//! Invariants:
//! - The job is done only if the same command would have exited with 0 in the foreground.
//! - A refusal before the first part reaches the caller as it does without `--no-wait`.
//! - The ID is printed only after the worker has left the caller's session, and saved its job.

mod saved;
mod worker;

use std::fs::File;
use std::io::{self, IsTerminal as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use lunfs_api::reply::{Job, JobKind, JobState};

pub use self::saved::{Directory, Saved, list};
pub(crate) use self::worker::conclude;
pub use self::worker::{begin_fetching, ensure_not_cancelled, start_part, uninterrupted};
use crate::out::{self, outln};

const POLL: Duration = Duration::from_millis(10);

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
    /// With `--no-wait`, leaves this command to a worker, and returns the exit code. `None`: this
    /// process does the work.
    pub fn detach(&self, kind: JobKind, json: bool) -> Result<Option<ExitCode>> {
        if let Some(id) = &self.worker_of {
            worker::start(id, kind)?;
        }
        self.no_wait.then(|| launch(json)).transpose()
    }
}

/// Prints a job that has just begun.
pub fn print_started(job: &Job, json: bool) {
    match json {
        true => out::json(job),
        false => outln!("{}", job.id),
    }
}

fn launch(json: bool) -> Result<ExitCode> {
    let directory = Directory::create()?;
    let spawned = spawn(&directory).inspect_err(|_| directory.remove());
    let mut worker = spawned.context("cannot start the job; nothing was done")?;
    let mut output = File::open(directory.output())?;
    // This waits no longer than the same command does in the foreground.
    loop {
        let (status, saved) = (worker.try_wait()?, directory.read());
        drop(io::copy(&mut output, &mut io::stderr()));
        match (saved, status) {
            (Some(Saved { job, has_begun, .. }), _) if has_begun || job.state == JobState::Done => {
                print_started(&job, json);
                return Ok(ExitCode::SUCCESS);
            }
            (saved, Some(status)) => {
                directory.remove();
                saved.and_then(Saved::failure).iter().for_each(out::json_failure);
                let code = status.code().and_then(|code| u8::try_from(code).ok());
                return code.map(ExitCode::from).with_context(|| format!("the job died: {status}"));
            }
            _ => std::thread::sleep(POLL),
        }
    }
}

fn spawn(directory: &Directory) -> io::Result<Child> {
    let (mut worker, mut arguments) = (Command::new(std::env::current_exe()?), std::env::args_os());
    worker.arg0(arguments.next().unwrap_or_default());
    let mut are_options = true;
    for argument in arguments {
        are_options &= argument != "--";
        match argument.to_str().filter(|_| are_options) {
            Some("--no-wait") => worker.args(["--worker-of", directory.id()]),
            // Its output becomes the result of the job, which is for people.
            Some("--json") => continue,
            _ => worker.arg(argument),
        };
    }
    if io::stdin().is_terminal() {
        worker.stdin(Stdio::null());
    }
    let output = File::options().append(true).create_new(true).open(directory.output())?;
    lunfs_sys::ignore_sighup(&mut worker).stdout(output.try_clone()?).stderr(output).spawn()
}
