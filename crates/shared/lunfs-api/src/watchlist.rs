//! The watchlist of a volume: the routines that are expected, the jobs that have failed, and the
//! disks whose snapshots may break a promise. [`Entry`] is stored, so its keys are part of the
//! format.
//!
//! Invariants:
//! - Only [`Change::Forget`] removes an expectation.
//! - An attempt without a process has failed, and a failure lasts until the next success.

use serde::{Deserialize, Serialize};

use crate::names::names;
use crate::record;
use crate::record::Unknown;
use crate::reply::JobKind;

/// The failure of an attempt whose process is gone.
pub const KILLED: &str = "it was stopped or killed, or its host has gone";
/// A chain of this many layers is reported: half of the limit.
pub const LONG_CHAIN: u32 = 512;
/// The failed jobs that are kept. Older ones are dropped.
const FAILED_MAX: usize = 64;
/// The characters of a message that are stored.
const MESSAGE_MAX: usize = 600;

names! {
    /// The work that is expected regularly.
    pub enum Routine {
        /// A backup of a disk or a VM.
        Backup = "backup",
        /// A disk or a VM is sent to another site.
        Replication = "replication",
        /// A replica receives a snapshot.
        Replica = "replica",
        /// The volume is scrubbed.
        Scrub = "scrub",
    }
}

record! {
    /// What identifies an expectation.
    pub struct Subject {
        /// `backup`, `scrub`, `replication` at the sending site, or `replica` at the receiving one.
        pub kind: Routine,
        /// The domain, or the path of the first disk; empty for a scrub.
        pub name: String,
        /// The repository or the other site; empty if there is none, or it is not known yet.
        pub target: String,
        /// The UUID of a domain, since hosts may have domains of one name; otherwise empty.
        pub uuid: String,
    }

    /// Work that must succeed regularly.
    pub struct Expectation {
        /// The work.
        #[key(flatten)]
        pub subject: Subject,
        /// The age of the last success above which it is overdue.
        #[unit(ms)]
        pub age_max_ms: u64,
        /// Since when it is expected, since 1970.
        #[unit(ms)]
        pub since_ms: u64,
        /// The time of the data of the last success, since 1970; 0 if there was none.
        #[unit(ms)]
        pub last_good_ms: u64,
        /// When the last attempt began, since 1970; 0 if there was none.
        #[unit(ms)]
        pub last_attempt_ms: u64,
        /// The host of that attempt.
        pub host: String,
        /// Its process, while it runs.
        pub process: Option<String>,
        /// Why the last attempt that has ended has failed; null after a success.
        pub error: Option<String>,
        /// Keys of a later version.
        #[key(flatten)]
        pub unknown: Unknown,
    }

    /// A job that has failed, or a fill that makes no progress.
    pub struct FailedJob {
        /// Its ID.
        pub id: String,
        /// Its kind.
        pub kind: JobKind,
        /// Its disk below the mount point; null if it has none, or that is hidden.
        pub path: Option<String>,
        /// Its host.
        pub host: String,
        /// When it began, since 1970.
        #[unit(ms)]
        pub started_ms: u64,
        /// Why it has failed; null if that is hidden.
        pub result: Option<String>,
    }

    /// A disk that is examined whenever the list is read.
    pub struct WatchedDisk {
        /// The block of its inode.
        #[unit(id)]
        pub inode: u64,
        /// The birth of that inode.
        #[unit(id)]
        pub birth: u64,
        /// Its path below the mount point at its last snapshot; null if that is hidden.
        pub path: Option<String>,
    }
}

/// What is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Entry {
    /// An expectation.
    Expected(Expectation),
    /// A failed job.
    Failed(FailedJob),
    /// A thick disk, or one with a long chain.
    Disk(WatchedDisk),
}

/// A change of the list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// Adds an expectation. Of an existing one, it replaces only the limit.
    Expect(Expectation),
    /// Notes the start of an attempt, if it is expected.
    Begin {
        /// Its work.
        subject: Subject,
        /// Its process.
        process: String,
        /// Now, since 1970.
        now_ms: u64,
        /// Only if no other attempt runs, and the last success is older than this time.
        unless_good_since: Option<u64>,
    },
    /// Notes the end of an attempt.
    End {
        /// Its work.
        subject: Subject,
        /// Its process.
        process: String,
        /// The time of its data, or why it has failed.
        outcome: Result<u64, String>,
    },
    /// Removes an expectation.
    Forget(Subject),
    /// Adds a failed job, in place of an earlier one of its kind and disk.
    Fail(FailedJob),
    /// Removes the failure of a job of this kind and disk.
    Succeed(FailedJob),
    /// Removes the failed job with this ID.
    Dismiss(String),
    /// Adds a disk, or updates its path.
    Watch(WatchedDisk),
    /// Removes a disk.
    Unwatch(WatchedDisk),
}

/// The host that applies changes.
pub struct Observer<'a> {
    /// Its name.
    pub host: &'a str,
    /// Whether the process of an attempt may still run.
    pub is_alive: &'a dyn Fn(&Expectation) -> bool,
}

/// The list as a daemon has just read it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Watchlist {
    /// The identity of the volume; `None` for users other than root.
    pub volume: Option<String>,
    /// The expectations.
    pub expected: Vec<Expectation>,
    /// The failed jobs.
    pub failed: Vec<FailedJob>,
    /// The watched disks that still exist.
    pub disks: Vec<DiskCondition>,
    /// The number of entries that could not be decoded.
    pub invalid: usize,
}

/// The state of a watched disk.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskCondition {
    /// As in [`WatchedDisk`].
    pub path: Option<String>,
    /// The layers below it, if they are at least [`LONG_CHAIN`].
    pub long_chain: Option<u32>,
    /// It is thick, but writes may need space.
    pub is_short: bool,
}

fn shortened(message: &str) -> String {
    message.chars().take(MESSAGE_MAX).collect()
}

impl Expectation {
    /// Ends an attempt whose process is gone.
    pub fn settle(&mut self, is_alive: &dyn Fn(&Expectation) -> bool) {
        if self.process.is_some() && !is_alive(self) {
            (self.process, self.error) = (None, Some(KILLED.into()));
        }
    }
}

impl Entry {
    /// Whether both are about one thing, so that a list has only one of them.
    pub fn has_subject_of(&self, other: &Entry) -> bool {
        match (self, other) {
            (Entry::Expected(a), Entry::Expected(b)) => a.subject == b.subject,
            (Entry::Failed(a), Entry::Failed(b)) => (&a.kind, &a.path) == (&b.kind, &b.path),
            (Entry::Disk(a), Entry::Disk(b)) => (a.inode, a.birth) == (b.inode, b.birth),
            _ => false,
        }
    }
}

fn find<'l>(list: &'l mut [Entry], subject: &Subject) -> Option<&'l mut Expectation> {
    list.iter_mut().find_map(|entry| match entry {
        Entry::Expected(found) if found.subject == *subject => Some(found),
        _ => None,
    })
}

fn remove(list: &mut Vec<Entry>, like: &Entry) {
    list.retain(|entry| !entry.has_subject_of(like));
}

fn put(list: &mut Vec<Entry>, new: Entry) {
    match list.iter_mut().find(|entry| entry.has_subject_of(&new)) {
        Some(old) => *old = new,
        None => list.push(new),
    }
}

fn drop_oldest_failure(list: &mut Vec<Entry>) {
    let failed = list.iter().enumerate().filter_map(|(index, entry)| match entry {
        Entry::Failed(job) => Some((job.started_ms, index)),
        _ => None,
    });
    if let Some((_, oldest)) = failed.clone().min().filter(|_| failed.count() > FAILED_MAX) {
        list.remove(oldest);
    }
}

impl Change {
    /// Changes a list.
    pub fn apply(&self, list: &mut Vec<Entry>, observer: &Observer<'_>) {
        match self.clone() {
            Change::Expect(new) => match find(list, &new.subject) {
                Some(old) => old.age_max_ms = new.age_max_ms,
                None => list.push(Entry::Expected(new)),
            },
            Change::Begin { subject, process, now_ms, unless_good_since } => {
                let Some(found) = find(list, &subject) else { return };
                found.settle(observer.is_alive);
                let is_recent = |since| (since..=now_ms).contains(&found.last_good_ms);
                let is_taken = found.process.as_ref().is_some_and(|other| *other != process);
                if !unless_good_since.is_some_and(|since| is_taken || is_recent(since)) {
                    (found.last_attempt_ms, found.process) = (now_ms, Some(process));
                    found.host = observer.host.into();
                }
            }
            Change::End { subject, process, outcome } => {
                let Some(found) = find(list, &subject) else { return };
                found.process.take_if(|running| *running == process);
                found.last_good_ms = *outcome.as_ref().unwrap_or(&found.last_good_ms);
                found.error = outcome.err().as_deref().map(shortened);
            }
            Change::Forget(subject) => {
                remove(list, &Entry::Expected(Expectation { subject, ..Expectation::default() }));
            }
            Change::Fail(job) => {
                let (host, result) = (observer.host.into(), job.result.as_deref().map(shortened));
                put(list, Entry::Failed(FailedJob { host, result, ..job }));
                drop_oldest_failure(list);
            }
            Change::Succeed(job) => remove(list, &Entry::Failed(job)),
            Change::Dismiss(id) => {
                list.retain(|entry| !matches!(entry, Entry::Failed(job) if job.id == id));
            }
            Change::Watch(disk) => put(list, Entry::Disk(disk)),
            Change::Unwatch(disk) => remove(list, &Entry::Disk(disk)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subject() -> Subject {
        Subject { kind: Routine::Backup, name: "db".into(), ..Subject::default() }
    }

    fn begin(process: &str, unless_good_since: Option<u64>) -> Change {
        Change::Begin { subject: subject(), process: process.into(), now_ms: 9, unless_good_since }
    }

    fn end(process: &str, outcome: Result<u64, &str>) -> Change {
        let outcome = outcome.map_err(Into::into);
        Change::End { subject: subject(), process: process.into(), outcome }
    }

    fn after(changes: &[Change]) -> Vec<Entry> {
        let is_alive = |found: &Expectation| found.process.as_deref() != Some("dead");
        let mut list = Vec::new();
        for change in changes {
            change.apply(&mut list, &Observer { host: "a", is_alive: &is_alive });
        }
        list
    }

    #[test]
    fn a_failure_lasts_until_a_success_and_one_attempt_excludes_another() {
        let expect = Change::Expect(Expectation { subject: subject(), ..Expectation::default() });
        for (changes, process, last_good_ms, error) in [
            (vec![end("p", Ok(5)), end("p", Err("no")), expect.clone()], None, 5, Some("no")),
            (vec![end("p", Err("no")), begin("q", None)], Some("q"), 0, Some("no")),
            (vec![end("p", Err("no")), begin("q", None), end("q", Ok(7))], None, 7, None),
            (vec![begin("dead", None), begin("q", Some(1))], Some("q"), 0, Some(KILLED)),
            (vec![begin("p", None), begin("q", Some(1))], Some("p"), 0, None),
            (vec![begin("p", None), begin("q", None), end("p", Ok(3))], Some("q"), 3, None),
            (vec![end("p", Ok(5)), begin("q", Some(5))], None, 5, None),
            (vec![end("p", Ok(5)), begin("q", Some(6))], Some("q"), 5, None),
            (vec![end("p", Ok(99)), begin("q", Some(6))], Some("q"), 99, None),
        ] {
            let list = after(&[vec![expect.clone()], changes.clone()].concat());
            let [Entry::Expected(found)] = &list[..] else { panic!("{list:?}") };
            let found = (found.process.as_deref(), found.last_good_ms, found.error.as_deref());
            assert_eq!(found, (process, last_good_ms, error), "{changes:?}");
        }
        assert_eq!(after(&[expect, Change::Forget(subject()), begin("p", None)]), []);
    }

    #[test]
    fn a_failed_job_stays_until_it_is_repeated_or_dismissed() {
        let job = |number: u64| FailedJob {
            id: number.to_string(),
            path: Some(number.to_string()),
            started_ms: number,
            ..FailedJob::default()
        };
        let mut changes = Vec::from_iter((0..70).map(job).map(Change::Fail));
        changes.extend([Change::Fail(job(7)), Change::Succeed(job(8)), Change::Succeed(job(0))]);
        changes.push(Change::Dismiss("9".into()));
        assert_eq!(after(&changes).len(), FAILED_MAX - 2);
    }

    #[test]
    fn entries_have_the_stored_format() {
        for text in [
            r#"{"expected":{"kind":"backup","name":"db","target":"/nas","uuid":"","age_max_ms":1,
                "since_ms":2,"last_good_ms":3,"last_attempt_ms":4,"host":"a","process":"p",
                "error":null,"later":true}}"#,
            r#"{"failed":{"id":"1","kind":"copy","path":"d","host":"a","started_ms":1,
                "result":"no"}}"#,
            r#"{"disk":{"inode":1,"birth":2,"path":"d"}}"#,
        ] {
            let entry: Entry = serde_json::from_str(text).unwrap();
            let stored: serde_json::Value = serde_json::from_str(text).unwrap();
            assert_eq!(serde_json::to_value(entry).unwrap(), stored);
        }
    }
}
