//! `lunfs job`: lists, follows and cancels the long work of this machine.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::{Args, Subcommand};
use lunfs_api::reply::{Job, JobState};
use lunfs_api::watchlist::Change;
use lunfs_api::{record, request};
use lunfs_client::background::{self, Saved};
use lunfs_client::failure::{CouldNotRun, require};
use lunfs_client::terminal::out::{self, errln, or_dash, outln};
use lunfs_client::terminal::size::Size;
use lunfs_client::terminal::table::Table;
use lunfs_client::terminal::time::{self, duration};
use lunfs_client::{job, location};
use lunfs_disks::expected::Expectations;
use lunfs_paths::resolve::{self, Mounts};
use lunfs_sys::now_ms;
use lunfs_sys::run::jobs::saved_jobs;
use lunfs_sys::text::encode;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    #[command(subcommand)]
    command: Command,
}

impl Options {
    /// Whether the output is its only result.
    pub fn only_prints(&self) -> bool {
        matches!(self.command, Command::List(_) | Command::Info(_))
    }
}

#[derive(Subcommand)]
enum Command {
    /// List the running jobs, and the last ones that have ended
    #[command(visible_alias = "ls")]
    List(List),
    /// Show the progress or the result of a job
    Info(Named),
    /// Follow a job until it ends: exit code 0 if it has succeeded. A signal ends only this command
    Wait(Wait),
    /// Stop a job, and wait until it has cleaned up
    Cancel(Named),
    /// End the warning about failed jobs, on all hosts
    Dismiss(Dismiss),
}

#[derive(Args)]
struct List {
    /// Mount point [default: all mounts of this machine]
    dir: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
struct Named {
    /// ID of the job
    id: String,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
struct Wait {
    #[command(flatten)]
    job: Named,
    /// Exit with 2 after this time; the job continues
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    timeout: Option<Duration>,
}

#[derive(Args)]
struct Dismiss {
    /// IDs of the jobs, as `lunfs status` shows them
    #[arg(required_unless_present = "all", conflicts_with = "all")]
    ids: Vec<String>,
    /// All failed jobs of the volumes that this machine has mounted
    #[arg(long)]
    all: bool,
}

record! {
    /// The output of `job list --json`.
    pub struct Listing {
        /// The running jobs and the last ones that have ended, oldest first.
        pub jobs: Vec<Job>,
    }
}

/// Runs a subcommand.
pub fn run(options: &Options) -> Result<ExitCode> {
    match &options.command {
        Command::List(options) => list(options),
        Command::Info(options) => show(options),
        Command::Wait(Wait { job: Named { id, json }, timeout }) => {
            let job = job::find(id)?.follow(|| false, *timeout)?;
            Ok(report(&job, &JobState::Done, *json))
        }
        Command::Dismiss(options) => dismiss(options),
        Command::Cancel(Named { id, json }) => {
            let job = job::find(id)?.cancel()?.follow(|| false, None)?;
            Ok(report(&job, &JobState::Cancelled, *json))
        }
    }
}

fn dismiss(Dismiss { ids, all }: &Dismiss) -> Result<ExitCode> {
    let (lists, mut left) = (Expectations::read(), ids.clone());
    for (store, list) in lists.lists() {
        for job in list.failed.iter().filter(|job| *all || ids.contains(&job.id)) {
            store.change(vec![Change::Dismiss(job.id.clone())])?;
            outln!("job {} is dismissed", job.id);
            left.retain(|id| *id != job.id);
        }
    }
    lists.unreadable.iter().for_each(|why| errln!("{why:#}"));
    require!(left.is_empty(), NotFound, "no writable mount lists a failed job {}", left.join(", "));
    Ok(if *all && !lists.unreadable.is_empty() { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Prints how a job has ended. Any other state than `wanted` is a failure.
fn report(job: &Job, wanted: &JobState, json: bool) -> ExitCode {
    if json {
        out::json(job);
    }
    if job.state != *wanted {
        errln!("{}", job::outcome(job));
        return ExitCode::FAILURE;
    }
    if !json {
        outln!("{}", job::outcome(job));
    }
    ExitCode::SUCCESS
}

fn list(List { dir, json }: &List) -> Result<ExitCode> {
    let Mounts { found: mounts, is_complete, is_single } = resolve::mounts(dir.as_deref())?;
    let mut workers = background::list();
    if dir.is_some() {
        let points =
            Vec::from_iter(mounts.iter().map(|mount| encode(location::whole_mount(mount).point)));
        workers.retain(|worker| worker.mountpoints.iter().any(|point| points.contains(point)));
    }
    let mut jobs = Vec::from_iter(workers.iter().map(|worker| worker.job.clone()));
    let mut status = if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    for mount in mounts {
        match location::call(&mount, request::Jobs) {
            Ok(found) => jobs.extend(found),
            Err(e) if is_single && e.is::<CouldNotRun>() => return Err(e),
            // A dead or hung mount must hide neither its own jobs nor those of others.
            Err(e) => {
                errln!("{e:#}");
                jobs.extend(saved_jobs(&mount.point));
                status = ExitCode::FAILURE;
            }
        }
    }
    jobs.sort_by_key(|job| job.started_ms);
    match json {
        true => out::json(Listing { jobs }),
        false => print_table(&jobs, &workers),
    }
    Ok(status)
}

fn print_table(jobs: &[Job], workers: &[Saved]) {
    let mut table = Table::new(&["job", "kind", "state", ">started", ">time", "disk"]);
    for job in jobs {
        let Job { id, kind, .. } = job;
        let state = job::state(job);
        let (started, time) = (started(job), or_dash(time(job)));
        let disk = job.path.clone().unwrap_or_else(|| format!("(on {})", job.mountpoint));
        let whole = workers.iter().find(|worker| worker.parts.contains(id));
        let part = whole.map(|worker| format!(" (part of {})", worker.job.id)).unwrap_or_default();
        table.add(&[id, kind, &state, &started, &time, &format!("{disk}{part}")]);
    }
    table.print();
}

fn show(Named { id, json }: &Named) -> Result<ExitCode> {
    let job = job::find(id)?.job;
    if *json {
        out::json(job);
        return Ok(ExitCode::SUCCESS);
    }
    let progress = |percent| format!("{percent}%, {} of {}", Size(job.done), Size(job.total));
    let lines = [
        ("job", Some(job.id.clone())),
        ("kind", Some(job.kind.to_string())),
        ("mount", Some(job.mountpoint.clone())),
        ("disk", job.path.clone()),
        ("state", Some(job.state.to_string())),
        ("step", Some(job.step.clone()).filter(|step| !step.is_empty())),
        ("progress", job.percent().map(progress)),
        ("started", Some(started(&job))),
        ("time", time(&job)),
        ("result", job.result.clone()),
    ];
    for (title, text) in lines.iter().filter_map(|(title, text)| Some((title, text.as_ref()?))) {
        outln!("{title:10}{text}");
    }
    Ok(ExitCode::SUCCESS)
}

fn started(job: &Job) -> String {
    format!("{} ago", duration(now_ms().saturating_sub(job.started_ms) / 1000))
}

/// How long it has run. The end of a lost job is unknown.
fn time(job: &Job) -> Option<String> {
    let ms = job.ended_ms.unwrap_or_else(now_ms).saturating_sub(job.started_ms);
    (job.state != JobState::Lost).then(|| duration(ms / 1000))
}
