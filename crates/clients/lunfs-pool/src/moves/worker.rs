//! Carries out the planned moves that this machine can make.
//!
//! A disk under a VM moves only on that VM's machine. Any machine moves the other files.
//!
//! Invariant: one worker at a time has the lock of a name, and decides from what the members have
//! then. So a kill at any point is mended by the next pass.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use anyhow::{Result, ensure};
use lunfs_mover::job::Options;
use lunfs_sys::now_ms;
use lunfs_sys::text::{decode, encode};

use super::finish::{self, host_on};
use super::plan::MoveRow;
use super::queue::{FAILURE_MAX, Move, Queue};
use super::remains::Obstacle;
use super::task::{Outcome, Task};
use super::{Tenants, domains};
use crate::verdict::NameState;
use crate::{Backlog, Member, Pool, tree};

const RESCUE_INTERVAL: Duration = Duration::from_secs(10);

/// A machine's worker.
pub struct Worker<'a> {
    /// How it copies.
    pub options: &'a Options,
    /// The users whose files must stay.
    pub tenants: &'a Tenants,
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
}

impl Worker<'_> {
    /// Goes once through the queues of the members that this machine can write.
    pub fn pass(&self, pool: &Pool) -> Result<Pass> {
        let mut pass = Pass::default();
        // Only if all members answer: the paths of domains may lead to one that hangs.
        let direct = pool.ensure_complete().map(|()| (self.tenants.direct_files)());
        note_backlog(pool);
        let is_writable =
            |member: &&Member| member.mount().is_ok_and(|mount| !mount.is_read_only());
        for from in pool.members.iter().filter(is_writable) {
            direct.iter().try_for_each(|all| domains::publish(from, all))?;
            for entry in Queue::of(from)?.moves {
                let row = |host| MoveRow::of(pool, from, &entry, host);
                match self.attempt(pool, from, &entry)? {
                    Ok(Outcome::Moved) => {
                        note_backlog(pool);
                        (self.report)(&row(None));
                        pass.done.push(row(None));
                    }
                    Ok(Outcome::Obsolete) => {}
                    Ok(Outcome::Waits(host)) => pass.pending.push(row(host)),
                    Ok(Outcome::Locked) => {
                        pass.pending.push(row(entry.host.clone()));
                        pass.is_busy = true;
                    }
                    Err(why) => {
                        let path = format!("{}/{}", encode(&from.point), entry.name);
                        pass.failed.push(Obstacle { path, why });
                    }
                }
            }
        }
        note_backlog(pool);
        Ok(pass)
    }

    /// Runs an entry, and records its result. The inner error is that of the move.
    fn attempt(
        &self,
        pool: &Pool,
        from: &Member,
        listed: &Move,
    ) -> Result<Result<Outcome, String>> {
        let name = PathBuf::from(decode(&listed.name));
        ensure!(tree::is_name(&name), "the queue of {} is invalid", encode(&from.point));
        let Some(_lock) = finish::try_lock(from, &name)? else { return Ok(Ok(Outcome::Locked)) };
        let Queue { moves, limits, .. } = Queue::of(from)?;
        let pool = &pool.reload()?;
        let entry = moves.iter().find(|entry| entry.name == listed.name);
        let Some((entry, from)) = entry.zip(pool.member(&from.volume)) else {
            return Ok(Ok(Outcome::Obsolete));
        };
        let options = Options { rate: limits.rate, ..self.options.clone() };
        let task = Task { pool, from, name, entry, limits, host: host_on(from)?, options };
        if let Some(why) = entry.failure.clone().filter(|_| entry.failed_ms >= self.since_ms)
            && !has_committed(pool, &task.name)
        {
            return Ok(Err(why));
        }
        let result = task.run().map_err(|error| format!("{error:#}"));
        // After the move: a crash in between leaves an entry with nothing to do.
        match &result {
            Ok(Outcome::Waits(_)) => Ok(()),
            Ok(_) => {
                Queue::change(from, |queue| queue.moves.retain(|other| other.name != entry.name))
            }
            Err(why) => Queue::edit(from, &entry.name, |stored| {
                stored.failure = Some(why[..why.ceil_char_boundary(FAILURE_MAX)].into());
                stored.failed_ms = now_ms();
                stored.host.get_or_insert_with(|| task.host.clone());
            }),
        }?;
        Ok(result)
    }
}

/// Runs `work`, which may take hours. Meanwhile finishes the committed moves of this machine's
/// killed commands, for which guests wait.
pub fn with_rescue<T>(pool: &Pool, tenants: &Tenants, work: impl FnOnce() -> T) -> T {
    let rescue = |from: &Member| {
        let worker = Worker { options: &Options::default(), tenants, since_ms: 0, report: &|_| {} };
        let host = Some(host_on(from)?);
        for entry in Queue::of(from)?.moves.iter().filter(|entry| entry.host == host) {
            if has_committed(pool, decode(&entry.name).as_ref()) {
                // Its entry keeps a failure.
                drop(worker.attempt(pool, from, entry)?);
            }
        }
        anyhow::Ok(())
    };
    std::thread::scope(|threads| {
        let (_running, ended) = channel::<()>();
        threads.spawn(move || {
            while ended.recv_timeout(RESCUE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                pool.members.iter().for_each(|member| drop(rescue(member)));
            }
        });
        work()
    })
}

/// Whether the move of a disk is known to have committed. A guest may wait for it then, so each
/// pass tries it.
fn has_committed(pool: &Pool, name: &Path) -> bool {
    let is_moved = |state: &NameState| matches!(state, NameState::Moved(_));
    pool.states_of(name).is_ok_and(|states| states.iter().any(is_moved))
}

/// Tells this machine's monitoring what is left to do.
pub fn note_backlog(pool: &Pool) {
    let of = |member: &Member| {
        let Queue { moves, obstacles, .. } = Queue::of(member).ok()?;
        let failed = moves.iter().filter(|entry| entry.failure.is_some()).count();
        let blocked = failed + if member.is_draining { obstacles } else { 0 };
        Some((member.volume.clone(), Backlog { pending: moves.len() - failed, blocked }))
    };
    crate::note_backlog(&pool.record, &BTreeMap::from_iter(pool.members.iter().filter_map(of)));
}
