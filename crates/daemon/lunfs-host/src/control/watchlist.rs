//! Keeps the volume's watchlist: for commands, and for this daemon's jobs, fills and snapshots.
//!
//! Invariants:
//! - A reading takes no lock, and a change that changes nothing writes nothing.
//! - What this daemon has yet to write is part of each reading, and is retried until it is stored.
//! - This daemon ends the attempts of its own host name whose processes are gone. Those of an
//!   absent host have failed for every reader.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use lunfs_api::ErrorKind;
use lunfs_api::reply::{Job, JobKind, JobState};
use lunfs_api::request::PARTIAL_SUFFIX;
use lunfs_api::watch::Host;
use lunfs_api::watchlist::{
    Change, DiskCondition, Entry, Expectation, FailedJob, KILLED, LONG_CHAIN, Observer,
    WatchedDisk, Watchlist,
};
use lunfs_core::{Attributes, FileId, FileKind, Kind, NewFile, Result, SurveyedChain};
use lunfs_format::BlockNo;
use lunfs_format::xattr::DISKS_XATTR;
use lunfs_sys::run::jobs::Saved;
use lunfs_sys::text::hex;
use lunfs_sys::{now_ms, process, random_bytes};
use tokio::sync::{Mutex, Notify};
use tokio::task::{spawn_blocking, spawn_local};

use super::error::Outcome;
use super::server::Server;

const PATH: [&str; 2] = [".lunfs", "watchlist"];
/// The interval at which processes and fills are examined, and a failed write is repeated.
const INTERVAL: Duration = Duration::from_secs(1);
/// A fill is listed after failing for this long, and removed after working for as long.
const STALL: Duration = Duration::from_secs(5);
/// Changes that wait in memory. Beyond that the oldest are dropped.
const PENDING_MAX: usize = 256;

/// What this daemon has yet to write.
#[derive(Default)]
pub struct Pending {
    changes: RefCell<Vec<Change>>,
    has_news: Notify,
    /// Held while changes are written, so that they keep their order.
    writing: Mutex<()>,
    /// The processes of this host's attempts, as last read.
    processes: RefCell<BTreeSet<String>>,
}

/// The entries with their names, and whether their attempts run.
struct Reading {
    entries: Vec<Entry>,
    invalid: usize,
    liveness: Liveness,
}

struct Liveness {
    own: String,
    others: Vec<String>,
    ended: BTreeSet<String>,
}

/// Whether a fill fails, since when, and whether the list has that.
struct Fill {
    fails: bool,
    since: Instant,
    is_listed: bool,
}

impl Liveness {
    fn is_alive(&self, attempt: &Expectation) -> bool {
        match attempt.host == self.own {
            true => attempt.process.as_ref().is_some_and(|process| !self.ended.contains(process)),
            false => self.others.contains(&attempt.host),
        }
    }

    fn apply(&self, changes: &[Change], entries: &mut Vec<Entry>) {
        let observer = Observer { host: &self.own, is_alive: &|attempt| self.is_alive(attempt) };
        changes.iter().for_each(|change| change.apply(entries, &observer));
    }
}

impl Pending {
    fn push(&self, change: Change) {
        let mut changes = self.changes.borrow_mut();
        if changes.len() >= PENDING_MAX {
            changes.remove(0);
        }
        changes.push(change);
        self.has_news.notify_one();
    }

    /// Notes the end of a job. A mistaken or overtaken request concerns only its sender, and work
    /// that resumes by itself is not lost with its daemon.
    pub(super) fn note_job(&self, Saved { job, below_mount, .. }: &Saved) {
        let Job { id, kind, started_ms, result, .. } = job.clone();
        let path = below_mount.as_deref().map(|path| path.trim_start_matches('/'));
        let path = path.map(|path| path.strip_suffix(PARTIAL_SUFFIX).unwrap_or(path).into());
        let listed = FailedJob { id, kind, path, host: String::new(), started_ms, result };
        match (&job.state, &job.error) {
            (JobState::Done, _) => self.push(Change::Succeed(listed)),
            (JobState::Lost, _) if !job.kind.resumes() => self.push(Change::Fail(listed)),
            (
                _,
                Some(ErrorKind::NoSpace | ErrorKind::Corrupt | ErrorKind::Io | ErrorKind::Failed),
            ) => {
                self.push(Change::Fail(listed));
            }
            _ => {}
        }
    }
}

fn decode(stored: &Attributes) -> impl Iterator<Item = (&Vec<u8>, Entry)> {
    stored.iter().filter_map(|(name, value)| Some((name, serde_json::from_slice(value).ok()?)))
}

/// Applies changes to the stored entries. Those that cannot be decoded stay as they are.
fn edit(stored: &mut Attributes, changes: &[Change], liveness: &Liveness) {
    let old = Vec::from_iter(decode(stored).map(|(name, entry)| (name.clone(), entry)));
    let mut entries = Vec::from_iter(old.iter().map(|(_, entry)| entry.clone()));
    liveness.apply(changes, &mut entries);
    for (name, _) in &old {
        stored.remove(name);
    }
    for entry in entries {
        let same = old.iter().find(|(_, old)| old.has_subject_of(&entry));
        let name = same.map_or_else(|| hex(&random_bytes::<8>()).into(), |(name, _)| name.clone());
        stored.insert(name, serde_json::to_vec(&entry).expect("an entry is JSON"));
    }
}

fn attempts_of<'e>(
    entries: &'e [Entry],
    host: &'e str,
) -> impl Iterator<Item = (&'e Expectation, &'e String)> {
    entries.iter().filter_map(move |entry| match entry {
        Entry::Expected(attempt) if attempt.host == host => {
            Some((attempt, attempt.process.as_ref()?))
        }
        _ => None,
    })
}

/// On another thread, since reading about a process may block.
async fn ended_among(mut processes: BTreeSet<String>) -> BTreeSet<String> {
    if processes.is_empty() {
        return processes;
    }
    let ended = spawn_blocking(move || {
        processes.retain(|identity| process::has_ended(identity));
        processes
    });
    ended.await.unwrap_or_default()
}

fn file_of(disk: &WatchedDisk) -> FileId {
    FileId { addr: BlockNo(disk.inode), birth: disk.birth }
}

fn needs_watching(chain: Option<SurveyedChain>) -> bool {
    chain.is_some_and(|chain| chain.is_thick || chain.layers.is_some())
}

impl Server {
    /// Starts the task that writes what is pending.
    pub(super) fn keep_watchlist(self: &Rc<Self>) {
        let (weak, pending) = (Rc::downgrade(self), Rc::clone(&self.pending));
        spawn_local(async move {
            let (mut fills, mut has_read) = (BTreeMap::new(), false);
            while let Some(server) =
                weak.upgrade().filter(|server| server.volume.stopped().is_none())
            {
                server.follow_fills(&mut fills);
                let processes = pending.processes.borrow().clone();
                let is_due = !has_read
                    || !pending.changes.borrow().is_empty()
                    || !ended_among(processes).await.is_empty();
                if is_due && !server.is_read_only() {
                    has_read |= server.write_watchlist(&[]).await.is_ok();
                }
                drop(server);
                drop(tokio::time::timeout(INTERVAL, pending.has_news.notified()).await);
            }
        });
    }

    fn follow_fills(&self, known: &mut BTreeMap<Option<String>, Fill>) {
        let mut running = self.sources_in_use(true);
        running.retain(|source| source.left.is_some() || source.is_paused);
        let listed = |path: &Option<String>, result| FailedJob {
            id: hex(&random_bytes::<6>()),
            kind: JobKind::Fill,
            path: path.as_ref().map(|path| path.trim_start_matches('/').into()),
            started_ms: now_ms(),
            result,
            ..FailedJob::default()
        };
        known.retain(|path, _| running.iter().any(|source| source.path == *path));
        for source in running {
            let paused = source.is_paused.then(|| "its fill is paused".into());
            let fault = paused.or(source.fault);
            let fails = fault.is_some();
            let new = || Fill { fails, since: Instant::now(), is_listed: false };
            let fill = known.entry(source.path.clone()).or_insert_with(new);
            if fill.fails != fails {
                *fill = new();
            }
            if fill.since.elapsed() >= STALL && !std::mem::replace(&mut fill.is_listed, true) {
                let job = listed(&source.path, fault);
                self.pending.push(if fails { Change::Fail(job) } else { Change::Succeed(job) });
            }
        }
    }

    /// Lists a disk whose chain has changed, if it is short or that is long.
    pub(super) async fn watch_disk(&self, disk: FileId, path: &str) {
        let chain = self.volume.survey_chain(disk, LONG_CHAIN).await;
        // In doubt it is listed: each reading examines it again.
        let is_notable =
            |chain: SurveyedChain| chain.is_thick && chain.has_holes || chain.layers.is_some();
        if chain.is_err() || chain.is_ok_and(|chain| chain.is_some_and(is_notable)) {
            let path = Some(path.trim_start_matches('/').into());
            self.pending.push(Change::Watch(WatchedDisk {
                inode: disk.addr.0,
                birth: disk.birth,
                path,
            }));
        }
    }

    async fn read_watchlist(&self) -> Result<Reading> {
        let stored = self.volume.survey_watchlist(&PATH).await?;
        let entries = Vec::from_iter(decode(&stored).map(|(_, entry)| entry));
        let own = self.config.name.clone();
        let processes = attempts_of(&entries, &own).map(|(_, process)| process.clone());
        let ended = ended_among(processes.collect()).await;
        let hosts = self.watch.present_hosts().await.into_iter().filter(Host::is_running);
        let liveness = Liveness { own, others: hosts.map(|host| host.name).collect(), ended };
        Ok(Reading { invalid: stored.len() - entries.len(), entries, liveness })
    }

    /// Stores what is pending, the ends of this host's dead attempts, and then these changes.
    async fn write_watchlist(&self, requested: &[Change]) -> Result<()> {
        let _writing = self.pending.writing.lock().await;
        let Reading { entries: old, liveness, .. } = self.read_watchlist().await?;
        let pending = self.pending.changes.borrow().clone();
        let dead =
            attempts_of(&old, &liveness.own).filter(|(attempt, _)| !liveness.is_alive(attempt));
        let ends = dead.map(|(attempt, process)| Change::End {
            subject: attempt.subject.clone(),
            process: process.clone(),
            outcome: Err(KILLED.into()),
        });
        let mut changes = Vec::from_iter(ends.chain(pending.iter().chain(requested).cloned()));
        let mut new = old.clone();
        liveness.apply(&changes, &mut new);
        if new != old {
            changes.splice(..0, self.disks_to_unwatch(&old, &new).await);
            let change = |stored: &mut Attributes| edit(stored, &changes, &liveness);
            self.volume.files.change_watchlist(self.watchlist_directory().await?, &change).await?;
        }
        let mut left = self.pending.changes.borrow_mut();
        let written = left.iter().zip(&pending).take_while(|(left, taken)| left == taken).count();
        left.drain(..written);
        let processes = attempts_of(&new, &liveness.own).map(|(_, process)| process.clone());
        self.pending.processes.replace(processes.collect());
        Ok(())
    }

    /// Whenever a disk is added, those go that need no watching any more.
    async fn disks_to_unwatch(&self, old: &[Entry], new: &[Entry]) -> Vec<Change> {
        let is_added = |entry: &Entry| matches!(entry, Entry::Disk(_)) && !old.contains(entry);
        let mut changes = Vec::new();
        for entry in if new.iter().any(is_added) { old } else { &[] } {
            if let Entry::Disk(disk) = entry
                && let Ok(chain) = self.volume.survey_chain(file_of(disk), LONG_CHAIN).await
                && !needs_watching(chain)
            {
                changes.push(Change::Unwatch(disk.clone()));
            }
        }
        changes
    }

    async fn watchlist_directory(&self) -> Result<FileId> {
        let (dirs, mut dir) = (&self.volume.dirs, self.volume.root());
        for name in PATH.map(str::as_bytes) {
            let found = dirs.lookup(dir, name).await;
            if found.as_ref().is_err_and(|e| e.kind == Kind::NotFound) {
                let (uid, target) = (rustix::process::geteuid().as_raw(), Vec::new());
                let (kind, mode) = (FileKind::Directory, 0o700);
                let new = NewFile { kind, mode, umask: 0, uid, gid: 0, rdev: 0, target };
                match dirs.create(dir, name, new).await {
                    // Below a marked root, the files of lunfs would become disks.
                    Ok(new) => self.volume.files.set_flag(new.id, DISKS_XATTR, false).await?,
                    Err(e) if e.kind == Kind::Exists => {}
                    Err(error) => return Err(error),
                }
            }
            dir = dirs.lookup(dir, name).await?.id;
        }
        Ok(dir)
    }

    pub(super) async fn change_watchlist(&self, changes: &[Change]) -> Outcome<Watchlist> {
        self.write_watchlist(changes).await?;
        self.watchlist(false).await
    }

    /// The list, if need be with the state of its disks.
    pub(super) async fn watchlist(&self, with_disks: bool) -> Outcome<Watchlist> {
        // Before the reading: a change that is written meanwhile is in one of the two.
        let pending = self.pending.changes.borrow().clone();
        let Reading { mut entries, invalid, liveness } = self.read_watchlist().await?;
        liveness.apply(&pending, &mut entries);
        let volume = Some(self.volume.superblock().identity.to_string());
        let mut list = Watchlist { volume, invalid, ..Watchlist::default() };
        for entry in entries {
            match entry {
                Entry::Expected(mut expected) => {
                    expected.settle(&|attempt| liveness.is_alive(attempt));
                    list.expected.push(expected);
                }
                Entry::Failed(job) => list.failed.push(job),
                Entry::Disk(disk) if with_disks => {
                    let chain = self.volume.survey_chain(file_of(&disk), LONG_CHAIN).await?;
                    list.disks.extend(chain.map(|chain| DiskCondition {
                        path: disk.path,
                        long_chain: chain.layers,
                        is_short: chain.is_thick && chain.has_holes,
                    }));
                }
                Entry::Disk(_) => {}
            }
        }
        Ok(list)
    }
}
