//! Brings one recovery point of a subject to the other site.
//!
//! Invariants:
//! - No snapshot is taken before the other site has answered, nor while one is unfinished.
//! - A snapshot is deleted only after that site has said what it has.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, Result};
use lunfs_api::transfer::Version;
use lunfs_cli::vm_output::ReplicatedSubject;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{refuse, require};
use lunfs_client::terminal::out::errln;
use lunfs_client::terminal::time;
use lunfs_mover::plan::{REPLICATED, State, digest, id_of};
use lunfs_mover::points::{self, NewPoint};
use lunfs_mover::send::{SendRequest, send};
use lunfs_mover::{job, traits};
use lunfs_rules::disk_state::Operation;
use lunfs_rules::residence::SentRecord;

use super::delete_old;
use super::plan::{self, Arrived, Snapshots};
use super::resident::Policy;
use super::resident::Resident;
use super::site::{Action, Replica, Reply, Request, Site};
use crate::daemons::{Daemons, RESTARTS_MAX};
use crate::saved_vm::SavedVm;
use crate::source::Source;
use crate::stored::Definition;
use crate::subjects::{Subject, machine_name};

/// The disks of a subject, and their replicas.
pub struct Pairs {
    /// The disks.
    pub source: Source,
    replicas: Vec<Replica>,
    /// What each replica has, as last asked.
    states: Vec<State>,
    /// Their VM, if that has a record.
    pub resident: Option<Resident>,
}

/// A recovery point that has arrived.
pub struct Sent {
    /// Its disks and replicas.
    pub pairs: Pairs,
    /// Its snapshot of the first disk.
    pub version: Version,
}

/// Sends subjects to one site, one after the other.
pub struct Sender<'a> {
    policy: Policy<'a>,
    site: Site<'a>,
    /// Begins the names of the snapshots for that site.
    prefix: String,
    daemons: Daemons,
    mover: job::Options,
    /// The disk of each replica so far.
    taken: BTreeMap<String, String>,
    /// A switch has shut the present subject down.
    pub was_running: bool,
}

impl Pairs {
    fn needs_whole_copy(&self) -> Result<bool> {
        for (disk, state) in self.source.disks.iter().zip(&self.states) {
            let lineage = disk.ensure_lineage()?;
            let is_common = |version: &Version| state.versions.contains(&id_of(&lineage, version));
            if !disk.history()?.versions.iter().any(is_common) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Records a new snapshot here, for its order and for a later run that has to finish it.
    fn record(
        &self,
        snapshot: &str,
        definition: Option<Definition>,
        record: Option<SentRecord>,
    ) -> Result<()> {
        let vm = definition.map(|definition| SavedVm {
            definition,
            disks: self.source.names.clone(),
            is_frozen: false,
            record,
        });
        let new = NewPoint {
            snapshot,
            vm: vm.as_ref().map(SavedVm::name).transpose()?,
            definition: vm.as_ref().map(SavedVm::encode).transpose()?.unwrap_or_default(),
            machine: Some(machine_name()),
            ..NewPoint::default()
        };
        points::add(&self.source.disks, new).map(drop)
    }

    /// Whether a snapshot was taken of exactly these disks.
    fn are_all_of(&self, snapshot: &str) -> Result<bool> {
        let disks = &self.source.disks;
        let id = points::id_for(disks, snapshot)?;
        let records = disks.iter().map(|disk| points::of(disk, snapshot));
        let records = records.collect::<Result<Vec<_>>>()?;
        Ok(records.iter().all(|record| record.as_ref().is_some_and(|point| point.id == id)))
    }
}

impl<'a> Sender<'a> {
    /// Nothing is asked yet.
    pub fn new(policy: Policy<'a>) -> Sender<'a> {
        let daemons = Daemons::now();
        let makes_way = Some(daemons.makes_way.clone());
        Sender {
            policy,
            site: Site::new(policy.destination, &policy.link.ssh),
            prefix: format!("{REPLICATED}{}-", &digest(&policy.destination.to_string())[..8]),
            daemons,
            mover: job::Options { makes_way, ..policy.link.rate.options() },
            taken: BTreeMap::new(),
            was_running: false,
        }
    }

    /// Sends a new snapshot. `None`: it needs a whole copy, which the policy leaves out.
    pub fn send(&mut self, subject: &Subject, row: &mut ReplicatedSubject) -> Result<Option<Sent>> {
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

    /// Sends a request about all replicas of a subject.
    pub fn ask(&mut self, pairs: &Pairs, action: Action) -> Result<Reply> {
        self.site.ask(&self.request(pairs, &pairs.replicas, action), &mut |_| Ok(()))
    }

    fn request(&self, pairs: &Pairs, replicas: &[Replica], action: Action) -> Request {
        Request {
            dir: self.policy.destination.dir.clone(),
            replicas: replicas.into(),
            action,
            kept: self.policy.link.keep.into(),
            is_vm: pairs.source.vm.is_some(),
            has_new_source: self.policy.has_new_source,
            demotes_outdated: pairs.source.vm.is_some(),
            news: None,
        }
    }

    fn attempt(&mut self, source: Source, row: &mut ReplicatedSubject) -> Result<Option<Sent>> {
        source.disks.iter().try_for_each(|disk| disk.check(Operation::Snapshot))?;
        let replicas = source.disks.iter().map(Replica::of).collect::<Result<_>>()?;
        let resident = Resident::of(&source)?;
        let mut pairs = Pairs { source, replicas, states: Vec::new(), resident };
        let unfinished = self.tidy(&mut pairs, row)?;
        if self.policy.sends_only_changes && pairs.needs_whole_copy()? {
            return Ok(None);
        }
        if let Some(name) = unfinished {
            self.stream(&pairs, &name, row)?;
            if pairs.are_all_of(&name)? {
                self.conclude(&pairs, &name)?;
            }
            self.tidy(&mut pairs, row)?;
        }
        let time = jiff::Timestamp::now().strftime("%Y%m%dT%H%M%S%.3f");
        let name = format!("{}{time}", self.prefix);
        let disks = pairs.source.disks.clone();
        // A disk that is allocated again no longer equals its snapshot, which a switch checks.
        let thick = if self.policy.is_switch { &[] } else { &disks[..] };
        let record = pairs.resident.as_ref().map(|vm| vm.sent_record(&pairs.source, self.policy));
        let record = record.transpose()?.map(|record| SentRecord {
            should_run: record.should_run || self.was_running,
            ..record
        });
        let mut stuck = None;
        let sent = pairs.source.snapshot(&Vec::from_iter(&disks), &name).and_then(|instant| {
            stuck = instant.stuck.inspect(|why| errln!("{why:#}"));
            pairs.record(&name, instant.definition, record)?;
            thick.iter().for_each(|disk| drop(traits::stay_thick(disk)));
            self.stream(&pairs, &name, row)?;
            row.point = self.conclude(&pairs, &name)?;
            disks[0].version(&name)
        });
        // After a failure here, the next run that reaches the other site does that.
        if let (Ok(_), Err(why)) = (&sent, self.tidy(&mut pairs, row)) {
            errln!("{}: an old snapshot stays: {why:#}", row.name);
        }
        thick.iter().filter_map(traits::become_thick).for_each(|why| errln!("{why}"));
        row.snapshot = sent.is_ok().then_some(name);
        sent.and_then(|version| stuck.map_or(Ok(Some(Sent { pairs, version })), Err))
    }

    /// Asks where the replicas are, and what they have.
    fn survey(&mut self, pairs: &mut Pairs, row: &mut ReplicatedSubject) -> Result<()> {
        let mut request = self.request(pairs, &pairs.replicas, Action::State);
        request.news = pairs.resident.as_ref().map(|vm| vm.news.clone());
        let reply = self.site.states(&request)?;
        // Before any point: after a crash in between, the VM would start without asking.
        pairs.resident.iter().try_for_each(|vm| vm.hear(self.policy, &reply))?;
        let Reply { states, names, paths, .. } = reply;
        pairs.states = states.iter().map(|state| state.parse()).collect::<Result<_>>()?;
        pairs.replicas.iter_mut().zip(names).for_each(|(replica, name)| replica.name = name);
        for (Replica { disk, .. }, place) in pairs.replicas.iter().zip(&paths) {
            let first = self.taken.entry(place.clone()).or_insert_with(|| disk.clone());
            require!(
                first == disk || pairs.source.vm.is_some(),
                Invalid,
                "{disk} would have the same replica as {first}: rename one, or give each volume a \
                 directory of its own with --to"
            );
        }
        row.replicas = paths;
        Ok(())
    }

    /// Deletes the snapshots that no stream needs. Returns one that is unfinished.
    fn tidy(&mut self, pairs: &mut Pairs, row: &mut ReplicatedSubject) -> Result<Option<String>> {
        self.survey(pairs, row)?;
        let disks = &pairs.source.disks;
        let of_disk = |(disk, state)| self.snapshots(disk, state);
        let all = disks.iter().zip(&pairs.states).map(of_disk).collect::<Result<Vec<_>>>()?;
        let unfinished = plan::unfinished(&all);
        for (disk, snapshots) in disks.iter().zip(&all) {
            delete_old(disk, plan::unneeded(snapshots, unfinished, self.policy.kept_here));
        }
        Ok(unfinished.map(Into::into))
    }

    /// Those for this site, and those that it has under another prefix, as from a failback.
    fn snapshots(&self, disk: &Disk, state: &State) -> Result<Snapshots> {
        let lineage = disk.ensure_lineage()?;
        let of_version = |version: Version| {
            let id = id_of(&lineage, &version);
            let is_begun =
                state.pending.as_ref().is_some_and(|part| part.version == id && part.offset > 0);
            let arrived = match state.versions.contains(&id) {
                true => Arrived::Whole,
                false if is_begun => Arrived::Part,
                false => Arrived::Nothing,
            };
            let is_own = version.name.starts_with(&self.prefix)
                || version.name.starts_with(REPLICATED) && arrived != Arrived::Nothing;
            is_own.then_some((version.name, arrived))
        };
        let versions = points::in_order(disk)?.into_iter().map(|(version, _)| version);
        Ok(versions.filter_map(of_version).collect())
    }

    /// Sends a snapshot of each disk that has it, unless its replica has it too.
    fn stream(&mut self, pairs: &Pairs, name: &str, row: &mut ReplicatedSubject) -> Result<()> {
        for ((disk, replica), state) in
            pairs.source.disks.iter().zip(&pairs.replicas).zip(&pairs.states)
        {
            let versions = disk.history()?.versions;
            let version = versions.iter().find(|version| version.name == name);
            let has_arrived = |version| state.versions.contains(&id_of(&replica.lineage, version));
            if version.is_none_or(has_arrived) {
                continue;
            }
            let order = SendRequest {
                source: disk,
                snapshot: Some(name),
                since: None,
                state: state.clone(),
                with_snapshots: false,
            };
            let Policy { age_max, has_new_source, .. } = self.policy;
            let action = Action::Receive { age_max_ms: age_max.map(time::ms), has_new_source };
            let request = self.request(pairs, std::slice::from_ref(replica), action);
            let stream = &mut |to: &mut dyn std::io::Write| {
                let summary = send(&order, to, &self.mover)?;
                summary.warning.inspect(|warning| errln!("{warning}"));
                row.transferred += summary.bytes;
                Ok(())
            };
            let sent = self.site.ask(&request, stream);
            sent.with_context(|| format!("cannot send {}@{name}", disk.shown()))?;
        }
        Ok(())
    }

    /// Returns the number of the new recovery point.
    fn conclude(&mut self, pairs: &Pairs, snapshot: &str) -> Result<Option<u64>> {
        let vm = SavedVm::of_point(&pairs.source.disks[0], snapshot)?.map(Box::new);
        let kept = self.policy.link.keep.into();
        Ok(self.ask(pairs, Action::Conclude { snapshot: snapshot.into(), kept, vm })?.point)
    }
}
