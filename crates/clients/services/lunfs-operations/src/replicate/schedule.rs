//! The order in which a run of `lunfs replicate` sends its subjects.
//!
//! A thread of its own makes the whole copies, which may take days. The other subjects get their
//! changes meanwhile. A timer starts no run while one lasts, so with `--older-than` this repeats.

use std::collections::BTreeSet;
use std::sync::mpsc::{self, channel};
use std::time::{Duration, Instant};

use anyhow::Result;
use lunfs_api::watchlist::{self, Routine};
use lunfs_cli::replicate::{Destination, Link, Replicate};
use lunfs_cli::selection::Selection;
use lunfs_cli::transfer::Rate;
use lunfs_cli::vm_output::{Replicated, ReplicatedSubject};
use lunfs_client::failure::require;
use lunfs_client::terminal::out::{self, errln, outln};
use lunfs_client::terminal::size::Size;
use lunfs_client::terminal::time;
use lunfs_disks::expected::{Expectations, Limit, REPLICA_AGE_MAX};
use lunfs_mover::traits;
use lunfs_rules::residence::Route;
use lunfs_sys::now_ms;
use lunfs_vm::proxmox;
use lunfs_vm::records::{Registry, upkeep};

use super::resident::Policy;
use super::sender::Sender;
use super::sites;
use crate::subjects::{Subject, Subjects, is_skipped, live_records};

/// The least time between two rounds.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// A subject whose attempt has begun, with the key of its expectation.
type Begun = (Subject, watchlist::Subject);

/// Stores what this machine knows of its VMs, since their records decide which machine sends each.
pub fn prepare() {
    // A VM whose record cannot be written is still sent, and the timer reports the error.
    if let (true, Ok(registry)) = (rustix::process::geteuid().is_root(), Registry::open()) {
        drop(upkeep::publish(&registry));
        drop(sites::tell_deletions(&registry));
    }
}

/// Sends each VM of this machine that has come from another site to that.
pub fn send_back(options: &Replicate, json: bool) -> Result<Vec<ReplicatedSubject>> {
    let mut rows = Vec::new();
    let mut routes: Vec<(Route, Selection)> = Vec::new();
    for entry in live_records()?.iter().filter(|it| !is_skipped(it, &Routine::Replication)) {
        let Some(route) = &entry.record.residence.back else { continue };
        let index = routes.iter().position(|(known, _)| known == route).unwrap_or_else(|| {
            routes.push((
                route.clone(),
                Selection { except: options.selection.except.clone(), ..Selection::default() },
            ));
            routes.len() - 1
        });
        let (_, selection) = &mut routes[index];
        match proxmox::vmid_in(&entry.record.vm.name) {
            Some(vmid) => selection.vmid.push(vmid),
            None => selection.domain.push(entry.record.vm.name.clone()),
        }
    }
    for (Route { to, ssh, keep, rate, .. }, selection) in routes {
        let link = Link { keep, ssh, rate: Rate { limit: rate } };
        rows.extend(send(
            &Replicate { selection, to: None, link, ..*options },
            &to.parse()?,
            json,
        )?);
    }
    Ok(rows)
}

/// Replicates each subject, even if another one fails.
pub fn send(
    options: &Replicate,
    destination: &Destination,
    json: bool,
) -> Result<Vec<ReplicatedSubject>> {
    let policy = Policy {
        destination,
        link: &options.link,
        kept_here: options.keep_local.into(),
        age_max: options.monitor,
        has_new_source: options.new_source,
        is_switch: false,
        is_back: options.back,
        sends_only_changes: false,
    };
    std::thread::scope(|scope| {
        let (queue, queued) = channel::<Begun>();
        let (report, reports) = channel();
        scope.spawn(move || {
            let mut sender = None;
            for (subject, key) in queued {
                let sender = sender.get_or_insert_with(|| Sender::new(policy));
                drop(report.send(finish(sender, &subject, &key).expect("this sender copies all")));
            }
        });
        let rows = Vec::new();
        let set_aside = BTreeSet::new();
        Run { options, policy, json, queue, reports, copies: 0, set_aside, rows }.all()
    })
}

/// Prints the results of a run as JSON, and fails if one has.
pub fn report(rows: Vec<ReplicatedSubject>, json: bool) -> Result<()> {
    let failed = rows.iter().filter(|row| row.error.is_some()).count();
    let all = rows.len();
    if json {
        out::json(Replicated { subjects: rows });
    }
    require!(
        failed == 0,
        Failed,
        "{failed} of {all} replications have failed; their replicas keep their earlier snapshots"
    );
    Ok(())
}

/// Sends a subject, and ends its attempt. `None`: the sender leaves its whole copy out.
fn finish(
    sender: &mut Sender<'_>,
    subject: &Subject,
    key: &watchlist::Subject,
) -> Option<ReplicatedSubject> {
    let mut row = ReplicatedSubject { name: subject.name.clone(), ..ReplicatedSubject::default() };
    let sent = sender.send(subject, &mut row).transpose()?;
    let outcome = sent.map(|sent| sent.version.created_ms()).map_err(|why| format!("{why:#}"));
    lunfs_disks::expected::warn(Expectations::read().end(key, &outcome));
    Some(ReplicatedSubject { error: outcome.err(), ..row })
}

/// Prints the result of a subject.
pub fn print(row: &ReplicatedSubject, json: bool) {
    let ReplicatedSubject { name, snapshot, error, transferred, replicas, point } = row;
    match (error, snapshot) {
        (Some(why), _) => errln!("{name}: {why}"),
        _ if json => {}
        (None, Some(snapshot)) => {
            let to = (!replicas.is_empty()).then(|| format!(" to {}", replicas.join(", ")));
            let point = point.map(|number| format!(" as recovery point {number}"));
            let place = String::from_iter(to.into_iter().chain(point));
            outln!("{name}: {snapshot} has arrived, {} sent{place}", Size(*transferred));
        }
        (None, None) => outln!("{name}: skipped, since it is recent or being sent"),
    }
}

struct Run<'a> {
    options: &'a Replicate,
    policy: Policy<'a>,
    json: bool,
    /// To the thread of the whole copies, and from it.
    queue: mpsc::Sender<Begun>,
    reports: mpsc::Receiver<ReplicatedSubject>,
    /// The subjects that it has not reported yet.
    copies: usize,
    /// Those, and the ones whose copy has failed. No later round takes them.
    set_aside: BTreeSet<String>,
    /// The last result of each subject.
    rows: Vec<ReplicatedSubject>,
}

impl Run<'_> {
    fn all(mut self) -> Result<Vec<ReplicatedSubject>> {
        self.round()?;
        let pause = self.options.older_than.map_or(Duration::MAX, |age| age.max(PAUSE_MIN));
        let mut last_round = Instant::now();
        while self.copies > 0 {
            match self.reports.recv_timeout(pause.saturating_sub(last_round.elapsed())) {
                Ok(row) => {
                    self.copies -= 1;
                    if row.error.is_none() {
                        self.set_aside.remove(&row.name);
                    }
                    self.note(row);
                }
                Err(mpsc::RecvTimeoutError::Timeout) => {
                    self.round()?;
                    last_round = Instant::now();
                }
                // The scope passes its panic on.
                Err(mpsc::RecvTimeoutError::Disconnected) => break,
            }
        }
        Ok(self.rows)
    }

    /// Sends the changes of each subject that is due, and queues the whole copies.
    fn round(&mut self) -> Result<()> {
        let options = self.options;
        let target = self.policy.destination.to_string();
        let mut subjects = Subjects::of(&options.selection, Routine::Replication, target);
        require!(
            !options.new_source || subjects.all.len() == 1,
            Invalid,
            "--new-source is for one VM or disk at a time; nothing was done"
        );
        let mut lists = Expectations::read();
        let limit = Limit::given_or(options.monitor, Limit::Default(REPLICA_AGE_MAX));
        lunfs_disks::expected::warn(subjects.expect(&mut lists, limit));
        let mut sender =
            Sender::new(Policy { sends_only_changes: subjects.all.len() > 1, ..self.policy });
        let mut all = std::mem::take(&mut subjects.all);
        all.retain(|subject| !self.set_aside.contains(&subject.name));
        for subject in all {
            let key = subjects.key(&subject);
            if self.rows.iter().all(|row| row.name != subject.name) {
                self.rows.push(skipped(&subject));
            }
            let left_out = self.begin(&mut lists, &subject, &key);
            if let Some(row) = left_out.or_else(|| finish(&mut sender, &subject, &key)) {
                self.note(row);
                continue;
            }
            self.copies += 1;
            self.set_aside.insert(subject.name.clone());
            // It has ended only by a panic, which its scope passes on.
            drop(self.queue.send((subject, key)));
        }
        Ok(())
    }

    /// Begins the attempt of a subject. Returns its result instead if this run leaves it out.
    fn begin(
        &self,
        lists: &mut Expectations,
        subject: &Subject,
        key: &watchlist::Subject,
    ) -> Option<ReplicatedSubject> {
        let older_than = self.options.older_than;
        let since = older_than.map_or(u64::MAX, |age| now_ms().saturating_sub(time::ms(age)));
        let begun = lists.begin(std::slice::from_ref(key), Some(since));
        let other = lists.left_out(key).filter(|_| begun.is_ok());
        lunfs_disks::expected::warn(begun);
        let host = other?.host;
        if older_than.is_none() {
            let error = Some(format!("host {host} is replicating it; nothing was done"));
            return Some(ReplicatedSubject { error, ..skipped(subject) });
        }
        // Only the host of its VM can allocate a disk whose snapshot another host has taken.
        let disks = subject.source().into_iter().flat_map(|source| source.disks);
        disks.for_each(|disk| drop(traits::stay_thick(&disk)));
        Some(skipped(subject))
    }

    fn note(&mut self, row: ReplicatedSubject) {
        print(&row, self.json);
        let is_skipped = row.error.is_none() && row.snapshot.is_none();
        let last = self.rows.iter_mut().find(|last| last.name == row.name);
        if let Some(last) = last.filter(|_| !is_skipped) {
            *last = row;
        }
    }
}

fn skipped(subject: &Subject) -> ReplicatedSubject {
    ReplicatedSubject { name: subject.name.clone(), ..ReplicatedSubject::default() }
}
