//! Carries out the queued moves that this machine can make.
//!
//! A disk under a VM moves only on that VM's machine. Any machine moves the other files.
//!
//! Invariant: one worker at a time has the lock of a name, and decides from what the members have
//! then. So a kill at any point is mended by the next pass. Only the last steps of a disk's move
//! run without it, since any process may repeat those.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use anyhow::Result;
use lunfs_client::disk::Disk;
use lunfs_client::failure::require;
use lunfs_disks::finish::{self, Sharing, disk_on, host_on};
use lunfs_mover::job::Options;
use lunfs_mover::relocate;
use lunfs_paths::pool::verdict::LEFT;
use lunfs_paths::pool::{Backlog, Member, Pool, tree};
use lunfs_sys::now_ms;
use lunfs_sys::text::{decode, encode};
use lunfs_vm::libvirt::direct_files;

use crate::plan::MoveRow;
use crate::queue::{FAILURE_MAX, Move, Queue};
use crate::remains::Obstacle;
use crate::task::{Outcome, Task};
use crate::{Tenants, domains, orphans};

/// The age at which a periodic worker plans a drain again, and retries a failed move.
pub const RETRY_MS: u64 = 600_000;
const RESCUE_INTERVAL: Duration = Duration::from_secs(10);

/// A machine's worker.
pub struct Worker<'a> {
    /// How it copies.
    pub options: &'a Options,
    /// The users whose files must stay.
    pub tenants: Tenants,
    /// Moves that have failed before this time are tried again.
    pub since_ms: u64,
    /// Learns of each move that this worker has made.
    pub report: &'a dyn Fn(&MoveRow),
}

/// The result of a pass.
#[derive(Default)]
pub struct Pass {
    /// The moves that this worker has made.
    pub done: Vec<MoveRow>,
    /// The moves that are left to other workers.
    pub pending: Vec<MoveRow>,
    /// Another worker has the lock of a pending move.
    pub is_busy: bool,
    /// The moves that have failed.
    pub failed: Vec<Obstacle>,
    /// The originals of moved media that VMs still read.
    pub lingering: Vec<String>,
}

impl Worker<'_> {
    /// Goes once through the queues of the members that this machine can write.
    pub fn pass(&self, pool: &Pool) -> Result<Pass> {
        let mut pass = Pass::default();
        // Only if all members answer: the paths of domains may lead to one that hangs.
        let direct = pool.ensure_complete().map(|()| direct_files());
        note_backlog(pool);
        let is_writable =
            |member: &&Member| member.mount().is_ok_and(|mount| !mount.is_read_only());
        for from in pool.members.iter().filter(is_writable) {
            direct.iter().try_for_each(|all| domains::publish(from, all))?;
            self.go_through(Some(pool), from, &mut pass)?;
        }
        note_backlog(pool);
        Ok(pass)
    }

    /// Goes once through the queue of a volume, which need not be in a pool.
    pub(super) fn go_through(
        &self,
        pool: Option<&Pool>,
        from: &Member,
        pass: &mut Pass,
    ) -> Result<()> {
        // Outside a pool, an entry that has not begun has nothing to do.
        let entries = Queue::of(from)?.moves.into_iter();
        for entry in entries.filter(|entry| pool.is_some() || entry.host.is_some()) {
            let row = |host| MoveRow::of(pool, from, &entry, host);
            let path = format!("{}/{}", encode(&from.point), entry.name);
            let outcome = self.attempt(pool, from, &entry)?;
            if matches!(outcome, Ok(Outcome::Lingers(_))) {
                pass.lingering.push(format!("{path}{LEFT}"));
            }
            match outcome {
                Err(why) => pass.failed.push(Obstacle { path, why }),
                Ok(Outcome::Moved | Outcome::Lingers(_)) if entry.lingering.is_none() => {
                    pool.into_iter().for_each(note_backlog);
                    (self.report)(&row(None));
                    pass.done.push(row(None));
                }
                Ok(Outcome::Waits(host)) if entry.is_planned() => pass.pending.push(row(host)),
                Ok(Outcome::Locked) if entry.is_planned() => {
                    pass.pending.push(row(entry.host.clone()));
                    pass.is_busy = true;
                }
                Ok(_) => {}
            }
        }
        Ok(())
    }

    /// Runs an entry, and records its result. The inner error is that of the move.
    fn attempt(
        &self,
        pool: Option<&Pool>,
        from: &Member,
        listed: &Move,
    ) -> Result<Result<Outcome, String>> {
        let name = PathBuf::from(decode(&listed.name));
        require!(tree::is_name(&name), Failed, "the queue of {} is invalid", encode(&from.point));
        let Some(_lock) = finish::try_lock(from, &name, Sharing::Exclusive)? else {
            return Ok(finish_if_stalled(from, listed).map_err(|error| format!("{error:#}")));
        };
        let Queue { moves, limits, .. } = Queue::of(from)?;
        let pool = pool.map(Pool::reload).transpose()?;
        let from = pool.as_ref().map_or(Some(from), |pool| pool.member(&from.volume));
        let Some((entry, from)) = moves.iter().find(|entry| entry.is(listed)).zip(from) else {
            return Ok(Ok(Outcome::Obsolete));
        };
        let host = host_on(from)?;
        // A guest may wait for a move that has committed, so each pass tries that.
        let failure = entry.failure.clone().filter(|_| entry.failed_ms >= self.since_ms);
        if let Some(why) = failure.filter(|_| !has_committed(from, entry)) {
            relieve(from, entry);
            return Ok(Err(why));
        }
        let result = match &pool {
            Some(pool) if entry.manual.is_none() => {
                let options = Options { rate: limits.rate, ..self.options.clone() };
                Task { pool, from, name, entry, limits, host: host.clone(), options }.run()
            }
            _ => orphans::end(from, entry),
        };
        let result = result.map_err(|error| format!("{error:#}"));
        if matches!(result, Ok(Outcome::Waits(_)) | Err(_)) {
            relieve(from, entry);
        }
        // After the move: a crash in between leaves an entry with nothing to do.
        match &result {
            Ok(Outcome::Waits(_)) => Ok(()),
            Ok(Outcome::Lingers(_)) if entry.lingering.is_some() && entry.failure.is_none() => {
                Ok(())
            }
            Ok(Outcome::Lingers(time)) => Queue::edit(from, entry, |stored| {
                (stored.to, stored.lingering, stored.failure) = (None, Some(*time), None);
                stored.host.get_or_insert_with(|| host.clone());
            }),
            Ok(_) => Queue::remove(from, entry),
            Err(why) => Queue::edit(from, entry, |stored| {
                stored.failure = Some(why[..why.ceil_char_boundary(FAILURE_MAX)].into());
                stored.failed_ms = now_ms();
                stored.host.get_or_insert_with(|| host.clone());
            }),
        }?;
        Ok(result)
    }
}

fn source_of(from: &Member, entry: &Move) -> Result<Disk> {
    disk_on(from, decode(&entry.name).as_ref())
}

/// Whether the move of a disk is known to have committed.
fn has_committed(from: &Member, entry: &Move) -> bool {
    source_of(from, entry).and_then(|source| finish::has_moved(&source)).unwrap_or(false)
}

/// Finishes a committed move of this machine whose lock is taken: its command is stopped, or
/// another name has the same lock.
fn finish_if_stalled(from: &Member, entry: &Move) -> Result<Outcome> {
    if entry.host != Some(host_on(from)?) || !has_committed(from, entry) {
        return Ok(Outcome::Locked);
    }
    let source = source_of(from, entry)?;
    if finish::is_stalled(&source)?
        && let Some(peer) = source.history()?.role.and_then(|role| role.peer)
    {
        let to = Disk::named(decode(&peer.path).as_ref())?;
        let finished = finish::finish_disk(&source, &to, finish::keeps_name(&source, &to)?);
        // Its command may have been faster.
        if finish::has_moved(&source)? {
            finished?;
        }
    }
    Ok(Outcome::Locked)
}

/// Frees the snapshots of an interrupted move before its guest runs out of space. The caller has
/// the lock of its name. The next pass repeats this after a failure.
fn relieve(from: &Member, entry: &Move) {
    let Ok(source) = source_of(from, entry) else { return };
    if relocate::is_source_low(&source).unwrap_or(false) {
        drop(relocate::free_snapshots(&source));
    }
}

/// Runs `work`, which may take hours. Meanwhile ends the moves of this machine's killed
/// commands: guests may wait for those that have committed.
pub fn with_rescue<T>(worker: &Worker<'_>, work: impl FnOnce() -> T) -> T {
    let tenants = worker.tenants;
    let rescue = |from: &Member| {
        let worker = Worker {
            options: &Options::default(),
            tenants,
            since_ms: now_ms().saturating_sub(RETRY_MS),
            report: &|_| {},
        };
        let host = Some(host_on(from)?);
        for entry in Queue::of(from)?.moves.iter().filter(|entry| entry.host == host) {
            if entry.manual.is_some() || has_committed(from, entry) {
                let pool = lunfs_paths::pool::all()?
                    .into_iter()
                    .find(|pool| pool.member(&from.volume).is_some());
                // Its entry keeps a failure.
                drop(worker.attempt(pool.as_ref(), from, entry)?);
            }
        }
        anyhow::Ok(())
    };
    std::thread::scope(|threads| {
        let (_running, ended) = channel::<()>();
        threads.spawn(move || {
            while ended.recv_timeout(RESCUE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let volumes = lunfs_paths::pool::writable_volumes().unwrap_or_default();
                volumes.iter().for_each(|volume| drop(rescue(volume)));
            }
        });
        work()
    })
}

/// Tells this machine's monitoring what is left to do.
pub fn note_backlog(pool: &Pool) {
    let of = |member: &Member| {
        let Queue { moves, obstacles, .. } = Queue::of(member).ok()?;
        let failed = moves.iter().filter(|entry| entry.failure.is_some()).count();
        let blocked = failed + if member.is_draining { obstacles } else { 0 };
        let still_read = moves
            .iter()
            .filter(|entry| entry.failure.is_none() && entry.lingering.is_some())
            .count();
        let pending = moves.len() - failed - still_read;
        Some((member.volume.clone(), Backlog { pending, blocked, still_read }))
    };
    lunfs_paths::pool::note_backlog(
        &pool.record,
        &BTreeMap::from_iter(pool.members.iter().filter_map(of)),
    );
}
