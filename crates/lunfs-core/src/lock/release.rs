//! Giving locks up: on request, or because they are idle.
//!
//! Invariants:
//! - R6: a lock is given up only after its operations drained, its file's pending changes and the
//!   journal are durable, what it covers is in place, and the device was flushed.
//! - A file that cannot be written back keeps its own lock, not its neighbours'.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, join_all, select};
use lunfs_format::{BlockNo, Doorbell, Holder, Lock, LockObject, Request};
use tokio::sync::OwnedRwLockWriteGuard;

use super::Locks;
use super::state::{RELEASE, ReleaseStep, released};
use super::table::{Entry, LockId, LockKind, WriteGuard};
use crate::error::{Kind, Result};

/// How often a group that is to be given up is looked at for changes to write back.
const DRAIN_PAUSE: Duration = Duration::from_millis(20);

impl Locks {
    /// Transfers or releases the locks that another host requests through the doorbell.
    pub(crate) async fn release_requested(&self, bell: &Doorbell) -> Result<()> {
        for addr in &bell.locks {
            let entry = match self.table.get(*addr) {
                Some(entry) if entry.held.get().is_some() => entry,
                Some(_) | None => match self.unknown_but_ours(*addr).await? {
                    Some(entry) => entry,
                    None => continue,
                },
            };
            let successor = (bell.request == Request::Transfer).then_some(bell.ringer);
            if successor.is_none() {
                self.mark_contended(&entry);
            }
            self.release(&entry, successor).await?;
        }
        Ok(())
    }

    /// A lock that names us on disk though we do not know it is released on request. But not
    /// one that nobody has changed since it was made: the object is just being made here, where
    /// another one was, and whoever rings means that one.
    async fn unknown_but_ours(&self, addr: BlockNo) -> Result<Option<Rc<Entry>>> {
        let (lock, _) = self.read_lock(addr).await?;
        let is_ours =
            |lock: &Lock| lock.holder == Some(self.members.me()) && lock.generation.count > 1;
        let Some(lock) = lock.filter(is_ours) else { return Ok(None) };
        let kind = match lock.object {
            LockObject::Group => LockKind::Group,
            LockObject::Inode => LockKind::Inode,
            LockObject::System => LockKind::System,
            LockObject::Journal => return Ok(None),
        };
        let lock_id = LockId { addr, birth: lock.generation.birth, kind };
        match self.acquire(lock_id).await {
            Ok(guard) => Ok(Some(guard.entry)),
            Err(e) if e.kind == Kind::Stopped => Err(e),
            Err(_) => Ok(None),
        }
    }

    /// Gives a lock up, to `successor` or to nobody, with its idle neighbours to nobody.
    async fn release(&self, entry: &Rc<Entry>, successor: Option<Holder>) -> Result<()> {
        let _taken_back = self.protected().evict_pages(entry).await;
        let guard = if entry.object == LockObject::Group {
            match self.drained_group(entry).await? {
                Some(guard) => guard,
                None => return Ok(()),
            }
        } else {
            entry.rw.clone().write_owned().await
        };
        if entry.held.get().is_none() {
            return Ok(());
        }
        let mut batch = vec![(WriteGuard { entry: entry.clone(), _guard: guard }, successor)];
        // Our orphan directory goes alone, which has nothing to write back: a change of another
        // file may have to list something there, and would wait for the guard that we have here.
        if entry.object == LockObject::Inode && !self.is_orphan_list(entry.addr) {
            let near = self.table.neighbours(entry.addr, u64::from(self.sb.group_blocks));
            for neighbour in near.into_iter().filter(|e| self.may_go_along(e)) {
                if let Ok(guard) = neighbour.rw.clone().try_write_owned() {
                    batch.push((WriteGuard { entry: neighbour, _guard: guard }, None));
                }
            }
        }
        self.release_all(batch).await
    }

    /// Whether a lock may be released that nobody asked for.
    fn may_go_along(&self, entry: &Entry) -> bool {
        !self.is_orphan_list(entry.addr) && !self.protected().has_pages(entry)
    }

    /// The guard of a group in which nobody has space reserved. `None`: a file that has could not
    /// be written back, since on a full volume its map may need the very space that nobody may
    /// reserve here meanwhile. The group stays, and who wants it asks again.
    async fn drained_group(&self, entry: &Entry) -> Result<Option<OwnedRwLockWriteGuard<()>>> {
        let protected = self.protected();
        // The guard is asked for first: nobody reserves space here from now on. It is granted once
        // the files that did have written their maps back.
        let mut wanted = Box::pin(entry.rw.clone().write_owned());
        loop {
            let written_back = protected.drain_group(entry.addr);
            wanted = match select(wanted, written_back).await {
                Either::Left((guard, written_back)) => {
                    written_back.await?;
                    return Ok(Some(guard));
                }
                Either::Right((Ok(false), _)) => return Ok(None),
                Either::Right((all, wanted)) => {
                    all?;
                    wanted
                }
            };
            // What is left are writes under way: each has its space already, and becomes a change
            // to write back when its data is on the disk.
            let moment = self.device.sleep(DRAIN_PAUSE);
            wanted = match select(wanted, moment).await {
                Either::Left((guard, _)) => return Ok(Some(guard)),
                Either::Right(((), wanted)) => wanted,
            };
        }
    }

    /// Releases idle locks so that memory stays bounded; returns how many.
    pub(crate) async fn release_idle(&self, count: usize) -> Result<usize> {
        let batch: Vec<_> = self
            .table
            .idle(count, self.device.now())
            .into_iter()
            .filter(|e| self.may_go_along(e))
            .filter_map(|entry| {
                let guard = entry.rw.clone().try_write_owned().ok()?;
                Some((WriteGuard { entry, _guard: guard }, None))
            })
            .collect();
        let released = batch.len();
        self.release_all(batch).await?;
        Ok(released)
    }

    /// Gives up locks whose guards the caller has, to nobody.
    pub(crate) async fn release_held(&self, guards: Vec<WriteGuard>) -> Result<()> {
        self.release_all(guards.into_iter().map(|guard| (guard, None)).collect()).await
    }

    /// R6 for several locks at once: the caller's guards say that their operations drained.
    async fn release_all(&self, batch: Vec<(WriteGuard, Option<Holder>)>) -> Result<()> {
        let (mut batch, mut failed) = (batch, Ok(()));
        for step in RELEASE {
            match step {
                ReleaseStep::WriteBack => (batch, failed) = self.written_back(batch).await,
                ReleaseStep::Commit => self.protected().commit().await?,
                ReleaseStep::Place => {
                    let locks = batch.iter().map(|(guard, _)| guard.entry.addr).collect();
                    self.protected().checkpoint(locks).await?;
                }
                ReleaseStep::Give => {
                    let jobs = batch.iter().map(|(guard, to)| self.give(&guard.entry, *to));
                    for answer in join_all(jobs).await {
                        answer?;
                    }
                }
            }
        }
        failed
    }

    /// Those of a batch that have nothing pending any more. One file that cannot be written back
    /// keeps its own lock, not its neighbours'.
    async fn written_back(
        &self,
        batch: Vec<(WriteGuard, Option<Holder>)>,
    ) -> (Vec<(WriteGuard, Option<Holder>)>, Result<()>) {
        let (mut ready, mut failed) = (Vec::new(), Ok(()));
        for (guard, successor) in batch {
            let written = match guard.entry.object {
                LockObject::Inode => self.protected().prepare_release(&guard).await,
                LockObject::Group | LockObject::Journal | LockObject::System => Ok(()),
            };
            match written {
                Ok(()) => ready.push((guard, successor)),
                Err(e) => failed = failed.and(Err(e)),
            }
        }
        (ready, failed)
    }

    async fn give(&self, entry: &Rc<Entry>, successor: Option<Holder>) -> Result<()> {
        let Some(lock) = entry.held.get() else { return Ok(()) };
        let lvb = self.protected().lvb(entry.addr);
        let new = released(&lock, self.members.me().slot, successor, lvb, self.device.nonce());
        self.swap_held(entry.addr, &lock, &new).await?;
        entry.held.set(None);
        self.protected().released(entry, &new);
        self.device.count(|c| {
            c.locks_released += 1;
            c.handovers += u64::from(successor.is_some());
        });
        Ok(())
    }
}
