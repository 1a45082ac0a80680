//! `lunfs expect`: lists, adds and removes the backups, replicas and scrubs that must succeed.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::{Args, Subcommand, ValueEnum};
use lunfs_api::record;
use lunfs_api::watchlist::{Routine, Subject};
use lunfs_client::failure::{refuse, require};
use lunfs_client::location;
use lunfs_client::terminal::out::{self, errln, outln};
use lunfs_client::terminal::table::Table;
use lunfs_client::terminal::time::{self, duration};
use lunfs_disks::expected::{Expectations, Limit};
use lunfs_health::{ExpectedRow, Level};
use lunfs_paths::{resolve, series};
use lunfs_sys::now_ms;
use lunfs_sys::text::encode;

use super::status;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    #[command(subcommand)]
    command: Command,
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
}

impl Options {
    /// Whether the output is its only result.
    pub fn only_prints(&self) -> bool {
        matches!(self.command, Command::List { .. })
    }
}

#[derive(Subcommand)]
enum Command {
    /// List what is expected, with its state and its last success
    #[command(visible_alias = "ls")]
    List {
        /// Mount point, or /@POOL [default: all mounts of this machine]
        dir: Option<PathBuf>,
    },
    /// Expect work before it has ever run, or change its limit. `--monitor` does that for a run
    Add {
        #[command(flatten)]
        work: Work,
        /// It is overdue when its last success is older, as in 36h
        #[arg(long, value_name = "AGE", value_parser = time::age)]
        within: Duration,
        /// The mount point that keeps it [default: that of its disk]
        #[arg(long, value_name = "DIR")]
        volume: Option<PathBuf>,
    },
    /// Expect work no longer, which ends its warnings
    #[command(visible_alias = "rm")]
    Remove(Work),
}

#[derive(Args)]
struct Work {
    /// The work
    kind: Kind,
    /// Its disk or domain; for a scrub, the mount point or /@POOL
    name: PathBuf,
    /// Its repository or other site, as `expect list` shows it [default: any]
    #[arg(long, value_name = "TARGET")]
    to: Option<String>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Kind {
    /// `lunfs backup create`
    Backup,
    /// `lunfs replicate`, at the site that sends
    Replication,
    /// New snapshots of a replica, at the site that receives
    Replica,
    /// `lunfs scrub`
    Scrub,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// What is expected; after `remove`, what was.
        pub expected: Vec<ExpectedRow>,
    }
}

/// Runs a subcommand.
pub fn run(Options { command, json }: &Options) -> Result<ExitCode> {
    let (expected, is_complete) = match command {
        Command::List { dir } => list(dir.as_deref()),
        Command::Add { work, within, volume } => (add(work, *within, volume.as_deref())?, true),
        Command::Remove(work) => (remove(work)?, true),
    };
    match command {
        _ if *json => out::json(Output { expected }),
        Command::Remove(_) => {
            expected.iter().for_each(|row| outln!("{} is no longer expected", row.work()));
        }
        _ => print(&expected),
    }
    Ok(if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn list(dir: Option<&Path>) -> (Vec<ExpectedRow>, bool) {
    let diagnosis = status::diagnose_argument(dir, status::TIMEOUT);
    let is_unread = |point: &str| {
        let report = diagnosis.reports.iter().find(|report| report.point == point);
        report.and_then(|report| report.facts()?.watchlist.as_ref()).is_none()
    };
    let obstacles = diagnosis
        .problems()
        .filter(|(point, problem)| problem.level == Level::Unknown || is_unread(point));
    let obstacles =
        obstacles.inspect(|(point, problem)| errln!("{point}: {}", problem.what)).count();
    let rows = diagnosis.reports.iter().flat_map(|report| {
        let named = |mut row: ExpectedRow| {
            if row.subject.kind == Routine::Scrub {
                row.subject.name.clone_from(&report.point);
            }
            row
        };
        report.expected.iter().cloned().map(named)
    });
    let mut distinct = Vec::new();
    for row in rows {
        // A volume may have several mounts.
        distinct.extend((!distinct.contains(&row)).then_some(row));
    }
    (distinct, obstacles == 0)
}

fn print(rows: &[ExpectedRow]) {
    let mut table = Table::new(&["kind", "state", ">last good", ">limit", "name"]);
    for ExpectedRow {
        subject: Subject { kind, name, target, .. },
        state,
        age_max_ms,
        last_good_ms,
        ..
    } in rows
    {
        let ago = |ms| format!("{} ago", duration(now_ms().saturating_sub(ms) / 1000));
        let (last, limit) = (last_good_ms.map_or("never".into(), ago), duration(age_max_ms / 1000));
        let to = if target.is_empty() { String::new() } else { format!(" to {target}") };
        table.add(&[kind, state, &last, &limit, &format!("{name}{to}")]);
    }
    table.print();
}

impl Work {
    /// A name without a slash is that of a domain, unless a disk has it.
    fn subject(&self) -> Subject {
        let kind = match self.kind {
            Kind::Backup => Routine::Backup,
            Kind::Replication => Routine::Replication,
            Kind::Replica => Routine::Replica,
            Kind::Scrub => return lunfs_disks::expected::scrub(),
        };
        let name = match series::find(&self.name) {
            Ok((disk, _)) if kind == Routine::Replica => disk.shown(),
            Ok((_, name)) => name,
            Err(_) if kind == Routine::Replica || encode(&self.name).contains('/') => {
                location::absolute(&resolve::name(&self.name))
            }
            Err(_) => encode(&self.name),
        };
        let target = self.to.as_deref().unwrap_or_default().trim_end_matches('/').into();
        Subject { kind, name, target, uuid: String::new() }
    }
}

fn add(work: &Work, within: Duration, volume: Option<&Path>) -> Result<Vec<ExpectedRow>> {
    let (subject, limit) = (work.subject(), Limit::Given(within));
    let is_url = subject.kind == Routine::Backup && !subject.target.starts_with('/');
    require!(
        !is_url || !subject.target.contains(['@', '?']),
        Invalid,
        "all users can read --to, so give the repository without a login; nothing was done"
    );
    let mut added = Vec::new();
    let mut expect = |mut all: Expectations, mount: &lunfs_sys::Mount| {
        require!(!mount.is_read_only(), ReadOnly, "{} is mounted read-only", encode(&mount.point));
        all.expect(&subject, limit, &|| Some(mount.clone()))?;
        added
            .extend(all.of_subject(&subject).iter().map(|found| ExpectedRow::new(found, now_ms())));
        Ok(())
    };
    if subject.kind == Routine::Scrub {
        for mount in resolve::whole_mounts(Some(&work.name))?.found {
            expect(Expectations::of_volume(&mount), &mount)?;
        }
        return Ok(added);
    }
    let is_directory = matches!(resolve::target(&work.name), Ok(resolve::Target::Directory(_)));
    require!(
        !is_directory,
        Invalid,
        "{} is a directory; nothing was done: give a disk or a domain",
        subject.name
    );
    let mount = match (volume, subject.name.starts_with('/')) {
        (Some(volume), _) => resolve::mount(volume)?,
        (None, true) => match series::find(&work.name) {
            Ok((disk, _)) if subject.kind != Routine::Replica => disk.mount,
            // It may not exist yet. Any other error comes again.
            _ => resolve::name_on_mount(&resolve::replica(&work.name)?)?.mount,
        },
        (None, false) => {
            refuse!(Invalid, "a domain needs --volume, with the mount point of its disks")
        }
    };
    expect(Expectations::read(), &mount)?;
    Ok(added)
}

fn remove(work: &Work) -> Result<Vec<ExpectedRow>> {
    let subject = work.subject();
    let lists = match subject.kind {
        Routine::Scrub => {
            let mounts = resolve::whole_mounts(Some(&work.name))?.found;
            mounts.iter().map(Expectations::of_volume).collect()
        }
        _ => vec![Expectations::read()],
    };
    let mut has_ended = false;
    if subject.kind == Routine::Replication && rustix::process::geteuid().is_root() {
        // First: after a crash in between, the VM would wait for a site that no list shows.
        has_ended = lunfs_operations::sites::end_replication(&encode(&work.name), &subject.target)?;
    }
    let mut removed = Vec::new();
    for mut all in lists {
        all.unreadable.iter().for_each(|why| errln!("{why:#}"));
        removed.extend(all.forget(&subject)?);
        if removed.is_empty() {
            // It may be a domain, or a path that leads elsewhere now.
            removed = all.forget(&Subject { name: encode(&work.name), ..subject.clone() })?;
        }
    }
    let name = encode(&work.name);
    require!(
        has_ended || !removed.is_empty(),
        NotFound,
        "no {} of {name} is expected; `lunfs expect list` shows what is",
        subject.kind
    );
    Ok(removed.iter().map(|found| ExpectedRow::new(found, now_ms())).collect())
}
