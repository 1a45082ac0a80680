//! `lunfs hooks`: lists, tests and runs the programs in /etc/lunfs/hooks.d.

pub mod problems;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::{Args, Subcommand};
use lunfs_api::record;
use lunfs_client::failure::{refuse, require};
use lunfs_client::terminal::out::{self, outln};
use lunfs_client::terminal::table::Table;
use lunfs_client::terminal::time;
use lunfs_host::observe::hooks::{self, Directories, Hook, Notice, Origin};
use lunfs_sys::text::encode;

/// The default of `--timeout`.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    #[command(subcommand)]
    action: Option<Action>,
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
}

impl Options {
    /// Whether the output is its only result.
    pub fn only_prints(&self) -> bool {
        matches!(self.action, None | Some(Action::List))
    }
}

#[derive(Subcommand)]
enum Action {
    /// List the hooks, their pending events and their last failure (the default)
    #[command(visible_alias = "ls")]
    List,
    /// Call the hooks for their pending events now: exit code 1 if one fails. Daemons do this
    /// by themselves
    Run(Selection),
    /// Queue an event for each problem of `lunfs status` that has begun or ended, and run the
    /// hooks. lunfs-hooks.timer does this every minute
    Check,
    /// Queue an event named `test`, and run the hooks
    Test(Selection),
}

#[derive(Args)]
struct Selection {
    /// Only this hook
    name: Option<String>,
    /// Kill a call after this time
    #[arg(long, value_name = "TIME", default_value = "1min", value_parser = time::parse)]
    timeout: Duration,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// Where the hooks are.
        pub directory: String,
        /// Its files, or the one that was named.
        pub hooks: Vec<Row>,
    }

    /// The state of a hook.
    pub struct Row {
        /// Name of the file.
        pub name: String,
        /// Why it is not run.
        pub ignored: Option<String>,
        /// Events that it has not completed.
        #[unit(count)]
        pub pending: usize,
        /// The event, exit status and last output of its last failure.
        pub failure: Option<String>,
    }
}

/// Passes this daemon's events to the hooks, unless it serves a copy: that recovers hosts which
/// never died.
pub fn start(host: &str, source: &Path, dir: &Path, is_copy: bool) -> Result<()> {
    if is_copy {
        return Ok(());
    }
    // Not canonical: the directory may still be covered by a dead mount.
    let mountpoint = encode(std::path::absolute(dir).as_deref().unwrap_or(dir));
    let origin = Origin { host: host.into(), mountpoint, source: encode(source) };
    hooks::start(origin).context("cannot start the thread for hooks")
}

/// Does what was asked, then prints the hooks.
pub fn run(options: &Options) -> Result<ExitCode> {
    require!(rustix::process::geteuid().is_root(), Denied, "only root may use the hooks; use sudo");
    let directories = Directories::from_environment();
    let (hooks, has_run) = match &options.action {
        None | Some(Action::List) => (directories.list(), false),
        Some(Action::Run(selection)) => (run_all(&directories, selection, None)?, true),
        Some(Action::Check) => {
            problems::queue(&directories)?;
            (run_all(&directories, &Selection { name: None, timeout: TIMEOUT }, None)?, true)
        }
        Some(Action::Test(selection)) => {
            let message = "this is a test of the hook".into();
            let notice = Notice { message, ..Notice::new("test", "test", "test") };
            (run_all(&directories, selection, Some(&notice))?, true)
        }
    };
    let rows = hooks.iter().map(row).collect::<Result<Vec<_>>>()?;
    let has_failed = has_run && rows.iter().any(|row| row.failure.is_some());
    match options.json {
        true => out::json(Output { directory: encode(&directories.hooks), hooks: rows }),
        false if matches!(options.action, Some(Action::Check)) && !has_failed => {}
        false if rows.is_empty() => outln!("no hooks in {}", directories.hooks.display()),
        false => print(&rows),
    }
    Ok(if has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

fn run_all(all: &Directories, selection: &Selection, new: Option<&Notice>) -> Result<Vec<Hook>> {
    let mut hooks = all.list();
    if let Some(name) = &selection.name {
        hooks.retain(|hook| hook.name == *name);
        match hooks.first().map(|hook| hook.objection) {
            None => refuse!(NotFound, "there is no hook {name} in {}", all.hooks.display()),
            Some(Some(why)) => refuse!(Denied, "the hook {name} is not run: {why}"),
            Some(None) => {}
        }
    }
    // A runner inherits the daemon's protection from the OOM killer, which hooks must not have.
    drop(std::fs::write("/proc/self/oom_score_adj", "0"));
    for hook in hooks.iter().filter(|hook| hook.objection.is_none()) {
        let queued = new.map_or(Ok(()), |notice| hook.queue.put(notice).map(drop));
        queued
            .and_then(|()| hooks::run(hook, selection.timeout))
            .with_context(|| format!("cannot use the queue {}", hook.queue.0.display()))?;
    }
    Ok(hooks)
}

fn row(hook: &Hook) -> Result<Row> {
    let pending = hook.queue.ids().with_context(|| format!("{}", hook.queue.0.display()))?.len();
    Ok(Row {
        name: hook.name.clone(),
        ignored: hook.objection.map(str::to_owned),
        pending,
        failure: hook.queue.failure().filter(|_| pending > 0),
    })
}

fn print(rows: &[Row]) {
    let mut table = Table::new(&["hook", ">pending", "state"]);
    for Row { name, ignored, pending, failure } in rows {
        let state = match (ignored, failure) {
            (Some(why), _) => format!("ignored: {why}"),
            (None, Some(why)) => format!("failed: {why}"),
            (None, None) => "ok".into(),
        };
        table.add(&[name, pending, &state]);
    }
    table.print();
}
