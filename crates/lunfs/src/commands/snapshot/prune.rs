//! `lunfs snapshot prune`: deletes the snapshots that no rule keeps.
//!
//! Each is deleted by its ID, so a snapshot that takes its name meanwhile stays.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Result, bail};
use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use lunfs_api::reply::{ListedSnapshot, Snapshot};
use lunfs_api::{ErrorKind, record, request};
use lunfs_client::failure::{CouldNotRun, is_refused_by, is_reply};
use lunfs_client::location::{self, shown};
use lunfs_format::Timestamp;
use lunfs_host::control::rfc3339;
use lunfs_mover::scrub;
use lunfs_pool::resolve;
use lunfs_rules::disk_state::{Condition, Operation};
use lunfs_sys::text::decode;
use lunfs_terminal::out::{self, errln, outln};
use lunfs_terminal::time;

use super::{by_age, of_disk, snapshots_of};
use crate::commands::disk;

/// The snapshots that lunfs makes for itself begin so.
const OWN: [&str; 2] = [lunfs_mover::plan::TEMPORARY, "lunfs-backup-"];

/// Command-line arguments.
#[derive(Args)]
#[group(skip)]
#[command(group(ArgGroup::new("rule").required(true).multiple(true)))]
pub struct Options {
    /// Disks, or directories for all disks below them
    #[arg(value_name = "DISK|DIR", required = true)]
    paths: Vec<PathBuf>,
    /// Keep the newest N snapshots of each disk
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

/// The snapshots that stay.
struct Rules {
    last: usize,
    /// Those of this time and later, also of the future.
    since: Option<String>,
}

impl Rules {
    /// How many of these snapshots, which are sorted by age, no rule keeps. They are the first.
    fn expired(&self, snapshots: &[ListedSnapshot]) -> usize {
        let is_old = |it: &&ListedSnapshot| {
            self.since.as_ref().is_none_or(|since| it.snapshot.created < *since)
        };
        snapshots.iter().take(snapshots.len().saturating_sub(self.last)).take_while(is_old).count()
    }
}

/// One run of the command.
struct Pruning<'o> {
    options: &'o Options,
    rules: Rules,
    /// The disks that are done. One may be named twice, or also by its directory.
    disks: BTreeSet<String>,
    rows: Vec<Row>,
    is_complete: bool,
}

/// As with `snapshot delete`, a failure does not keep the other snapshots from being deleted.
pub fn run(options: &Options) -> Result<ExitCode> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
    let since = options.keep_within.map(|age| time_text(now.saturating_sub(age)));
    let rules = Rules { last: options.keep_last.unwrap_or(0), since };
    let mut pruning =
        Pruning { options, rules, disks: BTreeSet::new(), rows: Vec::new(), is_complete: true };
    let ended = options.paths.iter().try_for_each(|path| {
        let pruned = pruning.prune_path(path);
        pruning.report(&format!("cannot prune {}", shown(path)), pruned)
    });
    let Pruning { rows, is_complete, .. } = pruning;
    if options.json {
        out::json(Output { snapshots: rows });
    } else {
        let count =
            |outcome: Outcome| rows.iter().filter(|it| it.outcome == outcome.name()).count();
        if options.prefix.is_some() && rows.is_empty() {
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
        match of_disk(path, false) {
            Err(e) if is_reply(&e, &ErrorKind::NotADisk) && path.is_dir() => {}
            disk => return self.prune_disk(path, disk?.snapshots),
        }
        let (disks, is_complete) = disk::find_all(Some(path), false)?;
        self.is_complete &= is_complete;
        disks.iter().try_for_each(|disk| {
            let path = PathBuf::from(decode(&disk.path));
            let pruned = snapshots_of(disk).and_then(|all| self.prune_disk(&path, all));
            self.report(&format!("cannot prune {}", disk.path), pruned)
        })
    }

    fn prune_disk(&mut self, disk: &Path, mut snapshots: Vec<ListedSnapshot>) -> Result<()> {
        let path = location::absolute(disk);
        if !self.disks.insert(path.clone()) {
            return Ok(());
        }
        let prefix = self.options.prefix.as_deref().unwrap_or_default();
        // Those of transfers and backups must neither be deleted nor take the place of others.
        let is_own = |name: &str| OWN.iter().any(|own| name.starts_with(own));
        snapshots.retain(|ListedSnapshot { snapshot, .. }| {
            snapshot.name.starts_with(prefix) && is_own(&snapshot.name) == is_own(prefix)
        });
        snapshots.sort_by(by_age);
        let expired = self.rules.expired(&snapshots);
        if expired > 0 && !self.options.dry_run {
            // A full volume must still be pruned. The next scrub then makes new checksums.
            let passed = resolve::disk(disk).and_then(|disk| scrub::pass_on(&disk));
            passed.err().filter(scrub::is_damage).map_or(Ok(()), Err)?;
        }
        for (index, ListedSnapshot { snapshot, .. }) in snapshots.into_iter().enumerate() {
            let outcome =
                if index < expired { self.expire(disk, &snapshot)? } else { Outcome::Kept };
            self.rows.push(Row { path: path.clone(), snapshot, outcome: outcome.name().into() });
        }
        Ok(())
    }

    fn expire(&mut self, disk: &Path, snapshot: &Snapshot) -> Result<Outcome> {
        let name = format!("{}@{}", shown(disk), snapshot.name);
        let is_dry = self.options.dry_run;
        let (outcome, said) =
            match if is_dry { check(disk, snapshot) } else { delete(disk, snapshot) } {
                Err(e) if is_refused_by(&e, Condition::LastSnapshot) => {
                    (Outcome::Kept, "is kept, since the replica needs it")
                }
                _ if is_dry => (Outcome::WouldDelete, "would be deleted"),
                Err(e) => {
                    return self
                        .report(&format!("skipped {name}"), Err(e))
                        .map(|()| Outcome::Skipped);
                }
                Ok(()) => (Outcome::Deleted, "is deleted"),
            };
        if !self.options.json {
            outln!("{name} {said}");
        }
        Ok(outcome)
    }
}

fn check(disk: &Path, Snapshot { name, .. }: &Snapshot) -> Result<()> {
    let ((mount, path), operation) =
        (resolve::file(disk)?, Operation::DeleteSnapshot.name().into());
    // Any other disk may have a guest, which a dry run must not pause.
    if location::call(&mount, request::Disk { path: path.clone(), space: false })?.role.is_some() {
        location::call(&mount, request::Check { path, operation, snapshot: Some(name.clone()) })?;
    }
    Ok(())
}

fn delete(disk: &Path, Snapshot { name, id, .. }: &Snapshot) -> Result<()> {
    let (mount, path) = resolve::file_to_change(disk)?;
    super::ensure_no_finding(&mount, disk, name)?;
    let request = request::DeleteSnapshotWithId { path, name: name.clone(), id: id.clone() };
    match location::call(&mount, request) {
        // Another command has deleted it meanwhile.
        Err(e) if is_reply(&e, &ErrorKind::NotFound) => Ok(()),
        Err(e) if is_reply(&e, &ErrorKind::UnknownRequest) => {
            bail!("the daemon is too old; `lunfs restart {}` replaces it", shown(&mount.point))
        }
        reply => reply.map(drop),
    }
}

/// A time since 1970, in the form of `Snapshot::created`.
fn time_text(time: Duration) -> String {
    rfc3339(Timestamp { seconds: time.as_secs().cast_signed(), nanos: time.subsec_nanos() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_stays_if_either_rule_keeps_it() {
        let day = |number: u64| time_text(Duration::from_secs(number * 86_400));
        let snapshots = [1, 2, 30, 400, 401].map(|number| ListedSnapshot {
            snapshot: Snapshot { created: day(number), ..Snapshot::default() },
            ..ListedSnapshot::default()
        });
        for (last, since, expired) in [
            (2, None, 3),
            (0, None, 5),
            (9, None, 0),
            (0, Some(30), 2),
            (1, Some(30), 2),
            (4, Some(30), 1),
            (1, Some(999), 4),
        ] {
            let rules = Rules { last, since: since.map(day) };
            assert_eq!(rules.expired(&snapshots), expired, "{last}, {since:?}");
        }
    }
}
