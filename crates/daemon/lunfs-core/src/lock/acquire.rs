//! Acquires locks, requesting them from other hosts where necessary.
//!
//! Invariants:
//! - A task that waits for another host's lock has no other guard, or only guards of files without
//!   pending changes, acquired in address order. So hosts cannot deadlock.
//! - An entry is marked held only after its protected block was read or is known to be current.
//! - The lock of a deleted object is marked deleted, not kept.

use std::rc::Rc;
use std::time::Duration;

use lunfs_format::{
    BlockNo, Holder, INIT_LIMIT_LOCK, Inode, Lock, LockObject, Request, SECTOR, Version,
    peek_header,
};

use super::state::{LockState, acquired, classify, deleted, follows_release, restored};
use super::suspects::{group_at, inode_of};
use super::table::{Entry, LockId, LockKind, ReadGuard, WriteGuard};
use super::{Locks, lvb_matches};
use crate::device::Settled;
use crate::env::Instant;
use crate::error::{Error, Kind, Result};
use crate::map_cache::Recall;

/// A doorbell request is repeated after this time if the lock has not changed.
const RING_AGAIN: Duration = Duration::from_millis(400);
/// Minimum and maximum interval for polling a lock.
const POLL: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(15));
/// Timeout for a group with a live holder; longer than a takeover.
const GROUP_WAIT: Duration = Duration::from_secs(20);
/// Failed attempts after which `acquire_all` blocks in address order.
const MISSES_MAX: u32 = 4;

/// The outcome of one attempt to acquire a lock.
enum Attempt {
    Done,
    Again,
    /// The holder and the lock's generation.
    HeldBy(Holder, Version),
}

/// A protected block, as it was read before its lock was acquired.
#[derive(Clone, Copy)]
enum Read<'b> {
    /// The lock confirms it.
    Current(&'b [u8]),
    /// It may have been replaced since, so it must be read again.
    Early(&'b [u8]),
}

impl Locks {
    /// Acquires a lock and its write guard. May wait for the holder, and fence and recover it.
    pub(crate) async fn acquire(&self, lock_id: impl Into<LockId>) -> Result<WriteGuard> {
        self.acquire_recalling(lock_id.into(), Recall::DropMap).await
    }

    /// Like `acquire`. Only with `Recall::DropMap` may the caller move or free visible blocks.
    pub(crate) async fn acquire_recalling(
        &self,
        lock_id: LockId,
        recall: Recall,
    ) -> Result<WriteGuard> {
        loop {
            let entry = self.table.entry(lock_id.addr, lock_id.birth, lock_id.object());
            let queued = entry.exclude(recall);
            let guard = match entry.object {
                // Waits for a group are bounded, so they need not be interruptible.
                LockObject::Group => queued.await,
                _ => self.lifecycle.unless_interrupted(queued).await?,
            };
            if entry.held.get().is_none() {
                // Boxed, as are other slow paths: they would bloat the future of every caller.
                Box::pin(self.acquire_on_lun(&entry)).await?;
            }
            if !self.table.contains(&entry) {
                continue;
            }
            entry.used.set(self.device.now());
            return Ok(WriteGuard { entry, _guard: guard });
        }
    }

    /// Acquires several locks. The first attempts keep no guard while waiting for another host; the
    /// last one blocks in address order.
    pub(crate) async fn acquire_all(&self, lock_ids: &[LockId]) -> Result<Vec<WriteGuard>> {
        let mut lock_ids = lock_ids.to_vec();
        lock_ids.sort();
        lock_ids.dedup();
        for _ in 0..MISSES_MAX {
            for lock_id in &lock_ids {
                drop(self.acquire(*lock_id).await?);
            }
            if let Some(guards) = self.try_acquire_all(&lock_ids).await {
                return Ok(guards);
            }
        }
        // Files held while waiting must have no pending changes: their reservations would block the
        // release of a group (see the module's invariants).
        let mut guards = Vec::new();
        for lock_id in &lock_ids {
            let guard = self.acquire(*lock_id).await?;
            if lock_id.kind == LockKind::Inode {
                self.callbacks().write_back(&guard).await?;
            }
            guards.push(guard);
        }
        Ok(guards)
    }

    async fn try_acquire_all(&self, lock_ids: &[LockId]) -> Option<Vec<WriteGuard>> {
        let mut guards = Vec::new();
        for lock_id in lock_ids {
            let entry = self.table.find_exact(*lock_id)?;
            let guard = entry.exclude(Recall::DropMap).await;
            if !self.table.contains(&entry) || entry.held.get().is_none() {
                return None;
            }
            entry.used.set(self.device.now());
            guards.push(WriteGuard { entry, _guard: guard });
        }
        Some(guards)
    }

    /// Acquires a lock and a read guard, unless that means waiting for another host or task.
    pub(crate) async fn try_acquire_shared(&self, lock_id: LockId) -> Result<Option<ReadGuard>> {
        let entry = self.table.entry(lock_id.addr, lock_id.birth, lock_id.object());
        if let Some(guard) = entry.try_read() {
            return Ok(Some(guard));
        }
        let Some(guard) = entry.try_exclude() else { return Ok(None) };
        // Equivalent mutation (with true): `try_read` succeeds if the lock is held.
        if entry.held.get().is_none() {
            match self.attempt(&entry).await? {
                Attempt::Done => {}
                Attempt::Again | Attempt::HeldBy(..) => return Ok(None),
            }
        }
        entry.used.set(self.device.now());
        Ok(Some(WriteGuard { entry, _guard: guard }.downgrade()))
    }

    /// Acquires a lock and its write guard unless another host holds it. Waits only for local
    /// tasks.
    pub(crate) async fn try_acquire(&self, lock_id: LockId) -> Result<Option<WriteGuard>> {
        let entry = self.table.entry(lock_id.addr, lock_id.birth, lock_id.object());
        let guard = entry.exclude(Recall::DropMap).await;
        while entry.held.get().is_none() {
            match self.attempt(&entry).await? {
                Attempt::Done => {}
                Attempt::Again => self.device.sleep_with_jitter(POLL.0).await,
                Attempt::HeldBy(..) => return Ok(None),
            }
        }
        Ok(Some(WriteGuard { entry, _guard: guard }))
    }

    /// Acquires an inode's lock if no host or task has it, and `is_unused` accepts the unverified
    /// bytes of the inode.
    pub(crate) async fn acquire_if_unused(
        &self,
        lock_id: LockId,
        is_unused: impl FnOnce(&[u8]) -> bool,
    ) -> Result<()> {
        let entry = self.table.entry(lock_id.addr, lock_id.birth, lock_id.object());
        let Some(_guard) = entry.try_exclude() else { return Ok(()) };
        if entry.held.get().is_some() || entry.is_shared(self.device.now()) {
            return Ok(());
        }
        let (lock, block) = self.read_inode_lock(entry.addr).await?;
        if is_unused(&block) {
            self.attempt_on(&entry, lock, &block).await?;
            entry.used.set(self.device.now());
        }
        Ok(())
    }

    /// Returns a read guard if this host holds the lock. An interrupt also yields `None`; the
    /// caller's subsequent wait for the lock reports it.
    pub(crate) async fn shared_if_held(&self, lock_id: LockId) -> Option<ReadGuard> {
        let guard = self
            .lifecycle
            .unless_interrupted(self.table.find_exact(lock_id)?.read())
            .await
            .ok()??;
        guard.entry.used.set(self.device.now());
        Some(guard)
    }

    /// Like `shared_if_held`, unless that would wait.
    pub(crate) fn try_shared_if_held(&self, lock_id: LockId) -> Option<ReadGuard> {
        let guard = self.table.find_exact(lock_id)?.try_read()?;
        guard.entry.used.set(self.device.now());
        Some(guard)
    }

    /// Acquires the on-disk lock. The caller has the write guard.
    async fn acquire_on_lun(&self, entry: &Rc<Entry>) -> Result<()> {
        let mut rung: Option<(Holder, Version, Instant)> = None;
        let mut pause = POLL.0;
        let began = self.device.now();
        let (clock, mut waiting) = (&*self.device.env.clock, None);
        loop {
            let (holder, generation) = match self.attempt(entry).await? {
                Attempt::Done => return Ok(()),
                Attempt::Again => {
                    self.device.sleep_with_jitter(POLL.0).await;
                    continue;
                }
                Attempt::HeldBy(holder, generation) => (holder, generation),
            };
            waiting.get_or_insert_with(|| self.lifecycle.waits.begin(clock, entry.addr, holder));
            // A new generation means that the holder released and reacquired the lock between two
            // polls. A request that arrived in between was discarded.
            let ring = rung.is_none_or(|(h, g, at)| {
                (h, g) != (holder, generation) || self.device.now().since(at) > RING_AGAIN
            });
            if ring && self.members.ring(holder, &[entry.addr], Request::Transfer).await? {
                rung = Some((holder, generation, self.device.now()));
                pause = POLL.0;
            }
            self.members.recover_holder_if_dead(holder).await?;
            self.ensure_may_wait(entry, holder, began)?;
            self.device.sleep_with_jitter(pause).await;
            pause = (pause * 3 / 2).min(POLL.1);
        }
    }

    /// Fails if the wait should end. A live holder is awaited until the calling process is
    /// interrupted, an unrecoverable one until recovery has failed for the silence timeout.
    /// Allocation and unmount give up sooner.
    fn ensure_may_wait(&self, entry: &Entry, holder: Holder, began: Instant) -> Result<()> {
        if let Some(damaged) = self.members.blocking_damaged_slot(holder.slot) {
            let why = format!(
                "lock {} is held by slot {}, and the heartbeat of slot {damaged} is damaged; \
                 nothing was changed, unmount everywhere and run `lunfs check --repair`",
                entry.addr, holder.slot
            );
            return Err(Error::new(Kind::Corrupt, why));
        }
        let is_group = entry.object == LockObject::Group;
        let may_fail = is_group || entry.addr == INIT_LIMIT_LOCK || self.lifecycle.is_closing();
        let is_dead = self.members.is_unrecovered(holder) && may_fail;
        if is_dead || (is_group && self.device.is_wait_over(began, GROUP_WAIT)) {
            let state =
                if is_dead { "died and cannot be recovered" } else { "does not release it" };
            let why = format!("lock {} is held by slot {}, which {state}", entry.addr, holder.slot);
            return Err(Error::new(Kind::Busy, why));
        }
        if let Some(why) = self.members.obstacle(holder, began) {
            let (at, slot) = (entry.addr, holder.slot);
            let what = format!("lock {at} is held by slot {slot}, whose host died: {}", why.what);
            return Err(Error::new(why.kind, what));
        }
        if !is_group && self.lifecycle.is_interrupted() {
            return Err(Kind::Interrupted.into());
        }
        Ok(())
    }

    /// Asks `holder` to release a lock whose object we only want to read. Waits until the lock
    /// changes, or for at most `RING_AGAIN`. May fence and recover the holder.
    pub(crate) async fn request_release(
        &self,
        lock_id: LockId,
        holder: Holder,
        generation: Version,
    ) -> Result<()> {
        let entry = self.table.entry(lock_id.addr, lock_id.birth, lock_id.object());
        self.mark_contended(&entry);
        self.last_request.set(Some(self.device.now()));
        let _waiting = self.lifecycle.waits.begin(&*self.device.env.clock, lock_id.addr, holder);
        let mut rung = self.members.ring(holder, &[lock_id.addr], Request::Release).await?;
        let mut pause = POLL.0;
        let end = self.device.now() + RING_AGAIN;
        while self.device.now() < end {
            self.device.sleep_with_jitter(pause).await;
            pause = (pause * 3 / 2).min(POLL.1);
            let (lock, _) = self.read_lock(lock_id.addr).await?;
            let state = lock.map(|l| {
                classify(&l, self.members.me(), |slot| self.members.known_incarnation(slot))
            });
            // The lock still names a holder that was recovered meanwhile, but is stale.
            let still_held = state == Some(LockState::Held(holder));
            if !still_held || lock.is_none_or(|l| l.generation != generation) {
                return Ok(());
            }
            if !rung {
                rung = self.members.ring(holder, &[lock_id.addr], Request::Release).await?;
            }
            self.members.recover_holder_if_dead(holder).await?;
        }
        Ok(())
    }

    async fn attempt(&self, entry: &Rc<Entry>) -> Result<Attempt> {
        let (lock, block) = match entry.object {
            LockObject::Inode => self.read_lock_of(entry.file()).await?,
            _ => match self.read_lock(entry.addr).await? {
                (None, _) => {
                    let missing = Error::damaged(entry.addr, "a permanent lock is missing");
                    return Err(self.suspects.blame(group_at(entry.addr), missing));
                }
                found => found,
            },
        };
        self.attempt_on(entry, lock, &block).await.map_err(|e| match entry.object {
            LockObject::Inode => self.suspects.blame(inode_of(entry.file()), e),
            _ => self.suspects.blame(group_at(entry.addr), e),
        })
    }

    /// Acts on a lock and its protected block, as one request has read them.
    async fn attempt_on(
        &self,
        entry: &Rc<Entry>,
        lock: Option<Lock>,
        block: &[u8],
    ) -> Result<Attempt> {
        let gone = || Error::new(Kind::Stale, format!("no lock of this file at {}", entry.addr));
        let lock = lock.ok_or_else(gone)?;
        if lock.generation.birth != entry.birth || lock.object != entry.object {
            return Err(gone());
        }
        match classify(&lock, self.members.me(), |slot| self.members.known_incarnation(slot)) {
            // The compare-and-write compares the image that was read together with this block, so
            // the block is current if it matches the lock value block.
            LockState::Free => {
                let is_current = lvb_matches(&lock.lvb, block);
                let read = if is_current { Read::Current(block) } else { Read::Early(block) };
                self.swap_and_load(entry, &lock, read).await
            }
            LockState::Stale(_) => {
                self.ensure_committed(entry, block).await?;
                let taken = self.swap_and_load(entry, &lock, Read::Early(block)).await?;
                self.device.count(|c| c.locks_stale += u64::from(matches!(taken, Attempt::Done)));
                Ok(taken)
            }
            // Transferred to us, or our own compare-and-write landed late. Readable does not imply
            // durable: a power loss could revert the lock to its previous holder, and replay would
            // skip our commits under it. So acquire it like any other.
            LockState::Ours => self.swap_and_load(entry, &lock, Read::Early(block)).await,
            LockState::Held(holder) => Ok(Attempt::HeldBy(holder, lock.generation)),
            LockState::Gone => Err(gone()),
            LockState::Unsupported => Err(Error::new(
                Kind::Unsupported,
                format!("lock {} is in mode {:?}; a newer lunfs is needed", entry.addr, lock.mode),
            )),
        }
    }

    /// Fails if a recovered host wrote this lock for an inode that it never committed. It lies in
    /// free space, which the holder of the group may overwrite at any time. Intent records do not
    /// exclude that write, so ours could land on top of it.
    async fn ensure_committed(&self, entry: &Entry, block: &[u8]) -> Result<()> {
        let at = entry.addr.plus(1);
        let is_its_inode = |block: &[u8]| {
            Inode::decode(block, self.sb.volume, at).is_ok_and(|it| it.version.birth == entry.birth)
        };
        let is_safe = self.device.intents.get().is_none() || entry.object != LockObject::Inode;
        // Twice, since the first read may have preceded the replay.
        if is_safe || is_its_inode(block) || is_its_inode(&self.device.read(at, 1).await?) {
            return Ok(());
        }
        Err(Error::damaged(at, "it is not the inode that its lock protects"))
    }

    async fn swap_and_load(
        &self,
        entry: &Rc<Entry>,
        lock: &Lock,
        read: Read<'_>,
    ) -> Result<Attempt> {
        let mine = acquired(lock, self.members.me(), self.device.nonce());
        let won = self.swap_lock(entry.addr, lock, &mine).await?;
        let Settled::Won = won else { return Ok(Attempt::Again) };
        self.device.count(|c| c.locks_acquired += 1);
        self.load_or_undo(entry, lock, mine, read).await?;
        Ok(Attempt::Done)
    }

    /// Raises a lock's value block to the version of an early read. That of a dead holder is old,
    /// so a misread could otherwise return a valid, outdated image from a journal unnoticed.
    fn with_version_of(&self, entry: &Entry, mut lock: Lock, block: &[u8]) -> Lock {
        if let Ok(header) = peek_header(block)
            && header.volume == self.sb.volume
            && header.address == entry.addr.plus(1).0
            && header.version.birth == entry.birth
        {
            lock.lvb.version = lock.lvb.version.max(header.version);
        }
        lock
    }

    /// Changes a lock that this host holds, and self-fences if another host changed it. The
    /// exception is a release that landed, and that the next holder overwrote before we could
    /// confirm it.
    pub(crate) async fn swap_held(&self, addr: BlockNo, old: &Lock, new: &Lock) -> Result<()> {
        match self.swap_lock(addr, old, new).await? {
            Settled::Won => Ok(()),
            Settled::Lost(found) if self.release_landed(&found, addr, new) => Ok(()),
            Settled::Lost(_) => {
                self.device.self_fence(format!("lock {addr} changed under its exclusive holder"));
                Err(Error::new(Kind::Stopped, "a lock changed under its holder"))
            }
        }
    }

    fn release_landed(&self, found: &[u8], addr: BlockNo, new: &Lock) -> bool {
        let found = Lock::decode(&found[..SECTOR], self.sb.volume, addr);
        found.is_ok_and(|now| follows_release(new, self.members.me(), &now))
    }

    /// Loads the protected block of a newly acquired lock, or undoes the acquisition: other hosts
    /// would wait for ever for a lock that names us but is not marked held.
    ///
    /// A deleted inode means that its holder died while deleting it, so the lock is marked deleted
    /// too. If the block is unreadable the lock is restored, so that every host gets the error.
    async fn load_or_undo(
        &self,
        entry: &Rc<Entry>,
        before: &Lock,
        lock: Lock,
        read: Read<'_>,
    ) -> Result<()> {
        let (expected, block) = match read {
            Read::Current(block) => (lock, Some(block)),
            Read::Early(block) => (self.with_version_of(entry, lock, block), None),
        };
        let loaded = self.callbacks().load(entry, before, expected, block).await;
        let undone = match loaded.as_ref().map_err(|e| e.kind) {
            Ok(()) => {
                entry.held.set(Some(lock));
                entry.acquired.set(self.device.now());
                return Ok(());
            }
            Err(Kind::Stopped) => return loaded,
            Err(Kind::Stale) => deleted(&lock, self.device.nonce()),
            Err(_) => restored(before, &lock, self.members.me(), self.device.nonce()),
        };
        self.swap_lock(entry.addr, &lock, &undone).await?;
        loaded
    }
}
