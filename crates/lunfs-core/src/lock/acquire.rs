//! Taking locks: guards of what this host holds, and asking other hosts for the rest.
//!
//! Invariants:
//! - A task that waits for a lock that another host holds has no other guard, or only guards of
//!   files without pending changes, taken in address order: no circle of hosts can wait.
//! - An entry says that its lock is held only once the body of its object was read or is known to
//!   be current.
//! - A lock whose object is gone is voided, not kept.

use std::rc::Rc;
use std::time::Duration;

use lunfs_format::{BlockNo, Holder, INIT_LIMIT_LOCK, Lock, LockObject, RECORD, Request, Version};

use super::state::{Judged, acquired, deleted, given_back, is_given_on, judge};
use super::table::{Entry, LockId, LockKind, ReadGuard, WriteGuard};
use super::{Locks, lvb_matches};
use crate::device::Settled;
use crate::env::Instant;
use crate::error::{Error, Kind, Result};

/// A ring that was not followed by a change of the lock is repeated after this time.
const RING_AGAIN: Duration = Duration::from_millis(400);
/// Shortest and longest pause between two looks at a lock that is waited for.
const POLL: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(15));
/// How long a group is waited for whose holder lives; longer than a takeover.
const GROUP_WAIT: Duration = Duration::from_secs(20);
/// Misses after which several locks are taken in order, waiting.
const MISSES_MAX: u32 = 4;

/// What reading a lock that we may not have found.
enum Attempt {
    Done,
    Again,
    /// By whom, and since which change of the lock.
    HeldBy(Holder, Version),
}

impl Locks {
    /// Takes a lock for changing its object, waiting for other hosts if need be.
    pub(crate) async fn acquire(&self, lock_id: impl Into<LockId>) -> Result<WriteGuard> {
        let lock_id = lock_id.into();
        loop {
            let entry = self.table.entry(lock_id.addr, lock_id.birth, lock_id.object());
            let turn = entry.rw.clone().write_owned();
            let guard = match entry.object {
                // It is waited for with an end.
                LockObject::Group => turn.await,
                _ => self.lifecycle.unless_interrupted(turn).await?,
            };
            if entry.held.get().is_none() {
                self.acquire_on_lun(&entry).await?;
            }
            if !self.table.is_known(&entry) {
                continue;
            }
            entry.used.set(self.device.now());
            return Ok(WriteGuard { entry, _guard: guard });
        }
    }

    /// Takes several locks. Misses retry without holding any while they wait; after a few misses
    /// they are taken in address order.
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
        // Files that are held while waiting must have nothing pending: a group they reserved
        // space in could not be released meanwhile (the invariant above).
        let mut guards = Vec::new();
        for lock_id in &lock_ids {
            let guard = self.acquire(*lock_id).await?;
            if lock_id.kind == LockKind::Inode {
                self.protected().write_back(&guard).await?;
            }
            guards.push(guard);
        }
        Ok(guards)
    }

    async fn try_acquire_all(&self, lock_ids: &[LockId]) -> Option<Vec<WriteGuard>> {
        let mut guards = Vec::new();
        for lock_id in lock_ids {
            let entry = self.table.find_exact(*lock_id)?;
            let guard = entry.rw.clone().write_owned().await;
            if !self.table.is_known(&entry) || entry.held.get().is_none() {
                return None;
            }
            entry.used.set(self.device.now());
            guards.push(WriteGuard { entry, _guard: guard });
        }
        Some(guards)
    }

    /// Takes a lock only if that needs no waiting for another host.
    pub(crate) async fn try_acquire_shared(&self, lock_id: LockId) -> Result<Option<ReadGuard>> {
        let entry = self.table.entry(lock_id.addr, lock_id.birth, lock_id.object());
        if let Some(guard) = entry.try_read() {
            return Ok(Some(guard));
        }
        let Ok(guard) = entry.rw.clone().try_write_owned() else { return Ok(None) };
        if entry.held.get().is_none() {
            match self.attempt(&entry).await? {
                Attempt::Done => {}
                Attempt::Again | Attempt::HeldBy(..) => return Ok(None),
            }
        }
        entry.used.set(self.device.now());
        Ok(Some(WriteGuard { entry, _guard: guard }.downgrade()))
    }

    /// Takes a lock for changing its object if no other host holds it. Waits for other tasks of
    /// this host only.
    pub(crate) async fn try_acquire(&self, lock_id: LockId) -> Result<Option<WriteGuard>> {
        let entry = self.table.entry(lock_id.addr, lock_id.birth, lock_id.object());
        let guard = entry.rw.clone().write_owned().await;
        while entry.held.get().is_none() {
            match self.attempt(&entry).await? {
                Attempt::Done => {}
                Attempt::Again => self.device.sleep_about(POLL.0).await,
                Attempt::HeldBy(..) => return Ok(None),
            }
        }
        Ok(Some(WriteGuard { entry, _guard: guard }))
    }

    /// A read guard if this host holds the lock. Interrupted, it has none: the caller then waits
    /// for the lock itself, which says so.
    pub(crate) async fn shared_if_held(&self, lock_id: LockId) -> Option<ReadGuard> {
        let guard = self
            .lifecycle
            .unless_interrupted(self.table.find_exact(lock_id)?.read())
            .await
            .ok()??;
        guard.entry.used.set(self.device.now());
        Some(guard)
    }

    /// Takes the lock on disk; the caller has the write guard.
    async fn acquire_on_lun(&self, entry: &Rc<Entry>) -> Result<()> {
        let mut rung: Option<(Holder, Version, Instant)> = None;
        let mut pause = POLL.0;
        let began = self.device.now();
        loop {
            let (holder, generation) = match self.attempt(entry).await? {
                Attempt::Done => return Ok(()),
                Attempt::Again => {
                    self.device.sleep_about(POLL.0).await;
                    continue;
                }
                Attempt::HeldBy(holder, generation) => (holder, generation),
            };
            // Of another generation is a lock that left and came back between two looks: our
            // request may have come while it was gone, and nobody remembers it.
            let ring = rung.is_none_or(|(h, g, at)| {
                (h, g) != (holder, generation) || self.device.now().since(at) > RING_AGAIN
            });
            if ring && self.members.ring(holder, &[entry.addr], Request::Transfer).await? {
                rung = Some((holder, generation, self.device.now()));
                pause = POLL.0;
            }
            self.members.recover_holder_if_dead(holder).await?;
            self.give_up_waiting(entry, holder, began)?;
            self.device.sleep_about(pause).await;
            pause = (pause * 3 / 2).min(POLL.1);
        }
    }

    /// A lock whose holder lives is waited for, until the program has a signal. One whose holder
    /// cannot be recovered is an error once that has failed for as long as a host may be silent.
    /// Space is looked for elsewhere before that, and who unmounts does not wait either.
    fn give_up_waiting(&self, entry: &Entry, holder: Holder, began: Instant) -> Result<()> {
        if let Some(damaged) = self.members.damaged_before(holder.slot) {
            let why = format!(
                "lock {} is held by slot {}, and the pulse of slot {damaged} is damaged; nothing \
                 was changed, unmount everywhere and run `lunfs check --repair`",
                entry.addr, holder.slot
            );
            return Err(Error::new(Kind::Corrupt, why));
        }
        let is_group = entry.object == LockObject::Group;
        let may_fail = is_group || entry.addr == INIT_LIMIT_LOCK || self.lifecycle.is_closing();
        let is_dead = self.members.is_unrecovered(holder) && may_fail;
        if is_dead || (is_group && self.device.now().since(began) > GROUP_WAIT) {
            let state =
                if is_dead { "died and cannot be recovered" } else { "does not give it up" };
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

    /// Waits until a live holder lets go of an object that we only want to read, or did and took it
    /// again.
    pub(crate) async fn request_release(
        &self,
        lock_id: LockId,
        holder: Holder,
        generation: Version,
    ) -> Result<()> {
        let entry = self.table.entry(lock_id.addr, lock_id.birth, lock_id.object());
        self.mark_contended(&entry);
        let mut rung = self.members.ring(holder, &[lock_id.addr], Request::LetGo).await?;
        let mut pause = POLL.0;
        let end = self.device.now() + RING_AGAIN;
        while self.device.now() < end {
            self.device.sleep_about(pause).await;
            pause = (pause * 3 / 2).min(POLL.1);
            let (lock, _) = self.read_lock(lock_id.addr).await?;
            let judged = lock
                .map(|l| judge(&l, self.members.me(), |slot| self.members.known_incarnation(slot)));
            // A holder that was recovered meanwhile stays named: its lock is stale.
            let still = judged == Some(Judged::Held(holder));
            if !still || lock.is_none_or(|l| l.generation != generation) {
                return Ok(());
            }
            if !rung {
                rung = self.members.ring(holder, &[lock_id.addr], Request::LetGo).await?;
            }
            self.members.recover_holder_if_dead(holder).await?;
        }
        Ok(())
    }

    async fn attempt(&self, entry: &Rc<Entry>) -> Result<Attempt> {
        let (lock, body) = match entry.object {
            LockObject::Inode => self.read_inode_lock(entry.addr).await?,
            _ => match self.read_lock(entry.addr).await? {
                (None, _) => return Err(Error::damaged(entry.addr, "a lock is always here")),
                found => found,
            },
        };
        let gone = || Error::new(Kind::Stale, format!("no lock of this file at {}", entry.addr));
        let lock = lock.ok_or_else(gone)?;
        if lock.generation.birth != entry.birth || lock.object != entry.object {
            return Err(gone());
        }
        match judge(&lock, self.members.me(), |slot| self.members.known_incarnation(slot)) {
            // The compare-and-write compares the very image that was read beside this body: if the
            // stamp binds and matches, the body is current.
            Judged::Free => {
                let body = lvb_matches(&lock.lvb, &body).then_some(&body[..]);
                self.take(entry, &lock, body).await
            }
            Judged::Stale(_) => {
                let taken = self.take(entry, &lock, None).await?;
                self.device.count(|c| c.locks_stale += u64::from(matches!(taken, Attempt::Done)));
                Ok(taken)
            }
            // Handed to us by name, or a compare-and-write of ours landed late. That it can be
            // read does not make it durable: a power loss could give it back to the one before us,
            // and leave what we committed under it to no replay. So it is taken like any other.
            Judged::Ours => self.take(entry, &lock, None).await,
            Judged::Held(holder) => Ok(Attempt::HeldBy(holder, lock.generation)),
            Judged::Gone => Err(gone()),
            Judged::Unsupported => Err(Error::new(
                Kind::Unsupported,
                format!("lock {} is in mode {:?}; a newer lunfs is needed", entry.addr, lock.mode),
            )),
        }
    }

    async fn take(&self, entry: &Rc<Entry>, lock: &Lock, body: Option<&[u8]>) -> Result<Attempt> {
        let mine = acquired(lock, self.members.me(), self.device.nonce());
        let won = self.swap_lock(entry.addr, lock, &mine).await?;
        let Settled::Won = won else { return Ok(Attempt::Again) };
        self.device.count(|c| c.locks_acquired += 1);
        self.install_or_undo(entry, lock, mine, body).await?;
        Ok(Attempt::Done)
    }

    /// Changes a lock that we hold. Nobody else may while we live: if somebody did, we stop. But
    /// whoever got it from us may have changed it before we could see that our change had landed.
    pub(crate) async fn swap_held(&self, addr: BlockNo, old: &Lock, new: &Lock) -> Result<()> {
        match self.swap_lock(addr, old, new).await? {
            Settled::Won => Ok(()),
            Settled::Lost(found) if self.is_given_on(&found, addr, new) => Ok(()),
            Settled::Lost(_) => {
                self.device.self_fence(format!("lock {addr} changed under its exclusive holder"));
                Err(Error::new(Kind::Stopped, "a lock changed under its holder"))
            }
        }
    }

    fn is_given_on(&self, found: &[u8], addr: BlockNo, new: &Lock) -> bool {
        let found = Lock::decode(&found[..RECORD], self.sb.volume, addr);
        found.is_ok_and(|now| is_given_on(new, self.members.me(), &now))
    }

    /// A lock over a void body: its holder died while it deleted the object. We finish that, or
    /// nobody could ever take the lock from us again. For the same reason a lock over a body that
    /// cannot be read is given back as it was: everybody who asks is to find out, not to wait.
    async fn install_or_undo(
        &self,
        entry: &Rc<Entry>,
        before: &Lock,
        lock: Lock,
        body: Option<&[u8]>,
    ) -> Result<()> {
        let installed = self.protected().load(entry, before, lock, body).await;
        let undone = match installed.as_ref().map_err(|e| e.kind) {
            Ok(()) => {
                entry.held.set(Some(lock));
                return Ok(());
            }
            Err(Kind::Stopped) => return installed,
            Err(Kind::Stale) => deleted(&lock, self.device.nonce()),
            Err(_) => given_back(before, &lock, self.members.me(), self.device.nonce()),
        };
        self.swap_lock(entry.addr, &lock, &undone).await?;
        installed
    }
}
