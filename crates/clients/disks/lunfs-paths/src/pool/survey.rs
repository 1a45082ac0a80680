//! Reads the labels of this machine's mounts in bounded time, and makes pools of them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use lunfs_api::{Call, ErrorKind, request};
use lunfs_client::control;
use lunfs_client::location::mounted_at;
use lunfs_client::records::Records;
use lunfs_sys::text::decode;
use lunfs_sys::{HostError, Mount, locked};

use crate::pool::record::{self, Entry, FILE, Label, Record};
use crate::pool::{Member, Pool, memory, tree};

/// For the query of the lease, which the daemon answers from memory.
const LEASE_TIMEOUT: Duration = Duration::from_secs(3);
/// For a request or an access that reads the volume.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
/// How long a mount is left alone after a timeout, so that a VM's disks wait only once for it.
const BACKOFF: Duration = Duration::from_secs(5);
const SILENT: &str = "does not answer";

/// The devices of the mounts that have timed out, and when.
static TIMEOUTS: Mutex<Vec<((u32, u32), Instant)>> = Mutex::new(Vec::new());

/// A mounted volume that has answered.
#[derive(Clone)]
pub(super) struct Volume {
    pub identity: String,
    pub label: Option<Label>,
}

/// The answer of each mount, or why there is none.
#[derive(Clone)]
pub(super) struct Survey(Vec<(Mount, Result<Volume, String>)>);

fn note_timeout(mount: &Mount) -> String {
    locked(&TIMEOUTS).push((mount.device, Instant::now()));
    SILENT.into()
}

/// Sends a query. The outer error says why the daemon has given no response.
pub(super) fn ask<C: Call>(
    mount: &Mount,
    request: C,
    timeout: Duration,
) -> Result<Result<C::Reply, HostError>, String> {
    locked(&TIMEOUTS).retain(|(_, at)| at.elapsed() < BACKOFF);
    if locked(&TIMEOUTS).iter().any(|(device, _)| *device == mount.device) {
        return Err(SILENT.into());
    }
    match control::poll(mount, request, timeout) {
        Err(error) if error.is_timeout() => Err(note_timeout(mount)),
        Err(error) if error.failure().is_none() => Err(failed(error)),
        response => Ok(response),
    }
}

pub(super) fn failed(error: impl Into<anyhow::Error>) -> String {
    format!("cannot be read ({:#})", error.into())
}

/// Accesses a mount whose daemon has just answered. After a timeout the thread stays behind.
pub(super) fn access<T: Send + 'static>(
    mount: &Mount,
    work: impl FnOnce(&Mount) -> Result<T> + Send + 'static,
) -> Result<T, String> {
    let (sender, result) = channel();
    let own = mount.clone();
    std::thread::spawn(move || sender.send(work(&own)));
    result.recv_timeout(TIMEOUT).map_err(|_| note_timeout(mount))?.map_err(failed)
}

/// Runs `work` for all items at once, so that timeouts do not add up.
pub(super) fn at_once<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(items.iter().map(|item| scope.spawn(|| work(item))));
        threads.into_iter().map(|thread| thread.join().expect("a query does not panic")).collect()
    })
}

fn read(mount: &Mount) -> Result<Volume, String> {
    let lease = ask(mount, request::Lease { holds: None }, LEASE_TIMEOUT)?.map_err(failed)?;
    if lease.is_fenced {
        return Err("has fenced this host".into());
    } else if lease.left_ms == 0 && !mount.is_read_only() {
        return Err("has no lease".into());
    }
    let found = ask(mount, request::History { path: format!(".lunfs/pool/{FILE}") }, TIMEOUT)?;
    let label = match found {
        Err(error) if error.is_reply(&ErrorKind::NotFound) => None,
        _ => access(mount, |mount| {
            Records::<Label>::find(mount)?.map(|records| records.read(FILE)).transpose()
        })?,
    };
    Ok(Volume { label: label.filter(|label| label.volume == lease.volume), identity: lease.volume })
}

/// Whether a file is in no pool, as far as its own volume tells. A site without pools must not wait
/// for its other mounts.
pub(super) fn is_outside_pools(file: &Path) -> bool {
    // After any failure, the caller surveys all mounts.
    let Ok(Some(mount)) = control::containing_mount(file) else { return false };
    mount.root == Path::new("/")
        && memory::remembered().is_empty()
        && read(&mount).is_ok_and(|volume| volume.label.is_none())
        && file.canonicalize().is_ok_and(|real| real.starts_with(&mount.point))
}

/// Whether a pool may have a path, by this machine's memory and the volume that contains it.
pub fn may_be_in_pool(path: &Path) -> bool {
    let has_label = |mount: Mount| {
        let path = format!("{}/{FILE}", tree::OWN);
        let reply = ask(&mount, request::History { path }, LEASE_TIMEOUT);
        matches!(reply, Ok(Err(error)) if error.is_reply(&ErrorKind::NotADisk))
    };
    !memory::remembered().is_empty()
        || control::containing_mount(path).is_ok_and(|mount| mount.is_some_and(has_label))
}

/// Each volume that this machine has mounted whole and writable, and whose daemon answers. It need
/// not be in a pool.
pub fn writable_volumes() -> Result<Vec<Member>> {
    let Survey(answers) = Survey::take()?;
    let member = |(mount, answer): (Mount, Result<Volume, String>)| {
        let volume = answer.ok().filter(|_| !mount.is_read_only())?.identity;
        Some(Member { volume, point: mount.point.clone(), is_draining: false, reached: Ok(mount) })
    };
    Ok(answers.into_iter().filter_map(member).collect())
}

/// The pools that this machine knows, by name.
pub fn all() -> Result<Vec<Pool>> {
    let pools = Survey::take()?.pools();
    pools.iter().for_each(|pool| memory::note_split(&pool.record, pool.is_split));
    pools.iter().filter(|pool| !pool.is_split).for_each(|pool| memory::note(&pool.record));
    Ok(pools.into_iter().filter(|pool| !pool.members.is_empty()).collect())
}

impl Pool {
    /// Reads the pool again.
    pub fn reload(&self) -> Result<Pool> {
        let found = all()?.into_iter().find(|pool| pool.record.id == self.record.id);
        found.with_context(|| format!("the pool {} has been dissolved", self.record.name))
    }
}

impl Survey {
    pub fn take() -> Result<Survey> {
        let mut mounts = control::lunfs_mounts()?;
        mounts.retain(|mount| mount.root == Path::new("/"));
        Ok(Survey(at_once(&mounts, |mount| (mount.clone(), read(mount)))))
    }

    /// The volume whose root is mounted at a point.
    pub fn at(&self, point: &Path) -> Result<(Mount, &Volume), String> {
        let mount = mounted_at(point).ok().filter(|mount| mount.root == Path::new("/"));
        let device = mount.as_ref().map(|mount| mount.device);
        let answer = self.0.iter().find(|(surveyed, _)| Some(surveyed.device) == device);
        let (mount, (_, answer)) = mount.zip(answer).ok_or("is not mounted")?;
        Ok((mount, answer.as_ref().map_err(String::clone)?))
    }

    /// This survey, as if these volumes were not mounted.
    pub fn without(&self, volumes: &[String]) -> Survey {
        let mut rest = self.clone();
        rest.0.retain(|(_, answer)| {
            !answer.as_ref().is_ok_and(|volume| volumes.contains(&volume.identity))
        });
        rest
    }

    fn labels(&self) -> impl Iterator<Item = &Label> {
        self.0.iter().filter_map(|(_, answer)| answer.as_ref().ok()?.label.as_ref())
    }

    /// The pools, also dissolved ones. A volume that has left makes no pool known: it may have gone
    /// to another site.
    pub fn pools(&self) -> Vec<Pool> {
        let known = Vec::from_iter(memory::remembered().into_iter().map(|(record, _)| record));
        let bound =
            self.labels().filter(|label| label.pool.has(&label.volume)).map(|label| &label.pool);
        let ids = BTreeSet::from_iter(bound.chain(&known).map(|record| (&record.name, &record.id)));
        let pool = |id: &String| self.pool(id, known.iter().find(|record| record.id == *id));
        ids.into_iter().filter_map(|(_, id)| pool(id)).collect()
    }

    pub fn pool(&self, id: &str, known: Option<&Record>) -> Option<Pool> {
        let labels = Vec::from_iter(self.labels().filter(|label| label.pool.id == id));
        // Otherwise a lost member that returns before the others would pass for the pool.
        let known = known.filter(|known| !labels.iter().any(|label| known.has(&label.volume)));
        let copies = Vec::from_iter(labels.iter().map(|label| &label.pool).chain(known));
        let (record, is_split) = record::newest(&copies)?;
        let members = record.members.iter().map(|entry| self.member(id, entry)).collect();
        Some(Pool { record: record.clone(), members, is_split })
    }

    fn member(&self, pool: &str, entry: &Entry) -> Member {
        let point = PathBuf::from(decode(&entry.point));
        let reached = self.at(&point).and_then(|(mount, volume)| match &volume.label {
            _ if volume.identity != entry.volume => {
                Err("is not mounted, but another volume is in its place".into())
            }
            Some(label) if label.pool.id != pool => {
                Err(format!("has joined the pool {}", label.pool.name))
            }
            _ => Ok(mount),
        });
        Member { volume: entry.volume.clone(), point, is_draining: entry.is_draining, reached }
    }
}
