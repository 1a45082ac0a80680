//! `lunfs replicate`: sends one snapshot of all disks of each subject to another site.
//!
//! | file | contents |
//! |---|---|
//! | `plan` | which snapshots are resumed, kept and deleted. No I/O |
//! | `site`, `serve` | the two ends of a request |
//!
//! Invariants:
//! - No snapshot is taken before the other site has answered, nor while one is unfinished.
//! - A snapshot is deleted only after that site has said what it has.

mod plan;
mod serve;
mod site;

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, Result};
use lunfs_api::transfer::Version;
use lunfs_api::watchlist::Routine;
use lunfs_cli::backup::output::{Replicated, ReplicatedSubject};
use lunfs_cli::backup::{Destination, Replicate};
use lunfs_client::disk::Disk;
use lunfs_client::failure::{refuse, require};
use lunfs_expected::{Expectations, Limit, REPLICA_AGE_MAX};
use lunfs_format::xattr::ORIGINAL_XATTR;
use lunfs_mover::plan::{REPLICATED, State, digest, id_of};
use lunfs_mover::send::{SendRequest, send};
use lunfs_mover::snapshots::{self, Leaving, Mode};
use lunfs_mover::{job, traits};
use lunfs_rules::disk_state::Operation;
use lunfs_sys::now_ms;
use lunfs_terminal::out::{self, errln, outln};
use lunfs_terminal::size::Size;
use lunfs_terminal::time;

use self::plan::{Arrived, Snapshots};
use self::site::{Action, Replica, ReplicatedVm, Site};
use crate::daemons::{Daemons, RESTARTS_MAX};
use crate::manifest::Definition;
use crate::source::Source;
use crate::subjects::{Subject, Subjects};

/// Replicates each subject, even if another one fails.
pub fn run(options: &Replicate, json: bool) -> Result<()> {
    let Some(destination) = &options.to else { return serve::run() };
    let subjects = Subjects::of(&options.selection, Routine::Replication, destination.to_string());
    require!(
        !options.new_source || subjects.all.len() == 1,
        Invalid,
        "--new-source is for one VM or disk at a time; nothing was done"
    );
    let mut lists = Expectations::read();
    lunfs_expected::warn(
        subjects
            .expect(&mut lists, Limit::given_or(options.monitor, Limit::Default(REPLICA_AGE_MAX))),
    );
    let mut run = Run::new(options, destination);
    let mut rows = Vec::new();
    for subject in &subjects.all {
        let key = subjects.key(subject);
        let since =
            options.older_than.map_or(u64::MAX, |age| now_ms().saturating_sub(time::ms(age)));
        let begun = lists.begin(std::slice::from_ref(&key), Some(since));
        let other = lists.left_out(&key).filter(|_| begun.is_ok());
        lunfs_expected::warn(begun);
        let mut row =
            ReplicatedSubject { name: subject.name.clone(), ..ReplicatedSubject::default() };
        match other {
            // Only the host of its VM can allocate a disk whose snapshot another host has taken.
            Some(_) if options.older_than.is_some() => {
                let disks = subject.source().into_iter().flat_map(|source| source.disks);
                disks.for_each(|disk| drop(traits::stay_thick(&disk)));
            }
            Some(other) => {
                row.error =
                    Some(format!("host {} is replicating it; nothing was done", other.host));
            }
            None => {
                let outcome = run.one(subject, &mut row).map_err(|why| format!("{why:#}"));
                lunfs_expected::warn(lists.end(&key, &outcome));
                row.error = outcome.err();
            }
        }
        print(&row, json);
        rows.push(row);
    }
    let (failed, all) = (rows.iter().filter(|row| row.error.is_some()).count(), rows.len());
    if json {
        out::json(Replicated { subjects: rows });
    }
    require!(
        failed == 0,
        Failed,
        "{failed} of {all} have failed; their replicas keep their earlier snapshots, and the \
         next run resumes"
    );
    Ok(())
}

fn print(ReplicatedSubject { name, snapshot, error, transferred }: &ReplicatedSubject, json: bool) {
    match (error, snapshot) {
        (Some(why), _) => errln!("{name}: {why}"),
        _ if json => {}
        (None, Some(snapshot)) => {
            outln!("{name}: {snapshot} has arrived, {} sent", Size(*transferred));
        }
        (None, None) => outln!("{name}: skipped, since it is recent or being sent"),
    }
}

/// Deletes snapshots of replication. A failure is a warning, and the next run tries again: one may
/// be in use, as by an export or a test.
fn delete_old<'a>(disk: &Disk, names: impl IntoIterator<Item = &'a str>) {
    let leaving = Vec::from_iter(names.into_iter().map(|name| Leaving { name, id: None }));
    let is_own = |snapshot: &Leaving<'_>| snapshot.name.starts_with(REPLICATED);
    assert!(leaving.iter().all(is_own), "replication deletes no snapshot of a user");
    let warn = |result: Result<()>| {
        if let Err(why) = result {
            errln!("an old snapshot of {} stays: {why:#}", disk.shown());
        }
    };
    warn(snapshots::delete(disk, &leaving, Mode::Routine, |_, deleted| {
        warn(deleted);
        Ok(())
    }));
}

struct Run<'a> {
    options: &'a Replicate,
    site: Site<'a>,
    /// Begins the names of the snapshots for that site.
    prefix: String,
    daemons: Daemons,
    mover: job::Options,
    /// The disk of each replica so far.
    taken: BTreeMap<String, String>,
}

/// The disks of a subject, and their replicas.
struct Pair {
    source: Source,
    replicas: Vec<Replica>,
    /// What each replica has, as last asked.
    states: Vec<State>,
}

impl<'a> Run<'a> {
    fn new(options: &'a Replicate, destination: &'a Destination) -> Run<'a> {
        let daemons = Daemons::now();
        let mover =
            job::Options { makes_way: Some(daemons.makes_way.clone()), ..options.rate.options() };
        let prefix = format!("{REPLICATED}{}-", &digest(&destination.to_string())[..8]);
        Run {
            options,
            site: Site::new(destination, &options.ssh),
            prefix,
            daemons,
            mover,
            taken: BTreeMap::new(),
        }
    }

    /// Returns the time of the snapshot that has arrived.
    fn one(&mut self, subject: &Subject, row: &mut ReplicatedSubject) -> Result<u64> {
        for _ in 0..RESTARTS_MAX {
            let source = subject.source()?;
            let points = Vec::from_iter(source.disks.iter().map(|disk| disk.mount.point.clone()));
            let result = self.attempt(source, row);
            if result.is_ok()
                || !self.daemons.wait_for_successor(|point: &PathBuf| points.contains(point))
            {
                return result;
            }
            errln!("{}: a daemon was restarted, so this resumes", subject.name);
        }
        refuse!(Failed, "its daemon keeps restarting")
    }

    fn attempt(&mut self, source: Source, row: &mut ReplicatedSubject) -> Result<u64> {
        source.disks.iter().try_for_each(|disk| disk.check(Operation::Snapshot))?;
        let replicas =
            source.disks.iter().map(|disk| self.replica_of(disk)).collect::<Result<_>>()?;
        let mut pair = Pair { source, replicas, states: Vec::new() };
        if let Some(unfinished) = self.tidy(&mut pair)? {
            self.send(&pair, &unfinished, row)?;
            self.tidy(&mut pair)?;
        }
        let time = jiff::Timestamp::now().strftime("%Y%m%dT%H%M%S%.3f");
        let (name, disks) = (format!("{}{time}", self.prefix), &pair.source.disks);
        let mut stuck = None;
        let sent = pair.source.snapshot(&Vec::from_iter(disks), &name).and_then(|instant| {
            stuck = instant.stuck.inspect(|why| errln!("{why:#}"));
            disks.iter().for_each(|disk| drop(traits::stay_thick(disk)));
            self.send(&pair, &name, row)?;
            self.conclude(&pair, &name, instant.definition)?;
            Ok(disks[0].version(&name)?.created_ms())
        });
        // After a failure here, the next run that reaches the other site does that.
        if let (Ok(_), Err(why)) = (&sent, self.tidy(&mut pair)) {
            errln!("{}: an old snapshot stays: {why:#}", row.name);
        }
        pair.source.disks.iter().filter_map(traits::become_thick).for_each(|why| errln!("{why}"));
        row.snapshot = sent.is_ok().then_some(name);
        sent.and_then(|time| stuck.map_or(Ok(time), Err))
    }

    /// Its path below the directory of the other site is that of the disk on its volume.
    fn replica_of(&mut self, disk: &Disk) -> Result<Replica> {
        let (name, shown) = (disk.path(), disk.shown());
        let first = self.taken.entry(name.clone()).or_insert_with(|| shown.clone());
        require!(
            *first == shown,
            Invalid,
            "{shown} would have the same replica as {first}: rename one, or give each volume a \
             directory of its own with --to"
        );
        let original =
            disk.xattr(ORIGINAL_XATTR)?.map(|path| String::from_utf8_lossy(&path).into());
        Ok(Replica { name, disk: shown, lineage: disk.ensure_lineage()?, original })
    }

    /// Asks what has arrived, and deletes the snapshots that no stream needs. Returns one that is
    /// unfinished.
    fn tidy(&mut self, pair: &mut Pair) -> Result<Option<String>> {
        let states = self.site.states(&pair.replicas)?;
        pair.states = states.iter().map(|state| state.parse()).collect::<Result<_>>()?;
        let mut all = Vec::new();
        for (disk, state) in pair.source.disks.iter().zip(&pair.states) {
            all.push(self.snapshots(&disk.ensure_lineage()?, &disk.history()?.versions, state));
        }
        let unfinished = plan::unfinished(&all);
        for (disk, snapshots) in pair.source.disks.iter().zip(&all) {
            delete_old(disk, plan::unneeded(snapshots, unfinished, self.options.keep_local.into()));
        }
        Ok(unfinished.map(Into::into))
    }

    /// Those for this site, and those that it has under another prefix, as from a failback.
    fn snapshots(&self, lineage: &str, versions: &[Version], state: &State) -> Snapshots {
        let of_version = |version: &Version| {
            let id = id_of(lineage, version);
            let is_begun =
                state.pending.as_ref().is_some_and(|part| part.version == id && part.offset > 0);
            let arrived = match state.versions.contains(&id) {
                true => Arrived::Whole,
                false if is_begun => Arrived::Part,
                false => Arrived::Nothing,
            };
            let is_own = version.name.starts_with(&self.prefix)
                || version.name.starts_with(REPLICATED) && arrived != Arrived::Nothing;
            is_own.then(|| (version.name.clone(), arrived))
        };
        versions.iter().filter_map(of_version).collect()
    }

    /// Sends a snapshot of each disk that has it, unless its replica has it too.
    fn send(&mut self, pair: &Pair, name: &str, row: &mut ReplicatedSubject) -> Result<()> {
        for ((disk, replica), state) in
            pair.source.disks.iter().zip(&pair.replicas).zip(&pair.states)
        {
            let (lineage, versions) = (disk.ensure_lineage()?, disk.history()?.versions);
            let version = versions.iter().find(|version| version.name == name);
            if version.is_none_or(|version| state.versions.contains(&id_of(&lineage, version))) {
                continue;
            }
            let (snapshot, state) = (Some(name), state.clone());
            let order =
                SendRequest { source: disk, snapshot, since: None, state, with_snapshots: false };
            let age_max_ms = self.options.monitor.map(time::ms);
            let action = Action::Receive { age_max_ms, has_new_source: self.options.new_source };
            let stream = &mut |to: &mut dyn std::io::Write| {
                let summary = send(&order, to, &self.mover)?;
                summary.warning.inspect(|warning| errln!("{warning}"));
                row.transferred += summary.bytes;
                Ok(())
            };
            let sent = self.site.ask(std::slice::from_ref(replica), action, stream);
            sent.with_context(|| format!("cannot send {}@{name}", disk.shown()))?;
        }
        Ok(())
    }

    fn conclude(
        &mut self,
        pair: &Pair,
        snapshot: &str,
        definition: Option<Definition>,
    ) -> Result<()> {
        let vm = definition
            .map(|definition| ReplicatedVm { definition, disks: pair.source.names.clone() });
        let action =
            Action::Conclude { snapshot: snapshot.into(), kept: self.options.keep.into(), vm };
        self.site.ask(&pair.replicas, action, &mut |_| Ok(())).map(drop)
    }
}
