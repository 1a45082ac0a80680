//! `lunfs snapshot prune`: deletes the snapshots that no rule keeps.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Result;
use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use lunfs_api::record;
use lunfs_api::reply::{ListedSnapshot, Snapshot};
use lunfs_client::failure::{CouldNotRun, is_refused_by};
use lunfs_client::location::{self, shown};
use lunfs_client::terminal::out::{self, errln, outln};
use lunfs_client::terminal::time;
use lunfs_disks::delete;
use lunfs_disks::list::{self, Listing};
use lunfs_format::Timestamp;
use lunfs_host::control::rfc3339;
use lunfs_mover::prune::{Choice, Retention};
use lunfs_mover::snapshots::{Leaving, Mode};
use lunfs_paths::resolve::{self, Resolved, Target};
use lunfs_rules::disk_state::Condition;
use lunfs_sys::text::decode;

/// Command-line arguments.
#[derive(Args)]
#[group(skip)]
#[command(group(ArgGroup::new("rule").required(true).multiple(true)))]
pub struct Options {
    /// Disks, or directories for all disks below them
    #[arg(value_name = "DISK|DIR", required = true)]
    paths: Vec<PathBuf>,
    /// Keep the newest N snapshots of each disk [default with --keep-within: 1]
    #[arg(long, value_name = "N", group = "rule")]
    keep_last: Option<usize>,
    /// Keep the snapshots that are at most this old now, as in 30d
    #[arg(long, value_name = "AGE", group = "rule", value_parser = time::age)]
    keep_within: Option<Duration>,
    /// Count and delete only the snapshots whose names begin with this
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    prefix: Option<String>,
    /// Show what would be deleted, and delete nothing
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// The snapshots that match the prefix: disk by disk, oldest first.
        pub snapshots: Vec<Row>,
    }

    /// A snapshot, and what became of it.
    pub struct Row {
        /// Absolute path of its disk.
        pub path: String,
        /// The snapshot.
        #[key(flatten)]
        pub snapshot: Snapshot,
        /// `kept`, `deleted`, `would_delete` with --dry-run, or `skipped` if its deletion failed.
        pub outcome: String,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Kept,
    Deleted,
    WouldDelete,
    Skipped,
}

impl Outcome {
    fn name(self) -> &'static str {
        match self {
            Outcome::Kept => "kept",
            Outcome::Deleted => "deleted",
            Outcome::WouldDelete => "would_delete",
            Outcome::Skipped => "skipped",
        }
    }
}

/// One run of the command.
struct Pruning<'o> {
    options: &'o Options,
    retention: Retention,
    /// The disks that are done, by device and path. One may be named twice, in any spelling.
    disks: BTreeSet<((u32, u32), String)>,
    rows: Vec<Row>,
    is_complete: bool,
}

/// As with `snapshot delete`, a failure does not keep the other snapshots from being deleted.
pub fn run(options: &Options) -> Result<ExitCode> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
    let since = options.keep_within.map(|age| time_text(now.saturating_sub(age)));
    let prefix = options.prefix.clone().unwrap_or_default();
    let retention = Retention { prefix, last: options.keep_last, since };
    let mut pruning =
        Pruning { options, retention, disks: BTreeSet::new(), rows: Vec::new(), is_complete: true };
    let ended = options.paths.iter().try_for_each(|path| {
        let pruned = pruning.prune_path(path);
        pruning.report(&format!("cannot prune {}", shown(path)), pruned)
    });
    let Pruning { rows, is_complete, .. } = pruning;
    if options.json {
        out::json(Output { snapshots: rows });
    } else {
        let count =
            |outcome: Outcome| rows.iter().filter(|row| row.outcome == outcome.name()).count();
        if options.prefix.is_some() && rows.is_empty() && is_complete {
            errln!("no snapshot has that prefix");
        }
        let (kept, deleted) = (count(Outcome::Kept), count(Outcome::Deleted));
        match options.dry_run {
            true => outln!("{} would be deleted, {kept} kept", count(Outcome::WouldDelete)),
            false => outln!("{deleted} deleted, {kept} kept, {} skipped", count(Outcome::Skipped)),
        }
    }
    ended?;
    Ok(if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

impl Pruning<'_> {
    /// Prints a failure, unless it is a timeout: each further request would wait as long.
    fn report(&mut self, what: &str, result: Result<()>) -> Result<()> {
        match result {
            Err(e) if !e.is::<CouldNotRun>() => {
                errln!("{what}: {e:#}");
                self.is_complete = false;
                Ok(())
            }
            other => other,
        }
    }

    fn prune_path(&mut self, path: &Path) -> Result<()> {
        let Listing { disks, is_complete } = match resolve::target(path)? {
            Target::Directory(dir) => list::to_work_on(&dir)?,
            Target::File(disk) => {
                return self.prune_disk(path, list::describe(&disk, false)?.snapshots);
            }
        };
        self.is_complete &= is_complete;
        disks.iter().try_for_each(|disk| {
            let path = PathBuf::from(decode(&disk.path));
            let pruned = list::snapshots_of(disk).and_then(|all| match all.is_empty() {
                true => Ok(()),
                false => self.prune_disk(&path, all),
            });
            self.report(&format!("cannot prune {}", disk.path), pruned)
        })
    }

    fn prune_disk(&mut self, disk: &Path, listed: Vec<ListedSnapshot>) -> Result<()> {
        let path = location::absolute(disk);
        let Resolved { mount, inside } = resolve::file(disk)?;
        if !self.disks.insert((mount.device, inside)) {
            return Ok(());
        }
        let snapshots = listed.into_iter().map(|listed| listed.snapshot).collect();
        let Choice { expired, kept } = self.retention.choose(snapshots);
        let row = |snapshot, outcome: Outcome| Row {
            path: path.clone(),
            snapshot,
            outcome: outcome.name().into(),
        };
        let leaving = expired.iter().map(|old| Leaving { name: &old.name, id: Some(&old.id) });
        let leaving = Vec::from_iter(leaving);
        let deletes = !self.options.dry_run && !leaving.is_empty();
        let mut ended = |index: usize, result| {
            let outcome = self.outcome(disk, &expired[index], result)?;
            self.rows.push(row(expired[index].clone(), outcome));
            Ok(())
        };
        if deletes {
            delete::snapshots(disk, &leaving, Mode::Guarded, ended)?;
        } else {
            for (index, old) in expired.iter().enumerate() {
                ended(index, delete::check_snapshot(disk, &old.name))?;
            }
        }
        self.rows.extend(kept.into_iter().map(|snapshot| row(snapshot, Outcome::Kept)));
        Ok(())
    }

    /// Prints the result of a deletion, or of its dry run.
    fn outcome(&mut self, disk: &Path, snapshot: &Snapshot, result: Result<()>) -> Result<Outcome> {
        let name = format!("{}@{}", shown(disk), snapshot.name);
        let (outcome, text) = match result {
            Err(e) if is_refused_by(&e, Condition::LastSnapshot) => {
                (Outcome::Kept, "is kept, since the replica needs it")
            }
            // Any other obstacle may have ended by the time of a real run.
            _ if self.options.dry_run => (Outcome::WouldDelete, "would be deleted"),
            Err(e) => {
                self.report(&format!("skipped {name}"), Err(e))?;
                return Ok(Outcome::Skipped);
            }
            Ok(()) => (Outcome::Deleted, "is deleted"),
        };
        if !self.options.json {
            outln!("{name} {text}");
        }
        Ok(outcome)
    }
}

/// A time since 1970, in the form of `Snapshot::created`.
fn time_text(time: Duration) -> String {
    rfc3339(Timestamp { seconds: time.as_secs().cast_signed(), nanos: time.subsec_nanos() })
}
