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

use crate::terminal::out::{self, outln};
use anyhow::{Context, Result};
use lunfs_api::reply::{Job, JobState};

pub use self::saved::{Directory, Saved, list};
pub use self::worker::{
    become_worker, begin_fetching, conclude, ensure_not_cancelled, start_part, uninterrupted,
};

const POLL: Duration = Duration::from_millis(10);

/// Starts this command again as a worker, and returns the exit code once its work has begun.
pub fn launch(json: bool) -> Result<ExitCode> {
    let directory = Directory::create()?;
    let spawned = spawn(&directory).inspect_err(|_| directory.remove());
    let mut worker = spawned.context("cannot start the job; nothing was done")?;
    let mut output = File::open(directory.output())?;
    // This waits no longer than the same command does in the foreground.
    loop {
        let status = worker.try_wait()?;
        // While its job cannot be read, this waits for the worker, and returns its exit code.
        let saved = directory.read().unwrap_or_default();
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
    let mut worker = Command::new(std::env::current_exe()?);
    let mut arguments = std::env::args_os();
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

/// Prints a job that has just begun.
pub fn print_started(job: &Job, json: bool) {
    match json {
        true => out::json(job),
        false => outln!("{}", job.id),
    }
}
